"""Build the opening of a segmentation report: Dice for each structure, and contours."""

from pathlib import Path
from statistics import fmean

from p2pftl.core.intervals import Interval
from p2pftl.reporting.report.headline_text import format_confidence_limits, format_value
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.table import Cell, Table

BY_STRUCTURE = "dice_by_structure"


def rank_structures(run: RunRecord) -> dict[str, Interval]:
    """Return the Dice of each tested structure, the worst first, or {} for other tasks.

    These are the parts of the headline if it has any, and else the means over the twins.
    """
    tests = [twin.metrics.get("test", {}) for twin in run.state.honest_twin_statuses]
    by_twin = [test[BY_STRUCTURE] for test in tests if BY_STRUCTURE in test]
    parts = run.headline.parts
    scores: dict[str, Interval] = {}
    for name in run.classes:
        values = [own[name] for own in by_twin if own.get(name) is not None]
        if values and not parts:
            scores[name] = fmean(values), None, None
        elif values and (part := parts.get(name)):
            scores[name] = part
    return dict(sorted(scores.items(), key=lambda item: item[1][0]))


def describe_worst_structure(run: RunRecord) -> str:
    """Return a sentence that names the worst of several structures, or ""."""
    scores = rank_structures(run)
    if len(scores) < 2:
        return ""
    name = next(iter(scores))
    return f"The worst structure is “{name}”, with {format_value(scores[name][0])}."


def tabulate_structures(run: RunRecord) -> Table:
    """Tabulate the Dice of each structure. The table is empty for other tasks."""
    scores = rank_structures(run)
    rows = [
        [
            name,
            Cell(format_value(score[0]), style="strong"),
            format_confidence_limits(score) or None,
        ]
        for name, score in scores.items()
    ]
    if rows:
        rows += [[name, "not tested", None] for name in run.classes if name not in scores]
    caption = "" if run.headline.parts else f"Means of the twins' models on {run.test_set}."
    return Table(["structure", ">Dice", ">95 % CI"], rows, caption)


def find_contours(run: RunRecord) -> tuple[str, Path] | None:
    """Return the first honest twin that has drawn its test contours, and the picture."""
    for twin in run.state.honest_twin_statuses:
        if (file := run.folder / f"previews/{twin.name}-found.png").is_file():
            return twin.name, file
    return None
