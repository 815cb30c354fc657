"""Render the report section on secure aggregation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.secure_aggregation import (
    SecureSums,
    describe_exposure,
    list_secure_aggregation_facts,
)


def render_secure_aggregation_lead(facts: Mapping[str, Any]) -> str:
    """Render the opening paragraph on secure aggregation; "" for a run without."""
    audit = facts.get("secure_aggregation")
    if audit is None:
        return ""
    text = (
        f"With secure aggregation, a twin got only sums of at least {audit['k']} neighbours."
        f" From these {describe_exposure(audit)}. Dropouts and lost messages can give more away."
    )
    return make_tag("p", escape_text(text), class_="warning" if audit["exposed"] else "lead")


def render_secure_aggregation_section(facts: Mapping[str, Any], sums: SecureSums) -> str:
    """Render the section on secure aggregation; "" for a run without."""
    rows = list_secure_aggregation_facts(facts)
    if not rows:
        return ""
    rows.insert(1, ("in this run", sums.describe()))
    if sums.completed:
        rows.insert(2, ("a sum held", f"{sums.members / sums.completed:.1f} models on average"))
    table = make_html_table(("", ""), [(title, escape_text(text)) for title, text in rows], "facts")
    hint = (
        "A twin keeps its own model if a sum is aborted. Secure aggregation stops neither attackers"
        " nor colluding neighbours, and does not hide what a model tells of its patients."
    )
    notes = make_tag("p", hint, class_="hint") + render_terms("secure aggregation")
    return make_tag("section", make_tag("h2", "Secure aggregation"), table, notes)
