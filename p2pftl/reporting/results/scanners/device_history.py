"""The history of a scanner, collected from its device log and from events of its twin.

Times are virtual seconds, negative before the start of the run, and device days count from the
installation of the scanner. A real scanner has POSIX times, and its days count from 1970.
"""

from bisect import insort
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pftl.core import events
from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy
from p2pftl.scanner.state.text_view import LogCalendar
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

ONLY_PROTOCOL = "water phantom"  # default for scans without a protocol, such as simulated ones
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
DEVICE_EVENT_TYPES = (
    events.DeviceLogged,
    events.StudiesArrived,
    events.StudiesWithdrawn,
    events.UpdateWithheld,
)


@dataclass(frozen=True, slots=True)
class LoggedPhantomScan:
    """A phantom scan at time `t`, with the `data` of its `qa` entry in the device log."""

    t: float
    data: Mapping[str, Any]

    @property
    def values(self) -> Mapping[str, Any]:
        """The scan's QA values by key, such as "last.mean" for the mean CT number in HU."""
        return self.data["values"]  # type: ignore[no-any-return]

    @property
    def insert_ct_numbers(self) -> dict[str, float]:
        """The CT number of each insert material in ascending order. Empty for a water phantom."""
        return dict(sorted(self.data.get("inserts", {}).items(), key=lambda item: item[1]))

    @property
    def status(self) -> str:
        return str(self.values["status"])

    @property
    def failure_reason(self) -> str:
        """The reason why the scan did not pass, or "" if it passed."""
        return "" if self.status == "pass" else str(self.values["reason"])

    def read_policy(self, default: QaPolicy) -> QaPolicy:
        """Return the QA policy applied to this scan, or `default` if none was logged."""
        if "limits" not in self.data:
            return default
        return QaPolicy(QaLimits(**self.data["limits"]), ChartPolicy(**self.data["charts"]))


@dataclass(frozen=True, slots=True)
class QuarantineWindow:
    """A period whose images are excluded from training because of a scanner fault.

    Attributes:
        since: time of the last passing phantom, virtual seconds
        detected_at: when the fault was detected, virtual seconds
        until: end of the quarantine, virtual seconds, None while it is open
    """

    since: float
    detected_at: float
    until: float | None
    reason: str


@dataclass
class DeviceHistory:
    """Phantom scans, state changes, services and incidents of one scanner over time.

    Attributes:
        day_s: length of a device day, s
        dated: whether this is a real scanner, whose days are written as dates
        phantoms: protocol -> its scans, oldest first
        observed: path in the state of a device -> its last observed value
        daily_values: (time, `observed` at that time) of each assessment of its health
        lifecycle_changes: (time, new state, reason)
        services: (time, description)
        repairs: (time, kind of service)
        incidents: (time, description)
        quarantines: start of the window -> quarantine
        software_changed: time of the last software version change, or None if there was none
        study_withdrawals: images that were removed or may be used again
        withheld_updates: rounds in which its twin sent no update
    """

    day_s: float = SECONDS_PER_DAY
    dated: bool = False
    phantoms: dict[str, list[LoggedPhantomScan]] = field(default_factory=dict)
    observed: dict[str, Any] = field(default_factory=dict)
    daily_values: list[tuple[float, Mapping[str, Any]]] = field(default_factory=list)
    lifecycle_changes: list[tuple[float, str, str]] = field(default_factory=list)
    services: list[tuple[float, str]] = field(default_factory=list)
    repairs: list[tuple[float, str]] = field(default_factory=list)
    incidents: list[tuple[float, str]] = field(default_factory=list)
    quarantines: dict[float, QuarantineWindow] = field(default_factory=dict)
    software_changed: float | None = None
    study_arrivals: list[events.StudiesArrived] = field(default_factory=list)
    study_withdrawals: list[events.StudiesWithdrawn] = field(default_factory=list)
    withheld_updates: list[events.UpdateWithheld] = field(default_factory=list)
    entry_count: int = 0
    installed_at: float = 0.0

    def apply_event(self, event: events.Event) -> None:
        """Add a scanner event, skipping log entries that a restarted twin sends again."""
        withheld = self.withheld_updates
        match event:
            case events.DeviceLogged():
                for entry in event.entries:
                    if entry["n"] >= self.entry_count:
                        self.entry_count = entry["n"] + 1
                        self.add_log_entry(entry["kind"], entry["t"], entry["data"])
            case events.StudiesArrived():
                self.study_arrivals.append(event)
            case events.StudiesWithdrawn():
                self.study_withdrawals.append(event)
            case events.UpdateWithheld() if not withheld or event.round > withheld[-1].round:
                withheld.append(event)

    def add_log_entry(self, kind: str, t: float, data: Mapping[str, Any]) -> None:
        """Add the next device log entry to the history."""
        match kind:
            case "created":
                self.installed_at = 0.0 if self.dated else t
                self.lifecycle_changes.append((t, "commissioning", ""))
            case "qa" if "last.t" in data["values"]:
                protocol = data.get("protocol", ONLY_PROTOCOL)
                self.phantoms.setdefault(protocol, []).append(LoggedPhantomScan(t, data))
            case "past_qa":
                scans = self.phantoms.setdefault(data["protocol"], [])
                insort(scans, LoggedPhantomScan(t, data), key=lambda scan: scan.t)
            case "past_service":
                insort(self.services, (t, self._describe_service(data)))
            case "baseline":
                self._set_baseline(data["protocol"], data["values"])
            case "observed":
                self._add_observation(t, data["values"])
            case "lifecycle":
                self.lifecycle_changes.append((t, str(data["to"]), str(data["reason"])))
            case "maintained":
                self._add_service(t, data)
            case "happened":
                self.incidents.append((t, str(data["text"])))
            case "quarantine":
                since = float(data["since"])
                reason = str(data["reason"])
                detected = self.quarantines[since].detected_at if since in self.quarantines else t
                self.quarantines[since] = QuarantineWindow(since, detected, data["until"], reason)

    def seconds_to_days(self, t: float) -> float:
        """Convert a time in seconds to days since the scanner was installed."""
        return (t - self.installed_at) / self.day_s

    def format_time(self, t: float) -> str:
        """Format a time as "day 12.5", or as "2004-01-19 12:31" for a real scanner."""
        return LogCalendar(self.day_s, None if self.dated else self.installed_at).format_time(t)

    @property
    def training_start_day(self) -> float:
        """The day, counted from the scanner's installation, on which training began."""
        return self.seconds_to_days(0.0)

    @property
    def days_since_installation(self) -> float:
        """The number of days since the scanner was installed, on the scanner's clock."""
        return self.seconds_to_days(self.daily_values[-1][0]) + 1 if self.daily_values else 0.0

    def list_events(self) -> list[tuple[float, str, str]]:
        """Return the scanner's events as (time, kind, text) in time order, causes first."""
        entries = [(t, "incident", text) for t, text in self.incidents]
        entries += [(t, "service", text) for t, text in self.services]
        entries += [
            (t, "state", LIFECYCLE_LABELS.get(state, state) + (reason and f": {reason}"))
            for t, state, reason in self.lifecycle_changes
        ]
        for window in self.quarantines.values():
            end = "is open" if window.until is None else f"to {self.format_time(window.until)}"
            text = f"window from {self.format_time(window.since)} {end}: {window.reason}"
            entries.append((window.detected_at, "quarantine", text))
        return sorted(entries, key=lambda entry: entry[0])

    def _add_observation(self, t: float, values: Mapping[str, Any]) -> None:
        before = self.observed.get("config.software")
        self.observed |= values
        self.observed["config.software"] = software = values.get("config.software") or before
        if before and software != before:
            self.software_changed = t
        if "health.reason" in values:
            self.daily_values.append((t, dict(self.observed)))

    def _set_baseline(self, protocol: str, values: Mapping[str, Any]) -> None:
        """Store a baseline with the protocol's latest scan, from which the page reads it."""
        last = self.phantoms[protocol][-1]
        baseline = {name: value for name, value in values.items() if name.startswith("baseline.")}
        data = {**last.data, "values": {**last.values, **baseline}}
        self.phantoms[protocol][-1] = LoggedPhantomScan(last.t, data)

    def _describe_service(self, data: Mapping[str, Any]) -> str:
        by = f" by {data['by']}" if data.get("by") else ""
        hours = f", {data['downtime_h']:.0f} h" if data.get("downtime_h") else ""
        more = "".join(f", {data[key]}" for key in ("part", "note") if self.dated and data[key])
        return f"{str(data['kind']).replace('_', ' ')}{by}{hours}{more}"

    def _add_service(self, t: float, data: Mapping[str, Any]) -> None:
        self.services.append((t, self._describe_service(data)))
        self.repairs.append((t, data["kind"]))
        if data["kind"] == "tube_replace":
            self.observed |= {path: None for path in self.observed if path.startswith("tube.")}
