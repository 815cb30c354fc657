"""Collect the data for the page and figures of a simulated or monitored scanner."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pftl.reporting.results.formatting import format_scanner
from p2pftl.reporting.results.plan_facts import TwinPlanInfo
from p2pftl.reporting.results.scanners.device_history import (
    LIFECYCLE_LABELS,
    DeviceHistory,
    LoggedPhantomScan,
)
from p2pftl.scanner.header_text import HASH_PREFIX, describe_model
from p2pftl.scanner.qa.alarms import Alarm, find_alarms
from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.update import record_overdue_phantom
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy
from p2pftl.scanner.state.exam_doses import PHANTOM_PROTOCOL, ExamDose, read_exam_doses
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import LogCalendar
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

CHART_DAYS = 180  # days of phantom scans and doses shown for a monitored scanner
HEALTH_PARTS = ("calibration", "noise", "uniformity", "tube", "data_freshness")


@dataclass(frozen=True)
class ScannerRecord:
    """History, QA limits, alarms and doses of one scanner, as shown on its page.

    Attributes:
        model: vendor and model, or the configuration of a simulated one
        day_range: first and last device day of its life
        policy: default QA limits for phantom scans that were logged without any
        shown_days: number of days of phantom scans and doses to show, counted back from the latest
            of each
        alarms: open alarms of a monitored scanner
        exams: doses, oldest first
    """

    name: str
    history: DeviceHistory
    model: str
    day_range: tuple[float, float]
    policy: QaPolicy = field(default_factory=QaPolicy)
    shown_days: float = math.inf
    alarms: Sequence[Alarm] = ()
    exams: Sequence[ExamDose] = ()

    @classmethod
    def from_run(cls, name: str, history: DeviceHistory, twin: TwinPlanInfo) -> ScannerRecord:
        """Return the record of a simulated scanner at the end of its run."""
        days = 0.0, max(1.0, history.days_since_installation)
        return cls(name, history, format_scanner(twin.scanner), days, _read_policy(twin))

    @classmethod
    def from_log(
        cls,
        name: str,
        log: DeviceLog,
        now: float,
        shown_days: float = CHART_DAYS,
        twin: TwinPlanInfo | None = None,
    ) -> ScannerRecord:
        """Read the record of a scanner from its log.

        Args:
            now: present time, POSIX seconds; not used for a simulated scanner
            twin: the twin's plan details, if the log belongs to a run
        """
        twin = twin or TwinPlanInfo()
        calendar = LogCalendar.from_log(log, (twin.device or {}).get("day_s", SECONDS_PER_DAY))
        history = DeviceHistory(calendar.day_s, dated=calendar.installed is None)
        for entry in log.entries:
            history.add_log_entry(entry.fact.kind, entry.fact.t, entry.fact.data)
        first = 0.0
        last = history.days_since_installation
        if history.dated:
            # files come in any order, so the log may have been created later than its first phantom
            times = [t for t, _, _ in history.lifecycle_changes] + [t for t, _ in history.services]
            history.lifecycle_changes[0] = (min(times), *history.lifecycle_changes[0][1:])
            # Round up to whole days, so that the timeline is not redrawn at every update.
            first = history.seconds_to_days(min(times))
            last = math.floor(history.seconds_to_days(max(now, *times))) + 1
        return cls(
            name,
            history,
            describe_model(log.state.get("attributes.vendor"), log.state.get("attributes.model")),
            (first, max(first + 1, last)),
            _read_policy(twin),
            shown_days,
            [alarm for alarm in find_alarms(log, calendar) if alarm.kind != "ok"],
            read_exam_doses(log),
        )

    @property
    def lifecycle(self) -> str:
        """The scanner's current lifecycle state, such as "baseline"."""
        return self.history.lifecycle_changes[-1][1]

    @property
    def lifecycle_label(self) -> str:
        return LIFECYCLE_LABELS.get(self.lifecycle, self.lifecycle)

    @property
    def tone(self) -> str:
        """The severity of the scanner's state: "bad", "warn", "good", or "none" if unassessed."""
        windows = self.history.quarantines.values()
        if self.lifecycle != "retired" and any(window.until is None for window in windows):
            return "bad"
        if self.alarms or self.lifecycle in ("warn", "maintenance", "verifying", "offline"):
            return "warn"
        return "good" if self.protocols and self.lifecycle in ("baseline", "active") else "none"

    @property
    def software(self) -> str:
        """The scanner's software version for display, or "" if it is unknown."""
        version = self.history.observed.get("config.software") or ""
        return "version not recognised" if version.startswith(HASH_PREFIX) else version

    @property
    def protocols(self) -> dict[str, list[LoggedPhantomScan]]:
        """The phantom scans by protocol, with failing protocols first, then the most frequent."""
        items = self.history.phantoms.items()
        return dict(sorted(items, key=lambda item: (item[1][-1].status != "fail", -len(item[1]))))

    @property
    def water_protocol(self) -> str | None:
        """The name of the first protocol that uses a water phantom, or None."""
        return next(
            (name for name, scans in self.protocols.items() if not scans[-1].insert_ct_numbers),
            None,
        )

    @property
    def health(self) -> dict[str, float | None]:
        """The latest health scores, from 0 (at a limit) to 1 (as new). Empty for a real scanner."""
        if self.history.dated or not self.history.daily_values:
            return {}
        get = self.history.observed.get
        return {part.replace("_", " "): get(f"health.{part}") for part in HEALTH_PARTS}

    @property
    def tube_life(self) -> list[float]:
        """The 10th, 50th and 90th percentiles of the X-ray tube's remaining life in days.

        The list is empty if there is no estimate. A real scanner never has one, because the wear
        before monitoring began is unknown.
        """
        days = [self.history.observed.get(f"tube.rul_days.p{share}") for share in (10, 50, 90)]
        return [] if self.history.dated else [value for value in days if value is not None]

    @property
    def patient_exams(self) -> list[ExamDose]:
        """The scanner's exams excluding phantom scans, oldest first."""
        return [exam for exam in self.exams if exam.protocol != PHANTOM_PROTOCOL]

    @property
    def shown_exams(self) -> list[ExamDose]:
        """The exams that are recent enough to be shown on the scanner's page."""
        seconds = self.shown_days * self.history.day_s
        return [exam for exam in self.exams if self.exams[-1].t - exam.t < seconds]

    def list_recent_phantom_scans(self, protocol: str) -> list[LoggedPhantomScan]:
        """Return a protocol's phantom scans within `shown_days` of its latest scan."""
        scans = self.history.phantoms[protocol]
        day = self.history.seconds_to_days
        return [scan for scan in scans if day(scans[-1].t) - day(scan.t) <= self.shown_days]


def flag_overdue_phantom_scan(log: DeviceLog, now: float) -> None:
    """If a real scanner's phantom scan is overdue, note this in its log (in memory only)."""
    scans = (entry.fact for entry in log.entries if entry.fact.kind == "qa")
    if facts := [fact for fact in scans if "limits" in fact.data]:
        policy = LoggedPhantomScan(facts[-1].t, facts[-1].data).read_policy(QaPolicy())
        record_overdue_phantom(log, now, SECONDS_PER_DAY, policy)


def _read_policy(twin: TwinPlanInfo) -> QaPolicy:
    device = twin.device or {}
    return QaPolicy(QaLimits(**device.get("limits", {})), ChartPolicy(**device.get("charts", {})))
