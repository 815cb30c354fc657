"""Render the report section with metrics by structure, or by another part of a task."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from p2pftl.metrics import Metric
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import format_metric
from p2pftl.results.run_record import RunRecord

SEPARATOR = "_by_"
"""In the key of a score: METRIC_by_PART, such as dice_by_structure."""
MAX_TWINS = 40


@dataclass(frozen=True)
class Breakdown:
    """A metric that the twins report by part.

    Attributes:
        key: key of the score, METRIC_by_PART
        parts: names of the parts, in the order of the data's classes
    """

    report: RunRecord
    key: str
    parts: tuple[str, ...]

    @property
    def metric(self) -> Metric:
        return self.report.metrics[self.key.partition(SEPARATOR)[0]]

    @property
    def kind(self) -> str:
        """What the parts are, such as "structure"."""
        return self.key.partition(SEPARATOR)[2].replace("_", " ")

    @cached_property
    def with_exchange(self) -> Mapping[str, Mapping[str, Any]]:
        """Twin -> part -> value."""
        twins = self.report.summary["twins"]
        honest = [name for name in twins if name not in self.report.summary.get("attackers", ())]
        return {name: twins[name]["test"].get(self.key, {}) for name in honest}

    @cached_property
    def local_baseline(self) -> Mapping[str, Mapping[str, Any]]:
        """Twin -> part -> value in the local-only baseline; empty if there was none."""
        rows = (
            self.report.local_baseline.last_state.honest_rows if self.report.local_baseline else []
        )
        return {row.name: row.metrics.get("test", {}).get(self.key, {}) for row in rows}

    def is_known(self, name: str, part: str) -> bool:
        """Return whether a twin has the part in its own validation data; True if it has none."""
        own = self.report.summary["twins"][name]["validation"].get(self.key)
        return not own or own.get(part) is not None

    @property
    def has_unknown_parts(self) -> bool:
        """Whether a twin lacks a part in its own data."""
        return not all(
            self.is_known(name, part) for name in self.with_exchange for part in self.parts
        )

    def format(self, value: object) -> str:
        is_small = isinstance(value, float) and 0 < value < 1  # so that 0.04 is not shown as 0.0
        return format_metric(value, 2 if self.metric.is_share or is_small else 1)


def render_breakdowns(report: RunRecord) -> str:
    """Render a table for each metric that the twins report by part, or "" if there is none."""
    breakdowns = list(_find_breakdowns(report))
    if not breakdowns:
        return ""
    leading = breakdowns[0]
    text = f"On {report.test_set}."
    if leading.local_baseline:
        text += " In brackets: the same twin in the local-only baseline."
    if leading.has_unknown_parts:
        text += f" *: no {leading.kind} of this name in the twin's own data."
        text += _compare_known_parts(leading)
    tables = [
        make_tag("h3", escape_text(f"{each.metric.heading} by {each.kind}")) + _render_table(each)
        for each in breakdowns
    ]
    return make_tag(
        "section",
        make_tag("h2", escape_text(f"Every {leading.kind}")),
        make_tag("p", escape_text(text), class_="hint"),
        *tables,
    )


def _find_breakdowns(report: RunRecord) -> Iterator[Breakdown]:
    plan = report.history.last_state.plan
    order = {part: place for place, part in enumerate(plan.classes if plan else ())}
    test: Mapping[str, Any] = next(
        (twin["test"] for twin in report.summary["twins"].values() if twin["test"]), {}
    )
    for metric in report.metrics.keys:
        for key, value in test.items():
            if key.startswith(metric + SEPARATOR) and _has_numbers(value):
                parts = sorted(value, key=lambda part: order.get(part, len(order)))
                yield Breakdown(report, key, tuple(parts))


def _has_numbers(value: object) -> bool:
    return isinstance(value, Mapping) and all(
        part is None or isinstance(part, int | float) for part in value.values()
    )


def _compare_known_parts(breakdown: Breakdown) -> str:
    """Return a sentence on the parts that the twins have in their own data."""
    pairs = [
        (value, baseline)
        for name, parts in breakdown.with_exchange.items()
        for part, value in parts.items()
        if breakdown.is_known(name, part)
        and value is not None
        and (baseline := breakdown.local_baseline.get(name, {}).get(part)) is not None
    ]
    if not pairs:
        return ""
    value, baseline = np.mean(pairs, 0).tolist()
    return (
        f" Without these, the mean {breakdown.metric.title} is {breakdown.format(value)} with"
        f" exchange and {breakdown.format(baseline)} in the local-only baseline."
    )


def _render_table(breakdown: Breakdown) -> str:
    rows = [
        [escape_text(name), *(_render_cell(breakdown, name, part) for part in breakdown.parts)]
        for name in list(breakdown.with_exchange)[:MAX_TWINS]
    ]
    return make_html_table(["twin", *(f">{escape_text(part)}" for part in breakdown.parts)], rows)


def _render_cell(breakdown: Breakdown, name: str, part: str) -> str:
    """Render the value of a twin for one part, and its local-only baseline in brackets."""
    value = breakdown.format(breakdown.with_exchange[name].get(part))
    cell = escape_text(value if breakdown.is_known(name, part) else f"{value}*")
    if name not in breakdown.local_baseline:
        return cell
    baseline = breakdown.format(breakdown.local_baseline[name].get(part))
    return f"{cell} " + make_tag("span", escape_text(f"({baseline})"), class_="dim")
