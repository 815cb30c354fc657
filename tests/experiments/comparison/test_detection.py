"""Detectors are compared by average precision, wherever classifiers are by accuracy."""

import csv
import io
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from p2pftl.core.errors import UsageError
from p2pftl.core.events import RunPlanned, Scored
from p2pftl.experiments.comparison.analysis.run_results import (
    COST_METRICS,
    RoundScore,
    RunResult,
    collect_run_result,
)
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.analysis.targets import parse_target
from p2pftl.experiments.comparison.bounds import add_reference_variants, apply_seed
from p2pftl.experiments.comparison.compare import ComparisonOptions
from p2pftl.experiments.comparison.fairness_checks import check_fairness, get_fairness_conditions
from p2pftl.experiments.comparison.output.html_report import ComparisonInfo, render_comparison_page
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.comparison.output.result_files import (
    format_summary_csv,
    list_terminal_lines,
)
from p2pftl.experiments.comparison.run_matrix import RunSpec, Variant, load_variants
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.learning.tasks.detection.policy import DETECTION_METRICS
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.plan import compile_plan
from tests.support.experiments.comparison_results import make_record
from tests.support.experiments.detection_scenario import SCENARIO

TABLED = (*DETECTION_METRICS.keys, "worst_map_50")
LEVELS = {"gossip": 0.6, "single": 0.5, "local": 0.3, "pooled": 0.7}
VARIANTS = "variants: {single: {task: {stages: 1}}, wide: {task: {hidden: 32}}}\n"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    found = tmp_path / "finding.yaml"
    found.write_text(SCENARIO + VARIANTS, encoding="utf-8")
    return found


def make_detection_result(variant: str, seed: int) -> RunResult:
    level = LEVELS[variant] + 0.01 * seed
    values = dict.fromkeys(TABLED, level) | {
        "accuracy": 0.5,
        "bytes_sent": 1e6,
        "virtual_seconds": 40.0,
        "visits": 1000.0,
    }
    line = [RoundScore(k, 10.0 * k, 1e6 * k, level - 0.1 * (4 - k)) for k in range(1, 5)]
    return RunResult(
        variant,
        seed,
        values,
        {"map_50": line},
        ("clear", "nodule"),
        ((9, 1), (2, 8)),
        True,
        "done",
        20,
        DETECTION_METRICS,
    )


@pytest.fixture
def results(file: Path) -> ComparisonResults:
    scenario = load_variants(file, ())[0].scenario
    bounds = {"local": "lower", "pooled": "upper"}
    rows = [Variant(name, scenario, f"about {name}", bounds.get(name, "")) for name in LEVELS]  # type: ignore[arg-type]
    return ComparisonResults(
        rows,
        [make_detection_result(name, seed) for name in LEVELS for seed in range(1, 9)],
        "gossip",
    )


ABOUT = ComparisonInfo(
    "finding", "comparison", "map_50", 0.55, {}, {}, "p2pftl compare finding.yaml"
)


def test_detection_comparison_shows_average_precision_in_csv_report_and_terminal(
    results: ComparisonResults,
) -> None:
    assert results.metric_names == TABLED
    rows = list(csv.DictReader(io.StringIO(format_summary_csv(results))))
    assert {row["metric"] for row in rows} == {*TABLED, *COST_METRICS}
    single = next(
        row for row in rows if (row["metric"], row["variant"]) == ("worst_map_50", "single")
    )
    assert (float(single["difference"]), single["verdict"]) == (pytest.approx(-0.1), "worse")
    assert results.compute_closed_gap_fractions()["gossip"].share == pytest.approx(0.75)
    text = render_comparison_page(results, ABOUT)
    for said in (
        "mAP@0.5 of the weakest twin",
        "mAP@0.5:0.95",
        "closes 75 %",
        "false positive per image",
    ):
        assert said in text
    assert "Test accuracy" not in text
    assert "AUROC" not in text
    lines = list(list_terminal_lines(results, ABOUT))
    assert lines[0].startswith("synthetic test mAP@0.5, 8 seeds")
    assert any(line.split()[:3] == ["gossip", "8", "0.645"] for line in lines)


def test_target_option_accepts_only_metrics_of_compared_task() -> None:
    assert parse_target(None, DETECTION_METRICS) == ("map_50", None)
    assert parse_target("map_30=0.2", DETECTION_METRICS) == ("map_30", 0.2)
    assert parse_target("sensitivity=0.5", DETECTION_METRICS) == ("sensitivity", 0.5)
    for text, measured in (
        ("f1=0.9", DETECTION_METRICS),
        ("map_50=0.4", CLASSIFICATION_METRICS),
        ("worst_map_50", DETECTION_METRICS),
    ):
        with pytest.raises(UsageError) as caught:
            parse_target(text, measured)
        assert caught.value.code == "E613"


def test_detection_run_result_has_worst_twin_score_and_learning_curves() -> None:
    summary = RunSummary()
    facts = {"model": {}, "twins": {}, "data": {"test": 20}}
    events = [
        RunPlanned(
            t=0.0,
            name="x",
            seed=1,
            rounds=2,
            classes=("clear", "nodule"),
            synthetic=True,
            facts=facts,
            metrics=tuple(DETECTION_METRICS.to_list()),
        )
    ]
    for round in range(2):
        for twin, least in (("ct-01", 0.2), ("ct-02", 0.4)):
            scores = dict.fromkeys(TABLED[:-1], least + 0.1 * round) | {
                "confusion": [[5, 5], [2, 8]]
            }
            events.append(
                Scored(t=1.0 + round, twin=twin, round=round, split="test", metrics=scores)
            )  # type: ignore[arg-type]
    for event in events:
        summary(event)
    found = collect_run_result(
        "gossip",
        1,
        make_record(summary.to_dict(digest="", executor="local", wall_seconds=1.0), events),
    )
    assert found.metrics.leading == DETECTION_METRICS.leading
    assert (found.values["map_75"], found.values["worst_map_50"]) == (
        pytest.approx(0.4),
        pytest.approx(0.3),
    )
    assert [one.value for one in found.evaluations["map_30"]] == pytest.approx([0.3, 0.4])
    reached = found.find_target_round("map_50", 0.3)
    assert reached is not None
    assert reached.t == 1.0
    assert [list(row) for row in found.confusion] == [[5, 5], [2, 8]]


@pytest.mark.slow
def test_fairness_check_reports_different_detector_stages_and_width(
    file: Path, tmp_path: Path
) -> None:
    rows = load_variants(file, ())
    found = [RunSpec(row.name, 1, row.scenario, "", tmp_path) for row in rows]
    apart = check_fairness(found, "gossip", {})
    assert apart["gossip"] == []
    assert apart["single"] == ["has task.stages 1 instead of 3"]
    assert apart["wide"] == ["starts from other parameters"]


@pytest.mark.slow
def test_detection_baselines_use_same_training_and_test_data(file: Path) -> None:
    rows = add_reference_variants(load_variants(file, ()), file)
    assert [row.name for row in rows][-2:] == ["local", "pooled"]
    plans = {
        row.name: compile_plan(apply_seed(row, 1))
        for row in rows
        if row.bound or row.name == "gossip"
    }
    mine = get_fairness_conditions(plans["gossip"])
    assert {
        name: (
            (get_fairness_conditions(plan).test, get_fairness_conditions(plan).studies)
            == (mine.test, mine.studies)
        )
        for name, plan in plans.items()
    } == dict.fromkeys(plans, True)
    assert len(plans["pooled"].shards) == 1


def test_comparison_progress_uses_primary_metric_of_detection_task(
    file: Path, tmp_path: Path
) -> None:
    cell = RunSpec("gossip", 1, load_variants(file, ())[0].scenario, "", tmp_path)
    console = Console(file=io.StringIO())
    ended = SimpleNamespace(spec=cell, status="done", seconds=1.0, reason="")
    ComparisonProgress([cell], 1, console=console)([], ended)
    assert DETECTION_METRICS.leading.title in console.file.getvalue()
    assert ComparisonOptions(file).kind == "comparison"
