"""Days on an axis: device days of a simulated scanner, or dates of a real one (days since 1970)."""

from __future__ import annotations

import math
from datetime import date, timedelta

from p2pftl.report.charts.svg import Scale

EPOCH = date(1970, 1, 1)
DAY_STEPS, MONTH_STEPS = (1, 2, 3, 7, 14), (1, 2, 3, 6, 12, 24, 60, 120, 600, 1200, 12000)


def format_day(day: float, dated: bool, *, unit: bool = True) -> str:
    """Format a day as "2026-03-01", "day 12", or "12" without `unit`."""
    if dated:
        return _convert_to_date(day).isoformat()
    return f"day {day:.0f}" if unit else f"{day:.0f}"


def list_day_ticks(x: Scale, count: int, dated: bool) -> tuple[list[tuple[float, str]], str]:
    """Return (day, label) of about `count` ticks, and the name of the axis.

    Dates fall on Mondays or on the first of a month where the range is long enough.
    """
    if not dated:
        return [(tick, f"{tick:g}") for tick in x.ticks(count)], "device day"
    first, last = _convert_to_date(math.ceil(x.low)), _convert_to_date(x.high)
    years = f"{first.year}" if first.year == last.year else f"{first.year} to {last.year}"
    gap = (x.high - x.low) / (count + 1)
    if step := next((step for step in DAY_STEPS if step >= gap), 0):
        days = range(first.toordinal(), last.toordinal() + 1)
        dates = [date.fromordinal(day) for day in days if (day - 1) % step == 0]  # 1: a Monday
        return [((day - EPOCH).days, f"{day.day} {day:%b}") for day in dates], years
    step = next((step for step in MONTH_STEPS if 30.5 * step >= gap), MONTH_STEPS[-1])
    months = range(12 * first.year + first.month - (first.day == 1), 12 * last.year + last.month)
    dates = [date(month // 12, month % 12 + 1, 1) for month in months if month % step == 0]
    labels = [f"{day.year}" if day.month == 1 else f"{day:%b}" for day in dates]
    return [((day - EPOCH).days, label) for day, label in zip(dates, labels, strict=True)], years


def _convert_to_date(day: float) -> date:
    """Return the date of a day; a scanner with a wrong clock may lie at the end of the calendar."""
    return EPOCH + timedelta(
        min(max(math.floor(day), (date.min - EPOCH).days), (date.max - EPOCH).days)
    )
