"""Render the report section on the scanners: a timeline and a table that links their pages."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import quote

from p2pftl.report import narrative
from p2pftl.report.charts.control_charts import TimelineTrack
from p2pftl.report.charts.lifecycle_bands import (
    LIFECYCLE_LABELS,
    build_lifecycle_bars,
    get_day_range,
)
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.pages.sections import render_legend
from p2pftl.report.pages.twin_page import render_timeline
from p2pftl.results.formatting import NO_VALUE, format_metric
from p2pftl.results.run_record import RunRecord
from p2pftl.results.scanners.fleet import ScannerState

MAX_LISTED_SCANNERS, MAX_DRAWN_SCANNERS = 100, 40
# a name from an event file becomes the name of a page, so it must be safe in a path
_FILE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


def select_scanners(report: RunRecord) -> list[str]:
    """Return the twins whose scanners are shown: all, or the most eventful ones if too many."""
    names = [
        name
        for name, device in report.history.devices.items()
        if device.lifecycle_changes and _FILE_NAME.fullmatch(name)
    ]
    return _select_most_eventful(report, names, MAX_LISTED_SCANNERS)


def _select_most_eventful(report: RunRecord, names: Sequence[str], max_count: int) -> list[str]:
    """Return the twins with most quarantines and lifecycle changes, sorted by name."""

    def get_rank(name: str) -> tuple[int, int, str]:
        device = report.history.devices[name]
        return -len(device.quarantines), -len(device.lifecycle_changes), name

    return sorted(sorted(names, key=get_rank)[:max_count])


def render_scanners_section(report: RunRecord, names: Sequence[str]) -> str:
    """Render the section on the scanners, or "" if no twin has a device.

    Args:
        names: twins that are shown
    """
    if not names:
        return ""
    devices = report.history.devices
    learning_start = max(devices[name].learning_start for name in names)
    last_day = max(get_day_range(devices[name])[1] for name in names)
    tracks = [
        TimelineTrack(name, build_lifecycle_bars(devices[name]), link=build_twin_link(name))
        for name in _select_most_eventful(report, names, MAX_DRAWN_SCANNERS)
    ]
    timeline = render_timeline(tracks, (0.0, last_day), learning_start)
    states = ("baseline", "active", "warn", "quarantined", "maintenance", "verifying", "offline")
    legend = render_legend(*((f"life-{state}", LIFECYCLE_LABELS[state]) for state in states))
    heads = [
        "twin",
        "state",
        "phantom",
        ">quality",
        ">lowest health",
        ">quarantines",
        ">services",
        ">tube life left, d",
        ">images",
        ">left out",
        ">withheld",
    ]
    rows = [
        [
            make_tag("a", escape_text(name), href=build_twin_link(name)),
            *map(escape_text, _build_scanner_cells(report, name)),
        ]
        for name in names
    ]
    text = (
        "Every twin has a scanner of its own. Select a name to see its page with control charts,"
        " tube and learning."
    )
    if len(names) == MAX_LISTED_SCANNERS:
        total = sum(bool(device.lifecycle_changes) for device in devices.values())
        text += f" {len(names)} of {total:,} are shown."
    return make_tag(
        "section",
        make_tag("h2", "The scanners"),
        make_tag("p", escape_text(narrative.describe_scanners(report.history))),
        make_tag("p", escape_text(text), class_="hint"),
        legend,
        timeline,
        make_html_table(heads, rows),
        render_terms("phantom", "baseline", "quarantined", "quality", "health", "withheld"),
    )


def build_twin_link(name: str) -> str:
    """Return the address of a twin's page, relative to the report."""
    return f"twins/{quote(name, safe='')}.html"


def _build_scanner_cells(report: RunRecord, name: str) -> list[str]:
    device = report.history.devices[name]
    scanner = report.history.last_state.fleet.find_scanner(name) or ScannerState()
    tube_life = next(
        (reading.p50 for reading in reversed(device.tube_readings) if reading.p50 is not None), None
    )
    state = device.lifecycle_changes[-1][1]
    return [
        LIFECYCLE_LABELS.get(state, state),
        scanner.status or NO_VALUE,
        format_metric(scanner.quality, 1),
        format_metric(scanner.lowest_health, 2),
        str(len(device.quarantines)),
        str(len(device.services)),
        NO_VALUE if tube_life is None else f"{tube_life:,.0f}",
        NO_VALUE if scanner.training_images is None else f"{scanner.training_images:,}",
        f"{scanner.images_left_out:,}",
        f"{scanner.updates_withheld:,}",
    ]
