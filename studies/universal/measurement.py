"""Run the members, and judge each encoder by LDA: at the members, and at sites with few labels."""

import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from p2pftl.core.intervals import Estimate, average_models, average_sites
from p2pftl.core.params import Vector, weighted_sum
from p2pftl.data.cohort import Cohort
from p2pftl.errors import DataError, codes
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import compute_class_statistics
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.learning.networks.model_file import read_model_file
from p2pftl.policies.knowledge.regmean import RegMeanLearner
from p2pftl.reporting.results.evaluation.predictions import PredictionTable
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from studies.grid import LEARNING_RATES, Grid, summarize_search
from studies.measure import run_variant
from studies.study import Results
from studies.tables import Row, write_table
from studies.universal.tasks import TASKS, divide_patients, write_images

SPLITS = (1, 2)  # the members' learning rate was chosen with split 0
SCENARIO = "members.yaml"
BASELINES = {
    "mean": Grid("training.lr", LEARNING_RATES, 0.003),
    "masked": Grid("training.lr", LEARNING_RATES, 0.0003),
}
SMALL = "small site"
MEMBER = "member"
PLACES = (SMALL, MEMBER)
FEW_LABELS = 5
SMALL_SITES = 10
Scores = dict[tuple[int, str], Estimate | None]
"""AUROC by split and task."""
Models = dict[str, Vector]
"""The parameters of the encoder that each task is judged with."""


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
            weight, bias = fit_linear_discriminant(statistics, classes, None, "diagonal")
            logits.append(features[test] @ weight.T + bias)
        patients = self.cohort.get_patients()[test]
        table = PredictionTable.from_logits(np.stack(logits), labels[test], patients)
        return table.estimate_metric("auroc")


@dataclass(frozen=True)
class Split:
    """One division of the patients: the folder of its tables and runs, its images and members."""

    seed: int
    folder: Path
    domains: Mapping[str, Domain]
    members: Mapping[str, RegMeanLearner]

    @classmethod
    def prepare(cls, scenarios: Path, out: Path, seed: int) -> Split:
        folder = out / f"split-{seed}"
        domains = write_split(out / "data", folder, seed)
        shutil.copy(scenarios / SCENARIO, folder)
        return cls(seed, folder, domains, build_members(folder, seed))

    def train(self, variant: str, rate: float | None = None) -> Models:
        """Return the encoders of a variant. A `rate` replaces its learning rate."""
        run = self.folder / variant
        keys = {}
        if rate is not None:
            run = self.folder / f"{variant}-{rate}"
            keys[BASELINES[variant].key] = rate
        run_variant(self.folder / SCENARIO, variant, self.seed, run, **keys)
        return {name: read_encoder(run, member) for name, member in self.members.items()}

    def judge(self, models: Models) -> dict[str, Scores]:
        """Return the AUROC of each task's encoder, for each of PLACES."""
        scores: dict[str, Scores] = {place: {} for place in PLACES}
        for name, domain in self.domains.items():
            features = self.members[name].base.embed_images(models[name], domain.cohort, 0)
            for place in PLACES:
                scores[place][self.seed, name] = domain.judge(features, place)
        return scores

    def tune(self, baseline: str) -> dict[float, float]:
        """Return a baseline's mean AUROC at small sites, for each rate that the search tries."""

        def score(rate: float) -> float:
            return _average(self.judge(self.train(baseline, rate))[SMALL]).value

        return BASELINES[baseline].search(score)


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the AUROC of each encoder at small sites and at members, for `repeats` of SPLITS."""
    splits = [Split.prepare(scenarios, out, seed) for seed in SPLITS[:repeats]]
    tuning = {name: summarize_search(splits[0].tune(name)) for name in BASELINES}
    rates = {name: search["best"] for name, search in tuning.items()}
    scores: dict[str, dict[str, Scores]] = {place: defaultdict(dict) for place in PLACES}
    for split in splits:
        for encoder, models in list_encoders(split, rates).items():
            for place, own in split.judge(models).items():
                scores[place][encoder] |= own
    summaries = {
        place: {encoder: _summarize(own, encoder) for encoder in own}
        for place, own in scores.items()
    }
    return {**summaries, "tuning": tuning}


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
    encoder = task.layout.flatten(task.layout.unflatten(task.start) | shared)
    assert not np.array_equal(encoder, task.start), f"{run} has trained other layers"
    return encoder


def list_encoders(split: Split, rates: Mapping[str, float]) -> dict[str, Models]:
    """Return the encoders of each row of the table. `rates` are those of the baselines."""
    members = split.members
    encoders = {"frozen": {name: member.base.start for name, member in members.items()}}
    for variant in ("merged", "local", *BASELINES):
        encoders[variant] = split.train(variant, rates.get(variant))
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
