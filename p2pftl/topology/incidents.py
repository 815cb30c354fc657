"""Scripted incidents (outages, partitions, stragglers, churn) and their effects.

An incident of your own is a frozen dataclass that derives from `Incident`; the world only looks
at its effects. Incidents of scanners are in device_incidents.py. Times are virtual seconds; `until:
null` means for ever.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Protocol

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
"""How often the twins of `Absences` can be drawn."""


@dataclass(frozen=True)
class ParticipantDown:
    """`twin` neither computes nor receives in [start, stop).

    Attributes:
        twin: name of the twin, or "cloud"
        start: virtual seconds
        stop: virtual seconds
        why: reason that the sender of a lost message is told
    """

    twin: str
    start: float
    stop: float
    why: str


@dataclass(frozen=True)
class LinkDown:
    """No message passes between the two `ends` in [start, stop)."""

    ends: frozenset[str]
    start: float
    stop: float


@dataclass(frozen=True)
class NetworkSplit:
    """No message passes between different groups in [start, stop).

    Twins that are in no group form one more group.
    """

    groups: tuple[frozenset[str], ...]
    start: float
    stop: float


@dataclass(frozen=True)
class LinkSlowdown:
    """Messages sent between the two `ends` in [start, stop) take `factor` times as long."""

    ends: frozenset[str]
    start: float
    stop: float
    factor: float


@dataclass(frozen=True)
class ComputeSlowdown:
    """`twin` computes `factor` times slower in [start, stop)."""

    twin: str
    start: float
    stop: float
    factor: float


@dataclass(frozen=True)
class DeviceFault:
    """An incident of `kind` affects the scanner of `twin` in [start, stop).

    Attributes:
        start: virtual seconds
        stop: virtual seconds; inf if it has no end of its own
        params: the incident's own fields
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
        kind: its name in events and messages
        is_lasting: True if it has a key `until`, which must be later than its start

    Example:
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

    @abstractmethod
    def describe(self) -> str:
        """Return one plain sentence: who, what and when."""
        ...

    @abstractmethod
    def time_span(self) -> Span:
        """Return when it begins and ends, inf if it never ends; both are equal for an instant."""
        ...

    @abstractmethod
    def participants(self) -> tuple[str, ...]:
        """Return the participants it names; the first one reports the incident."""
        ...

    @abstractmethod
    def effects(self) -> tuple[Effect, ...]:
        """Return what the incident does to the world."""
        ...


@dataclass(frozen=True)
class Outage(Incident):
    """A twin, or the cloud, is switched off, and continues later with its old state.

    Attributes:
        twin: name of the twin, or cloud
        at: virtual time at which it begins, seconds
        until: virtual time at which it ends, seconds; null: never
    """

    kind: ClassVar[str] = "outage"
    twin: str
    at: At
    until: Until = None
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        return _capitalize_article(f"{_format_participant(self.twin)} is off {_format_time(self)}.")

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ParticipantDown(self.twin, *_get_time_span(self), "receiver down"),)


@dataclass(frozen=True)
class Absences(Incident):
    """Random dropout: the same share of the twins is switched off at any time.

    `draw_outages` says who and when; by itself the incident has no effect.

    Attributes:
        share: share of the twins that are off at any time
        length: virtual seconds after which others are drawn
        until: virtual time at which they end, seconds
        at: virtual time at which they begin, seconds
    """

    kind: ClassVar[str] = "absences"
    share: Annotated[float, Interval(gt=0, lt=1)]
    length: Annotated[float, Gt(0), Le(1e9)]
    until: Annotated[float, Gt(0), Le(1e9)]
    at: At = 0.0
    is_lasting: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the number of draws.

        Raises:
            ScenarioError: E121 if there are too many
        """
        if (self.until - self.at) / self.length > MAX_DRAWS:
            raise ScenarioError(
                codes.INVALID_INCIDENT_TIME,
                f"absences: other twins are drawn more than {MAX_DRAWS} times",
                fix="make length longer",
            )

    def describe(self) -> str:
        return f"{self.share:.0%} of the twins are off at any time {_format_time(self)}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return ()

    def effects(self) -> tuple[Effect, ...]:
        return ()

    def draw_outages(self, names: Sequence[str], seed: int) -> tuple[Outage, ...]:
        """Return the outages of the twins `names`, by twin and time.

        Where `share` is no whole number of twins, chance decides between the two next to it.
        """
        generator = make_generator(seed, "absences", self.at, self.length)
        ends: dict[str, list[Span]] = {name: [] for name in names}
        start = self.at
        while start < self.until:
            stop = min(start + self.length, self.until)
            count = math.floor(self.share * len(names) + generator.random())
            for index in generator.permutation(len(names))[:count]:
                spans = ends[names[index]]
                if spans and spans[-1][1] == start:
                    spans[-1] = spans[-1][0], stop
                else:
                    spans.append((start, stop))
            start = stop
        return tuple(Outage(name, *span) for name, spans in ends.items() for span in spans)


def draw_absences(
    incidents: Iterable[Incident], names: Sequence[str], seed: int
) -> tuple[Incident, ...]:
    """Return `incidents` with the outages that random absences consist of."""
    drawn: list[Incident] = []
    for incident in incidents:
        if isinstance(incident, Absences):
            drawn += incident.draw_outages(names, seed)
        else:
            drawn.append(incident)
    return tuple(drawn)


@dataclass(frozen=True)
class Partition(Incident):
    """The network is split into groups that cannot reach each other.

    Twins that are not named form one more group. The cloud belongs to the first group, unless it is
    named in another.

    Attributes:
        groups: names of the twins in each group
        at: virtual time at which it begins, seconds
        until: virtual time at which it ends, seconds; null: never
    """

    kind: ClassVar[str] = "partition"
    groups: tuple[tuple[str, ...], ...]
    at: At
    until: Until = None
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        groups = " | ".join(_abbreviate_names(group) for group in self.groups)
        return f"The network is split into {groups} | any others {_format_time(self)}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return tuple(name for group in self.groups for name in group)

    def effects(self) -> tuple[Effect, ...]:
        groups = tuple(frozenset(group) for group in self.groups)
        return (NetworkSplit(groups, *_get_time_span(self)),)


@dataclass(frozen=True)
class SlowLink(Incident):
    """A link becomes slower in both directions.

    Attributes:
        link: names of the two twins at its ends
        at: virtual time at which it begins, seconds
        until: virtual time at which it ends, seconds; null: never
        factor: factor on the time that a message takes
    """

    kind: ClassVar[str] = "slow_link"
    link: tuple[str, str]
    at: At
    until: Until = None
    factor: Factor = 10.0
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        link = _format_link(self.link)
        return f"The link {link} is {self.factor:g} times slower {_format_time(self)}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return self.link

    def effects(self) -> tuple[Effect, ...]:
        return (LinkSlowdown(frozenset(self.link), *_get_time_span(self), self.factor),)


@dataclass(frozen=True)
class CutLink(Incident):
    """A link is cut in both directions.

    Attributes:
        link: names of the two twins at its ends
        at: virtual time at which it begins, seconds
        until: virtual time at which it ends, seconds; null: never
    """

    kind: ClassVar[str] = "cut_link"
    link: tuple[str, str]
    at: At
    until: Until = None
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        return f"The link {_format_link(self.link)} is cut {_format_time(self)}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return self.link

    def effects(self) -> tuple[Effect, ...]:
        return (LinkDown(frozenset(self.link), *_get_time_span(self)),)


@dataclass(frozen=True)
class SlowScanner(Incident):
    """Straggler: a twin computes more slowly.

    Attributes:
        twin: name of the twin
        at: virtual time at which it begins, seconds
        until: virtual time at which it ends, seconds; null: never
        factor: factor on its computing time
    """

    kind: ClassVar[str] = "slow_scanner"
    twin: str
    at: At
    until: Until = None
    factor: Factor = 10.0
    is_lasting: ClassVar[bool] = True

    def describe(self) -> str:
        return f"{self.twin} computes {self.factor:g} times slower {_format_time(self)}."

    def time_span(self) -> Span:
        return _get_time_span(self)

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ComputeSlowdown(self.twin, *_get_time_span(self), self.factor),)


@dataclass(frozen=True)
class Join(Incident):
    """A twin joins the run later.

    Attributes:
        twin: name of the twin
        at: virtual time at which it joins, seconds
    """

    kind: ClassVar[str] = "join"
    twin: str
    at: At

    def describe(self) -> str:
        return _capitalize_article(
            f"{_format_participant(self.twin)} joins at {format_instant(self.at)}."
        )

    def time_span(self) -> Span:
        return self.at, self.at

    def participants(self) -> tuple[str, ...]:
        return (self.twin,)

    def effects(self) -> tuple[Effect, ...]:
        return (ParticipantDown(self.twin, 0.0, self.at, "receiver down"),)


@dataclass(frozen=True)
class Leave(Incident):
    """A twin leaves the run permanently.

    Attributes:
        twin: name of the twin
        at: virtual time at which it leaves, seconds
    """

    kind: ClassVar[str] = "leave"
    twin: str
    at: At

    def describe(self) -> str:
        return _capitalize_article(
            f"{_format_participant(self.twin)} leaves for good at {format_instant(self.at)}."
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
        twin: name of the twin, or cloud
        at: virtual time at which it crashes, seconds
        revive_after: virtual seconds until it is restored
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
    """Return a period of virtual time as part of a sentence."""
    if stop == math.inf:
        return f"from {format_instant(start)} on"
    return f"from {format_instant(start)} to {format_instant(stop)}"


def format_instant(seconds: float) -> str:
    """Return a virtual time as part of a sentence."""
    return f"{seconds:.10g} s"


def _get_time_span(incident: _HasTimes) -> Span:
    return incident.at, math.inf if incident.until is None else incident.until


def _format_time(incident: _HasTimes) -> str:
    return format_period(*_get_time_span(incident))


def _format_participant(name: str) -> str:
    return "the cloud" if name == "cloud" else name


def _capitalize_article(sentence: str) -> str:
    return "The" + sentence[3:] if sentence.startswith("the ") else sentence


def _format_link(ends: Sequence[str]) -> str:
    return " - ".join(_format_participant(end) for end in ends)


def _abbreviate_names(names: Iterable[str]) -> str:
    listed = [_format_participant(name) for name in names]
    return ", ".join(listed[:4]) + (f" and {len(listed) - 4} more" if len(listed) > 4 else "")
