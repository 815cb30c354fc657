"""Render the report section with the confusion matrices."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pftl.metrics import Metric
from p2pftl.report.charts import svg as charts
from p2pftl.report.html import escape_text, make_tag
from p2pftl.results.formatting import format_metric
from p2pftl.results.run_record import RunRecord

MAX_TWIN_MATRICES = 24

Confusion = tuple[Sequence[Sequence[float]], Sequence[str]]
"""Counts [true class, predicted class], and the names of the classes."""


def collect_confusion_matrices(report: RunRecord) -> tuple[dict[str, Confusion], Confusion | None]:
    """Return the matrix of each twin, and their sum unless twins have classes of their own."""
    plan = report.history.last_state.plan
    classes = plan.classes if plan else ()
    matrices = {
        name: twin["test"]["confusion"]
        for name, twin in report.summary["twins"].items()
        if twin["test"].get("confusion") and name not in report.summary.get("attackers", ())
    }
    facts = report.raw_facts.get("twins", {})
    if not matrices or any("classes" in facts.get(name, {}) for name in matrices):
        return {
            name: (rows, facts[name].get("classes", ()))
            for name, rows in matrices.items()
            if name in facts
        }, None
    count = len(next(iter(matrices.values())))
    matrices = {name: rows for name, rows in matrices.items() if len(rows) == count}
    total = [
        [sum(rows[i][j] for rows in matrices.values()) for j in range(count)] for i in range(count)
    ]
    names = list(classes) if len(classes) == count else [str(i) for i in range(count)]
    return {name: (rows, names) for name, rows in matrices.items()}, (total, names)


def render_confusion_matrices(report: RunRecord) -> str:
    """Render the confusion matrix of all twins together and a small one per twin.

    Twins with classes of their own get one matrix each. Return "" if there are no matrices.
    """
    matrices, together = collect_confusion_matrices(report)
    lead = report.metrics.leading
    if together is None:
        return _render_twin_confusions(report, matrices, lead) if matrices else ""
    total, names = together
    count, here = len(total), " of this site" * bool(report.site)
    large_cell = max(18.0, min(max(64.0, 6.4 * max(map(len, names))), 96.0, 400.0 / count))
    large = make_tag(
        "figure",
        charts.draw_matrix(
            total, names, names, large_cell, name=f"Confusion matrix of all twins{here} together"
        ),
        make_tag(
            "figcaption",
            f"all {len(matrices):,} twins{here} together"
            if len(matrices) > 1
            else f"the only twin{here}",
        ),
    )
    small_cell = max(6.0, min(28.0, 96.0 / count))
    small = []
    for name, (rows, _) in list(matrices.items())[:MAX_TWIN_MATRICES]:
        score = format_metric(report.summary["twins"][name]["test"].get(lead.key))
        matrix = charts.draw_matrix(rows, (), (), small_cell, name=f"Confusion matrix of {name}")
        small.append(make_tag("figure", matrix, _make_caption(name, score)))
    text = (
        f"On {report.test_set}. Rows: the true class. Columns: the predicted one. The tint is the"
        f" share within the row. Beside a twin's name: its {lead.title}."
    )
    if len(matrices) > MAX_TWIN_MATRICES:
        text += f" Single twins: the first {MAX_TWIN_MATRICES} of {len(matrices):,}."
    multiples = make_tag("div", *small, class_="multiples")
    return make_tag(
        "section",
        make_tag("h2", "Confusion"),
        make_tag("p", escape_text(text), class_="hint"),
        make_tag("div", large, multiples, class_="beside narrow"),
    )


def _render_twin_confusions(
    report: RunRecord, matrices: Mapping[str, Confusion], lead: Metric
) -> str:
    """Render one matrix per twin, for twins with different classes.

    Args:
        matrices: twin -> (rows of its confusion matrix, its classes)
        lead: metric that is written beside the name of a twin
    """
    figures = []
    for name, (rows, classes) in list(matrices.items())[:MAX_TWIN_MATRICES]:
        score = format_metric(report.summary["twins"][name]["test"].get(lead.key))
        cell_size = max(24.0, min(48.0, 200.0 / len(rows)))
        matrix = charts.draw_matrix(
            rows, classes, classes, cell_size, name=f"Confusion matrix of {name}"
        )
        figures.append(make_tag("figure", matrix, _make_caption(name, f"{lead.title} {score}")))
    text = (
        "Each twin on its own test images and classes. Rows: the true class. Columns: the predicted"
        " one."
    )
    grid = make_tag(
        "div",
        *figures,
        class_="multiples",
        style="grid-template-columns:repeat(auto-fill,minmax(220px,1fr))",
    )
    return make_tag(
        "section", make_tag("h2", "Confusion"), make_tag("p", text, class_="hint"), grid
    )


def _make_caption(name: str, detail: str) -> str:
    detail_tag = make_tag("span", escape_text(detail), class_="dim")
    return make_tag("figcaption", escape_text(name), " ", detail_tag)
