"""Dose section of a scanner's page: a table of the protocols, and the trend of each."""

from __future__ import annotations

from collections.abc import Sequence

from p2pftl.report.charts.control_charts import ChartLine, ControlChart, draw_control_chart
from p2pftl.report.charts.day_axis import format_day
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.pages.twin_page import render_figure_grid
from p2pftl.results.formatting import NO_VALUE, format_count
from p2pftl.scanner.state.exam_doses import (
    ExamDose,
    ProtocolDose,
    Quartiles,
    summarize_protocol_doses,
)
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

MAX_DOSE_CHARTS = 6
MAX_TITLE_LENGTH = 32  # of a protocol's name above its chart
MAX_DAILY_DAYS = 42  # over a longer time the exams of a week are one point


def render_dose_section(exams: Sequence[ExamDose], days: int) -> str:
    """Render the dose per protocol, or "" without exams.

    Args:
        exams: exams of a real scanner, oldest first
        days: only exams of so many days before the last one count
    """
    if not exams:
        return ""
    total = len(exams)
    exams, day_range = _select_exams(exams, days)
    protocols = summarize_protocol_doses(exams)
    headings = ("protocol", ">exams", "DLP, mGy cm", "CTDIvol, mGy", "CTDI phantom")
    rows = [
        (
            escape_text(row.protocol)
            + (" " + make_tag("span", "lower bound", class_="badge") if row.estimated else ""),
            f"{row.n:,}",
            _render_quartiles(row.dlp, 0),
            _render_quartiles(row.ctdi, 1),
            escape_text(row.ctdi_phantom or NO_VALUE),
        )
        for row in protocols
    ]
    first, last = (format_day(day, dated=True) for day in day_range)
    text = (
        f"{format_count(len(exams), 'exam')} from {first} to {last}, patients of all sizes. Median,"
        " and first to third quartile (shaded in the charts), of the total DLP of an exam and of"
        " the CTDIvol of its main scan."
    )
    if total > len(exams):
        text += f" doses.csv also has the {total - len(exams):,} from before."
    if any(row.estimated for row in protocols):
        text += " Lower bound: exams without a complete dose report."
    return make_tag(
        "section",
        make_tag("h2", "Dose per protocol"),
        make_tag("p", text, class_="hint"),
        make_html_table(headings, rows, "doses"),
        render_figure_grid(draw_dose_trends(exams, days)),
        render_terms("DLP", "CTDIvol"),
        id="dose",
    )


def draw_dose_trends(exams: Sequence[ExamDose], days: int) -> list[str]:
    """Draw the DLP of the first protocols of the table; arguments as of `render_dose_section`."""
    if not exams:
        return []
    exams, day_range = _select_exams(exams, days)
    protocols = summarize_protocol_doses(exams)[:MAX_DOSE_CHARTS]
    return [svg for row in protocols if (svg := _draw_dose_trend(row, exams, day_range))]


def _select_exams(
    exams: Sequence[ExamDose], days: int
) -> tuple[list[ExamDose], tuple[float, float]]:
    """Return the exams of the last days, and the days of the first and the last of them."""
    recent = [exam for exam in exams if exam.t > exams[-1].t - days * SECONDS_PER_DAY]
    return recent, (recent[0].t / SECONDS_PER_DAY, recent[-1].t / SECONDS_PER_DAY)


def _render_quartiles(values: Quartiles | None, digits: int) -> str:
    if values is None:
        return NO_VALUE
    spread = f"({values.q1:,.{digits}f} to {values.q3:,.{digits}f})" if values.n > 1 else ""
    return make_tag("b", f"{values.median:,.{digits}f}") + make_tag("span", spread, class_="spread")


def _draw_dose_trend(
    row: ProtocolDose, exams: Sequence[ExamDose], day_range: tuple[float, float]
) -> str:
    """Draw the DLP of one row of the table by day or week; "" for fewer than two of them."""
    period, length = ("day", 1) if day_range[1] - day_range[0] <= MAX_DAILY_DAYS else ("week", 7)
    key = row.protocol, row.ctdi_phantom, row.estimated
    groups: dict[float, list[ExamDose]] = {}
    for exam in exams:
        if (exam.protocol, exam.ctdi_phantom, exam.estimated) == key:
            # 1970 began on a Thursday; weeks begin on Monday
            groups.setdefault((exam.t / SECONDS_PER_DAY + 3) // length, []).append(exam)
    points = [
        (group[len(group) // 2].t / SECONDS_PER_DAY, dlp)
        for group in groups.values()
        if (dlp := summarize_protocol_doses(group)[0].dlp)
    ]
    if len(points) < 2:
        return ""
    name = row.protocol[:MAX_TITLE_LENGTH] + "…" * (len(row.protocol) > MAX_TITLE_LENGTH)
    return draw_control_chart(
        ControlChart(
            f"{name}: DLP {'at least, ' if row.estimated else ''}by {period}, mGy cm",
            [ChartLine([(day, dlp.median) for day, dlp in points], name="median", dots=True)],
            day_range,
            axis_min=0.0,
            area=([(day, dlp.q3) for day, dlp in points], [(day, dlp.q1) for day, dlp in points]),
            dated=True,
            area_names=("third quartile", "first quartile"),
        )
    )
