"""Catalogue of a run's figures by name, built from the data of its report."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from p2pftl.report.charts import run_diagrams
from p2pftl.report.charts.svg import MAX_TWIN_CURVES
from p2pftl.report.figures.curves import CurveChart
from p2pftl.report.figures.devices import list_scanner_charts
from p2pftl.report.figures.figure import Charts, Figure, collect_figures
from p2pftl.report.figures.pairs import CONFUSION_LABELS, MatrixChart, NetworkChart
from p2pftl.report.figures.rows import BarChart, Period, ScoreChart, TimelineChart
from p2pftl.report.figures.scanner_charts import RecoveryChart
from p2pftl.report.pages import confusion, sections, traffic
from p2pftl.report.pages.recovery_section import list_withheld_spans
from p2pftl.results.history import RunHistory
from p2pftl.results.recovery import list_recoveries
from p2pftl.results.run_record import RunRecord, load_run
from p2pftl.results.run_state import CLOUD
from p2pftl.terminal_text import escape_control_characters

MAX_ROWS = MAX_TWIN_CURVES  # with more twins, charts with a row for each are left out
MAX_NUMBERED_INCIDENTS = 40
INCIDENT_KINDS = {
    **dict.fromkeys(run_diagrams.OVERLAY_INCIDENTS, "other incident"),
    "outage": "switched off",
    "crash": "process dead",
}


def list_figures(run: Path) -> dict[str, Figure]:
    """Return the figures of a run by name; none is drawn before it is saved or shown.

    The test curve of each metric has the key of the metric, such as "accuracy". Figures of one twin
    are called like "ct-01/water". docs/figures.md lists all names.

    Raises:
        CheckpointError: E501 or E505 when its events cannot be read
    """
    report = load_run(run)
    synthetic = ["synthetic data"] if report.synthetic else []
    unfinished = [] if report.summary["status"] in ("done", "degraded") else ["unfinished run"]
    note = ", ".join(synthetic + unfinished + [f"site {report.site}"] * bool(report.site))
    # in a run the scanners are simulated, even if the images are real
    scanner_note = ", ".join([*synthetic, "simulated scanner", *unfinished])
    groups = (
        (_list_curves(report), note),
        (_list_final_results(report), note),
        (_list_labels(report), note),
        (_list_exchange_charts(report), note),
        (_list_timeline(report), note),
        (_list_recoveries(report), scanner_note),
        (list_scanner_charts(report), scanner_note),
    )
    return collect_figures(groups)


def _list_curves(report: RunRecord) -> Charts:
    history, local_baseline, lead = (
        report.history,
        report.local_baseline or RunHistory(),
        report.metrics.leading,
    )
    curves = [
        (key, f"Test {report.metrics[key].title}", scores, local_baseline.test_scores.get(key, {}))
        for key, scores in history.test_scores.items()
    ]
    validation = history.scores["validation"], local_baseline.scores["validation"]
    curves += [
        (f"validation_{lead.key}", f"Validation {lead.title}", *validation),
        ("training_loss", "Training loss", history.losses, local_baseline.losses),
    ]
    if gate_metric := history.merge_gains and history.last_state.exchange_gains.metric:
        title = f"Gain of whole merges in {report.metrics[gate_metric].title}"
        curves.append(("merge_gain", title, history.merge_gains, {}))
    for name, title, own, baseline in curves:
        over_time, over_rounds = sections.build_curve_plots(report, title, own, baseline)
        if over_rounds.bands:
            yield name, f"{title} by round", CurveChart(over_rounds)
            yield (
                f"{name}_by_time",
                f"{title} by {history.last_state.clock_name}",
                CurveChart(over_time),
            )
    if plot := traffic.build_score_by_bytes(report):
        y_label = f"{'Test' if history.scores['test'] else 'Validation'} {lead.title}"
        yield f"{lead.key}_by_bytes", plot.title, CurveChart(replace(plot, title=y_label))


def _list_final_results(report: RunRecord) -> Charts:
    lead, scores = report.metrics.leading, sections.list_final_scores(report)
    if len(scores) <= MAX_ROWS and any(value is not None for *_, value in scores):
        label = f"Test {lead.title}"
        yield f"{lead.key}_by_twin", f"{label} of each twin", ScoreChart(scores, label)
    matrices, together = confusion.collect_confusion_matrices(report)
    named = [("confusion", "all twins together", together)] if together else []
    named += [(f"{twin}/confusion", twin, matrix) for twin, matrix in matrices.items()]
    for name, whose, (counts, classes) in named:
        classes = [escape_control_characters(str(each)) for each in classes or range(len(counts))]
        chart = MatrixChart(counts, classes, classes, CONFUSION_LABELS, "counts")
        yield name, f"Confusion matrix of {whose}", chart


def _list_labels(report: RunRecord) -> Charts:
    twins = sections.select_listed_twins(report.summary, report.metrics.leading)
    bars = {twin: sections.get_label_counts(report, twin) for twin in twins}
    bars = {twin: counts for twin, counts in bars.items() if any(counts)}
    if not bars:
        return
    plan, count, label = (
        report.history.last_state.plan,
        max(map(len, bars.values())),
        "number of labels",
    )
    classes = [escape_control_characters(each) for each in (plan.classes if plan else ())]
    if any("classes" in facts for facts in report.raw_facts.get("twins", {}).values()):
        classes, label = [], f"{label}\n(each twin has classes of its own)"
    if len(twins) < len(report.summary["twins"]):
        label += f"\n(the {len(twins)} weakest and strongest twins)"
    classes = [*classes, *(f"class {index}" for index in range(len(classes), count))][:count]
    bars = {twin: [*counts, *[0] * (count - len(counts))] for twin, counts in bars.items()}
    yield "labels", "Labels of each twin", BarChart(bars, classes, label)


def _list_exchange_charts(report: RunRecord) -> Charts:
    history, state = report.history, report.history.last_state
    twins = list(state.rows)
    if twins and not report.site:  # a site knows only its own traffic and merges
        places = run_diagrams.place_participants(history, report.raw_facts, 520, 430)
        if min(places, key=lambda name: places[name][1]) == CLOUD:
            places[CLOUD] = places[CLOUD][0], -30.0  # in its corner, clear of the twins' names
        network = NetworkChart(
            places,
            run_diagrams.collect_edge_bytes(history, report.raw_facts),
            {name: row.last_score(state.split) for name, row in state.rows.items()},
            f"{state.split} {state.headline_metric.title}",
        )
        yield "topology", "Graph with traffic and last scores", network
    if not report.is_live and (sent := traffic.list_bytes_sent(history)):
        bars = {name: (count - lost, lost) for name, count, lost in sent}
        label = "MB sent, header included"
        if len(history.traffic) > traffic.MAX_SENDERS:
            label += f"\n(the {len(bars)} who sent most, of {len(history.traffic):,})"
        yield "traffic", "Bytes sent", BarChart(bars, ("delivered", "lost"), label, 1e6)
    if len(twins) > MAX_ROWS:
        return
    senders = [*twins, CLOUD] if state.cloud else twins
    twins = [row.name for row in state.own_rows]
    if history.influence:
        weights = [[history.influence.get((a, b), 0.0) for b in senders] for a in twins]
        labels = ("receiver", "sender", "weight over all merges")
        chart = MatrixChart(weights, twins, senders, labels, "weights")
        yield "merge_weights", "Weights in merges", chart
    gains = {edge: stats.mean_gain for edge, stats in state.exchange_gains.edges.items()}
    if any(gain is not None for gain in gains.values()):
        cells = [[gains.get((a, b)) for b in senders] for a in twins]
        label = f"mean gain in {report.metrics[state.exchange_gains.metric].title}"
        chart = MatrixChart(cells, twins, senders, ("receiver", "sender", label), "gains")
        yield "exchange_gains", "Gain by receiver and sender", chart


def _list_timeline(report: RunRecord) -> Charts:
    history, spans = report.history, report.incident_spans
    names = run_diagrams.select_timeline_rows(history, spans)
    periods = [period for name in names for period in _list_periods(report, name)]
    label = f"{history.last_state.clock_name}, s"
    if len(history.last_state.rows) > run_diagrams.MAX_TIMELINE_ROWS:
        shown, total = run_diagrams.MAX_TIMELINE_ROWS, len(history.last_state.rows)
        label += f" (the {shown} most eventful of {total:,} twins)"
    numbers = [(span.start, span.number) for span in spans if len(spans) <= MAX_NUMBERED_INCIDENTS]
    if periods:
        yield "timeline", "Training, rounds and incidents", TimelineChart(periods, label, numbers)


def _list_periods(report: RunRecord, name: str) -> Iterator[Period]:
    history, spans = report.history, report.incident_spans
    start, end = run_diagrams.get_presence(history, name)
    yield Period(name, "present", start, end)
    for training in run_diagrams.list_trainings(history, name, spans):
        yield Period(name, "local training", *training)
    for t in history.round_ends.get(name, ()):
        yield Period(name, "end of a round", t, t)
    for span in spans:
        if name in span.twins:
            kind = (
                "absent" if report.is_live else INCIDENT_KINDS.get(span.kind, "one-time incident")
            )
            until = run_diagrams.get_incident_end(span, history.end_time)
            yield Period(name, kind, span.start, until, f"{span.number}: {span.text}")
    if name in history.last_state.rows and history.last_state.rows[name].lost:
        yield Period(name, "lost", end, end)


def _list_recoveries(report: RunRecord) -> Charts:
    for recovery in list_recoveries(report.history):
        chart = RecoveryChart(recovery, list_withheld_spans(report.history, recovery))
        title = f"{recovery.metric.heading} after the change of {recovery.twin}"
        yield f"recovery_{recovery.twin}", title, chart
