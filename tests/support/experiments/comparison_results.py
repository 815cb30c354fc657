"""Build the results of a comparison without running it."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from p2pftl.experiments.comparison.analysis.run_results import (
    RoundScore,
    RunResult,
)
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output.html_report import ComparisonInfo
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.history import build_history
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario

TABLED = (*CLASSIFICATION_METRICS.keys, "worst_accuracy")
SEEDS = range(1, 9)
LEVELS = {"base": 0.8, "fedavg": 0.7, "local": 0.6, "pooled": 0.9}


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory) -> Scenario:
    file = tmp_path_factory.mktemp("table") / "x.yaml"
    file.write_text(
        "rounds: 2\nseed: 1\ntopology: {use: ring, twins: 2}\ndata: {use: synthetic_ct}\n",
        encoding="utf-8",
    )
    return load_scenario(file)


def make_record(summary, events) -> RunRecord:
    return RunRecord(Path(), summary, build_history((0.0, event) for event in events))


def make_run_result(
    variant: str, seed: int, level: float, *, rounds: int = 4, bytes: float = 1e6
) -> RunResult:
    """A run whose accuracy climbs to `level`, a little better with every seed."""
    values = dict.fromkeys(TABLED, level + 0.01 * seed) | {
        "bytes_sent": 4 * bytes,
        "virtual_seconds": 40.0,
        "visits": 1000.0,
    }
    line = [
        RoundScore(k, 10.0 * k, bytes * k, level + 0.01 * seed - 0.1 * (rounds - k))
        for k in range(1, rounds + 1)
    ]
    return RunResult(
        variant,
        seed,
        values,
        {"accuracy": line},
        ("clear", "ggo"),
        ((9, 1), (2, 8)),
        True,
        "done",
        20,
        CLASSIFICATION_METRICS,
    )


def results(
    scenario: Scenario, chosen: Sequence[int] = SEEDS, bounds: bool = True
) -> ComparisonResults:
    bound = {"local": "lower", "pooled": "upper"} if bounds else {}
    rows = [Variant(name, scenario, f"about {name}", bound.get(name, "")) for name in LEVELS]  # type: ignore[arg-type]
    cells = [
        make_run_result(name, seed, level, bytes=0 if name in bound else 1e6)
        for name, level in LEVELS.items()
        for seed in chosen
    ]
    return ComparisonResults(rows, cells, "base")


ABOUT = ComparisonInfo(
    "night <shift>",
    "comparison",
    "accuracy",
    0.74,
    {"fedavg": ["does 3 rounds instead of 4"]},
    {},
    "p2pftl compare x.yaml",
)
