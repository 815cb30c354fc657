"""Rows of the lifecycle timelines, for the page of a twin and for the section on all scanners."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pftl.report.charts.control_charts import TimelineTrack
from p2pftl.results.scanners.device_history import DeviceHistory
from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy

LIFECYCLE_LABELS = {
    "commissioning": "being commissioned",
    "baseline": "learning its baseline",
    "active": "active",
    "warn": "in doubt",
    "quarantined": "quarantined",
    "maintenance": "in maintenance",
    "verifying": "being verified",
    "offline": "offline",
    "retired": "retired",
}


def read_qa_policy(facts: Mapping[str, Any], name: str) -> QaPolicy:
    """Return the limits for a twin's phantoms from the facts of the plan, or the defaults."""
    device = facts.get("twins", {}).get(name, {}).get("device") or {}
    return QaPolicy(QaLimits(**device.get("limits", {})), ChartPolicy(**device.get("charts", {})))


def get_day_range(device: DeviceHistory) -> tuple[float, float]:
    """Return the first and the last device day to draw."""
    return device.shown_days or (0.0, max(1.0, device.days_lived))


def build_lifecycle_bars(device: DeviceHistory) -> list[tuple[float, float, str, str]]:
    """Return (first day, last day, CSS class, text) of every lifecycle state."""
    starts = [device.day(t) for t, *_ in device.lifecycle_changes]
    ends = [*starts[1:], get_day_range(device)[1]]
    bars = []
    for (_, state, reason), start, end in zip(device.lifecycle_changes, starts, ends, strict=True):
        if end > start:
            css_class = f"life-{state if state in LIFECYCLE_LABELS else 'offline'}"
            text = LIFECYCLE_LABELS.get(state, state) + (f": {reason}" if reason else "")
            bars.append((start, end, css_class, text))
    return bars


def build_quarantine_bars(device: DeviceHistory) -> list[tuple[float, float, str, str]]:
    """Return (first day, last day, CSS class, text) of every period whose images are left out."""
    last = get_day_range(device)[1]
    return [
        (
            device.day(window.since),
            last if window.until is None else device.day(window.until),
            "shut",
            f"images {'in doubt' if device.dated else 'left out'}: {window.reason}",
        )
        for window in device.quarantines.values()
    ]


def build_lifecycle_tracks(device: DeviceHistory) -> list[TimelineTrack]:
    """Return the rows of one scanner: state, images left out, services, incidents and so on."""
    tracks = [
        TimelineTrack("state", build_lifecycle_bars(device)),
        TimelineTrack("images" if device.dated else "left out", build_quarantine_bars(device)),
        TimelineTrack(
            "service", ticks=[(device.day(t), "service", text) for t, text in device.services]
        ),
        TimelineTrack(
            "incident",
            ticks=[(device.day(t), "incident", text) for t, text in device.scripted_incidents],
        ),
    ]
    withheld = [
        (device.day(event.t), "silent", f"update of round {event.round} withheld: {event.reason}")
        for event in device.withheld_updates
    ]
    if withheld:
        tracks.append(TimelineTrack("withheld", ticks=withheld))
    adapted = [
        (device.day(event.t), "adaptation", f"only normalisation and head trained: {event.reason}")
        for event in device.adaptations
    ]
    if adapted:
        tracks.append(TimelineTrack("adapting", ticks=adapted))
    return tracks
