"""Render the table of each scanner's condition beside the scores of its model."""

from __future__ import annotations

from collections.abc import Sequence

from p2pftl.report.charts.lifecycle_bands import LIFECYCLE_LABELS
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.pages.scanners import build_twin_link
from p2pftl.results.formatting import NO_VALUE, format_metric, format_scanner
from p2pftl.results.run_record import RunRecord
from p2pftl.results.scanners.device_history import DeviceHistory
from p2pftl.results.scanners.fleet import ScannerState

HEALTH_PARTS = ("calibration", "noise", "uniformity", "tube", "data_freshness")


def render_scanner_model_table(report: RunRecord, names: Sequence[str]) -> str:
    """Render a table with one row per twin, or "" if no twin has a device.

    Args:
        names: twins that are shown
    """
    if not names:
        return ""
    heads = [
        "twin",
        "configuration",
        "state",
        "health, lowest part",
        "last service",
        "flags",
        *(f">{escape_text(metric.title)}" for metric in report.metrics.headline),
    ]
    rows = [_build_twin_row(report, name) for name in names]
    text = (
        "Left: what the device twin knows of the scanner at the end of the run. Right: what the"
        " model of the same twin is worth on the common test images. A flag asks for a phantom,"
        " because the model got worse on the validation images of its twin; it stops nothing."
    )
    return make_tag(
        "section",
        make_tag("h2", "Scanner and model, side by side"),
        make_tag("p", escape_text(text), class_="hint"),
        make_html_table(heads, rows, "said"),
    )


def _build_twin_row(report: RunRecord, name: str) -> list[str]:
    device = report.history.devices[name]
    scanner = report.history.last_state.fleet.find_scanner(name) or ScannerState()
    test = report.summary["twins"].get(name, {}).get("test", {})
    configuration = format_scanner(report.raw_facts.get("twins", {}).get(name, {}).get("scanner"))
    state = device.lifecycle_changes[-1][1] if device.lifecycle_changes else ""
    return [
        make_tag("a", escape_text(name), href=build_twin_link(name)),
        escape_text(configuration or NO_VALUE),
        escape_text(LIFECYCLE_LABELS.get(state, state) or NO_VALUE),
        _render_lowest_health(scanner),
        escape_text(_describe_last_service(device)),
        escape_text(_describe_model_flags(device)),
        *(format_metric(test.get(metric.key)) for metric in report.metrics.headline),
    ]


def _render_lowest_health(scanner: ScannerState) -> str:
    """Render the part of a scanner's health with the lowest value, as a bar and in words."""
    health = {
        part: value for part in HEALTH_PARTS if (value := scanner.health.get(part)) is not None
    }
    if not health:
        return NO_VALUE
    part = min(health, key=lambda part: health[part])
    text = f" {format_metric(health[part], 2)} {part.replace('_', ' ')}"
    return _render_health_meter(health[part]) + escape_text(text)


def _describe_last_service(device: DeviceHistory) -> str:
    if not device.services:
        return "none"
    t, text = device.services[-1]
    return f"day {device.day(t):.0f}: {text.partition(' by ')[0]}"


def _describe_model_flags(device: DeviceHistory) -> str:
    """Describe how often the model asked for a check of the scanner, and whether it still does."""
    raised = sum(up for _, up, _ in device.model_flags)
    if not raised:
        return "none"
    t, up, _ = device.model_flags[-1]
    return f"{raised}, {'open since' if up else 'cleared on'} day {device.day(t):.1f}"


def _render_health_meter(share: float) -> str:
    """Render a bar for a value from 0 to 1, coloured by how good it is."""
    kind = "low" if share <= 0.2 else "half" if share <= 0.5 else "sound"
    return make_tag(
        "i",
        make_tag("i", class_=kind, style=f"width:{100 * min(1.0, max(0.0, share)):.0f}%"),
        class_="meter",
        style="width:44px",
    )
