"""Build the tables for scanner pages and the scanner overview."""

from collections.abc import Callable, Mapping, Sequence

from p2pftl.reporting.results.formatting import NO_VALUE, format_difference, format_metric
from p2pftl.reporting.results.scanners.device_history import LoggedPhantomScan
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.reporting.results.table import Cell, Table
from p2pftl.scanner.state.exam_doses import Quartiles, summarize_protocol_doses

LAST_PHANTOMS = 5
EARLIER_PROBLEMS = 10
MAX_EVENTS = 60
# value of a phantom -> heading, decimals
WATER_COLUMNS = {
    "last.mean": ("water, HU", 1),
    "last.sd": ("noise, HU", 2),
    "last.unif": ("edge, HU", 1),
    "last.air": ("air, HU", 0),
    "last.ring": ("ring, HU", 2),
    "last.mtf50": ("MTF50, 1/mm", 3),
}
STATUS_TONES = {"pass": "good", "warn": "warn", "fail": "bad"}


def build_overview_table(scanners: Sequence[ScannerRecord], link: Callable[[str], str]) -> Table:
    """Build a table with one row per scanner. `link` maps a scanner name to its page URL."""
    return tabulate([_describe_scanner(scanner, link(scanner.name)) for scanner in scanners])


def tabulate(rows: Sequence[Mapping[str, object]]) -> Table:
    """Build a table from heading-to-value mappings, omitting empty columns."""
    headings = list(dict.fromkeys(key for row in rows for key in row))
    headings = [key for key in headings if any(row.get(key) is not None for row in rows)]
    return Table(headings, [[row.get(key) for key in headings] for row in rows])


def build_protocol_table(scanner: ScannerRecord) -> Table:
    """Tabulate the latest phantom result of each protocol, with a link to its section."""
    format_time = scanner.history.format_time
    rows = [
        (_show_status(scans[-1]), Cell(name, link=f"#protocol-{number}"), format_time(scans[-1].t))
        for number, (name, scans) in enumerate(scanner.protocols.items(), 1)
    ]
    return Table(("result", "protocol", "last phantom"), rows)


def build_phantom_table(scanner: ScannerRecord, scans: Sequence[LoggedPhantomScan]) -> Table:
    """Tabulate a scanner's latest phantom scans, plus earlier ones that did not pass.

    With many scans, two extra rows give each measurement's minimum and maximum.
    """
    columns = {name: (f"{name}, HU", 1) for name in scans[-1].insert_ct_numbers} or WATER_COLUMNS
    problems = [scan for scan in scans[:-LAST_PHANTOMS] if scan.failure_reason]
    rows: list[Sequence[object]] = []
    for scan in reversed([*problems[-EARLIER_PROBLEMS:], *scans[-LAST_PHANTOMS:]]):
        values = scan.insert_ct_numbers or scan.values
        cells = (_format_value(values.get(key), digits) for key, (_, digits) in columns.items())
        rows.append(
            (scanner.history.format_time(scan.t), _show_status(scan), *cells, scan.values["reason"])
        )
    if len(scans) > LAST_PHANTOMS:
        measured = [scan.insert_ct_numbers or scan.values for scan in scans]
        known = {key: [m[key] for m in measured if m.get(key) is not None] for key in columns}
        for name, choose in (("lowest", min), ("highest", max)):
            ends = (
                Cell(_format_value(choose(known[key], default=None), digits), style="dim")
                for key, (_, digits) in columns.items()
            )
            rows.append((Cell(f"{name} of {len(scans):,}", style="dim"), "", *ends, ""))
    caption = f"The last {LAST_PHANTOMS} phantoms, and earlier ones that did not pass"
    if len(problems) > EARLIER_PROBLEMS:
        caption += f" ({EARLIER_PROBLEMS} of {len(problems):,})"
    headings = ("phantom", "result", *(f">{title}" for title, _ in columns.values()), "")
    return Table(headings, rows, f"{caption}." if problems else "")


def build_dose_table(scanner: ScannerRecord) -> Table:
    """Tabulate the median and quartiles of each protocol's radiation dose."""
    rows = [
        (
            Cell(row.protocol, "lower bound" if row.estimated else ""),
            row.n,
            _show_quartiles(row.dlp, 0),
            _show_quartiles(row.ctdi, 1),
            row.ctdi_phantom,
        )
        for row in summarize_protocol_doses(scanner.shown_exams)
    ]
    return Table(("protocol", ">exams", "DLP, mGy cm", "CTDIvol, mGy", "CTDI phantom"), rows)


def build_event_table(scanner: ScannerRecord) -> Table:
    """Tabulate a scanner's recent events.

    The newest event is first for a real scanner, and last for a simulated one.
    """
    history = scanner.history
    events = scanner.history.list_events()
    rows = [(history.format_time(t), kind, text) for t, kind, text in events[-MAX_EVENTS:]]
    caption = f"The last {len(rows)} of {len(events):,}." if len(rows) < len(events) else ""
    return Table(("when", "what", ""), rows[::-1] if history.dated else rows, caption)


def _describe_scanner(scanner: ScannerRecord, link: str) -> dict[str, object]:
    history = scanner.history
    exams = scanner.patient_exams
    protocol = scanner.water_protocol
    last = max((scans[-1] for scans in history.phantoms.values()), key=lambda s: s.t, default=None)
    water = history.phantoms[protocol][-1].values if protocol else None
    health = [(value, part) for part, value in scanner.health.items() if value is not None]
    return {
        "scanner": Cell(scanner.name, link=link),
        "state": Cell(scanner.lifecycle_label, style=scanner.tone),
        "last phantom": last and history.format_time(last.t),
        ">water, HU": water and format_difference(water["last.mean"], 1),
        ">noise, HU": water and format_metric(water["last.sd"], 2),
        "lowest health": Cell(f"{min(health)[0]:.2f}", min(health)[1]) if health else None,
        ">quarantines": len(history.quarantines),
        ">services": len(history.services),
        "last service": history.format_time(history.services[-1][0]) if history.services else None,
        ">tube life left, days": round(scanner.tube_life[1]) if scanner.tube_life else None,
        "last exam": history.format_time(exams[-1].t) if exams else None,
    }


def _show_status(scan: LoggedPhantomScan) -> Cell:
    return Cell(scan.status, style=f"pill {STATUS_TONES.get(scan.status, 'none')}")


def _show_quartiles(values: Quartiles | None, digits: int) -> Cell | None:
    if values is None:
        return None
    spread = f"({values.q1:,.{digits}f} to {values.q3:,.{digits}f})" if values.n > 1 else ""
    return Cell(f"{values.median:,.{digits}f}", spread, "strong")


def _format_value(value: float | None, digits: int) -> str:
    return NO_VALUE if value is None else f"{value:z.{digits}f}"
