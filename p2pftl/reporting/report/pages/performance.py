"""Build tables of test results, overall and by class, subgroup or structure."""

import re
from collections.abc import Iterator, Mapping
from statistics import fmean
from typing import Any

from p2pftl.core.metrics import Metric
from p2pftl.core.utils.terminal_text import pluralize
from p2pftl.reporting.report.headline_text import (
    Interval,
    format_confidence_limits,
    format_value,
)
from p2pftl.reporting.report.pages.structures import BY_STRUCTURE
from p2pftl.reporting.results.evaluation.headline import (
    AUROC,
    make_within_site_metric,
)
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import format_metric
from p2pftl.reporting.results.table import Cell, Table

SEPARATOR = "_by_"
"""Separates the metric from the kind of part in a score key, as in dice_by_structure."""
MAX_TWINS = 40
CLASS_METRICS = (
    Metric("sensitivity"), Metric("specificity"), Metric("ppv", "PPV"), Metric("npv", "NPV"), AUROC,
)  # fmt: skip
METRICS = (*CLASS_METRICS, Metric("accuracy"), Metric("brier", "Brier score", is_share=False))
_SUBGROUP_METRICS = (*CLASS_METRICS[:2], AUROC)
_LEFT_OUT = re.compile(r"(?:(\S+:) )?E\d+ (.* left out\b.*)")


def tabulate_performance(run: RunRecord) -> Table:
    """Tabulate a classifier's metrics by case, by patient and against local-only training."""
    classifier = run.classifier
    local = classifier.get("local_baseline", {})
    columns = {
        f"by {run.unit}": classifier["by_image"],
        # With patient-level labels, the column above is already "by patient", and this entry is
        # empty.
        **({"by patient": classifier["by_patient"]} if classifier["by_patient"] else {}),
        f"by {run.unit}, at threshold 0.5": classifier["at_half"],
        "local training": local.get("by_image"),
    }
    columns = {title: scores for title, scores in columns.items() if scores}
    rows: list[list[object]] = [["cases", *(one.get("images", "") for one in columns.values())]]
    for metric in METRICS:
        cells = [make_cell(scores[metric.key], metric) for title, scores in columns.items()]
        rows.append([_name_metric(run, metric), *cells])
    return Table(["", *(f">{title}" for title in columns)], rows)


def tabulate_classes(run: RunRecord) -> Table:
    """Tabulate each class's one-vs-rest scores. A binary classifier gives an empty table."""
    entries = {} if run.classifier["positive_class"] else run.classifier["classes"]
    rows = [
        [
            name,
            entry["images"],
            *(make_cell(entry[metric.key], metric) for metric in CLASS_METRICS),
            entry.get("average_precision"),
        ]
        for name in run.classes
        if (entry := entries.get(name))
    ]
    titles = [
        pluralize(run.unit),
        *(metric.title for metric in CLASS_METRICS),
        "average precision",
    ]
    return Table(["class", *(f">{title}" for title in titles)], rows)


def tabulate_covariates(run: RunRecord) -> Table:
    """Tabulate the model's AUROC against the AUROC of the covariates alone."""
    rows = [["the model", make_cell(run.classifier["by_image"]["auroc"], AUROC), ""]]
    rows += [
        [
            f"{name} alone",
            make_cell(one["auroc"], AUROC),
            make_cell(one["difference"], AUROC, "+"),
        ]
        for name, one in run.classifier["covariates"].items()
    ]
    return Table(["", ">AUROC", ">added by the model"], rows)


def tabulate_subgroups(run: RunRecord) -> Iterator[Table]:
    """Yield a score table per subgroup attribute, such as site or vendor.

    Tables of unknown attributes have no rows.
    """
    has_patients = run.facts.has_groups
    counted = [f">{run.facts.split_unit}s"] if has_patients else []
    columns = run.classifier.get("columns", {})
    for kind in dict.fromkeys(("site", "scanner", "vendor", "kernel", *columns)):
        found = run.classifier["subgroups"].get(kind, {})
        groups = {name: found[name] for name in columns.get(kind, found) if name in found}
        headings = [kind, *counted, f">{pluralize(run.unit)}: {' / '.join(run.classes)}"]
        headings += [f">{_name_metric(run, metric)}" for metric in _SUBGROUP_METRICS]
        rows = [
            [
                name,
                *([scores["patients"]] if has_patients else []),
                " / ".join(map(str, scores["labels"])),
                *(make_cell(scores[metric.key], metric) for metric in _SUBGROUP_METRICS),
            ]
            for name, scores in groups.items()
        ]
        yield Table(headings, rows)


def group_thresholds(run: RunRecord) -> dict[str, list[Mapping[str, object]]]:
    """Group the twins' decision thresholds by the rule that chose them."""
    groups: dict[str, list[Mapping[str, object]]] = {}
    for threshold in run.classifier["thresholds"].values():
        groups.setdefault(threshold["rule"], []).append(threshold)
    return groups


def list_excluded_data(run: RunRecord) -> list[str]:
    """Return the notes on the data that were left out while loading, for the flow chart."""
    matches = map(_LEFT_OUT.fullmatch, run.summary.get("data_notes", ()))
    return [" ".join(filter(None, match.groups())) for match in matches if match]


def tabulate_score_breakdowns(run: RunRecord) -> Iterator[tuple[Metric, str, Table]]:
    """Yield a table for each metric that has a breakdown, such as Dice by structure.

    Each item is (metric, kind of part, table).
    """
    test: Mapping[str, Any] = next(
        (twin["test"] for twin in run.summary["twins"].values() if twin["test"]), {}
    )
    order = {part: place for place, part in enumerate(run.classes)}
    for metric in run.metrics:
        for key, parts in test.items():
            is_by_part = key.startswith(metric.key + SEPARATOR) and isinstance(parts, Mapping)
            if is_by_part and all(isinstance(one, int | float | None) for one in parts.values()):
                names = sorted(parts, key=lambda part: order.get(part, len(order)))
                kind = key.partition(SEPARATOR)[2].replace("_", " ")
                yield metric, kind, _tabulate_part(run, metric, key, names)


def _tabulate_part(run: RunRecord, metric: Metric, key: str, parts: list[str]) -> Table:
    def format_score(value: float | None) -> str:
        is_small = value is not None and 0 < value < 1  # so that 0.04 is not shown as 0.0
        return format_metric(value, 2 if metric.is_share or is_small else 1)

    baseline = run.local_baseline.last_state.rows if run.local_baseline else {}
    rows = []
    known_pairs = []
    caption = ""
    for twin in run.state.honest_twin_statuses:
        values = twin.metrics.get("test", {}).get(key, {})
        unknown, meaning = _find_unknown_parts(run, twin.name, key)
        local = baseline[twin.name].metrics.get("test", {}).get(key, {}) if baseline else {}
        cells = []
        for part in parts:
            pair = (values.get(part), local.get(part))
            text = format_score(pair[0])
            if part in unknown:
                text += "*"
                caption = f"*: {meaning}."
            elif None not in pair:
                known_pairs.append(pair)
            detail = f"({format_score(pair[1])})" if baseline else ""
            cells.append(Cell(text, detail))
        rows.append([twin.name, *cells])
    if caption and known_pairs:
        value, local_value = (format_score(fmean(side)) for side in zip(*known_pairs, strict=True))
        caption += (
            f" Without these, the mean {metric.title} is {value} with exchange and {local_value} in"
            " the local-only baseline."
        )
    return Table(["twin", *(f">{part}" for part in parts)], rows[:MAX_TWINS], caption)


def _find_unknown_parts(run: RunRecord, twin: str, key: str) -> tuple[set[str], str]:
    """Return the structures or labels that a twin seems to lack, and what is known about that."""
    scores = run.state.rows[twin].metrics
    if BY_STRUCTURE in scores.get("test", {}):
        ready = run.history.shards.get(twin)
        contours = zip(run.classes, ready.labels if ready else (), strict=False)
        unknown = {name for name, count in contours if not count}
        return unknown, "not contoured in the twin's own training data"
    validation = scores.get("validation", {}).get(key, {})
    unknown = {name for name, value in validation.items() if value is None}
    return unknown, "unlabelled or too rare to be scored in the twin's own validation data"


def _name_metric(run: RunRecord, metric: Metric) -> str:
    is_within_sites = metric is AUROC and run.classifier.get("within_sites")
    return make_within_site_metric(metric).title if is_within_sites else metric.title


def make_cell(interval: Interval, metric: Metric, sign: str = "") -> Cell | None:
    """Return a table cell with a value and its confidence interval, or None if undefined."""
    if not interval:
        return None
    return Cell(
        format_value(interval[0], metric, sign), format_confidence_limits(interval, metric, sign)
    )
