"""Choose nodules of three classes, and set the test and validation patients aside."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.tables import read_table
from studies.tables import Row, write_table

MAX_NODULES = 3  # of one patient
PARTS = ("test", "validation", "train", "train")
"""The patients of each class are dealt to these parts in turn."""


def choose_nodules(rows: Sequence[Row]) -> list[Row]:
    """Return up to `MAX_NODULES` nodules of each patient, with the patient's `part`.

    A patient keeps the nodules of one class, so that a skew by patient is a skew of the labels.
    """
    patients = defaultdict(list)
    for row in rows:
        patients[row["patient"]].append(row)
    random = make_generator(0, "nodules")
    dealt: dict[str, int] = defaultdict(int)
    chosen = []
    for patient in random.permutation(sorted(patients)):
        label = random.choice(sorted({row["label"] for row in patients[patient]}))
        part = PARTS[dealt[label] % len(PARTS)]
        dealt[label] += 1
        own = [row | {"part": part} for row in patients[patient] if row["label"] == label]
        chosen += own[:MAX_NODULES]
    return chosen


def write_manifests(data: Path, out: Path) -> list[Row]:
    """Write nodules.csv and tuning.csv to `out`, and return the chosen nodules.

    A twin's own validation patients have its skewed labels, and would reward a model that ignores
    the other classes. So tuning.csv lacks the test patients, and marks the validation patients as
    the common test set in their place. In nodules.csv, the validation patients train.
    """
    table = read_table(str(data / "manifest_all.csv"))
    nodules = choose_nodules([dict(row) for _, row in table.lines])
    without_test = [row for row in nodules if row["part"] != "test"]
    _write_manifest(out / "nodules.csv", nodules, scored="test")
    _write_manifest(out / "tuning.csv", without_test, scored="validation")
    return nodules


def _write_manifest(file: Path, nodules: Sequence[Row], scored: str) -> None:
    rows = (row | {"split": "test" if row["part"] == scored else "train"} for row in nodules)
    write_table(file, ("file", "label", "patient", "split"), rows)
