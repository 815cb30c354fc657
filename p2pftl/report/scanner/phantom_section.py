"""Phantom sections of a scanner's page: control charts and latest values per protocol."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from p2pftl.report.charts.control_charts import ChartLine, ControlChart, draw_control_chart
from p2pftl.report.charts.device_charts import list_quarantined_days
from p2pftl.report.charts.lifecycle_bands import get_day_range
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.pages.twin_page import draw_qa_charts, render_figure_grid
from p2pftl.report.scanner.record import ScannerRecord, read_scan_policy
from p2pftl.results.formatting import NO_VALUE, format_count
from p2pftl.results.scanners.device_history import DeviceHistory
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.device_state import DeviceFact

LISTED_SCANS = 5
TERMS = ("HU", "baseline", "CUSUM", "EWMA", "ring index", "MTF50")
# value of a `qa` fact -> heading, decimals
WATER_COLUMNS = {
    "last.mean": ("water, HU", 1),
    "last.sd": ("noise, HU", 2),
    "last.unif": ("edge, HU", 1),
    "last.air": ("air, HU", 0),
    "last.ring": ("ring, HU", 2),
    "last.mtf50": ("MTF50, 1/mm", 3),
}
STATUS_TONES = {"pass": "good", "warn": "warn", "fail": "bad"}


def render_protocol_table(scanner: ScannerRecord) -> str:
    """Render the last phantom of each protocol, with a link to its charts."""
    rows = [
        (
            _render_status(scans[-1]),
            make_tag("a", escape_text(label), href=f"#protocol-{number}"),
            escape_text(scanner.calendar.format_time(scans[-1].t)),
        )
        for number, (label, scans) in enumerate(scanner.scans.items(), 1)
    ]
    return make_html_table(("result", "protocol", "last phantom"), rows, "protocols")


def render_phantom_sections(scanner: ScannerRecord, days: int) -> str:
    """Render a section for each protocol, with charts of the `days` before its last phantom."""
    return "\n".join(
        _render_protocol(scanner, label, f"protocol-{number}", days)
        for number, label in enumerate(scanner.scans, 1)
    )


def draw_protocol_charts(scanner: ScannerRecord, label: str, days: int) -> list[str]:
    """Draw the charts of one protocol over the `days` before its last phantom."""
    scans, day = _select_scans(scanner, label, days), scanner.history.day
    last = scans[-1]
    margin = max(0.5, 0.015 * (day(last.t) - day(scans[0].t)))
    shown_days = day(scans[0].t) - margin, day(last.t) + margin
    device = replace(scanner.history, qa_measurements=[], shown_days=shown_days)
    if "inserts" in last.data:
        figures = [
            _draw_value_chart(device, scans, "inserts", name, f"{name}, HU")
            for name in _list_materials(last)
        ]
    else:
        for scan in scans:
            device.add_fact(scan.kind, scan.t, scan.data)
        sharpness = _draw_value_chart(device, scans, "values", "last.mtf50", "MTF50, 1/mm", 0.0)
        figures = [*draw_qa_charts(device, read_scan_policy(last, scanner.policy)), sharpness]
    return [svg for svg in figures if svg]


def _select_scans(scanner: ScannerRecord, label: str, days: int) -> list[DeviceFact]:
    scans, day = scanner.scans[label], scanner.history.day
    return [scan for scan in scans if day(scans[-1].t) - day(scan.t) <= days]


def _render_protocol(scanner: ScannerRecord, label: str, anchor: str, days: int) -> str:
    all_scans, scans = scanner.scans[label], _select_scans(scanner, label, days)
    last = scans[-1]
    text = format_count(len(all_scans), "phantom")
    text += f", the last {len(scans)} drawn." if len(scans) < len(all_scans) else "."
    if "inserts" not in last.data:
        text += " " + _describe_baseline(last, read_scan_policy(last, scanner.policy))
    if figures := draw_protocol_charts(scanner, label, days):
        text += (
            " Dashed: present limits. Red dots: something is wrong; point at one to see why."
            " Shaded: days whose images are in doubt."
        )
    return make_tag(
        "section",
        make_tag("h2", escape_text(label), " ", _render_status(last)),
        make_tag("p", escape_text(text), class_="hint"),
        render_figure_grid(figures),
        _render_last_scans(scanner, scans[-LISTED_SCANS:]),
        render_terms(*TERMS) if anchor == "protocol-1" else "",
        id=anchor,
    )


def _describe_baseline(scan: DeviceFact, policy: QaPolicy) -> str:
    values = scan.data["values"]
    if values["baseline.n"] < policy.charts.days:
        return (
            f"The baseline has {values['baseline.n']} of {policy.charts.days} phantoms; CUSUM and"
            " EWMA start when it is complete."
        )
    return (
        f"Baseline: water {values['baseline.mean']:+z.1f} HU, noise {values['baseline.sd']:.2f} HU."
    )


def _list_materials(scan: DeviceFact) -> list[str]:
    return sorted(scan.data["inserts"], key=scan.data["inserts"].get)


def _draw_value_chart(
    device: DeviceHistory,
    scans: Sequence[DeviceFact],
    part: str,
    key: str,
    title: str,
    axis_min: float | None = None,
) -> str:
    """Draw `data[part][key]` of the scans, with its range if it has one; "" for a single value."""
    points, alarms, limits = [], [], []
    for scan in scans:
        if (value := scan.data[part].get(key)) is None:
            continue
        points.append((device.day(scan.t), value))
        limits = scan.data.get("ranges", {}).get(key, [])
        if limits and not limits[0] <= value <= limits[1]:
            alarms.append((*points[-1], f"{value:.0f}, allowed {limits[0]:g} to {limits[1]:g}"))
    if len(points) < 2:
        return ""
    days = get_day_range(device)
    return draw_control_chart(
        ControlChart(
            title,
            [ChartLine(points, dots=True)],
            days,
            [(limit, f"{limit:g}") for limit in limits],
            alarms,
            list_quarantined_days(device, *days),
            axis_min=axis_min,
            dated=device.dated,
        )
    )


def _render_last_scans(scanner: ScannerRecord, scans: Sequence[DeviceFact]) -> str:
    part, columns = "values", WATER_COLUMNS
    if "inserts" in scans[-1].data:
        part, columns = "inserts", {name: (f"{name}, HU", 1) for name in _list_materials(scans[-1])}
    rows = [
        (
            escape_text(scanner.calendar.format_time(scan.t)),
            _render_status(scan),
            *(_format_value(scan.data[part].get(key), n) for key, (_, n) in columns.items()),
            escape_text(scan.data["values"]["reason"]),
        )
        for scan in reversed(scans)
    ]
    headings = (f">{escape_text(title)}" for title, _ in columns.values())
    return make_html_table(("last phantoms", "result", *headings, ""), rows, "scans")


def _render_status(scan: DeviceFact) -> str:
    status = scan.data["values"]["status"]
    return make_tag("span", escape_text(status), class_=f"pill {STATUS_TONES.get(status, '')}")


def _format_value(value: float | None, digits: int) -> str:
    return NO_VALUE if value is None else f"{value:z.{digits}f}"
