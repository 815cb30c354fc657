"""Render the report sections on the records of `gossip_lda` and on the sites' own priors."""

from __future__ import annotations

from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import format_count, format_metric
from p2pftl.results.history import RunHistory
from p2pftl.results.own_prior import summarize_own_prior
from p2pftl.results.records import RecordTracker
from p2pftl.results.run_state import RunState

_ROWS = {
    "without": "the model",
    "with": "the model with the site's prior",
    "most_frequent": "always the site's most frequent class",
}
_COLUMNS = {
    "accuracy": "accuracy, mean over twins",
    "accuracy_over_images": "accuracy over images",
    "rare_sensitivity": "sensitivity for rarer classes",
    "loss": "cross-entropy",
}


def render_records_section(records: RecordTracker) -> str:
    """Render whether all twins have one head; "" for a run without records."""
    if not records.last:
        return ""
    low, *_, high = sorted(event.temperature for event in [*records.last.values()] * 2)
    temperature = f"{low:.3g}" + f" to {high:.3g}" * (high > low)
    text = f"{records.describe()}. Calibration divides the logits by {temperature}."
    findings = [
        make_tag("p", escape_text(f"{one}."), class_="warning") for one in records.list_findings()
    ]
    hint = "Every twin sees every record. That of a small site reveals its embeddings."
    parts = make_tag("p", escape_text(text)), *findings, make_tag("p", hint, class_="hint")
    return make_tag("section", make_tag("h2", "The pooled head"), *parts)


def render_own_prior_section(state: RunState, local_baseline: RunHistory | None) -> str:
    """Render the results at each twin's own site without and with its prior; "" without one."""
    summary = summarize_own_prior(state.own_prior.values())
    if not summary:
        return ""
    scores = {title: summary[key] for key, title in _ROWS.items()}
    if local_baseline and local_baseline.last_state.own_prior:
        local = summarize_own_prior(local_baseline.last_state.own_prior.values())
        scores["local-only baseline with the site's prior"] = local["with"]
    table = make_html_table(
        ("", *(f">{title}" for title in _COLUMNS.values())),
        [
            (escape_text(title), *(format_metric(row[key]) for key in _COLUMNS))
            for title, row in scores.items()
        ],
    )
    rare = format_count(int(summary["with"]["rare_images"] or 0), "test image")
    hint = (
        "The prior adds the log of a site's own class frequencies to the logits. It raises accuracy"
        " where one class dominates, and costs sensitivity for the classes that are rarer at that"
        f" site ({rare}). Where a missed case matters, use the model without it."
    )
    title = make_tag("h2", "At a site itself: without and with its class prior")
    return make_tag("section", title, table, make_tag("p", escape_text(hint), class_="hint"))
