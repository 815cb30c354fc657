"""Render the report section on differential privacy and the membership inference audit."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results import privacy
from p2pftl.results.formatting import format_sentence
from p2pftl.results.summary import SummaryDict


def render_privacy(document: SummaryDict, run: Path) -> tuple[str, str]:
    """Render what twins have spent and what an audit found.

    Args:
        document: summary of the run

    Returns:
        Sentences for the top of the report, and the section; both "" if there is nothing to say.
    """
    spent = _render_spent(document["privacy"]) if "privacy" in document else []
    verdict, audit = _render_audit(run / privacy.AUDIT_FILE, document["digest"])
    if not (spent or audit):
        return "", ""
    promise = (
        _render_sentence(privacy.describe_promise(document["privacy"], "sites" in document), "lead")
        if spent
        else ""
    )
    return promise + verdict, make_tag("section", make_tag("h2", "Privacy"), *spent, *audit)


def _render_spent(spent: Mapping[str, Any]) -> list[str]:
    headings = ["twin", f">{spent['unit']}s", ">in a step", ">noise", ">steps", ">epsilon"]
    rows = [
        [
            escape_text(name) + (" (budget spent)" if twin["exhausted"] else ""),
            str(twin["units"]),
            f"{twin['sampling_rate']:.1%}",
            f"{twin['noise']:.4g}",
            str(twin["steps"]),
            f"{twin['epsilon']:#.4g}",
        ]
        for name, twin in spent["twins"].items()
    ]
    return [
        _render_sentence(f"twins trained by DP-SGD: {privacy.describe_spent_privacy(spent)}"),
        make_html_table(headings, rows),
        _render_sentence(f"not covered, also in this report: {privacy.NOT_COVERED}", "hint"),
        render_terms("DP-SGD", "epsilon", "delta", "noise", "in a step"),
    ]


def _render_audit(file: Path, digest: str) -> tuple[str, list[str]]:
    """Render an audit in one sentence and in full; nothing if it is missing, damaged or old."""
    try:
        audit = json.loads(file.read_text(encoding="utf-8"))
        rows = [list(map(escape_text, row)) for row in privacy.list_attack_rows(audit)]
        first, *numbers = privacy.ATTACK_HEADINGS
        parts = [
            make_tag("h3", "Audit"),
            _render_sentence(privacy.describe_audit(audit)),
            make_html_table([first, *(f">{heading}" for heading in numbers)], rows, "audit"),
            _render_sentence(privacy.judge_audit(audit)),
            *(_render_sentence(note, "hint") for note in audit["notes"]),
            render_terms("membership inference", "shadow model", "AUC", "TPR at 1 % FPR"),
        ]
        style = "warning" if privacy.breaks_claim(audit) else "lead"
        verdict = _render_sentence(
            f"audit by membership inference: {privacy.state_verdict(audit)}", style
        )
        return (verdict, parts) if audit["digest"] == digest else ("", [])
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return "", []


def _render_sentence(text: str, class_: str | None = None) -> str:
    return make_tag("p", escape_text(format_sentence(text)), class_=class_)
