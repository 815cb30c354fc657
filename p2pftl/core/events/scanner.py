"""Events of a twin's scanner and its studies."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from p2pftl.core.events.base import Event


@dataclass(frozen=True, kw_only=True)
class DeviceLogged(Event):
    """A twin's scanner log has new entries. A restarted twin may repeat some.

    Attributes:
        entries: n, t, kind, source, data, previous and hash of each entry
    """

    entries: tuple[Mapping[str, Any], ...]


@dataclass(frozen=True, kw_only=True)
class DeviceChanged(Event):
    """Status of a device, at the start and whenever lifecycle, quality or QA status changes.

    Attributes:
        lifecycle: one of `protocol.interfaces.LIFECYCLES`
        quality: quality that the other twins are told, 0 to 1
        status: QA status: pass, warn, fail or stale
        health: component -> health from 0 to 1, None while unknown
    """

    lifecycle: str
    quality: float
    status: str
    reason: str
    health: Mapping[str, float | None]


@dataclass(frozen=True, kw_only=True)
class StudiesArrived(Event):
    """A twin acquired new studies.

    Attributes:
        held: images in its training set now
    """

    images: int
    held: int


@dataclass(frozen=True, kw_only=True)
class StudiesWithdrawn(Event):
    """Images were withdrawn from a twin's studies, because its device was in quarantine.

    Attributes:
        since: start of the quarantine, virtual seconds
        until: its end, virtual seconds; None while it lasts
    """

    images: int
    since: float
    until: float | None
    reason: str


@dataclass(frozen=True, kw_only=True)
class UpdateWithheld(Event):
    """A twin sent no update in this round, and merged none."""

    round: int
    reason: str
