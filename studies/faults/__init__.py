"""When a network needs a server: label skew, absences, a failed server and a slow uplink."""

from collections.abc import Mapping, Sequence
from typing import Any

from p2pftl.reporting.report.figures import figure
from p2pftl.reporting.results.formatting import format_bytes
from p2pftl.reporting.results.table import Table
from studies.faults.chart import Line, ScoreOverTime
from studies.faults.choice import tabulate_choices
from studies.faults.conditions import BASELINE, CLOSED_FORM, CONDITIONS, REFERENCE, find_source
from studies.faults.measurement import TIMES, find_median, measure
from studies.layout import format_interval, format_mean, tabulate_scores
from studies.study import Results, Study

METHODS = {
    "lda": ("gossip_lda", ""),
    "exact": ("gossip_exact", ""),
    "complete": ("gossip", "complete"),
    "exponential": ("gossip", "exponential"),
    "ring": ("gossip", "ring"),
    "hybrid": ("hybrid", ""),
    "fedavg": ("fedavg", ""),
    "clustered": ("clustered", ""),
    "local": ("local", ""),
    "pooled": ("pooled", ""),
}
"""The method of each variant, and its graph where a method has several."""
TITLES = {
    "iid": "IID",
    "skew": "label skew",
    "absences": "absences",
    "outage": "server fails",
    "many": "32 twins",
}
METRIC_TITLES = {
    "auroc": "AUROC",
    "accuracy": "accuracy",
    "precision": "precision",
    "recall": "recall",
    "f1": "F1",
}
STYLES = {
    "lda": (figure.GREEN, "-"),
    "exact": (figure.PURPLE, "-"),
    "exponential": (figure.BLUE, "-"),
    "ring": (figure.SKY, "-"),
    "hybrid": (figure.ORANGE, "--"),
    "fedavg": (figure.VERMILION, "--"),
}
PANELS = {
    "skew": ("8 twins with label skew", (0.5, 15)),
    "outage": ("The server fails in round 6", (0.5, 15)),
    "absences": ("3 of 8 twins absent, 0.5 s of latency", (8, 66)),
    "many": ("32 twins, server with a hospital's uplink", (0.2, 17)),
}


def get_runs(results: Results, condition: str, variant: str) -> Mapping[str, Any]:
    """Return the summary of the runs that hold for a variant under a condition."""
    runs: Mapping[str, Any] = results[find_source(condition, variant)][variant]
    return runs


def name_method(variant: str) -> str:
    method, graph = METHODS[variant]
    return f"{method}, {graph}" if graph else method


def format_convergence(runs: Mapping[str, Any]) -> str:
    """Format the median time and bytes until convergence."""
    seconds = find_median([cost and cost[0] for cost in runs["convergence"]])
    sent = find_median([cost and cost[1] for cost in runs["convergence"]])
    if seconds is None or sent is None:
        return "not reached"
    return f"{seconds:.1f} s, {format_bytes(sent)}"


def count_converged(runs: Mapping[str, Any]) -> int:
    return sum(cost is not None for cost in runs["convergence"])


def build_tables(results: Results) -> dict[str, Table]:
    return {
        "auroc": _tabulate_auroc(results),
        "convergence": _tabulate_convergence(results),
        "scores": _tabulate_scores(results),
        "confusion": _tabulate_confusion(results),
        "tuning": _tabulate_tuning(results),
        **tabulate_choices(results),
    }


def _tabulate_auroc(results: Results) -> Table:
    marks = {"better": " ▲", "worse": " ▼"}
    rows = []
    for variant in METHODS:
        scores = [results[name][variant]["auroc"] for name in TITLES]
        cells = [format_mean(one) + marks.get(one.get("verdict"), "") for one in scores]
        rows.append([name_method(variant), *cells])
    return Table(["method", *TITLES.values()], rows)


def _tabulate_convergence(results: Results) -> Table:
    shown = ("iid", "skew", "many")
    rows = []
    for variant in METHODS:
        if variant not in ("clustered", "local", "pooled"):
            runs = [results[name][variant] for name in shown]
            cells = [f"{format_convergence(own)} ({count_converged(own)})" for own in runs]
            rows.append([name_method(variant), *cells])
    return Table(["method", *(TITLES[name] for name in shown)], rows)


def _tabulate_scores(results: Results) -> Table:
    names = {variant: name_method(variant) for variant in METHODS}
    table = tabulate_scores(results[REFERENCE], names, METRIC_TITLES)
    auroc, *others = (results["no image"]["diameter"][metric] for metric in METRIC_TITLES)
    diameter = ["diameter alone", format_interval(auroc), "", *map(format_mean, others)]
    return Table(table.headings, [*table.rows, diameter])


def _tabulate_confusion(results: Results) -> Table:
    shown = ("lda", "ring", "fedavg", "local")
    variants = results[REFERENCE]
    rows = [
        [label, *(_format_counts(variants[variant]["confusion"][row]) for variant in shown)]
        for row, label in enumerate(variants[BASELINE]["classes"])
    ]
    return Table(["true class", *map(name_method, shown)], rows)


def _format_counts(counts: Sequence[float]) -> str:
    return ", ".join(f"{count:.0f}" for count in counts)


def _tabulate_tuning(results: Results) -> Table:
    tuned = [name for name in TITLES if CONDITIONS[name].tuning_seeds]
    rows = [
        [name_method(variant), *(_format_rates(get_runs(results, name, variant)) for name in tuned)]
        for variant in METHODS
        if variant != CLOSED_FORM
    ]
    return Table(["method", *(TITLES[name] for name in tuned)], rows)


def _format_rates(search: Mapping[str, Any]) -> str:
    rates = dict(search["tried"])
    return f"{search['best']:g} ({min(rates):g}–{max(rates):g})"


def build_panels(results: Results) -> list[figure.Chart]:
    level = "pooled", 100 * results[REFERENCE]["pooled"]["auroc"]["mean"][0]
    panels: list[figure.Chart] = []
    for name, (title, time_limits) in PANELS.items():
        lines = [
            Line(name_method(variant), *style, _list_points(get_runs(results, name, variant)))
            for variant, style in STYLES.items()
        ]
        panels.append(ScoreOverTime(title, lines, level, time_limits))
    return panels


def _list_points(runs: Mapping[str, Any]) -> Sequence[tuple[float, float]]:
    """Return a curve in per cent, until the last seed has ended."""
    points = []
    for t, score in zip(TIMES, runs["curve"], strict=True):
        points.append((round(float(t), 3), 100 * score))
        if t >= runs["end"]:
            break
    return points


STUDY = Study({}, build_tables, build_panels, measure)
