"""Test that metrics are shown, ranked and compared according to their declarations."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events import Event
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.experiments.comparison.analysis.run_results import collect_run_result
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output.html_report import ComparisonInfo, render_comparison_page
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.learning.calibration import CalibrationError
from p2pftl.learning.metrics import compute_extra_metrics
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.detection.policy import Detection
from p2pftl.learning.tasks.encoder.policy import MaskedImages, UniversalEncoder
from p2pftl.reporting.report.pages.run_report import write_run_report
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results.evaluation.headline import read_headline_score
from p2pftl.reporting.results.event_log import EventRecorder, compute_event_digest
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.load import load_scenario
from tests.support.experiments.comparison_results import make_record
from tests.support.reporting.staged import staged

DISTANCE = Metric("hd95", "boundary distance", higher_is_better=False, is_share=False)
SEGMENTATION = MetricSet((DISTANCE, Metric("dice", "Dice"), Metric("volume_error")))


def segmented(**options: bool) -> list[Event]:
    """A run of a task that no list of ours knows: what was accuracy is a distance in millimetres
    now, and `kappa` was never declared.
    """

    def score(metrics: dict[str, float]) -> dict[str, float]:
        value = metrics["accuracy"]
        return {"hd95": 20 - 10 * value, "dice": value, "volume_error": 0.1, "kappa": value / 2}

    return [
        replace(event, metrics=score(event.metrics))  # type: ignore[arg-type]
        if isinstance(event, events.Scored)
        else replace(event, metrics=tuple(SEGMENTATION.to_list()))
        if isinstance(event, events.RunPlanned)
        else event
        for event in staged(**options)
    ]


def fold(stream: list[Event]) -> RunSummary:
    summary = RunSummary()
    for event in stream:
        summary(event)
    return summary


def test_metric_set_round_trips_through_list() -> None:
    for spec in (Classification, Detection, UniversalEncoder, MaskedImages):
        back = MetricSet.from_list(spec.metrics.to_list())
        assert back.metrics == spec.metrics.metrics
        assert [one["key"] for one in spec.metrics.to_list() if one["leads"]] == [back.leading.key]
        assert len(set(back.keys)) == len(back.metrics)


def test_run_summary_and_report_use_metrics_of_custom_task(tmp_path: Path) -> None:
    main, local_baseline = fold(segmented()), fold(segmented(exchange=False))
    document = main.to_dict(
        digest="", executor="local", wall_seconds=1.0, local_baseline=local_baseline
    )
    distances = {name: twin["test"]["hd95"] for name, twin in document["twins"].items()}
    assert document["metric"] == "hd95"
    assert distances[document["worst"]] == max(distances.values())
    assert document["mean"].keys() == {"hd95", "dice", "volume_error", "kappa"}
    assert read_headline_score(document).gains["local"].difference[0] < 0
    for folder, exchange in ((tmp_path, True), (tmp_path / "local_baseline", False)):
        with EventRecorder(folder / "events.msgpack") as sink:
            for event in segmented(exchange=exchange):
                sink(event)
    page = write_run_report(tmp_path).read_text(encoding="utf-8")
    for title in ("boundary distance", "Dice", "volume error", "kappa"):
        assert f">{title}</th>" in page
    assert "<dt>difference from local training</dt><dd>−" in page
    assert "Lower is better" in page
    mark = f"▲ {min(distances.values()):.1f}"
    assert mark in page


def test_live_display_shows_multi_word_name_of_primary_metric() -> None:
    from io import StringIO

    from rich.console import Console

    text = StringIO()
    display = LiveDisplay(Console(file=text, width=160, force_terminal=True, color_system=None))
    for event in segmented():
        display(event)
    display.console.print(display.draw(160, 40))
    assert "test boundary distance" in text.getvalue()


def test_comparison_uses_metrics_of_custom_task(tmp_path: Path) -> None:
    file = tmp_path / "x.yaml"
    file.write_text("rounds: 2\nseed: 1\ntopology: {use: ring, twins: 2}\ndata: synthetic_ct\n")
    scenario, runs = load_scenario(file), []
    for name, exchange in (("base", True), ("alone", False)):
        stream = segmented(exchange=exchange)
        document = fold(stream).to_dict(digest="", executor="local", wall_seconds=1.0)
        runs += [
            collect_run_result(name, seed, make_record(document, stream)) for seed in range(1, 7)
        ]
    rows = [Variant("base", scenario), Variant("alone", scenario, bound="lower")]
    results = ComparisonResults(rows, runs, "base")
    (alone,) = [row for row in results.tables["hd95"] if row.variant == "alone"]
    assert alone.difference is not None
    assert alone.verdict is not None
    assert (alone.difference.mean > 0, alone.verdict.claim) == (True, "worse")
    assert results.runs[0].values["worst_hd95"] == max(
        scores["hd95"] for scores in results.runs[0].test_scores.values()
    )
    page = render_comparison_page(
        results, ComparisonInfo("x", "comparison", "hd95", 14, {}, {}, "")
    )
    for title in ("Boundary distance", "Dice", "Volume error", "Kappa"):
        assert f"<h3>{title}</h3>" in page
    assert "Test kappa by round" in page


def test_event_digest_ignores_metric_display_settings() -> None:
    shown = staged()
    plain = [
        replace(event, metrics=()) if isinstance(event, events.RunPlanned) else event
        for event in shown
    ]
    assert compute_event_digest(plain) == compute_event_digest(shown)


def test_calibration_error_matches_hand_computed_value() -> None:
    """Two bins: of three images 0.9 sure two are right, of one 0.6 sure none is."""
    labels = np.array([0, 0, 1, 1])
    sure = np.array([0.9, 0.9, 0.9, 0.6])
    found = CalibrationError().compute(labels, np.stack([sure, 1 - sure], 1))
    assert found == pytest.approx((abs(2 - 2.7) + 0.6) / 4)


def test_extra_metric_is_none_for_nan_result_or_empty_input() -> None:
    class Broken:
        def compute(self, labels: object, probabilities: object) -> float:
            return float("nan")

    metrics = {"ece": CalibrationError(), "broken": Broken()}
    logits, labels = torch.zeros(2, 2), torch.tensor([0, 1])
    assert compute_extra_metrics(metrics, logits, labels) == {"ece": 0.0, "broken": None}  # type: ignore[arg-type]
    empty = compute_extra_metrics(metrics, logits[:0], labels[:0])  # type: ignore[arg-type]
    assert empty == {"ece": None, "broken": None}


@pytest.mark.parametrize(
    ("more", "code", "pattern"),
    [
        ("metrics: [calibration_eror]\n", "E126", "metrics.0 .*calibration_error"),
        ("metrics: [calibration_error, calibration_error]\n", "E128", "metrics: .*twice"),
        (
            "task: masked_images\nmetrics: [calibration_error]\n",
            "E128",
            "metrics: .*classification",
        ),
    ],
)
def test_scenario_rejects_unknown_duplicate_or_inapplicable_metric(
    tmp_path: Path, more: str, code: str, pattern: str
) -> None:
    file = tmp_path / "x.yaml"
    base = "rounds: 2\nseed: 1\ntopology: {use: ring, twins: 2}\ndata: synthetic_ct\n"
    file.write_text(base + more)
    with pytest.raises(ScenarioError, match=f"^{code} .*{pattern}"):
        load_scenario(file)


def test_same_metric_with_different_settings_gets_distinct_keys(tmp_path: Path) -> None:
    (tmp_path / "binned.py").write_text(
        "from dataclasses import dataclass\n"
        "from p2pftl.learning.calibration import CalibrationError\n"
        "@dataclass(frozen=True)\n"
        "class Binned(CalibrationError):\n"
        "    bins: int = 1\n"
    )
    file = tmp_path / "x.yaml"
    file.write_text(
        "rounds: 2\nseed: 1\ntopology: {use: ring, twins: 2}\ndata: synthetic_ct\n"
        "stop: {patience: 2, metric: Binned_5}\n"
        "metrics: [{use: 'binned:Binned', bins: 5}, {use: 'binned:Binned', bins: 9}]\n"
    )
    measured = load_scenario(file).all_metrics
    assert measured.keys[-2:] == (
        "Binned_5",
        "Binned_9",
    )
    assert not measured["Binned_5"].higher_is_better


@pytest.mark.parametrize(
    ("metric", "values", "expected"),
    [
        (Metric("dice"), [0.2, 1 + 1e-15], (0, 1)),
        (Metric("kappa"), [0.2, -0.1], (-np.inf, np.inf)),
        (DISTANCE, [0.0, 12.0], (0, np.inf)),
        (Metric("own_r2", is_share=False, test="own"), [-2.0, 0.9], (-np.inf, 1)),
        (Metric("bias", is_share=False), [0.1], (-np.inf, np.inf)),
    ],
)
def test_metric_range_follows_declaration_unless_values_contradict_it(metric, values, expected):
    assert metric.infer_range(values) == expected
