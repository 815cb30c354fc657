"""The history of a scanner, collected from its device log and from events of its twin.

The pages of the twins are drawn from it. Times are virtual seconds, negative before the start of
the run. Device days count from the installation of the scanner. A real scanner has POSIX times, and
its days count from 1970.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pftl import events
from p2pftl.events import Event
from p2pftl.metrics import describe_model_flag
from p2pftl.scanner.state.tube import SECONDS_PER_DAY


@dataclass(frozen=True, slots=True)
class QaMeasurement:
    """Measurements of one water phantom.

    Attributes:
        t: virtual seconds
        mean: water value, HU
        sd: noise, HU
        uniformity: largest difference of edge and centre, HU
        ring: ring index, HU
        cusum_up: upper CUSUM of the water value
        cusum_down: lower CUSUM of the water value
        ewma: EWMA of ln(sd / baseline_sd)
        baseline_sd: noise of the baseline, HU, None while it is unknown
        status: such as "pass"
        reason: what is wrong, "" if nothing is
    """

    t: float
    mean: float
    sd: float
    uniformity: float
    ring: float
    cusum_up: float
    cusum_down: float
    ewma: float
    baseline_sd: float | None
    status: str
    reason: str


@dataclass(frozen=True, slots=True)
class TubeReading:
    """State of the X-ray tube at the end of a day; None for unknown values.

    Attributes:
        t: virtual seconds
        heat: highest heat of the day, share of the heat capacity
        p10: 10th percentile of the remaining life, days
        p50: median of the remaining life, days
        p90: 90th percentile of the remaining life, days
        output: output by the wear model, share of that of a new tube
        measured_output: output computed from the noise of the phantoms, same unit
    """

    t: float
    heat: float | None
    p10: float | None
    p50: float | None
    p90: float | None
    output: float | None
    measured_output: float | None


@dataclass(frozen=True, slots=True)
class QuarantineWindow:
    """A period whose images the learning leaves out.

    Attributes:
        since: time of the last passing phantom, virtual seconds
        detected_at: when the fault was detected, virtual seconds
        until: end of the quarantine, virtual seconds, None while it is open
        reason: the fault
    """

    since: float
    detected_at: float
    until: float | None
    reason: str


@dataclass
class DeviceHistory:
    """The history of one scanner.

    Attributes:
        day_s: length of a device day, virtual seconds
        qa_measurements: phantoms, in order of time
        tube_readings: state of the tube at the end of each day
        lifecycle_changes: (virtual seconds, new state, reason)
        services: (virtual seconds, description)
        scripted_incidents: (virtual seconds, description)
        model_flags: (virtual seconds, True if raised or False if cleared, reason)
        quarantines: start of the window -> quarantine
        study_withdrawals: images that were removed or may be used again
        withheld_updates: rounds in which its twin sent no update
        adaptations: rounds in which only normalisation and head were trained
        entry_count: entries of the device log read so far
        installed_at: virtual seconds
        dated: whether this is a real scanner, whose days are written as dates
        shown_days: first and last day to draw, None for all days lived
    """

    day_s: float = SECONDS_PER_DAY
    qa_measurements: list[QaMeasurement] = field(default_factory=list)
    tube_readings: list[TubeReading] = field(default_factory=list)
    lifecycle_changes: list[tuple[float, str, str]] = field(default_factory=list)
    services: list[tuple[float, str]] = field(default_factory=list)
    scripted_incidents: list[tuple[float, str]] = field(default_factory=list)
    model_flags: list[tuple[float, bool, str]] = field(default_factory=list)
    quarantines: dict[float, QuarantineWindow] = field(default_factory=dict)
    study_arrivals: list[events.StudiesArrived] = field(default_factory=list)
    study_withdrawals: list[events.StudiesWithdrawn] = field(default_factory=list)
    withheld_updates: list[events.UpdateWithheld] = field(default_factory=list)
    adaptations: list[events.AdaptationRound] = field(default_factory=list)
    entry_count: int = 0
    installed_at: float = 0.0
    dated: bool = False
    shown_days: tuple[float, float] | None = None
    _latest_values: dict[str, Any] = field(default_factory=dict)

    def feed(self, event: Event) -> None:
        """Add the next event of this device."""
        _DEVICE_EVENT_HANDLERS[type(event)](self, event)

    def add_fact(self, kind: str, t: float, data: Mapping[str, Any]) -> None:
        """Add the next fact of the device log."""
        if handler := _LOG_ENTRY_HANDLERS.get(kind):
            handler(self, t, data)

    def day(self, t: float) -> float:
        """Convert virtual seconds to device days."""
        return (t - self.installed_at) / self.day_s

    @property
    def learning_start(self) -> float:
        """Device day on which the learning began."""
        return self.day(0.0)

    @property
    def days_lived(self) -> float:
        """Number of device days since the installation."""
        return self.day(self.tube_readings[-1].t) + 1 if self.tube_readings else 0.0

    def _read_log_entries(self, event: events.DeviceLogged) -> None:
        for entry in event.entries:
            if entry["n"] < self.entry_count:
                continue
            self.entry_count = entry["n"] + 1
            self.add_fact(entry["kind"], entry["t"], entry["data"])

    def _record_installation(self, t: float, data: Mapping[str, Any]) -> None:
        self.installed_at = 0.0 if self.dated else t
        self.lifecycle_changes.append((t, "commissioning", ""))

    def _record_qa(self, t: float, data: Mapping[str, Any]) -> None:
        values = data["values"]
        if any(values.get(f"last.{name}") is None for name in ("mean", "sd", "unif", "ring")):
            return
        status = str(values.get("status", ""))
        self.qa_measurements.append(
            QaMeasurement(
                t,
                values["last.mean"],
                values["last.sd"],
                values["last.unif"],
                values["last.ring"],
                values.get("cusum.up", 0.0),
                values.get("cusum.dn", 0.0),
                values.get("ewma", 0.0),
                values.get("baseline.sd"),
                status,
                "" if status == "pass" else str(values.get("reason", "")),
            )
        )

    def _record_tube(self, t: float, data: Mapping[str, Any]) -> None:
        self._latest_values |= data["values"]
        if "health.reason" not in data["values"]:
            return
        values = self._latest_values
        self.tube_readings.append(
            TubeReading(
                t,
                values.get("tube.heat_peak"),
                values.get("tube.rul_days.p10"),
                values.get("tube.rul_days.p50"),
                values.get("tube.rul_days.p90"),
                values.get("tube.output"),
                values.get("tube.output_hat"),
            )
        )

    def _record_lifecycle(self, t: float, data: Mapping[str, Any]) -> None:
        self.lifecycle_changes.append((t, str(data["to"]), str(data["reason"])))

    def _record_maintenance(self, t: float, data: Mapping[str, Any]) -> None:
        by = f" by {data['by']}" if data.get("by") else ""
        hours = f", {data['downtime_h']:.0f} h" if data.get("downtime_h") else ""
        more = "".join(f", {data[key]}" for key in ("part", "note") if self.dated and data[key])
        self.services.append((t, f"{str(data['kind']).replace('_', ' ')}{by}{hours}{more}"))
        if data["kind"] == "tube_replace":
            self._latest_values = {
                name: value
                for name, value in self._latest_values.items()
                if not name.startswith("tube.")
            }

    def _record_incident(self, t: float, data: Mapping[str, Any]) -> None:
        self.scripted_incidents.append((t, str(data["text"])))

    def _record_quarantine(self, t: float, data: Mapping[str, Any]) -> None:
        since = float(data["since"])
        earlier = self.quarantines.get(since)
        self.quarantines[since] = QuarantineWindow(
            since, earlier.detected_at if earlier else t, data["until"], str(data["reason"])
        )

    def _record_model_flag(self, t: float, data: Mapping[str, Any]) -> None:
        self.model_flags.append((t, bool(data["up"]), describe_model_flag(data)))

    def _record_arrival(self, event: events.StudiesArrived) -> None:
        self.study_arrivals.append(event)

    def _record_withdrawal(self, event: events.StudiesWithdrawn) -> None:
        self.study_withdrawals.append(event)

    def _record_withheld_update(self, event: events.UpdateWithheld) -> None:
        # a restarted twin sends some events again
        if not self.withheld_updates or event.round > self.withheld_updates[-1].round:
            self.withheld_updates.append(event)

    def _record_adaptation(self, event: events.AdaptationRound) -> None:
        if not self.adaptations or event.round > self.adaptations[-1].round:
            self.adaptations.append(event)


_LOG_ENTRY_HANDLERS: dict[str, Callable[[DeviceHistory, float, Mapping[str, Any]], None]] = {
    "created": DeviceHistory._record_installation,
    "qa": DeviceHistory._record_qa,
    "observed": DeviceHistory._record_tube,
    "lifecycle": DeviceHistory._record_lifecycle,
    "maintained": DeviceHistory._record_maintenance,
    "happened": DeviceHistory._record_incident,
    "quarantine": DeviceHistory._record_quarantine,
    "model_flag": DeviceHistory._record_model_flag,
}
_DEVICE_EVENT_HANDLERS: dict[type[Event], Callable[[DeviceHistory, Any], None]] = {
    events.DeviceLogged: DeviceHistory._read_log_entries,
    events.StudiesArrived: DeviceHistory._record_arrival,
    events.StudiesWithdrawn: DeviceHistory._record_withdrawal,
    events.UpdateWithheld: DeviceHistory._record_withheld_update,
    events.AdaptationRound: DeviceHistory._record_adaptation,
}
DEVICE_EVENT_TYPES = tuple(_DEVICE_EVENT_HANDLERS)
