"""Run the members, and judge each encoder by LDA: at the members, and at sites with few labels."""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from p2pftl.core.intervals import Estimate, average_models, average_sites, estimate_mean_auroc
from p2pftl.core.params import Vector, weighted_sum
from p2pftl.data.cohort import Cohort
from p2pftl.errors import DataError, codes
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import compute_class_statistics
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.learning.networks.model_file import read_model_file
from p2pftl.policies.knowledge.regmean import RegMeanLearner
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from studies.measure import run_variant
from studies.study import Results
from studies.tables import Row, write_table
from studies.universal.tasks import TASKS, divide_patients, write_images

SPLITS = (1, 2)  # the learning rates were chosen with split 0
SCENARIO = "members.yaml"
VARIANTS = ("merged", "local", "mean", "masked")
SMALL = "small site"
MEMBER = "member"
SHRINK = {SMALL: 0.9, MEMBER: 0.3}
FEW_LABELS = 5
SMALL_SITES = 10
Scores = dict[tuple[int, str], Estimate | None]
"""AUROC by split and task."""


@dataclass(frozen=True)
class Domain:
    """All images of one task, and the part of the split that each belongs to."""

    cohort: Cohort
    parts: np.ndarray

    def list_training_rows(self, place: str) -> Iterator[np.ndarray]:
        """Yield the images of the member, or those of each small site."""
        if place == MEMBER:
            yield np.flatnonzero(self.parts == "train")
            return
        labels = self.cohort.labels
        generator = np.random.default_rng(0)
        classes = [np.flatnonzero((self.parts == "small") & (labels == k)) for k in {*labels}]
        for _ in range(SMALL_SITES):
            yield np.concatenate([generator.permutation(rows)[:FEW_LABELS] for rows in classes])

    def judge(self, features: np.ndarray, place: str) -> Estimate | None:
        """Return the test AUROC of the heads that a place fits to features [images, width]."""
        labels = self.cohort.labels
        test = self.parts == "test"
        logits = []
        classes = int(labels.max()) + 1
        for rows in self.list_training_rows(place):
            statistics = compute_class_statistics(features[rows], labels[rows], classes)
            weight, bias = fit_linear_discriminant(statistics, classes, SHRINK[place], "diagonal")
            logits.append(features[test] @ weight.T + bias)
        return estimate_mean_auroc(np.stack(logits), labels[test], self.cohort.get_patients()[test])


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the AUROC of each encoder at small sites and at members, for `repeats` of SPLITS."""
    scores: dict[str, dict[str, Scores]] = {place: defaultdict(dict) for place in SHRINK}
    for split in SPLITS[:repeats]:
        folder = out / f"split-{split}"
        domains = write_split(out / "data", folder, split)
        shutil.copy(scenarios / SCENARIO, folder)
        for variant in VARIANTS:
            run_variant(folder / SCENARIO, variant, split, folder / variant)
        members = build_members(folder, split)
        for encoder, models in list_encoders(folder, members).items():
            for name, domain in domains.items():
                features = members[name].base.embed_images(models[name], domain.cohort, 0)
                for place, own in scores.items():
                    own[encoder][split, name] = domain.judge(features, place)
    return {
        place: {encoder: _summarize(own, encoder) for encoder in own}
        for place, own in scores.items()
    }


def write_split(data: Path, folder: Path, seed: int) -> dict[str, Domain]:
    """Write the members' images and tables, and return all images; E301 if data are missing."""
    domains = {}
    patients = dict[tuple[str, str], int]()
    for name, (source, read) in TASKS.items():
        if not (data / source).is_dir():
            fix = "docs/results/index.md lists the data"
            raise DataError(
                codes.DATA_NOT_FOUND, "no such folder", where=str(data / source), fix=fix
            )
        rows = divide_patients(write_images(read(data / source), folder / name), seed)
        own = [row for row in rows if row["split"] != "small"]
        write_table(folder / f"{name}.csv", [*rows[0]], own)
        # A patient has one number in all splits, so a second split does not count as new patients.
        numbers = [patients.setdefault((name, row["patient"]), len(patients)) for row in rows]
        cohort = replace(_read_cohort(folder, rows), patients=np.array(numbers))
        domains[name] = Domain(cohort, np.array([row["split"] for row in rows]))
    return domains


def _read_cohort(folder: Path, rows: list[Row]) -> Cohort:
    pixels = np.stack([np.asarray(Image.open(folder / row["file"])) for row in rows])
    return Cohort(pixels, np.unique([row["label"] for row in rows], return_inverse=True)[1], "grey")


def build_members(folder: Path, seed: int) -> dict[str, Any]:
    """Return the `RegMeanLearner` of each member, as a run builds it."""
    plan = compile_plan(load_scenario(folder / SCENARIO, [f"seed={seed}"]))
    factory = plan.make_participant_factory(None)
    return {name: factory.build_task(name, factory.read_cohorts(name)) for name in TASKS}


def read_encoder(run: Path, member: RegMeanLearner) -> Vector:
    """Return a member's encoder at the end of a run, or the pooled one, under the initial head."""
    task = member.base
    files = sorted((run / "models").glob("*.safetensors"))
    (file,) = [file for file in files if file.stem == task.name] or files
    saved = read_model_file(file)[1]
    shared = {name: saved[name] for name in task.training_plan(0).shared}
    return task.layout.flatten(task.layout.unflatten(task.start) | shared)


def list_encoders(
    folder: Path, members: Mapping[str, RegMeanLearner]
) -> dict[str, dict[str, Vector]]:
    """Return the model that each task is judged with, for each row of the table."""
    encoders = {"frozen": {name: member.base.start for name, member in members.items()}}
    for variant in VARIANTS:
        encoders[variant] = {n: read_encoder(folder / variant, members[n]) for n in members}
    # Eight runs with `data.left_out` would train the same local models again.
    sent = {
        n: members[n].append_gram_matrices(encoders["local"][n], 0, CurrentData()) for n in members
    }
    first = next(iter(members))

    def merge(left_out: str | None) -> Vector:
        vectors = [vector for name, vector in sent.items() if name != left_out]
        mean = weighted_sum(vectors, [1 / len(vectors)] * len(vectors))
        model, problem = members[first].merge_layers(mean, 0)
        assert not problem, problem
        return model

    np.testing.assert_allclose(merge(None), encoders["merged"][first], atol=1e-3)
    return encoders | {"unseen": {name: merge(name) for name in members}}


def _average(scores: Scores) -> Estimate:
    """Return the mean over splits and tasks."""
    tasks = [average_models([scores[key] for key in scores if key[1] == name]) for name in TASKS]
    mean = average_sites(tasks, [1.0] * len(tasks))
    assert mean is not None
    return mean


def _summarize(scores: Mapping[str, Scores], encoder: str) -> dict[str, Any]:
    """Return the mean AUROC, that of each split and task, and paired differences."""
    own = scores[encoder]
    mean = _average(own)
    splits = sorted({split for split, _ in own})

    def select(part: int | str) -> float:
        return _average({key: own[key] for key in own if part in key}).value

    others = [other for other in ("frozen", "local", "masked") if other != encoder]
    return {
        "mean": mean.interval,
        "splits": [select(split) for split in splits],
        "tasks": {name: select(name) for name in TASKS},
        "minus": {other: (mean - _average(scores[other])).interval for other in others},
    }
