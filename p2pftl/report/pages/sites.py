"""Render the report section with the results of all sites of a live run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pftl.report.charts import svg as charts
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import NO_VALUE, format_metric
from p2pftl.results.run_record import RunRecord
from p2pftl.results.run_state import VACANT
from p2pftl.results.sites import name_total
from p2pftl.tasks.interfaces import join_names


def render_sites(report: RunRecord) -> str:
    """Render a row for each twin of the federation, and their sum."""
    twins, total = report.summary["sites"]["twins"], report.summary["sites"]["total"]
    heads = ["twin", "site", "state", ">rounds", ">training images", ">test images", "test scores"]
    heads += [f">{escape_text(metric.title)}" for metric in report.metrics]
    rows = []
    for name, twin in twins.items():
        site = twin["site"] + " (here)" * (twin["site"] == report.site)
        cells = [name, site or NO_VALUE, twin["state"], twin["rounds"]]
        cells += _format_results(report, twin, _describe_scores(report, twin))
        rows.append(list(map(escape_text, cells)))
    if total:
        cells = ["sum", name_total(total), "", "", *_format_results(report, total, "final")]
        rows.append([make_tag("b", escape_text(cell)) if cell else "" for cell in cells])
    text = (
        f"Each row is that twin's own model on its own site's test {report.facts.group}s, so rows"
        " are not comparable. The figures of other sites are as they reported them, and cannot be"
        " checked here."
    )
    return make_tag(
        "section",
        make_tag("h2", "Sites"),
        make_tag("p", escape_text(text), class_="hint"),
        make_html_table(heads, rows, "dense"),
        make_tag("p", escape_text(_explain_total(report, total)), class_="terms"),
        _draw_total_confusion(report, total) if total and "confusion" in total["test"] else "",
        make_tag("p", "Except for the timeline, all that follows is of this site only.")
        if report.summary["twins"]
        else "",
    )


def _format_results(report: RunRecord, entry: Mapping[str, Any], note: str) -> list[str]:
    scores, weighted = entry["test"] or {}, entry.get("weighted", ())
    return [
        *(f"{entry[key]:,}" if entry[key] else NO_VALUE for key in ("train_images", "test_images")),
        note,
        *(format_metric(scores.get(key)) + "*" * (key in weighted) for key in report.metrics.keys),
    ]


def _describe_scores(report: RunRecord, twin: Mapping[str, Any]) -> str:
    if after := twin["tested_after"]:
        return "final" if after == report.summary["rounds"] else f"after round {after}"
    if twin["site"] == report.site or twin["state"] == VACANT:
        return "none"
    return "not shared" if twin["state"] == "done" else "none received"


def _explain_total(report: RunRecord, total: Mapping[str, Any] | None) -> str:
    if total is None:
        return "There is no sum: fewer than two twins have final scores that are known here."
    text = "The sum pools the final scores of different models; no single model was tested on all."
    if total["missing"]:
        text += f" It leaves out {join_names(total['missing'])}: no final score is known here."
    if "confusion" in total["test"]:
        text += " Metrics without * follow exactly from the summed confusion matrix."
    if total["weighted"]:
        text += " *: mean over the twins that have a value, weighted by their test images."
    return text


def _draw_total_confusion(report: RunRecord, total: Mapping[str, Any]) -> str:
    plan, matrix = report.history.last_state.plan, total["test"]["confusion"]
    names = plan.classes if plan and len(plan.classes) == len(matrix) else ()
    title = f"Summed confusion matrix of {name_total(total)}"
    drawn = charts.draw_matrix(matrix, names, names, min(64.0, 400.0 / len(matrix)), name=title)
    caption = f"{title}. Rows: the true class. Columns: the predicted one."
    return make_tag("figure", drawn, make_tag("figcaption", caption), style="margin:16px 0")
