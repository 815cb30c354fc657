"""Render the report section on refused messages and suspected attackers."""

from __future__ import annotations

from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import format_seconds, format_sentence
from p2pftl.results.suspicion import ROUNDS_FOR_SUSPICION, SuspicionTracker, abbreviate_names

MAX_ROWS = 24


def render_suspicion_section(tracker: SuspicionTracker) -> str:
    """Render who was refused, by whom, when and why; "" if nobody was."""
    entries = sorted(
        tracker.to_list(), key=lambda entry: (not entry["suspected"], -entry["messages"])
    )
    if not entries:
        return ""
    rule = (
        "A sender is suspected after one message that an honest twin never sends, or after the"
        f" update filter refused its models of {ROUNDS_FOR_SUSPICION} rounds. Weights that are"
        " merely unlike the majority's do not count: an honest twin with rare data sends such. An"
        " attacker that stays close to the others is not seen here, nor are messages that only"
        " came late or twice."
    )
    suspects = abbreviate_names(tracker.suspects)
    verdict = f"Suspected attackers: {suspects}." if suspects else "No attacker is suspected."
    rows = [
        [
            escape_text(text)
            for text in (
                entry["sender"] + (" (suspected)" if entry["suspected"] else ""),
                format_sentence(entry["reason"]),
                f"{entry['messages']:,}",
                abbreviate_names(set(entry["by"])),
                f"{format_seconds(entry['first'])} to {format_seconds(entry['last'])}",
            )
        ]
        for entry in entries[:MAX_ROWS]
    ]
    more = len(entries) - MAX_ROWS
    return make_tag(
        "section",
        make_tag("h2", "Refused messages and suspected attackers"),
        make_tag("p", make_tag("strong", escape_text(verdict))),
        make_html_table(("sender", "why", ">messages", "refused by", "when"), rows, "refusals"),
        make_tag("p", f"{more:,} more rows are in summary.json.") if more > 0 else "",
        make_tag("p", rule, class_="hint"),
        render_terms("attacker", "update filter"),
    )
