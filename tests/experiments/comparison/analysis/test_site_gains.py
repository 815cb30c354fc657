"""A grid over `data.labelled_patients` reports each site's gain over training alone."""

import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.core.metrics import Metric
from p2pftl.experiments.comparison.analysis.run_results import TwinSelection
from p2pftl.experiments.comparison.analysis.site_gains import list_site_gains
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
from p2pftl.experiments.comparison.output.figures import build_charts, list_comparison_figures
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from tests.support.experiments.sweep_results import course, swept
from tests.support.policies.striped_sites import describe_scenario, write_sites
from tests.support.runs import write_scenario

LIMITS = "data.labelled_patients.ct-02=4,8"


def make_results(folder: Path, *axes: str, metric: str = "auroc") -> ComparisonResults:
    """Return a sweep in which ct-02 scores 0.1 and 0.3 above its local model, and ct-01 equally."""
    rows, results = swept(folder, list(axes))
    limits = {row.name: row.scenario.data.labelled_patients for row in rows}
    runs = []
    for run in results.runs:
        sites: dict[str, Any] = {}
        for site, gain in {"ct-01": 0.0, "ct-02": run.seed / 10}.items():
            difference = [gain, gain - 0.05, gain + 0.05]
            sites[site] = {"own": [0.5], "used": [0.5 + gain], "difference": difference}
        sites["ct-03"] = {"own": None, "used": None, "difference": None}  # one class was tested
        changes: dict[str, Any] = {
            "benefit": {"metric": metric, "sites": sites},
            "labelled_patients": {"ct-01": 11, "ct-02": 11} | limits[run.variant],
            "metrics": run.metrics.extend([Metric("mae", higher_is_better=False)]),
        }
        runs.append(replace(run, **changes))
    return ComparisonResults(rows, runs, rows[0].name)


def test_gain_interval_covers_seeds_and_test_patients(tmp_path: Path) -> None:
    gains = list_site_gains(make_results(tmp_path, LIMITS))
    sizes = [(one.site, one.patients) for one in gains]
    assert sizes == [("ct-02", 4), ("ct-02", 8), ("ct-01", 11), ("ct-01", 11)]
    assert (gains[0].alone, gains[0].joined) == pytest.approx((0.5, 0.7))
    half_width = math.hypot(12.7062 * 0.1, 0.05)  # Student's t with one degree of freedom
    assert gains[0].interval == pytest.approx((0.2 - half_width, 0.2 + half_width), abs=1e-4)
    assert gains[-1].interval == pytest.approx((-0.05, 0.05))


def test_higher_error_is_negative_gain(tmp_path: Path) -> None:
    assert list_site_gains(make_results(tmp_path, LIMITS, metric="mae"))[0].gains == [-0.1, -0.3]


def test_gains_omit_twins_that_are_not_selected(tmp_path: Path) -> None:
    results = make_results(tmp_path, LIMITS)
    results.selected_twins = TwinSelection(("ct-01",))
    assert {one.site for one in list_site_gains(results)} == {"ct-01"}


def test_gain_chart_has_one_line_per_site_and_value_of_other_axes(tmp_path: Path) -> None:
    results = make_results(tmp_path, "transfer=full,head", LIMITS)
    rows = build_charts(results, "accuracy").gains.to_table().rows
    assert [tuple(row[:3]) for row in rows[:4]] == [
        (f"ct-02, transfer {transfer}", patients, pytest.approx(0.2))
        for transfer in ("full", "head")
        for patients in (4, 8)
    ]


def test_only_variants_with_the_limits_of_the_baseline_get_a_verdict(tmp_path: Path) -> None:
    rows, _ = swept(tmp_path, [LIMITS, "transfer=full,head"])
    runs = [
        course(row, seed, 0.5 + number * (0.1 + seed / 1000))
        for number, row in enumerate(rows)
        for seed in (1, 2, 3)
    ]
    results = ComparisonResults(rows, runs, rows[0].name)
    claims = [row.verdict.claim for row in results.tables["accuracy"][1:]]
    assert claims == ["better", "undecided", "undecided"]
    (note,) = (found for found in results.findings if found.code == codes.TEST_SITES)
    assert [row.name in note.text for row in rows[1:]] == [False, True, True]


def test_sweep_without_limited_site_has_no_gain_chart(tmp_path: Path) -> None:
    assert build_charts(make_results(tmp_path, "rounds=1,2"), "accuracy").gains is None


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gossip_lda", "fedavg"])
def test_grid_reports_gain_of_limited_site_from_its_runs(tmp_path: Path, method: str) -> None:
    scenario = describe_scenario(write_sites(tmp_path, signal=6, patients=30))
    scenario |= {"rounds": 1, "method": method}
    out = tmp_path / "out"
    file = write_scenario(tmp_path, scenario)
    axes = ["data.labelled_patients.east=6,12"]
    options = ComparisonOptions(file, seeds="1", out=out, axes=axes, in_process=True)
    lines = run_comparison(options, ComparisonProgress).lines
    assert any(line.startswith(f"note {codes.TEST_SITES}") for line in lines)
    assert sum(line.split()[:1] == ["east"] for line in lines) == 2
    rows = list_comparison_figures(out)["gain_by_patients"].to_table().rows
    for row, patients in zip(rows[:2], (6, 12), strict=True):
        summary = json.loads((out / f"east-{patients}/seed-1/summary.json").read_text("utf-8"))
        east = summary["evaluation"]["benefit"]["sites"]["east"]
        assert east["patients"] == 30 - patients
        gain = pytest.approx(east["used"][0] - east["own"][0], abs=1e-5)
        assert tuple(row[:3]) == ("east", patients, gain)
        assert ("local_baseline" in summary) == (method == "fedavg")
    page = (out / "compare.html").read_text("utf-8")
    assert "Would joining help?" in page
    assert "no verdict for east-12" in " ".join(page.split())
    assert "over training alone" in (out / "summary.md").read_text("utf-8")
