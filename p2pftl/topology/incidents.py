"""Scripted incidents (outages, partitions, stragglers, churn) and their effects.

To add a custom incident, write a frozen dataclass that derives from `Incident`. The simulated
network acts on the incident's *effects*, such as `ParticipantDown` or `LinkDown`. Scanner incidents
are in device_incidents.py. Times are virtual seconds or, with `unit: rounds`, round numbers.
`until: null` means no end.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal, Protocol

from annotated_types import Ge, Gt, Interval, Le

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.requirements import Component
from p2pftl.core.utils.rng import make_generator

At = Annotated[float, Ge(0)]
Until = Annotated[float, Gt(0)] | None
Factor = Annotated[float, Interval(ge=1, le=1e6)]
Span = tuple[float, float]

MAX_DRAWS = 1000
"""Maximum number of times that `Absences` may choose a new set of absent twins."""


@dataclass(frozen=True)
class ParticipantDown:
    """An incident effect: `twin` neither computes nor receives messages in [start, stop).

    Attributes:
        twin: name of the twin, or "cloud"
        start: virtual seconds
        stop: virtual seconds
        why: reason reported to the sender of a lost message
    """

    twin: str
    start: float
    stop: float
    why: str


@dataclass(frozen=True)
class LinkDown:
    """An incident effect: no message passes between the two `ends` in [start, stop)."""

    ends: frozenset[str]
    start: float
    stop: float


@dataclass(frozen=True)
class NetworkSplit:
    """An incident effect: no message passes between different groups in [start, stop).

    Twins that are in no group form one more group.
    """

    groups: tuple[frozenset[str], ...]
    start: float
    stop: float


@dataclass(frozen=True)
class LinkSlowdown:
    """An incident effect: messages on a link take `factor` times as long in [start, stop)."""

    ends: frozenset[str]
    start: float
    stop: float
    factor: float


@dataclass(frozen=True)
class ComputeSlowdown:
    """An incident effect: `twin` computes `factor` times slower in [start, stop)."""

    twin: str
    start: float
    stop: float
    factor: float


@dataclass(frozen=True)
class DeviceFault:
    """An incident effect: a fault of type `kind` affects a twin's scanner in [start, stop).

    Attributes:
        start: virtual seconds
        stop: virtual seconds, or inf if the fault has no scheduled end
        params: the incident's parameters, excluding the twin and the times
    """

    twin: str
    kind: str
    start: float
    stop: float
    params: Mapping[str, Any] = field(default_factory=dict)


Effect = ParticipantDown | LinkDown | NetworkSplit | LinkSlowdown | ComputeSlowdown | DeviceFault


class Incident(Component, ABC):
    """Base class of incidents, which inject faults into a simulated run.

    Entry-point group: `p2pftl.incident`.

    Attributes:
        kind: name of the incident type in events and messages
        is_lasting: whether the incident has an `until` key, which must be later than its start

    Examples:
        >>> from dataclasses import dataclass
        >>> from p2pftl.policies import Incident, ParticipantDown
        >>> @dataclass(frozen=True)
        ... class Reboot(Incident):
        ...     twin: str
        ...     at: float
        ...     kind = "reboot"
        ...     def describe(self):
        ...         return f"{self.twin} reboots at {self.at:g} s."
        ...     def time_span(self):
        ...         return self.at, self.at + 90
        ...     def participants(self):
        ...         return (self.twin,)
        ...     def effects(self):
        ...         return (ParticipantDown(self.twin, *self.time_span(), "receiver down"),)
        >>> Reboot("ct-01", at=10).effects()[0].stop
        100
    """

    kind: ClassVar[str]
    is_lasting: ClassVar[bool] = False

    @property
    def is_by_round(self) -> bool:
        """Whether the times of the incident and its effects are rounds, counted from 1."""
        return False

    def format_time(self, time: float) -> str:
        """Format one of the incident's times, such as "10 s" or "round 3"."""
        return f"round {time:g}" if self.is_by_round else format_instant(time)

    def list_parts(self, where: str, *, cloud: bool) -> dict[str, Incident]:
        """Return the incidents that this one stands for, by the place that errors should name.

        Args:
            where: the place of this incident in the scenario
            cloud: whether the run has a cloud
        """
        return {where: self}

    @abstractmethod
    def describe(self) -> str:
        """Describe the incident in one sentence, including its participants and time."""
        ...

    @abstractmethod
    def time_span(self) -> Span:
        """Return the start and end of the incident in virtual seconds.

        The end is inf if the incident never ends, and equals the start if it is instantaneous.
        """
        ...

    @abstractmethod
    def participants(self) -> tuple[str, ...]:
        """Return the names of the participants that the incident affects.

        The incident is reported under the first name.
        """
        ...

    @abstractmethod
    def effects(self) -> tuple[Effect, ...]:
        """Return the effects of the incident on participants, links and scanners."""
        ...


@dataclass(frozen=True)
class ScheduledIncident(Incident):
    """Base class of incidents that can be placed by virtual time or by round.

    Attributes:
        unit: whether the incident's times are virtual "seconds" or "rounds". Rounds count from 1,
            and `until` is the first round after the incident
    """

    unit: Literal["seconds", "rounds"] = field(default="seconds", kw_only=True)

    def __post_init__(self) -> None:
        """Raise E121 if a time in rounds is not a whole number from 1 on."""
        self.check_whole_rounds(*self.time_span())

    def check_whole_rounds(self, *times: float) -> None:
        """Raise E121 if the unit is rounds and a finite time is not a positive whole number."""
        for time in times:
            if self.is_by_round and math.isfinite(time) and (time < 1 or time % 1):
                problem = f"{self.kind} is placed by round, but {time:g} is not a round"
                fix = "use whole numbers from 1 on"
                raise ScenarioError(codes.INVALID_INCIDENT_TIME, problem, fix=fix)

    @property
    def is_by_round(self) -> bool:
        return self.unit == "rounds"

    def describe_period(self) -> str:
        """Describe when the incident lasts, such as "from 10 s to 20 s" or "in rounds 3 to 4"."""
        start, stop = self.time_span()
        if not self.is_by_round:
            return format_period(start, stop)
        if stop == math.inf:
            return f"from round {start:g} on"
        if stop == start + 1:
            return f"in round {start:g}"
        return f"in rounds {start:g} to {stop - 1:g}"


@dataclass(frozen=True)
class Outage(ScheduledIncident):
    """A twin, or the cloud, is switched off, and continues later with its old state.

    Attributes:
        twin: name of the twin, or `cloud`
        at: time at which the outage starts, in `unit`
        until: time at which the outage ends, in `unit`. With null it never ends.
    """

    kind: ClassVar[str] = "outage"
    twin: str
    at: At
    until: Until = None
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        return _capitalize_article(
            f"{_format_participant(self.twin)} is off {self.describe_period()}."
        )

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ParticipantDown(self.twin, *_get_time_span(self), "receiver down"),)


@dataclass(frozen=True)
class Absences(ScheduledIncident):
    """Random dropout: a fixed fraction of the twins is switched off at any time.

    The incident has no effects itself. `draw_outages` expands it into individual outages.

    Attributes:
        share: fraction of the twins that are switched off at any time
        length: interval at which a new set of absent twins is chosen, in `unit`
        until: time at which the absences end, in `unit`
        at: time at which the absences start, in `unit`
    """

    kind: ClassVar[str] = "absences"
    share: Annotated[float, Interval(gt=0, lt=1)]
    length: Annotated[float, Gt(0), Le(1e9)]
    until: Annotated[float, Gt(0), Le(1e9)]
    at: At = 0.0
    is_lasting: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check that the absent twins are chosen at most `MAX_DRAWS` times.

        Raises:
            ScenarioError: E121 if `length` is too short for the period
        """
        self.check_whole_rounds(*self.time_span(), self.length)
        if (self.until - self.at) / self.length > MAX_DRAWS:
            raise ScenarioError(
                codes.INVALID_INCIDENT_TIME,
                f"absences: the absent twins would be drawn more than {MAX_DRAWS} times, because"
                " each absence is too short for the period covered",
                fix="increase `length`",
            )

    def describe(self) -> str:
        return f"{self.share:.0%} of the twins are off at any time {self.describe_period()}."

    def time_span(self) -> Span:
        return max(self.at, 1.0) if self.is_by_round else self.at, self.until

    def participants(self) -> tuple[str, ...]:
        return ()

    def effects(self) -> tuple[Effect, ...]:
        return ()

    def draw_outages(self, names: Sequence[str], seed: int) -> tuple[Outage, ...]:
        """Sample random outages for the twins `names`, ordered by twin and time.

        If `share` does not give a whole number of twins, the number is rounded stochastically.
        """
        generator = make_generator(seed, "absences", self.at, self.length)
        ends: dict[str, list[Span]] = {name: [] for name in names}
        start, _ = self.time_span()
        while start < self.until:
            stop = min(start + self.length, self.until)
            count = math.floor(self.share * len(names) + generator.random())
            for index in generator.permutation(len(names))[:count].tolist():
                spans = ends[names[index]]
                if spans and spans[-1][1] == start:
                    spans[-1] = spans[-1][0], stop
                else:
                    spans.append((start, stop))
            start = stop
        return tuple(
            Outage(name, *span, unit=self.unit) for name, spans in ends.items() for span in spans
        )


def draw_absences(
    incidents: Iterable[Incident], names: Sequence[str], seed: int
) -> tuple[Incident, ...]:
    """Replace each `Absences` incident by its randomly sampled outages."""
    drawn: list[Incident] = []
    for incident in incidents:
        if isinstance(incident, Absences):
            drawn += incident.draw_outages(names, seed)
        else:
            drawn.append(incident)
    return tuple(drawn)


@dataclass(frozen=True)
class Partition(ScheduledIncident):
    """The network is split into groups that cannot reach each other.

    Twins that are not named form one more group. The cloud belongs to the first group, unless it is
    named in another.

    Attributes:
        groups: names of the twins in each group
        at: time at which the partition starts, in `unit`
        until: time at which the partition ends, in `unit`. With null it never ends.
    """

    kind: ClassVar[str] = "partition"
    groups: tuple[tuple[str, ...], ...]
    at: At
    until: Until = None
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        groups = " | ".join(_abbreviate_names(group) for group in self.groups)
        return f"The network is split into {groups} | any others {self.describe_period()}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return tuple(name for group in self.groups for name in group)

    def effects(self) -> tuple[Effect, ...]:
        groups = tuple(frozenset(group) for group in self.groups)
        return (NetworkSplit(groups, *_get_time_span(self)),)


@dataclass(frozen=True)
class SlowLink(ScheduledIncident):
    """A link becomes slower in both directions.

    Attributes:
        link: names of the two twins that the link connects
        at: time at which the slowdown starts, in `unit`
        until: time at which the slowdown ends, in `unit`. With null it never ends.
        factor: multiplier for the transmission time of each message
    """

    kind: ClassVar[str] = "slow_link"
    link: tuple[str, str]
    at: At
    until: Until = None
    factor: Factor = 10.0
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        link = _format_link(self.link)
        return f"The link {link} is {self.factor:g} times slower {self.describe_period()}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return self.link

    def effects(self) -> tuple[Effect, ...]:
        return (LinkSlowdown(frozenset(self.link), *_get_time_span(self), self.factor),)


@dataclass(frozen=True)
class CutLink(ScheduledIncident):
    """A link is cut in both directions.

    Attributes:
        link: names of the two twins that the link connects
        at: time at which the link is cut, in `unit`
        until: time at which the link is restored, in `unit`. With null it stays cut.
    """

    kind: ClassVar[str] = "cut_link"
    link: tuple[str, str]
    at: At
    until: Until = None
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        return f"The link {_format_link(self.link)} is cut {self.describe_period()}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return self.link

    def effects(self) -> tuple[Effect, ...]:
        return (LinkDown(frozenset(self.link), *_get_time_span(self)),)


@dataclass(frozen=True)
class SlowScanner(ScheduledIncident):
    """Straggler: a twin computes more slowly.

    Attributes:
        twin: name of the twin
        at: time at which the slowdown starts, in `unit`
        until: time at which the slowdown ends, in `unit`. With null it never ends.
        factor: multiplier for the twin's computing time
    """

    kind: ClassVar[str] = "slow_scanner"
    twin: str
    at: At
    until: Until = None
    factor: Factor = 10.0
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        return f"{self.twin} computes {self.factor:g} times slower {self.describe_period()}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ComputeSlowdown(self.twin, *_get_time_span(self), self.factor),)


@dataclass(frozen=True)
class Join(ScheduledIncident):
    """A twin joins the run later.

    Attributes:
        twin: name of the twin
        at: time at which the twin joins, in `unit`
    """

    kind: ClassVar[str] = "join"
    twin: str
    at: At

    def describe(self) -> str:
        return _capitalize_article(
            f"{_format_participant(self.twin)} joins at {self.format_time(self.at)}."
        )

    def time_span(self) -> Span:
        return self.at, self.at

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ParticipantDown(self.twin, 0.0, self.at, "receiver down"),)


@dataclass(frozen=True)
class Leave(ScheduledIncident):
    """A twin leaves the run permanently.

    Attributes:
        twin: name of the twin
        at: time at which the twin leaves, in `unit`
    """

    kind: ClassVar[str] = "leave"
    twin: str
    at: At

    def describe(self) -> str:
        return _capitalize_article(
            f"{_format_participant(self.twin)} leaves for good at {self.format_time(self.at)}."
        )

    def time_span(self) -> Span:
        return self.at, math.inf

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ParticipantDown(self.twin, self.at, math.inf, "left"),)


@dataclass(frozen=True)
class Crash(Incident):
    """The process of a participant is killed, and restored later from its last saved state.

    Attributes:
        twin: name of the twin, or `cloud`
        at: virtual time of the crash, seconds
        revive_after: delay between the crash and the restart, virtual seconds
    """

    kind: ClassVar[str] = "crash"
    twin: str
    at: At
    revive_after: Annotated[float, Gt(0), Le(1e9)] = 5.0

    def describe(self) -> str:
        return _capitalize_article(
            f"{_format_participant(self.twin)} crashes at {format_instant(self.at)} and is revived"
            f" {format_instant(self.revive_after)} later."
        )

    def time_span(self) -> Span:
        return self.at, self.at + self.revive_after

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ParticipantDown(self.twin, *self.time_span(), "receiver crashed"),)


class _HasTimes(Protocol):
    @property
    def at(self) -> float: ...
    @property
    def until(self) -> float | None: ...


def format_period(start: float, stop: float) -> str:
    """Format a period of virtual time, such as "from 10 s to 20 s"."""
    if stop == math.inf:
        return f"from {format_instant(start)} on"
    return f"from {format_instant(start)} to {format_instant(stop)}"


def format_instant(seconds: float) -> str:
    """Format a virtual time, such as "10 s"."""
    return f"{seconds:.10g} s"


def _get_time_span(incident: _HasTimes) -> Span:
    return incident.at, math.inf if incident.until is None else incident.until


def _format_participant(name: str) -> str:
    return "the cloud" if name == "cloud" else name


def _capitalize_article(sentence: str) -> str:
    return "The" + sentence[3:] if sentence.startswith("the ") else sentence


def _format_link(ends: Sequence[str]) -> str:
    return " - ".join(_format_participant(end) for end in ends)


def _abbreviate_names(names: Iterable[str]) -> str:
    listed = [_format_participant(name) for name in names]
    return ", ".join(listed[:4]) + (f" and {len(listed) - 4} more" if len(listed) > 4 else "")
