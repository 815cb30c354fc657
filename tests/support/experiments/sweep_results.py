"""Build the results of a parameter sweep."""

from pathlib import Path

from p2pftl.experiments.comparison.analysis.run_results import RoundScore, RunResult
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.run_matrix import Variant, expand_grid
from p2pftl.learning.config import CLASSIFICATION_METRICS
from tests.support.experiments.comparison_scenario import TINY

AXES = [
    "data.split=iid,{use: dirichlet, alpha: 0.5}",
    "rounds,training.epochs=[4,1],[2,2]",
    "topology.twins=3,4,5,6",
]


def course(row: Variant, seed: int, value: float) -> RunResult:
    line = tuple(RoundScore(number, float(number), 1000 * number, value) for number in (1, 2, 3))
    return RunResult(
        row.name,
        seed,
        {"accuracy": value},
        {"accuracy": line},
        ("a", "b"),
        None,
        True,
        "done",
        8,
        CLASSIFICATION_METRICS,
    )


def swept(folder: Path, axes: list[str]) -> tuple[list[Variant], ComparisonResults]:
    file = folder / "tiny.yaml"
    file.write_text(TINY, encoding="utf-8")
    rows = expand_grid(file, (), axes)
    courses = [
        course(row, seed, 0.5 + at / 100 + seed / 1000)
        for at, row in enumerate(rows)
        for seed in (1, 3)
    ]
    return rows, ComparisonResults(rows, courses, rows[0].name)
