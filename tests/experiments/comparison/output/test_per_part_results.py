"""Results by structure, with intervals over the test patients."""

import csv
import io
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level
from p2pftl.experiments.comparison.analysis.run_results import RunResult
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output.html_report import ComparisonInfo, render_comparison_page
from p2pftl.experiments.comparison.output.result_files import format_breakdown_csv
from p2pftl.experiments.comparison.run_matrix import Variant, load_variants
from p2pftl.learning.tasks.segmentation.policy import SEGMENTATION_METRICS
from p2pftl.reporting.results.evaluation.partial_scores import (
    PerCaseScores,
    average_scores_over_twins,
)

VARIANTS = {"alone": 0.0, "gossip": 0.05}
LIVER = [0.8, 0.6, 0.7, 0.9, 0.75, 0.85, 0.65, 0.95]
TUMOUR = [0.3, None, 0.5, None, 0.4, 0.2, None, 0.6]
SCENARIO = """
seed: 1
rounds: 1
topology: {use: ring, twins: 2}
data: {use: synthetic_volumes}
task: segmentation
variants: {gossip: {}}
"""


def make_result(variant: str, seed: int, gain: float) -> RunResult:
    scores = {
        twin: {"dice_by_patient": {"liver": [x + gain for x in LIVER], "tumour": TUMOUR}}
        for twin in ("ct-01", "ct-02")
    }
    means = {"dice": 0.5 + gain / 2, "hd95": 9.0, "worst_dice": 0.5}
    costs = {"bytes_sent": 1.0, "virtual_seconds": 1.0, "visits": 1.0}
    return RunResult(
        variant,
        seed,
        means | costs,
        {},
        ("liver", "tumour"),
        (),
        False,
        "done",
        len(LIVER),
        SEGMENTATION_METRICS,
        partial_scores=average_scores_over_twins(scores),
    )


@pytest.fixture
def results(tmp_path: Path) -> ComparisonResults:
    file = tmp_path / "organs.yaml"
    file.write_text(SCENARIO, encoding="utf-8")
    scenario = load_variants(file, ())[0].scenario
    runs = [make_result(name, seed, gain) for name, gain in VARIANTS.items() for seed in (1, 2)]
    return ComparisonResults(
        [Variant(name, scenario) for name in ("alone", "gossip")], runs, "alone"
    )


def test_per_structure_mean_excludes_patients_without_that_structure() -> None:
    scores = PerCaseScores(
        ("liver", "tumour"), np.array([LIVER, TUMOUR], float), np.arange(len(LIVER))
    )
    assert scores.estimate("tumour").value == pytest.approx(0.4)
    assert scores.estimate().value == pytest.approx((0.775 + 0.4) / 2)


def test_per_structure_dice_has_confidence_interval_over_patients(
    results: ComparisonResults,
) -> None:
    rows = {
        (row["part"], row["variant"]): row
        for row in csv.DictReader(io.StringIO(format_breakdown_csv(results)))
    }
    assert list(rows) == [
        (part, name) for part in ("liver", "tumour") for name in ("alone", "gossip")
    ]
    liver = rows["liver", "gossip"]
    assert float(liver["mean"]) == pytest.approx(0.825)
    half = 2.365 * np.std(LIVER, ddof=1) / np.sqrt(8)  # Student's t of the eight patients
    assert float(liver["high"]) == pytest.approx(0.825 + half, abs=0.005)
    # every patient gains the same, so nothing of the difference is left to chance
    assert liver["low_difference"] == rows["liver", "alone"]["low_difference"] == ""


def test_comparison_report_shows_per_structure_dice(
    results: ComparisonResults,
) -> None:
    info = ComparisonInfo(
        "organs", "comparison", "dice", None, {}, {}, "p2pftl compare organs.yaml"
    )
    text = render_comparison_page(results, info)
    assert "Dice, by structure" in text
    assert "0.825" in text
    assert all(row.variation_sources == "seeds and patients" for row in results.tables["dice"])


def test_comparison_report_names_variants_with_degraded_runs(results: ComparisonResults) -> None:
    info = ComparisonInfo("organs", "comparison", "dice", None, {}, {}, "")
    assert "in doubt" not in render_comparison_page(results, info)
    died = Finding(codes.PARTICIPANT_LOST, Level.PROBLEM, "ct-01 died")
    runs = [*results.runs[:-1], replace(results.runs[-1], findings=[[died]])]
    page = render_comparison_page(ComparisonResults(results.variants, runs, "alone"), info)
    assert "in doubt" in page
    assert f"ct-01 died (in 1 of {len(results.seeds)} runs of gossip)" in page
