"""Format a device's state and log as plain text for `p2pftl twin show | history | verify`."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError, suggest_name
from p2pftl.core.utils.paths import is_regular_file
from p2pftl.scanner.state.device_state import DeviceState, QuarantineWindow
from p2pftl.scanner.state.exam_doses import Quartiles, read_exam_doses, summarize_protocol_doses
from p2pftl.scanner.state.log import DeviceLog, DeviceLogEntry, load_device_log
from p2pftl.scanner.state.schema import FEATURES, PRIVATE_PATHS, STATE_SCHEMA, TIMESTAMP_PATHS
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

DEVICE_LOG_SUFFIX = ".device.jsonl"
STORE_FILE = "sync.sqlite"  # the database beside the logs of real scanners
SIGNIFICANT_DIGITS = 4
MAX_DECIMALS = 6  # the heat of a cold anode approaches 0 without reaching it
SECTION_TITLES = {
    "config": "configuration",
    "qa": "quality assurance",
    "health": "health (1: as new, 0: at the limit)",
    "sync": "synchronisation with the scanner",
}


def find_device_log(place: Path, name: str) -> Path:
    """Return the path of a twin's log.

    Args:
        place: folder of a run or of watched twins, or the log itself

    Raises:
        CheckpointError: E501 if the folder has no log
        UsageError: E613 if the folder has no log for this twin
    """
    if is_regular_file(place):
        return place
    logs = {
        file.name.removesuffix(DEVICE_LOG_SUFFIX): file
        for folder in (place, place / "twins")
        for file in sorted(folder.glob(f"*{DEVICE_LOG_SUFFIX}"))
    }
    if not logs:
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            "no device log in this folder",
            where=place.name,
            fix="give the folder of a run or a device",
        )
    if name not in logs:
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"there is no twin {name} in this folder",
            fix=suggest_name(name, logs),
        )
    return logs[name]


def load_twin_log(place: Path, name: str) -> DeviceLog:
    """Read and verify the log of a twin; see `find_device_log` and `load_device_log` for errors."""
    return load_device_log(find_device_log(place, name))


@dataclass(frozen=True)
class LogCalendar:
    """Formats log timestamps as simulated days or, for a real scanner, as dates.

    Attributes:
        day_s: length of a device day, s
        installed: time of device day 0, s; None for a real scanner, whose times are POSIX times
    """

    day_s: float = SECONDS_PER_DAY
    installed: float | None = 0.0

    @classmethod
    def from_log(cls, log: DeviceLog, day_s: float = SECONDS_PER_DAY) -> LogCalendar:
        """Choose a log's time format: day numbers for a simulated scanner, otherwise dates."""
        first = log.entries[0].fact
        return cls(day_s, first.t if first.source == "sim" else None)

    def format_time(self, t: float | None) -> str:
        """Format a time as "day 12.5", or as "2004-01-19 12:31" by the clock of a real scanner."""
        if t is None:
            return "no time"
        if self.installed is not None:
            return f"day {(t - self.installed) / self.day_s:.1f}"
        try:
            return datetime.fromtimestamp(t, UTC).strftime("%Y-%m-%d %H:%M")
        except ValueError, OverflowError, OSError:
            return f"t {t:.0f}"


def format_device_state(
    state: DeviceState, *, calendar: LogCalendar = LogCalendar(), include_private: bool = False
) -> str:
    """Format a device state as text, omitting `PRIVATE_PATHS` unless `include_private`."""
    reason = state.get("lifecycle.reason")
    lines = [f"{state.name}: {state.lifecycle}" + (f", {reason}" if reason else "")]
    for feature in ("attributes", *FEATURES):
        lines += _format_feature(state, feature, calendar, include_private)
    return "\n".join(lines)


def _format_feature(
    state: DeviceState, feature: str, calendar: LogCalendar, include_private: bool
) -> list[str]:
    """Format one section of the device state, such as `tube` or `qa`."""
    paths = [
        path
        for path in STATE_SCHEMA
        if path.startswith(f"{feature}.") and (include_private or path not in PRIVATE_PATHS)
    ]
    lines = _format_records(state, paths, calendar)
    # Some sections also show lists that are not stored under a state path.
    if feature == "maintenance":
        lines += [
            f"  {calendar.format_time(item['t'])}: {_describe_service(item)}"
            for item in state.maintenance
        ] or ["  none recorded"]
    if feature == "qa":
        lines += [
            f"  {name}: {chart.get('qa.reason') or chart.get('qa.status', 'reset')}"
            f"  ({calendar.format_time(chart.get('qa.last.t'))})"
            for name, chart in state.protocols.items()
        ]
    if feature == "learning":
        lines += [
            f"  quarantined {_format_quarantine_window(item, calendar)}: {item['reason']}"
            for item in state.quarantine
        ]
    return ["", SECTION_TITLES.get(feature, feature), *lines] if lines else []


def _format_records(state: DeviceState, paths: Iterable[str], calendar: LogCalendar) -> list[str]:
    """Format one line for each known value, and one that names the missing values."""
    known = []
    missing = []
    for path in paths:
        title = STATE_SCHEMA[path].title
        record = state.get_record(path)
        if record.recorded_value is None:
            if record.source:
                missing.append(title)
            continue
        if path in TIMESTAMP_PATHS:
            value = calendar.format_time(record.recorded_value)
        else:
            value = f"{_format_state_value(record.recorded_value)} {record.unit}".rstrip()
        origin = f"{record.source}, {record.quality}, {calendar.format_time(record.t)}"
        known.append((title, f"{value}  ({origin})"))
    width = max((len(title) for title, _ in known), default=0)
    lines = [f"  {title:<{width}}  {text}" for title, text in known]
    if missing:
        lines.append(f"  missing at the source: {'; '.join(missing)}")
    return lines


def format_device_history(
    log: DeviceLog, *, calendar: LogCalendar | None = None, kinds: Iterable[str] = (), last: int = 0
) -> str:
    """Format the entries of a log, one per line, oldest first.

    Args:
        calendar: calendar for the times, that of the log by default
        kinds: kinds of facts to include, all if empty
        last: number of most recent entries to show, 0 for all
    """
    selected = frozenset(kinds)
    calendar = calendar or LogCalendar.from_log(log)
    entries = [entry for entry in log.entries if not selected or entry.fact.kind in selected]
    if not entries:
        return "no entries of this kind"
    return "\n".join(_format_log_line(entry, calendar) for entry in entries[-last:])


def verify_device_log(place: Path, name: str, *, expected: str = "") -> str:
    """Verify the log of a twin and return one line with the result.

    Args:
        place: folder of a run or of watched twins, or the log itself
        expected: hash that the last entry must have, "" if unknown

    Raises:
        CheckpointError: E502 with the number of the first invalid entry; E501, E505
        UsageError: E613 if there is no such twin
    """
    log = load_device_log(find_device_log(place, name), expected=expected)
    hint = "as expected" if expected else "keep it, to detect later if the end is missing"
    return f"{log.state.name}: {len(log)} entries are valid, head {log.head_hash}; {hint}"


def _format_log_line(entry: DeviceLogEntry, calendar: LogCalendar) -> str:
    fact = entry.fact
    return (
        f"{entry.n:>6}  {calendar.format_time(fact.t):>10}  {fact.kind:<12} "
        f" {_describe_fact(fact.kind, fact.data)}  ({fact.source})"
    )


def _describe_fact(kind: str, data: Mapping[str, Any]) -> str:
    match kind:
        case "created":
            return str(data["name"])
        case "lifecycle":
            return f"now {data['to']}: {data['reason']}"
        case "baseline":
            return f"{data['protocol']}: {data['values']['baseline.n']} scans after an import"
        case "maintained" | "past_service":
            return _describe_service(data)
        case "happened":
            return str(data["text"])
        case "quarantine":
            return "closed" if data["until"] is not None else f"open: {data['reason']}"
        case "exam":
            replaces = f"; replaces the {data['replaces']}" if "replaces" in data else ""
            return _describe_exam(data["dose"]) + replaces
        case "recounted":
            return f"tube: {data['tube']['exposures']} exposures, {data['tube']['mAs']:g} mAs"
        case "observed" if "like" in data and not data["values"]:
            return "no change"
        case "exposed":
            return f"{data['kvp']:g} kV, {data['ma']:g} mA, {data['s']:g} s"
        case "qa" | "past_qa" if "protocol" in data:
            return _describe_phantom_scan(data)
    values = data.get("values", {})
    first = list(values.items())[:4]
    shown = [f"{name} {_format_state_value(value)}" for name, value in first if value is not None]
    shown = shown or [f"{name} missing" for name, _ in first]
    return ", ".join(shown) + (f" and {len(values) - 4} more" if len(values) > 4 else "")


def _describe_phantom_scan(data: Mapping[str, Any]) -> str:
    values = data["values"]
    measured = data.get("inserts") or {"water": values["last.mean"], "noise": values["last.sd"]}
    numbers = ", ".join(f"{name} {hu:.1f}" for name, hu in measured.items())
    verdict = ", ".join(filter(None, (values["status"], values["reason"])))
    return f"{data['protocol']}: {numbers} HU; {verdict}"


def _describe_exam(dose: Mapping[str, Any] | None) -> str:
    if dose is None:
        return "withdrawn, its exposures belong to another exam"
    dlp = "unknown" if dose["dlp"] is None else f"{dose['dlp']:g} mGy cm"
    ctdi = "unknown" if dose["ctdi"] is None else f"{dose['ctdi']:.4g} mGy"
    estimated = " (estimated)" if dose["estimated"] else ""
    return "; ".join([f"{dose['protocol']}: DLP {dlp}{estimated}, CTDIvol {ctdi}", *dose["notes"]])


def format_protocol_doses(log: DeviceLog) -> str:
    """Format the dose of each protocol of a scanner as a table, or return "" without exams."""
    rows = summarize_protocol_doses(read_exam_doses(log))
    if not rows:
        return ""
    table = [("protocol", "exams", "DLP, mGy cm", "CTDIvol, mGy", "phantom", "from")]
    table += [
        (
            row.protocol,
            str(row.n),
            _format_quartiles(row.dlp),
            _format_quartiles(row.ctdi),
            row.ctdi_phantom or "-",
            "estimate" if row.estimated else "report",
        )
        for row in rows
    ]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = ["  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in table]
    legend = "median (quartiles) of the exams; an estimate is a lower bound; * hides free text"
    return "\n".join([*lines, legend])


def _format_quartiles(values: Quartiles | None) -> str:
    if values is None:
        return "-"
    spread = f" ({values.q1:.1f} to {values.q3:.1f})" if values.n > 1 else ""
    return f"{values.median:.2f}{spread}"


def _describe_service(service: Mapping[str, Any]) -> str:
    parts = [
        str(service["kind"]).replace("_", " "),
        service["part"],
        f"by {service['by']}" if service["by"] else "",
        service["note"],
        f"down {service['downtime_h']:.0f} h" if service["downtime_h"] else "",
    ]
    return ", ".join(str(part) for part in parts if part)


def _format_quarantine_window(window: QuarantineWindow, calendar: LogCalendar) -> str:
    until = "until now"
    if window["until"] is not None:
        until = f"to {calendar.format_time(window['until'])}"
    return f"from {calendar.format_time(window['since'])} {until}"


def _format_state_value(value: object) -> str:
    if isinstance(value, float):
        return f"{round(value, MAX_DECIMALS):z.{SIGNIFICANT_DIGITS}g}"
    if isinstance(value, list):
        return ", ".join(_format_state_value(item) for item in value) or "none"
    return str(value) or "none"
