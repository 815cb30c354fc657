"""Scripted scanner incidents: faults, maintenance, protocol changes and missed QA scans.

Times are virtual seconds (`at`, `until`) or device days after the start of the run (`day`,
`until_day`); `to_seconds` converts days. The only effect of these incidents is a `DeviceFault`; the
simulated device behind the twin acts on it.
"""

import math
from collections.abc import Sequence
from dataclasses import MISSING, dataclass, field, fields, replace
from typing import Annotated, Any, ClassVar

from annotated_types import Ge, Gt, Interval, Len

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.topology.incidents import (
    DeviceFault,
    Effect,
    Incident,
    Span,
    format_instant,
    format_period,
)

OptionalStart = Annotated[float, Ge(0)] | None
OptionalEnd = Annotated[float, Gt(0)] | None
Hours = Annotated[float, Interval(ge=0, le=10_000)]
TIME_FIELDS = frozenset({"twin", "at", "day", "until", "until_day"})


@dataclass(frozen=True)
class DeviceIncident(Incident):
    """Base class of scanner incidents, which by default happen at a single instant.

    Attributes:
        twin: name of the twin whose scanner is affected
        at: virtual time of the incident, seconds
        day: time of the incident in device days after the start of the run, as an alternative to
            `at`
    """

    kind: ClassVar[str] = ""
    twin: str
    at: OptionalStart = None
    day: OptionalStart = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        """Validate the start and end time of the incident.

        Raises:
            ScenarioError: E110 without a time, E128 if seconds and days are mixed, E121 if the end
                is not after the start
        """
        if self.at is None and self.day is None:
            raise ScenarioError(
                codes.WRONG_TYPE,
                f"the incident {self.kind} has no start time",
                fix="give `at` in virtual seconds, or `day` in device days",
            )
        until, until_day = self._end_times()
        uses_seconds = self.at is not None or until is not None
        uses_days = self.day is not None or until_day is not None
        if uses_seconds and uses_days:
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                f"the incident {self.kind} mixes times in seconds and in device days",
                fix="use `at` and `until`, or `day` and `until_day`",
            )
        if self.day is not None and until_day is not None and until_day <= self.day:
            raise ScenarioError(
                codes.INVALID_INCIDENT_TIME,
                f"{self.kind} ends on day {until_day:g}, not after its start on day {self.day:g}",
                fix="until_day must be later than day",
            )

    @classmethod
    def list_defaults(cls) -> dict[str, Any]:
        """Return each parameter's default (None if required), excluding `twin` and times."""
        return {
            item.name: None if item.default is MISSING else item.default
            for item in fields(cls)
            if item.name not in TIME_FIELDS
        }

    def to_seconds[DeviceIncidentT: DeviceIncident](
        self: DeviceIncidentT, day_s: float
    ) -> DeviceIncidentT:
        """Return the incident with its times in virtual seconds.

        Args:
            day_s: length of a device day, virtual seconds
        """
        if self.day is None:
            return self
        _, until_day = self._end_times()
        end: dict[str, Any] = {}
        if until_day is not None:
            end = {"until": until_day * day_s, "until_day": None}
        return replace(self, at=self.day * day_s, day=None, **end)

    def describe(self) -> str:
        return f"{self.describe_event()} {self.describe_time()}."

    def describe_event(self) -> str:
        """Describe the incident and the affected twin as a sentence without the time."""
        raise NotImplementedError

    def describe_time(self) -> str:
        """Describe the time of the incident as a phrase, such as "on device day 3"."""
        lasts = isinstance(self, LastingDeviceIncident)
        if self.day is None:
            start, stop = self.time_span()
            return format_period(start, stop) if lasts else f"at {format_instant(start)}"
        if not lasts:
            return f"on device day {self.day:g}"
        _, until_day = self._end_times()
        end = " on" if until_day is None else f" to {until_day:g}"
        return f"from device day {self.day:g}{end}"

    def time_span(self) -> Span:
        """Return the start and end of the incident in virtual seconds.

        Raises:
            ValueError: the incident is in device days, see `to_seconds`
        """
        if self.at is None:
            raise ValueError(f"the time of {self.kind} is in device days: call to_seconds() first")
        if not isinstance(self, LastingDeviceIncident):
            return self.at, self.at
        return self.at, math.inf if self.until is None else self.until

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        start, stop = self.time_span()
        if not isinstance(self, LastingDeviceIncident):
            stop = math.inf
        params = {name: getattr(self, name) for name in self.list_defaults()}
        return (DeviceFault(self.twin, self.kind, start, stop, params),)

    def _end_times(self) -> tuple[float | None, float | None]:
        """Return the incident's `until` and `until_day`, each None if not set."""
        return None, None


@dataclass(frozen=True)
class LastingDeviceIncident(DeviceIncident):
    """Base class of scanner incidents that last for a period or indefinitely.

    Attributes:
        until: virtual time at which the incident ends, seconds. With null it has no scheduled end.
        until_day: end of the incident in device days after the start of the run, for use with `day`
    """

    until: OptionalEnd = None
    until_day: OptionalEnd = field(default=None, kw_only=True)
    is_lasting: ClassVar[bool] = True

    def _end_times(self) -> tuple[float | None, float | None]:
        return self.until, self.until_day


def convert_to_seconds(incidents: Sequence[Incident], day_s: float) -> tuple[Incident, ...]:
    """Return `incidents` with device days converted to virtual seconds.

    Args:
        day_s: length of a device day, virtual seconds
    """
    return tuple(
        incident.to_seconds(day_s) if isinstance(incident, DeviceIncident) else incident
        for incident in incidents
    )


# ---------------------------------------------------------------------- calibration and artefacts


@dataclass(frozen=True, kw_only=True)
class HuDrift(LastingDeviceIncident):
    """The CT numbers of a scanner drift.

    Attributes:
        rate: drift, HU per device day
    """

    kind: ClassVar[str] = "hu_drift"
    rate: Annotated[float, Interval(ge=-1000, le=1000)] = 0.5

    def describe_event(self) -> str:
        return f"The CT numbers of {self.twin} drift by {self.rate:+g} HU per day"


@dataclass(frozen=True, kw_only=True)
class HuStep(LastingDeviceIncident):
    """The CT numbers of a scanner shift suddenly by a constant offset.

    Attributes:
        hu: size of the offset, HU
    """

    kind: ClassVar[str] = "hu_step"
    hu: Annotated[float, Interval(ge=-500, le=500)]

    def describe_event(self) -> str:
        return f"The CT numbers of {self.twin} are off by {self.hu:+g} HU"


@dataclass(frozen=True, kw_only=True)
class GainDrift(LastingDeviceIncident):
    """The gain of a scanner drifts, which changes the CT number of water but not that of air.

    Attributes:
        rate: relative change of the gain per device day
    """

    kind: ClassVar[str] = "gain_drift"
    rate: Annotated[float, Interval(ge=-0.1, le=0.1)]

    def describe_event(self) -> str:
        return f"The gain of {self.twin} drifts by {100 * self.rate:+g} % per day"


@dataclass(frozen=True, kw_only=True)
class RingArtefact(LastingDeviceIncident):
    """Detector channels have a wrong gain, which leaves rings in the images.

    Attributes:
        hu: standard deviation of the rings at 50 mm from the centre, HU; give this or `eps`
        eps: relative gain error of the channels; give this or `hu`
        channels: number of detector channels with a wrong gain, or 0 for all channels
    """

    kind: ClassVar[str] = "ring"
    hu: Annotated[float, Interval(ge=0, le=500)] = 0.0
    eps: Annotated[float, Interval(ge=0, le=0.2)] = 0.0
    channels: Annotated[int, Interval(ge=0, le=100_000)] = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.hu > 0) == (self.eps > 0):
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                "the ring incident needs either hu or eps above 0, but not both (each sets the "
                "strength of the ring artefact)",
                fix="give one of them",
            )

    def describe_event(self) -> str:
        size = f"{self.hu:g} HU" if self.hu else f"channels {100 * self.eps:g} % off"
        return f"The images of {self.twin} have rings ({size})"


@dataclass(frozen=True, kw_only=True)
class Cupping(LastingDeviceIncident):
    """Beam hardening is no longer corrected, so the centre of the images is too dark.

    Attributes:
        hu: amount by which the centre of the image is too low, HU
    """

    kind: ClassVar[str] = "cupping"
    hu: Annotated[float, Interval(ge=-200, le=200)]

    def describe_event(self) -> str:
        return f"The images of {self.twin} are cupped by {self.hu:g} HU"


# ---------------------------------------------------------------------- the tube


@dataclass(frozen=True, kw_only=True)
class TubeWear(DeviceIncident):
    """The scanner's X-ray tube suffers sudden wear.

    Attributes:
        share: added wear, as a fraction of the tube's characteristic life
    """

    kind: ClassVar[str] = "tube_wear"
    share: Annotated[float, Interval(gt=0, le=10)]

    def describe_event(self) -> str:
        return f"The tube of {self.twin} wears by {self.share:g} of its life"


@dataclass(frozen=True, kw_only=True)
class TubeFailure(DeviceIncident):
    """The X-ray tube fails, and the scanner is offline until the tube is replaced.

    Attributes:
        downtime_h: device hours until the new tube works. With 0, a random time between 24 and 72
            hours is used.
    """

    kind: ClassVar[str] = "tube_failure"
    downtime_h: Hours = 0.0

    def describe_event(self) -> str:
        return f"The tube of {self.twin} fails"


@dataclass(frozen=True, kw_only=True)
class TubeReplace(DeviceIncident):
    """The X-ray tube is replaced during planned maintenance.

    Attributes:
        downtime_h: duration of the replacement, device hours
    """

    kind: ClassVar[str] = "tube_replace"
    downtime_h: Hours = 8.0

    def describe_event(self) -> str:
        return f"{self.twin} gets a new tube"


# ---------------------------------------------------------------------- calibration and protocol


@dataclass(frozen=True, kw_only=True)
class AirCalibration(DeviceIncident):
    """An air calibration resets gain errors and rings."""

    kind: ClassVar[str] = "air_calibration"

    def describe_event(self) -> str:
        return f"{self.twin} is calibrated in air"


@dataclass(frozen=True, kw_only=True)
class WaterCalibration(DeviceIncident):
    """A water calibration resets the offset of the CT numbers and cupping."""

    kind: ClassVar[str] = "water_calibration"

    def describe_event(self) -> str:
        return f"{self.twin} is calibrated in water"


@dataclass(frozen=True, kw_only=True)
class SoftwareUpgrade(DeviceIncident):
    """The scanner gets new software.

    Attributes:
        software: name of the new version
        kernel: new reconstruction kernel, or "" to keep the current kernel
    """

    kind: ClassVar[str] = "software_upgrade"
    software: Annotated[str, Len(1, 64)] = "next"
    kernel: str = ""

    def describe_event(self) -> str:
        kernel = f" and the {self.kernel} kernel" if self.kernel else ""
        return f"{self.twin} gets new software{kernel}"


@dataclass(frozen=True, kw_only=True)
class DoseChange(LastingDeviceIncident):
    """The dose of a scanner changes.

    Attributes:
        factor: new dose, relative to the old one
        qa: whether the change also applies to scans of the QA phantom
    """

    kind: ClassVar[str] = "dose_change"
    factor: Annotated[float, Interval(gt=0, le=10)] = 0.5
    qa: bool = False

    def describe_event(self) -> str:
        return f"{self.twin} scans with {self.factor:g} times its dose"


@dataclass(frozen=True, kw_only=True)
class KvpChange(LastingDeviceIncident):
    """The tube voltage changes.

    Attributes:
        kvp: new tube voltage, kV
        qa: whether the change also applies to scans of the QA phantom
    """

    kind: ClassVar[str] = "kvp_change"
    kvp: Annotated[float, Interval(ge=70, le=140)]
    qa: bool = False

    def describe_event(self) -> str:
        return f"{self.twin} scans with {self.kvp:g} kV"


@dataclass(frozen=True, kw_only=True)
class KernelChange(LastingDeviceIncident):
    """The reconstruction kernel changes.

    Attributes:
        kernel: new reconstruction kernel
        qa: whether the change also applies to scans of the QA phantom
    """

    kind: ClassVar[str] = "kernel_change"
    kernel: Annotated[str, Len(1, 64)]
    qa: bool = False

    def describe_event(self) -> str:
        return f"{self.twin} reconstructs with the {self.kernel} kernel"


# ---------------------------------------------------------------------- quality assurance


@dataclass(frozen=True, kw_only=True)
class MissedQa(LastingDeviceIncident):
    """The daily scan of the QA phantom is missed."""

    kind: ClassVar[str] = "missed_qa"

    def describe_event(self) -> str:
        return f"Nobody scans the phantom of {self.twin}"
