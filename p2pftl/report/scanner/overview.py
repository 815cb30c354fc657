"""Render the pages of a folder of twins: an overview, and one page per scanner.

The charts are those of a twin's page in the report of a run (`pages`).
"""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import quote

from p2pftl.report.charts.control_charts import TimelineTrack
from p2pftl.report.charts.lifecycle_bands import (
    LIFECYCLE_LABELS,
    build_lifecycle_bars,
    get_day_range,
)
from p2pftl.report.html import escape_text, make_tag
from p2pftl.report.pages import twin_page
from p2pftl.report.pages.sections import render_key_figure, render_legend
from p2pftl.report.scanner.dose_section import render_dose_section
from p2pftl.report.scanner.phantom_section import render_phantom_sections, render_protocol_table
from p2pftl.report.scanner.record import ScannerRecord
from p2pftl.report.scanner.tables import CSV_TABLES
from p2pftl.results.formatting import format_count, format_difference, format_metric
from p2pftl.scanner.monitor.alarms import Alarm
from p2pftl.scanner.readers.header_text import HASH_PREFIX, describe_model

OVERVIEW_FILE = "index.html"
TONES = ("bad", "warn", "none", "good")  # the most urgent first
MIN_TUBE_READINGS = 7
ALARM_TITLES = {
    "quarantined": "Quarantined",
    "verifying": "Being verified",
    "failed": "Phantom failed",
    "warning": "Warning",
    "stale": "Overdue",
}


def get_page_file(name: str) -> str:
    """Return the name of the file with the page of twin `name`."""
    return f"scanner-{name}.html"


def render_overview(scanners: Sequence[ScannerRecord], updated: str) -> str:
    """Render the page of all scanners, those with alarms first.

    Args:
        updated: when the page is written, as text
    """
    scanners = sorted(scanners, key=lambda scanner: TONES.index(_choose_tone(scanner)))
    troubled = sum(bool(scanner.alarms) for scanner in scanners)
    lead = f"{format_count(len(scanners), 'scanner')}, {troubled or 'none'} with an open alarm."
    header = make_tag(
        "header",
        make_tag("p", escape_text(f"p2pftl · updated {updated}"), class_="over"),
        make_tag("h1", "CT scanners"),
        make_tag("p", lead if scanners else "No DICOM file has arrived yet.", class_="lead"),
    )
    cards = make_tag("div", *map(_render_card, scanners), class_="cards")
    return "\n".join((header, cards, _render_timelines(scanners), _render_downloads()))


def render_scanner_page(scanner: ScannerRecord, updated: str, days: int) -> str:
    """Render the page of one scanner.

    Args:
        updated: when the page is written, as text
        days: days that the charts of phantoms and doses reach back
    """
    back = make_tag("a", "All scanners", href=OVERVIEW_FILE)
    header = make_tag(
        "header",
        make_tag("p", back, escape_text(f" · updated {updated}"), class_="over"),
        make_tag("h1", escape_text(scanner.name), " ", _render_synthetic_badge(scanner)),
        make_tag("p", escape_text(_describe_scanner(scanner)), class_="lead"),
    )
    links = [("#dose", "Dose per protocol")] if scanner.exams else []
    links += [("#life", "Incidents and services"), ("#tables", "CSV tables")]
    contents = " · ".join(make_tag("a", text, href=anchor) for anchor, text in links)
    has_tube = len(scanner.history.tube_readings) >= MIN_TUBE_READINGS
    return "\n".join((
        header,
        _render_status(scanner) + _render_next_step(scanner),
        _render_key_figures(scanner),
        render_protocol_table(scanner) if len(scanner.scans) > 1 else "",
        make_tag("p", contents, class_="contents"),
        render_phantom_sections(scanner, days),
        render_dose_section(scanner.exams, days),
        twin_page.render_lifecycle(scanner.history),
        twin_page.render_tube_charts(scanner.history) if has_tube else "",
        _render_downloads(),
    ))  # fmt: skip


def format_page_title(name: str, scanners: Sequence[ScannerRecord]) -> str:
    """Return the text for the tab of the browser, which begins with the number of open alarms."""
    count = sum(len(scanner.alarms) for scanner in scanners)
    return f"({format_count(count, 'alarm')}) {name}" if count else name


def _choose_tone(scanner: ScannerRecord) -> str:
    if scanner.alarms:
        return "bad" if any(alarm.in_quarantine for alarm in scanner.alarms) else "warn"
    return "good" if scanner.scans and scanner.state.lifecycle in ("baseline", "active") else "none"


def _describe_scanner(scanner: ScannerRecord) -> str:
    get = scanner.state.get
    model = describe_model(get("attributes.vendor"), get("attributes.model"))
    if not (software := get("config.software")):
        return model
    software = "version not recognised" if software.startswith(HASH_PREFIX) else software
    if scanner.software_changed is not None:
        software += f", changed {scanner.calendar.format_time(scanner.software_changed)}"
    return f"{model}, software {software}"


def _render_synthetic_badge(scanner: ScannerRecord) -> str:
    return "" if scanner.history.dated else make_tag("span", "synthetic data", class_="badge")


def _render_status(scanner: ScannerRecord) -> str:
    if scanner.alarms:
        return "".join(map(_render_alarm, scanner.alarms))
    state = scanner.state.lifecycle
    title, text = "No open alarm", f"The scanner is {LIFECYCLE_LABELS.get(state, state)}."
    if not scanner.scans:
        title, text = "Not judged", "No phantom has been judged yet."
    return _render_banner(_choose_tone(scanner), title, text)


def _render_alarm(alarm: Alarm) -> str:
    text = "; ".join(filter(None, (f"Since {alarm.since}: {alarm.reason}", alarm.detail)))
    tone = "bad" if alarm.in_quarantine else "warn"
    return _render_banner(tone, ALARM_TITLES[alarm.kind], f"{text}.")


def _render_banner(tone: str, title: str, text: str) -> str:
    return make_tag("p", make_tag("b", title), " ", escape_text(text), class_=f"status {tone}")


def _render_next_step(scanner: ScannerRecord) -> str:
    if not scanner.history.dated or scanner.state.lifecycle != "quarantined":
        return ""
    command = escape_text(f"p2pftl twin service DIR {scanner.name} KIND --by ROLE")
    text = f"After the repair, record it with {make_tag('code', command)} and scan phantoms again."
    return make_tag("p", text, class_="note")


def _render_key_figures(scanner: ScannerRecord) -> str:
    state, format_time = scanner.state, scanner.calendar.format_time
    figures = []
    water = [item for item in scanner.scans.items() if "inserts" not in item[1][-1].data]
    for label, scans in water[:1]:
        values = scans[-1].data["values"]
        baseline = f"baseline {values['baseline.sd']:.2f}" if values["baseline.sd"] else ""
        figures += [
            ("water, HU", format_difference(values["last.mean"], 1), label),
            ("noise, HU", format_metric(values["last.sd"], 2), baseline),
        ]
    service = "no service recorded"
    if state.maintenance:
        service = f"last service: {format_time(state.maintenance[-1]['t'])}"
    figures.append(("quarantines", str(len(state.quarantine)), service))
    if exams := scanner.patient_exams:
        figures.append(("exams", f"{len(exams):,}", f"last: {format_time(exams[-1].t)}"))
    return make_tag("dl", *(render_key_figure(*figure) for figure in figures), class_="figures")


def _render_card(scanner: ScannerRecord) -> str:
    format_time = scanner.calendar.format_time
    phantom = max((scans[-1].t for scans in scanner.scans.values()), default=None)
    exam = scanner.patient_exams[-1].t if scanner.patient_exams else None
    lines = [
        f"last {what}: {format_time(t)}"
        for what, t in (("phantom", phantom), ("exam", exam))
        if t is not None
    ]
    link = make_tag("a", escape_text(scanner.name), href=quote(get_page_file(scanner.name)))
    return make_tag(
        "div",
        make_tag("h2", link, " ", _render_synthetic_badge(scanner)),
        make_tag("p", escape_text(_describe_scanner(scanner)), class_="note"),
        _render_status(scanner),
        make_tag("p", "<br/>".join(map(escape_text, lines)), class_="note"),
        class_="card",
    )


def build_overview_track(scanner: ScannerRecord) -> TimelineTrack:
    """Return the row of a scanner in the timeline of all: its states and services."""
    return TimelineTrack(
        scanner.name,
        build_lifecycle_bars(scanner.history),
        [(scanner.history.day(t), "service", text) for t, text in scanner.history.services],
        quote(get_page_file(scanner.name)),
    )


def _render_timelines(scanners: Sequence[ScannerRecord]) -> str:
    """Render the states of all scanners; real and simulated ones have an axis each."""
    figures = []
    for dated in (True, False):
        group = [scanner for scanner in scanners if scanner.history.dated == dated]
        days = [day for scanner in group for day in get_day_range(scanner.history)]
        tracks = [build_overview_track(scanner) for scanner in group]
        if tracks:
            figures.append(twin_page.render_timeline(tracks, (min(days), max(days)), dated=dated))
    shown = {state for scanner in scanners for _, state, _ in scanner.history.lifecycle_changes}
    states = [(f"life-{key}", label) for key, label in LIFECYCLE_LABELS.items() if key in shown]
    legend = render_legend(*states, ("service", "service"))
    return make_tag("section", make_tag("h2", "Over time"), legend, *figures) if figures else ""


def _render_downloads() -> str:
    links = " · ".join(make_tag("a", name, href=name) for name in CSV_TABLES)
    note = "A device twin is no medical device and replaces no physicist's acceptance test."
    return make_tag(
        "section",
        make_tag("p", f"All values of all scanners, for a spreadsheet: {links}"),
        make_tag("p", escape_text(note), class_="note"),
        id="tables",
    )
