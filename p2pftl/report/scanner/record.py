"""Read the data for one scanner's page and tables from its log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise

from p2pftl.results.scanners.device_history import DeviceHistory
from p2pftl.scanner.monitor.alarms import Alarm, find_alarms
from p2pftl.scanner.monitor.exams import PHANTOM_PROTOCOL
from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.update import record_overdue_phantom
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy
from p2pftl.scanner.state.device_state import DeviceFact, DeviceState
from p2pftl.scanner.state.exam_doses import ExamDose, read_exam_doses
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import LogCalendar
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

ONLY_PROTOCOL = "water phantom"  # of a log whose phantoms name none, as that of a simulation


@dataclass(frozen=True)
class ScannerRecord:
    """One scanner of a folder of twins.

    Attributes:
        name: name of the twin
        state: its present state
        calendar: writes the times of its log
        history: services, quarantines and states of its life
        scans: protocol -> its `qa` facts, oldest first; failing protocols first, then frequent ones
        alarms: those that are open
        exams: doses, oldest first
        policy: limits of phantoms whose facts name none
        software_changed: when its present software first followed another, s; None if never
    """

    name: str
    state: DeviceState
    calendar: LogCalendar
    history: DeviceHistory
    scans: Mapping[str, list[DeviceFact]]
    alarms: list[Alarm]
    exams: list[ExamDose]
    policy: QaPolicy
    software_changed: float | None = None

    @property
    def patient_exams(self) -> list[ExamDose]:
        """The exams that are not of a test object, oldest first."""
        return [exam for exam in self.exams if exam.protocol != PHANTOM_PROTOCOL]


def build_scanner_record(
    name: str,
    log: DeviceLog,
    now: float,
    day_s: float = SECONDS_PER_DAY,
    policy: QaPolicy | None = None,
) -> ScannerRecord:
    """Read what is shown of a scanner from its log.

    Args:
        now: present time, POSIX seconds; not used for a simulated scanner
        day_s: length of a device day, s
        policy: limits of a simulated scanner
    """
    calendar = LogCalendar.from_log(log, day_s)
    history = DeviceHistory(day_s, dated=calendar.installed is None)
    scans: dict[str, list[DeviceFact]] = {}
    for fact in (entry.fact for entry in log.entries):
        history.add_fact(fact.kind, fact.t, fact.data)
        if fact.kind == "qa" and "last.t" in fact.data["values"]:
            scans.setdefault(fact.data.get("protocol", ONLY_PROTOCOL), []).append(fact)
    if history.dated:
        # files come in any order, so the log may have been created later than its first phantom
        times = [change[0] for change in history.lifecycle_changes] + [
            t for t, _ in history.services
        ]
        history.lifecycle_changes[0] = (min(times), *history.lifecycle_changes[0][1:])
        first = history.day(min(times))
        history.shown_days = first, max(first + 1, history.day(max(now, *times)))
    return ScannerRecord(
        name,
        log.state,
        calendar,
        history,
        dict(sorted(scans.items(), key=lambda item: _rank_protocol(item[1]))),
        [alarm for alarm in find_alarms(log, calendar) if alarm.kind != "ok"],
        read_exam_doses(log),
        policy or QaPolicy(),
        _find_software_change(log),
    )


def _find_software_change(log: DeviceLog) -> float | None:
    facts = (entry.fact for entry in log.entries if entry.fact.kind == "observed")
    seen = [(f.t, version) for f in facts if (version := f.data["values"].get("config.software"))]
    return max((t for (_, old), (t, new) in pairwise(seen) if new != old), default=None)


def _rank_protocol(scans: list[DeviceFact]) -> tuple[bool, int]:
    return scans[-1].data["values"]["status"] != "fail", -len(scans)


def read_scan_policy(scan: DeviceFact, default: QaPolicy) -> QaPolicy:
    """Return the limits that a water phantom was judged by; `default` if its fact names none."""
    if "limits" not in scan.data:
        return default
    return QaPolicy(QaLimits(**scan.data["limits"]), ChartPolicy(**scan.data["charts"]))


def note_overdue_phantom(log: DeviceLog, now: float) -> None:
    """Add to a real scanner's log, in memory only, what a watch would notice at time `now`."""
    scans = [entry.fact for entry in log.entries if "limits" in entry.fact.data]
    if scans:
        record_overdue_phantom(log, now, SECONDS_PER_DAY, read_scan_policy(scans[-1], QaPolicy()))
