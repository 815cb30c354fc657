"""Present the result of `p2pftl what-if`, for its page and for the terminal."""

from collections.abc import Iterator
from pathlib import Path

from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.figures.flips import FlipChart
from p2pftl.reporting.report.headline_text import SHARE, format_estimate
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.report.pages.performance import make_cell
from p2pftl.reporting.results.evaluation.headline import FEW_TEST_PATIENTS
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.summary import serialize_summary
from p2pftl.reporting.results.table import Cell, Table
from p2pftl.reporting.results.what_if import Rates, Tolerance, WhatIfResult

_TITLES = {"kernel": "Another kernel", "dose": "A lower dose", "hu_offset": "Shifted CT numbers"}


def write_what_if_report(result: WhatIfResult, page: Path) -> None:
    """Write the HTML page, and its figures as a .json file beside it.

    Raises:
        OSError: a file cannot be written
    """
    html = render_page(
        "what_if/page.html",
        "p2pftl what-if",
        result=result,
        data=describe_data(result),
        headline=describe_worst_change(result),
        outcomes=tabulate_outcomes(result),
        tolerances=tabulate_tolerances(result),
        limits=[*list_limitations(result)],
        figures=[
            Figure(t, FlipChart(result, key)) for key, t in _TITLES.items() if result.select(key)
        ],
    )
    page.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(page.with_suffix(".json"), serialize_summary(result.to_document()), mode=0o600)
    write_atomically(page, html, mode=0o600)


def describe_data(result: WhatIfResult) -> str:
    """Count the cases and patients, as in "40 images of 12 patients"."""
    text = format_count(result.cases, result.unit)
    if result.patients and result.unit != "patient":
        text += f" of {format_count(result.patients, 'patient')}"
    return text


def describe_worst_change(result: WhatIfResult) -> str:
    """Return a sentence on the prediction, and one on the stress test, with the most flips."""
    ranked = sorted(result.outcomes, key=lambda outcome: outcome.flips[0])
    worst = {outcome.kind: outcome for outcome in ranked}
    return " ".join(
        f"The {kind} with the most flips is {one.change}: {format_estimate(one.flips)}."
        if one.flips[0]
        else f"No {kind} shows a flipped decision."
        for kind, one in sorted(worst.items())
    )


def tabulate_outcomes(result: WhatIfResult) -> Table:
    """Tabulate the flips of each change and, with labels, the scores before and after it."""

    def list_cells(rates: Rates) -> list[Cell | None]:
        return [make_cell(rate, SHARE) for rate in rates.values()]

    rows = [["as stored", None, None, *list_cells(result.rates)]] if result.rates else []
    for one in result.outcomes:
        fails = one.flips[0] > result.max_flips and not one.is_stress_test
        change = Cell(one.change, style="bad" if fails else "")
        rows.append([change, one.kind, make_cell(one.flips, SHARE), *list_cells(one.rates)])
    return Table(
        ["change", "kind", ">flips, 95 % CI", *(f">{name}" for name in result.rates)], rows
    )


def tabulate_tolerances(result: WhatIfResult) -> Table:
    """Tabulate the model's tolerance for each setting beside the QA limit."""
    headings = ["setting", "model tolerates", "fails at", "QA limit", "stay within"]
    return Table(headings, [*map(_describe_tolerance, result.list_tolerances())])


def explain_tolerances(result: WhatIfResult) -> str:
    """Return the legend of the table of tolerances, with one sentence on each line."""
    lines = ["Stay within both the model's tolerance and the QA limit."]
    if any(one.setting == "dose" for one in result.list_tolerances()):
        rise = f"{100 * result.qa_limits.sd_share:g} %"
        lines.append(f"Doses are shares of the present dose; the QA limit is {rise} more noise.")
    if not all(one.is_certain for one in result.list_tolerances()):
        lines.append("A tolerance is uncertain if the interval of its flips reaches higher.")
    return "\n".join(lines)


def list_limitations(result: WhatIfResult) -> Iterator[str]:
    """Yield what a reader must know to judge the figures."""
    if result.patients is None:
        yield "the data do not name all patients, so the intervals may be too narrow"
    elif result.patients == 1:
        yield "the images are of one patient, so there are no intervals"
    elif result.patients < FEW_TEST_PATIENTS:
        yield f"with {result.patients} patients the figures are uncertain"
    if result.is_synthetic:
        yield "the images are synthetic, so the results do not apply to real patients"
    for one in result.outcomes:
        if same := result.images - one.changed_images:
            yield f"{one.change} leaves {same:,} of {result.images:,} images as they are"
    yield from result.notes


def _describe_tolerance(tolerance: Tolerance) -> list[object]:
    is_dose = tolerance.setting == "dose"
    show = "{:.2g}".format if is_dose else "{:+g} HU".format
    is_none = tolerance.tolerated == (1 if is_dose else 0)
    tolerated = Cell(show(tolerance.tolerated), "" if tolerance.is_certain else "(uncertain)")
    return [
        "dose" if is_dose else "offset",
        "none of these" if is_none else tolerated,
        None if tolerance.exceeded is None else show(tolerance.exceeded),
        show(tolerance.qa_limit),
        "try smaller changes" if is_none else show(tolerance.limit),
    ]
