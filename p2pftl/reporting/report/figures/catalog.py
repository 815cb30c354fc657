"""Catalogue of a run's figures by name, built from the data of its report."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pftl.core.utils.terminal_text import escape_control_characters, pluralize
from p2pftl.reporting.report.figures.curves import CurveChart
from p2pftl.reporting.report.figures.devices import list_scanner_charts
from p2pftl.reporting.report.figures.evaluation import list_classifier_charts, list_detector_charts
from p2pftl.reporting.report.figures.exchange import list_exchange_charts, list_timeline
from p2pftl.reporting.report.figures.figure import Charts, Figure, collect_figures
from p2pftl.reporting.report.figures.intensities import list_intensity_charts
from p2pftl.reporting.report.figures.measurements import list_measured_charts
from p2pftl.reporting.report.figures.pairs import CONFUSION_LABELS, MatrixChart
from p2pftl.reporting.report.figures.rows import MAX_ROWS, BarChart, ScoreChart
from p2pftl.reporting.results.finished_run import RunRecord, load_run
from p2pftl.reporting.results.history import (
    Curves,
    RunHistory,
    aggregate_by_bytes,
    aggregate_by_round,
    aggregate_by_round_end,
    aggregate_by_time,
)
from p2pftl.reporting.results.sites import describe_pooled_twins

MAX_MARKED_INCIDENTS = 12  # with more incidents, none is marked on the learning curves


def list_figures(run: Path) -> dict[str, Figure]:
    """Return the figures of a run by name.

    A figure is drawn only when it is saved or shown. Each test curve is named after its metric,
    such as "accuracy". Figures of a single twin have names such as "ct-01/water".

    Raises:
        CheckpointError: E501 or E505 if the run's event log cannot be read
    """
    record = load_run(run)
    return list_run_figures(record) | _list_scanner_figures(record)


def list_run_figures(run: RunRecord) -> dict[str, Figure]:
    """Return the figures of a run by name, excluding the scanner figures."""
    notes = _list_notes(run)
    if run.site:
        notes.append(f"site {run.site}")
    note = ", ".join(notes)
    groups = [
        _list_curves,
        _list_final_results,
        _list_labels,
        list_measured_charts,
        list_exchange_charts,
        list_timeline,
    ]
    charts = [list_charts(run) for list_charts in groups]
    charts.append(list_intensity_charts(run.profiles))
    if run.classifier:
        charts.append(list_classifier_charts(run.classifier))
    if run.detector:
        charts.append(list_detector_charts(run.detector))
    return collect_figures((group, note) for group in charts)


def list_test_figures(run: RunRecord) -> dict[str, Figure]:
    """Return the figures that show the final models on the test set."""
    charts = [_list_final_results(run)]
    if run.classifier:
        charts.append(list_classifier_charts(run.classifier))
    if run.detector:
        charts.append(list_detector_charts(run.detector))
    return collect_figures((group, "") for group in charts)


def _list_scanner_figures(run: RunRecord) -> dict[str, Figure]:
    # in a run the scanners are simulated, even if the images are real
    note = ", ".join(_list_notes(run, "simulated scanner"))
    return collect_figures([(list_scanner_charts(run), note)])


def _list_notes(run: RunRecord, *more: str) -> list[str]:
    notes = ["synthetic data"] if run.synthetic else []
    notes += more
    if run.summary["status"] not in ("done", "degraded"):
        notes.append("unfinished run")
    return notes


def _name_test_score(run: RunRecord, key: str) -> str:
    title = "Test" + run.state.format_score_title("test", key).removeprefix("test")
    return title.replace("all sites", "a panel of sites") if run.facts.panel_sites else title


def _describe_panels(run: RunRecord, key: str) -> str:
    """Return the end of a test curve's title, which says if it leaves out twins or sites."""
    twins = run.facts.describe_panel()
    sites = run.facts.describe_panel_sites()
    text = f", for {twins}" if twins else ""
    has_own_test_set = bool(run.state.metrics[key].test)
    return f"{text}, tested on {sites}" if sites and not has_own_test_set else text


def name_training_figure(metric: str) -> str:
    """Return the name of the chart of a number that `train` returns. It is a safe file name."""
    return "training_" + re.sub(r"\W", "_", metric)


def _list_curves(run: RunRecord) -> Charts:
    """Yield the learning curves, plotted against rounds, time and bytes sent."""
    history = run.history
    local = run.local_baseline or RunHistory()
    lead = run.metrics.leading
    # Each entry is (figure name, title, curves of this run, curves of the local-only baseline).
    curves = [
        (key, _name_test_score(run, key), scores, local.test_scores.get(key, {}))
        for key, scores in history.test_scores.items()
    ]
    validation = history.scores["validation"], local.scores["validation"]
    curves += [
        (f"validation_{lead.key}", f"Validation {lead.title}", *validation),
        ("training_loss", "Training loss", history.losses, local.losses),
    ]
    curves += [
        (name_training_figure(name), f"Training {name}", own, local.training_metrics.get(name, {}))
        for name, own in history.training_metrics.items()
    ]
    spans = run.incident_spans if len(run.incident_spans) <= MAX_MARKED_INCIDENTS else []
    clock = run.state.time_axis_label
    marks = [(span.start, span.number) for span in spans]
    no_transfer = run.no_transfer or RunHistory()
    by_time = aggregate_by_round_end if run.facts.has_sleepers else aggregate_by_time
    for name, title, own, baseline in curves:
        whose = _describe_panels(run, name) if name in history.test_scores else ""
        if by_round := aggregate_by_round(own):
            lines = _extract_lines(own, "round"), aggregate_by_round(baseline)
            bands = aggregate_by_round(no_transfer.test_scores.get(name, {}))
            chart = CurveChart(title, "round", by_round, *lines, (), bands)
            yield name, f"{title} by round{whose}", chart
            lines = _extract_lines(own, "t"), aggregate_by_time(baseline)
            chart = CurveChart(title, f"{clock}, s", by_time(own), *lines, marks)
            yield f"{name}_by_time", f"{title} by {clock}{whose}", chart
    # Only the headline metric is also plotted against the bytes sent.
    split = "test" if history.scores["test"] else "validation"
    bands = aggregate_by_bytes(by_time(history.scores[split]), history.bytes_over_time)
    if bands and history.bytes_over_time:
        # the local-only baseline sends nothing, so its last score is a horizontal line
        last = aggregate_by_time(local.scores[split])[-1:]
        level = [replace(band, x=x) for band in last for x in (bands[0].x, bands[-1].x)]
        label = "MB sent by this site" if run.site else "MB sent by all together"
        chart = CurveChart(f"{split.capitalize()} {lead.title}", label, bands, {}, level)
        whose = _describe_panels(run, lead.key) if split == "test" else ""
        yield f"{lead.key}_by_bytes", f"Mean {split} {lead.title} against bytes sent{whose}", chart


def _extract_lines(curves: Curves, axis: str) -> dict[str, list[tuple[float, float]]]:
    """Convert each twin's learning curve to sorted (x, y) points for the chosen x axis.

    If an x value is repeated, the last point is kept.
    """
    return {
        twin: sorted({float(getattr(point, axis)): point.value for point in points}.items())
        for twin, points in curves.items()
        if points
    }


def _list_final_results(run: RunRecord) -> Charts:
    lead = run.metrics.leading
    scores = [(name, *run.get_final_scores(name)) for name in run.summary["twins"]]
    if len(scores) <= MAX_ROWS and any(value is not None for *_, value in scores):
        label = _name_test_score(run, lead.key)
        yield f"{lead.key}_by_twin", f"{label}, by twin", ScoreChart(scores, label)
    for name, title, counts, classes in _list_confusions(run):
        names = classes if len(classes) == len(counts) else range(len(counts))
        names = [escape_control_characters(str(each)) for each in names]
        yield name, title, MatrixChart(counts, names, names, CONFUSION_LABELS, "counts")


def _list_confusions(
    run: RunRecord,
) -> Iterator[tuple[str, str, Sequence[Sequence[float]], Sequence[str]]]:
    """Yield the name, title, counts [true, predicted] and classes of each confusion matrix.

    Each test image counts once per matrix.
    """
    matrices = {
        name: twin["test"]["confusion"]
        for name, twin in run.summary["twins"].items()
        if twin["test"].get("confusion") and name not in run.facts.attacks
    }
    is_mean = len(matrices) > 1 and not run.site and not run.classifier.get("within_sites")
    title = f"Test {pluralize(run.unit)} by true and predicted class"
    if is_mean:
        title += ", mean over the twins"
    if run.classifier:
        yield "confusion", title, run.classifier["confusion"], run.classes
    elif len(set(map(len, matrices.values()))) == 1 and not run.facts.has_domains:
        total = np.sum([*matrices.values()], axis=0) / (len(matrices) if is_mean else 1)
        yield "confusion", title, total.tolist(), run.classes
    if (sites := run.summary.get("sites", {}).get("total")) and "confusion" in sites["test"]:
        title = f"Summed confusion matrix of {describe_pooled_twins(sites)}"
        yield "confusion_of_sites", title, sites["test"]["confusion"], run.classes
    for name, counts in matrices.items():
        classes = run.facts.get_twin(name).classes or run.classes
        yield f"{name}/confusion", f"Confusion matrix of {name}", counts, classes


def _list_labels(run: RunRecord) -> Charts:
    bars = {name: [*run.count_labels(name).values()] for name in run.listed_twins}
    if not (bars := {twin: counts for twin, counts in bars.items() if any(counts)}):
        return
    count = max(map(len, bars.values()))
    label = "number of labels"
    classes = [escape_control_characters(each) for each in run.classes]
    if run.facts.has_domains:
        classes = []
        label = f"{label}\n(each twin has classes of its own)"
    if len(run.listed_twins) < len(run.summary["twins"]):
        label += f"\n(the {len(run.listed_twins)} weakest and strongest twins)"
    # Pad the class names and the counts to the largest number of classes of any twin.
    classes = [*classes, *(f"class {index}" for index in range(len(classes), count))][:count]
    bars = {twin: [*counts, *[0] * (count - len(counts))] for twin, counts in bars.items()}
    yield "labels", "Labels of each twin", BarChart(bars, classes, label)
