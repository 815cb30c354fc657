"""Run both stages for each fold and draw of patients, and estimate what stage 1 gains."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import yaml

import p2pftl
from p2pftl.core.intervals import Estimate, compute_confidence_interval
from p2pftl.experiments.runner.run_folder import SOURCE_FOLDER
from p2pftl.reporting.results.evaluation.predictions import PredictionTable
from p2pftl.reporting.results.finished_run import load_run
from studies.grid import LEARNING_RATES, SHRINKAGES, Grid, summarize_search
from studies.study import Results, Variants
from studies.tables import write_table
from studies.two_stage.cohorts import COLUMNS, FOLDS, Cohorts, cut_nodules, cut_patches

VALIDATION_PATIENTS = 2  # each site holds one out, on whom nothing is chosen here
NO_TASK = "none"
TASKS = {"nodule": "nodule or not", "size": "large or small"}
GRIDS = {
    "lda": Grid("knowledge.shrink", SHRINKAGES, 0.9),
    "fedavg": Grid("training.lr", LEARNING_RATES, 0.003),
}


class Arm(NamedTuple):
    """A start, a variant of its stage 2, its training patients, and how often a fold draws them."""

    start: str
    method: str
    patients: int
    draws: int

    @property
    def name(self) -> str:
        return f"{self.start}-{self.method}-{self.patients}"


ARMS = (
    Arm("lenet", "lda", 12, 3),
    Arm("lenet", "fedavg", 12, 3),
    Arm("imagenet", "lda", 12, 3),
    Arm("imagenet", "lda", 40, 2),
    Arm("imagenet", "fedavg", 12, 1),
)


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Run what is missing in `out`; `repeats` limits the folds (at least two) and the draws."""
    runs = Runs.prepare(scenarios, out)
    folds = min(max(repeats, 2), FOLDS)
    return {arm.name: runs.compare_tasks(arm, folds, min(repeats, arm.draws)) for arm in ARMS}


def estimate_interval(folds: Sequence[Sequence[Estimate]]) -> list[float]:
    """Return mean and 95 % limits of estimates [folds][draws], over test and training patients.

    The half-widths for the test patients and for the scatter of the draws add in quadrature. That
    scatter understates that of stage 1, which all draws of a fold share.
    """
    values = [one.value for draws in folds for one in draws]
    # The draws of a fold have the same test patients, and no other fold has these.
    influence = np.concatenate([np.sum([one.influence for one in draws], 0) for draws in folds])
    tested = Estimate(float(np.mean(values)), influence / len(values), len(influence))
    (mean, _, high), drawn = tested.interval, compute_confidence_interval(values)
    assert drawn is not None
    half_width = math.hypot(0 if high is None else high - mean, drawn[1] - mean)
    return [mean, mean - half_width, mean + half_width]


@dataclass(frozen=True)
class Runs:
    """The runs of the study in the folder `out`, whose images and tables are in `images`."""

    scenarios: Path
    out: Path
    images: Path
    cohorts: Cohorts

    @classmethod
    def prepare(cls, scenarios: Path, out: Path) -> Runs:
        images = out.absolute() / "images"
        images.mkdir(exist_ok=True)
        patches = [*cut_patches(out / "data" / "luna_boxes", images)]
        nodules = [*cut_nodules(out / "data" / "lidc_nodules", images)]
        return cls(scenarios, out, images, Cohorts.deal(patches, nodules))

    def compare_tasks(self, arm: Arm, folds: int, draws: int) -> Variants:
        """Return the AUROC after each first task, and its paired difference to that without."""
        search = summarize_search(self.tune(arm, folds))
        aurocs = {
            task: [
                [self.score(arm, task, fold, draw, search["best"]) for draw in range(draws)]
                for fold in range(folds)
            ]
            for task in (NO_TASK, *TASKS)
        }
        results = {task: {"mean": estimate_interval(own)} for task, own in aurocs.items()}
        results[NO_TASK] |= search
        for task in TASKS:
            gains = (np.array(aurocs[task]) - np.array(aurocs[NO_TASK])).tolist()
            results[task]["difference"] = estimate_interval(gains)
            results[task]["gains"] = [one.value for fold in gains for one in fold]
        return results

    def tune(self, arm: Arm, folds: int) -> dict[float, float]:
        """Return the first draw's AUROC without a stage 1, for each value that the search tries."""

        def score(value: float) -> float:
            return fmean(self.score(arm, NO_TASK, fold, 0, value).value for fold in range(folds))

        return GRIDS[arm.method].search(score)

    def score(self, arm: Arm, task: str, fold: int, draw: int, value: float) -> Estimate:
        """Return the AUROC of one stage 2 with this `value` of its grid. Finished runs are kept."""
        folder = self.out / arm.name / f"{task}-{fold}-{draw}-{value}"
        if not (folder / "finished").exists():
            table = self.images / "stage-2.csv"
            patients = arm.patients + VALIDATION_PATIENTS
            write_table(table, COLUMNS, self.cohorts.draw_second_stage(fold, patients, draw))
            settings: dict[str, Any] = {"data.manifest": table, "seed": fold, "out": folder}
            settings[f"variants.{arm.method}.{GRIDS[arm.method].key}"] = value
            if task != NO_TASK:
                settings["source"] = self._prepare_source(arm.start, task, fold)
            file = self.scenarios / f"{arm.start}-2.yaml"
            p2pftl.run(file, variant=arm.method, quiet=True, force=True, report=False, **settings)
            (folder / "finished").touch()
        return _read_auroc(folder)

    def _prepare_source(self, start: str, task: str, fold: int) -> dict[str, Path]:
        """Write table and scenario of a stage 1, and return the section `source` for a run."""
        table = self.images / f"{task}-{fold}.csv"
        write_table(table, COLUMNS, self.cohorts.list_first_stage(fold, task))
        scenario = yaml.safe_load((self.scenarios / f"{start}-1.yaml").read_text("utf-8"))
        scenario["data"]["manifest"] = str(table)
        file = self.scenarios / f"{start}-{task}-{fold}.yaml"
        file.write_text(yaml.safe_dump(scenario), "utf-8")
        # The first run that needs this stage 1 runs it for all.
        for run in self.out.glob(f"{start}-*/{task}-{fold}-*"):
            if (run / "finished").exists() and (run / SOURCE_FOLDER).is_dir():
                return {"scenario": file, "folder": run / SOURCE_FOLDER}
        return {"scenario": file}


def _read_auroc(folder: Path) -> Estimate:
    run = load_run(folder)
    labels = run.facts.data["test_labels"]
    patients = run.facts.data["test_patients"]
    recorded = [np.frombuffer(one.logits, "<f4") for one in run.history.predictions.values()]
    logits = np.array(recorded, float).reshape(-1, len(labels), 2)
    table = PredictionTable.from_logits(logits, np.array(labels), np.array(patients))
    auroc = table.estimate_metric("auroc")
    assert auroc is not None
    return auroc
