"""Render the report section on exchange gains and negative transfer."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from p2pftl.report.charts import svg as charts
from p2pftl.report.charts.svg import Plot, extract_twin_curves
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import (
    escape_text,
    make_circle,
    make_html_table,
    make_label,
    make_svg,
    make_tag,
    make_tooltip,
)
from p2pftl.report.pages.sections import render_legend
from p2pftl.results.exchange_gains import ExchangeGains, ExchangeStats, sum_exchange_stats
from p2pftl.results.formatting import format_bytes, format_count, format_difference, format_metric
from p2pftl.results.history import aggregate_by_round
from p2pftl.results.run_record import RunRecord
from p2pftl.results.run_state import CLOUD

MAX_MAP_TWINS = 26  # with more twins, no map is drawn
MAX_WORST_EDGES = 12

EdgeStats = Mapping[tuple[str, str], ExchangeStats]


def render_exchange_gains(report: RunRecord) -> str:
    """Render the gain by receiver and sender, the gain of whole merges, and the worst edges.

    Return "" if the twins had no gate.
    """
    exchange_gains = report.history.last_state.exchange_gains
    if not exchange_gains.has_gate:
        return ""
    edges = {edge: stats for edge, stats in exchange_gains.edges.items() if stats.offered}
    head = make_tag("h2", "Exchange gains and negative transfer")
    if not edges:
        return make_tag(
            "section", head, make_tag("p", "There was a gate, and nothing was offered to it.")
        )
    metric = report.metrics[exchange_gains.metric]
    verb = "rises" if metric.higher_is_better else "falls"
    text = (
        "Before a merge each twin tests every update that it was offered, one at a time, on its own"
        f" validation data. Gain: by how much its {metric.title} {verb}; below 0 it is negative"
        " transfer. It is measured at the moment of merging: an update that costs a little then may"
        " still pay after the next local training."
    )
    sentences = [
        make_tag("p", escape_text(sentence)) for sentence in describe_exchange_gains(exchange_gains)
    ]
    colours = render_legend(("bar", "the receiver gains"), ("bar-lost", "it loses"))
    figures = make_tag(
        "div",
        _draw_gain_map(report, edges),
        _draw_merge_gains(report, metric.title),
        class_="grid2",
    )
    return make_tag(
        "section",
        head,
        make_tag("p", text, class_="hint"),
        *sentences,
        colours,
        figures,
        make_tag("h3", "The worst edges"),
        _render_worst_edges(edges),
        render_terms("gate"),
    )


def describe_exchange_gains(exchange_gains: ExchangeGains) -> list[str]:
    """Describe the gains in a few sentences: all updates, whole merges, and the worst edge."""
    total = sum_exchange_stats(exchange_gains.edges.values())
    refused = (
        f"{_format_share(total.refused, total.offered)} refused"
        if total.refused
        else "none refused"
    )
    updates = f"{format_count(total.offered, 'update')} offered, {refused}."
    if total.measured:
        updates += (
            f" {_format_share(total.negative, total.measured)} would alone have made the receiver"
            f" worse; the mean gain is {format_difference(total.mean_gain, 4)}."
        )
    else:
        updates += " No twin had validation data to measure them on."
    sentences = [updates]
    if gains := exchange_gains.merge_gains:
        worse = _format_share(sum(gain < 0 for gain in gains), len(gains))
        mean = format_difference(sum(gains) / len(gains), 4)
        sentences.append(
            f"{worse} merges as a whole made their twin worse; the mean gain is {mean}."
        )
    measured = [
        (stats.mean_gain, edge)
        for edge, stats in exchange_gains.edges.items()
        if stats.mean_gain is not None
    ]
    if measured:
        gain, edge = min(measured)
        sentences.append(
            _describe_worst_edge(edge, exchange_gains.edges[edge])
            if gain < 0
            else "On average no edge lost anything."
        )
    return sentences


def _describe_worst_edge(edge: tuple[str, str], stats: ExchangeStats) -> str:
    receiver, sender = edge
    return (
        f"{receiver} lost most by {'the cloud' if sender == CLOUD else sender}:"
        f" {format_difference(stats.mean_gain, 4)} on average over"
        f" {format_count(stats.measured, 'exchange')} ({stats.negative} negative,"
        f" {stats.refused} refused)."
    )


def _format_share(count: int, total: int) -> str:
    return f"{count:,} of {total:,} ({100 * count / total:.1f} %)"


def _draw_gain_map(report: RunRecord, edges: EdgeStats) -> str:
    """Draw the mean gain of each receiver (row) by each sender (column)."""
    names = list(report.history.last_state.rows)
    if len(names) > MAX_MAP_TWINS:
        return make_tag(
            "p", f"No map of {len(names):,} twins; summary.json has every edge.", class_="hint"
        )
    senders = [*names, *([CLOUD] if any(sender == CLOUD for _, sender in edges) else [])]
    heatmap = _draw_gain_heatmap(
        [[edges.get((receiver, sender)) for sender in senders] for receiver in names],
        senders,
        names,
    )
    return make_tag(
        "figure",
        heatmap,
        make_tag(
            "figcaption",
            "mean gain of a twin (row) by updates of a sender (column); tint: its square root",
        ),
    )


def _draw_gain_heatmap(
    cells: Sequence[Sequence[ExchangeStats | None]],
    senders: Sequence[str],
    receivers: Sequence[str],
) -> str:
    """Draw a matrix with one colour for gains and another for losses."""
    cell = max(15.0, min(44.0, 420.0 / len(senders)))
    max_gain = max(
        (abs(stats.mean_gain) for row in cells for stats in row if stats and stats.mean_gain),
        default=0.0,
    )
    left, top, parts = 8.0 + 6.4 * max(map(len, receivers)), 24.0, []
    for j, name in enumerate(senders if cell >= 20 else ()):
        text = name if name == CLOUD else name.rpartition("-")[2]
        parts.append(make_label(left + cell * (j + 0.5), top - 6, text, "tick", "middle"))
    for i, row in enumerate(cells):
        y = top + cell * i
        parts.append(make_label(left - 6, y + cell / 2 + 4, receivers[i], "tick", "end"))
        for j, stats in enumerate(row):
            x = left + cell * j
            if stats is None:
                parts.append(make_circle(x + cell / 2, y + cell / 2, 1.0, "twin"))
                continue
            gain = stats.mean_gain or 0.0
            share = math.sqrt(abs(gain) / max_gain) if max_gain else 0.0
            kind = "bar-lost" if gain < 0 else "bar"
            box = make_tag(
                "rect",
                x=x,
                y=y,
                width=cell - 1.5,
                height=cell - 1.5,
                class_=kind,
                fill_opacity=f"{0.06 + 0.84 * share:.2f}",
            )
            text = (
                f"{receivers[i]} by {senders[j]}: {format_difference(stats.mean_gain, 4)},"
                f" {format_count(stats.offered, 'update')}, {stats.negative} negative,"
                f" {stats.refused} refused"
            )
            inner = [make_tooltip(text), box]
            if cell >= 36:
                inner.append(
                    make_label(
                        x + (cell - 1.5) / 2,
                        y + cell / 2 + 3.5,
                        format_difference(stats.mean_gain, 2),
                        "on" if share > 0.7 else "off",
                        "middle",
                    )
                )
            parts.append(make_tag("g", *inner))
    return make_svg(
        left + cell * len(senders) + 2,
        top + cell * len(cells) + 2,
        *parts,
        name="mean gain by receiver and sender",
    )


def _draw_merge_gains(report: RunRecord, metric: str) -> str:
    """Draw the gain of whole merges over the rounds."""
    gains = report.history.merge_gains
    bands = aggregate_by_round(gains)
    if len(bands) < 2:
        return ""
    plot = Plot(
        f"Gain of whole merges in {metric}", "round", bands, extract_twin_curves(gains, "round")
    )
    hint = render_legend(("mean", "mean of the twins"), ("band", "lowest to highest"))
    return make_tag("figure", charts.draw_curves(plot), hint)


def _render_worst_edges(edges: EdgeStats) -> str:
    """Render a table of the edges with the lowest mean gain."""
    worst = sorted(
        (stats.mean_gain, edge) for edge, stats in edges.items() if stats.mean_gain is not None
    )[:MAX_WORST_EDGES]
    heads = ("receiver", "sender", ">offered", ">refused", ">negative", ">mean gain", ">received")
    rows = [
        (
            escape_text(receiver),
            escape_text(sender),
            format_metric(stats.offered, 0),
            format_metric(stats.refused, 0),
            format_metric(stats.negative, 0),
            format_difference(stats.mean_gain, 4),
            format_bytes(stats.bytes),
        )
        for _, (receiver, sender) in worst
        for stats in (edges[receiver, sender],)
    ]
    return make_html_table(heads, rows) if rows else make_tag("p", "No gain could be measured.")
