"""Render the report section on communication cost and lost messages."""

from __future__ import annotations

from dataclasses import replace

from p2pftl.report import narrative
from p2pftl.report.charts import svg as charts
from p2pftl.report.charts.svg import Plot
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.pages.sections import render_legend
from p2pftl.results.formatting import NO_VALUE, format_bytes, format_setting
from p2pftl.results.history import RunHistory, aggregate_by_bytes, aggregate_by_time
from p2pftl.results.run_record import RunRecord
from p2pftl.results.run_state import CLOUD

MAX_SENDERS = 40


def render_traffic_section(report: RunRecord) -> str:
    """Render the section on traffic."""
    history = report.history
    rows, plot = list_bytes_sent(history), build_score_by_bytes(report)
    score_by_bytes = make_tag("figure", charts.draw_curves(plot)) if plot else ""
    bars = ""
    if rows and not report.is_live:  # they split the bytes into delivered and lost ones
        legend = render_legend(("bar", "delivered"), ("bar-lost", "lost"))
        bars = make_tag("figure", charts.draw_traffic_bars(rows), legend)
    text = make_tag("p", escape_text(narrative.describe_traffic(history)))
    if len(history.traffic) > MAX_SENDERS:
        text += make_tag(
            "p", f"The {MAX_SENDERS} who sent most, of {len(history.traffic):,}.", class_="hint"
        )
    return make_tag(
        "section",
        make_tag("h2", "Traffic"),
        text,
        make_tag("div", bars, score_by_bytes, class_="grid2"),
        make_tag(
            "div", _render_message_facts(report), _render_message_outcomes(history), class_="grid2"
        ),
        render_terms("codec", "header", "refused"),
    )


def list_bytes_sent(history: RunHistory) -> list[tuple[str, float, float]]:
    """Return (participant, bytes sent, bytes of these that were lost) of those who sent most."""
    senders = sorted(history.traffic, key=lambda name: (-history.traffic[name].bytes, name))
    order = {name: i for i, name in enumerate([*history.last_state.rows, CLOUD])}
    return [
        (name, float(history.traffic[name].bytes), float(history.traffic[name].bytes_lost))
        for name in sorted(senders[:MAX_SENDERS], key=lambda name: order.get(name, 0))
        if history.traffic[name].sent
    ]


def build_score_by_bytes(report: RunRecord) -> Plot | None:
    """Return the mean score of the twins against the bytes that all had sent by then, if any.

    The local-only baseline sends nothing, so its last score is drawn as a horizontal line.
    """
    history, local_baseline = report.history, report.local_baseline
    split = "test" if history.scores["test"] else "validation"
    bands = aggregate_by_bytes(aggregate_by_time(history.scores[split]), history.bytes_over_time)
    if not bands or not history.bytes_over_time:
        return None
    last_baseline = aggregate_by_time(local_baseline.scores[split])[-1:] if local_baseline else []
    baseline_bands = [
        replace(band, x=x) for band in last_baseline for x in (bands[0].x, bands[-1].x)
    ]
    title = f"Mean {split} {report.metrics.leading.title} against bytes sent"
    label = "MB sent by this site" if report.site else "MB sent by all together"
    return Plot(title, label, bands, baseline_bands=baseline_bands)


def _render_message_facts(report: RunRecord) -> str:
    """Render a table of the content and the size of a message, compared with plain float32."""
    run_state, facts = report.history.last_state, report.raw_facts
    shared, predicted = facts.get("model", {}).get("shared"), facts.get("predicted", {})
    if not run_state.messages_sent or not shared:
        return ""
    header, message = predicted.get("header_bytes"), predicted.get("message_bytes")
    mean = run_state.bytes / run_state.messages_sent
    rows = [
        ("codec", escape_text(format_setting(facts.get("policies", {}).get("codec", NO_VALUE)))),
        ("elements that travel in round 1", f"{shared:,}"),
        ("as plain float32", format_bytes(4 * shared)),
        ("a message, on average", f"{format_bytes(mean)}, {mean / (4 * shared):.3f} of plain"),
    ]
    if (
        "secure_aggregation" in facts
    ):  # most messages are questions without values, and would flatter the mean
        rows[-1] = ("a message with padded values", format_bytes(message))
    if header and message:
        rows.append(
            (
                "its header",
                f"{format_bytes(header)}, {100 * header / (message - header):.2f} % of the payload",
            )
        )
    return make_html_table(("message", ""), rows, "facts")


def _render_message_outcomes(history: RunHistory) -> str:
    """Render a table of the messages that were sent, delivered, lost and refused, with reasons."""
    run_state = history.last_state
    rows = [
        ("sent", "", run_state.messages_sent),
        ("queued", "receiver absent or done", run_state.messages_queued)
        if run_state.is_live
        else ("delivered", "", run_state.messages_sent - run_state.messages_lost),
    ]
    rows += [("lost", reason, count) for reason, count in history.lost_messages.most_common()]
    rows += [
        ("refused", f"{code} {reason}", count)
        for (code, reason), count in history.refused_messages.most_common()
    ]
    cells = [
        (
            outcome,
            escape_text(reason),
            f"{count:,}",
            f"{100 * count / run_state.messages_sent:.1f} %"
            if run_state.messages_sent and not (run_state.site and outcome == "refused")
            else NO_VALUE,
        )
        for outcome, reason, count in rows
    ]
    return make_html_table(("messages", "reason", ">count", ">of sent"), cells, "facts")
