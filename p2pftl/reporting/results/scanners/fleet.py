"""The current state of the scanners behind the twins, computed from device events."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from p2pftl.core import events
from p2pftl.core.events import Event
from p2pftl.reporting.results.formatting import format_count, format_seconds

Tone = Literal["bad", "warn", "good", "info", "scripted"]
LIFECYCLE_TONES: dict[str, Tone] = {
    "active": "good",
    "warn": "warn",
    "quarantined": "warn",
    "offline": "warn",
    "retired": "warn",
}
DOUBTFUL_QUALITY = 0.5  # quality of a device in doubt
NO_ROUND = -2  # with -1, an update withheld in round 0 would appear to continue a streak


@dataclass(slots=True)
class ScannerState:
    """The state of one scanner.

    Attributes:
        lifecycle: such as "active" or "quarantined", "" while unknown
        status: result of its last phantom, such as "pass" or "stale"
        quality: quality score that the twin reports to its peers, from 0 to 1
        health: part -> 0 to 1, None if unknown
        training_images: number of training images now, None if the set is fixed
        images_left_out: images that quarantines removed
        updates_withheld: updates that its twin did not send
        withheld_reason: why the last update was withheld
        totals_by_round: rounds done -> images_arrived, images_left_out and updates_withheld by then
    """

    lifecycle: str = ""
    status: str = ""
    reason: str = ""
    quality: float | None = None
    health: Mapping[str, float | None] = field(default_factory=dict)
    training_images: int | None = None
    images_arrived: int = 0
    images_left_out: int = 0
    updates_withheld: int = 0
    last_withheld_round: int = NO_ROUND
    withheld_reason: str = ""
    totals_by_round: dict[int, tuple[int, int, int]] = field(default_factory=dict)

    @property
    def lowest_health(self) -> float | None:
        """The scanner's lowest health score, or None if all scores are unknown."""
        return min((value for value in self.health.values() if value is not None), default=None)


class ScannerFleet:
    """The current state of all scanners in a run."""

    def __init__(self) -> None:
        self.scanners: dict[str, ScannerState] = {}
        self.images_arrived = 0

    @property
    def has_scanners(self) -> bool:
        """Whether any twin has a scanner."""
        return bool(self.scanners)

    def find_scanner(self, twin: str) -> ScannerState | None:
        """Return the state of a twin's scanner, None if it has none."""
        return self.scanners.get(twin)

    def apply_event(self, event: Event) -> tuple[Tone, str] | None:
        """Apply a scanner event, and return the (tone, text) of a status message or None."""
        scanner = self.scanners.setdefault(event.twin, ScannerState())
        if isinstance(event, events.StudiesArrived):
            self.images_arrived += event.images
        return _SCANNER_EVENT_HANDLERS[type(event)](scanner, event)

    def save_totals(self, twin: str, rounds: int) -> None:
        """Save a twin's image and update counters after `rounds` rounds, in case of a restart."""
        if (scanner := self.scanners.get(twin)) is not None:
            scanner.totals_by_round[rounds] = (
                scanner.images_arrived,
                scanner.images_left_out,
                scanner.updates_withheld,
            )

    def forget_rounds_before(self, first: int) -> None:
        """Drop the saved counters of old rounds, to which no twin can return."""
        for scanner in self.scanners.values():
            saved = scanner.totals_by_round.items()
            scanner.totals_by_round = {rounds: one for rounds, one in saved if rounds >= first}

    def restore_totals(self, twin: str, rounds: int) -> None:
        """Restore a twin's image and update counters to their values after `rounds` rounds.

        A restarted twin repeats its later events, which must not be counted twice.
        """
        if (scanner := self.scanners.get(twin)) is not None:
            before = scanner.images_arrived
            scanner.images_arrived, scanner.images_left_out, scanner.updates_withheld = (
                scanner.totals_by_round.get(rounds, (0, 0, 0))
            )
            self.images_arrived += scanner.images_arrived - before


def _update_lifecycle(
    scanner: ScannerState, event: events.DeviceChanged
) -> tuple[Tone, str] | None:
    before = scanner.lifecycle
    status_before = scanner.status
    was_doubtful = scanner.quality == DOUBTFUL_QUALITY
    scanner.lifecycle = event.lifecycle
    scanner.status = event.status
    scanner.reason = event.reason
    scanner.quality = event.quality
    scanner.health = event.health
    if before and before == event.lifecycle:
        return _describe_quality_change(event, status_before, was_doubtful)
    if not before:
        return None
    reason = f": {event.reason}" if event.reason else ""
    phrase = _LIFECYCLE_PHRASES.get(event.lifecycle, event.lifecycle)
    tone = LIFECYCLE_TONES.get(event.lifecycle, "info")
    return tone, f"the scanner of {event.twin} is {phrase}{reason}"


def _describe_quality_change(
    event: events.DeviceChanged, status_before: str, was_doubtful: bool
) -> tuple[Tone, str] | None:
    """Describe a change in a scanner's quality score within the same lifecycle state.

    Args:
        was_doubtful: whether the previous quality score was `DOUBTFUL_QUALITY`
    """
    if event.status == "stale" and status_before != "stale":
        return "warn", f"the phantom scan of {event.twin} is overdue: its quality score is halved"
    if event.status != "stale" and event.quality == DOUBTFUL_QUALITY and not was_doubtful:
        return "info", f"the quality score of {event.twin} is halved: {event.reason}"
    if was_doubtful and event.quality > DOUBTFUL_QUALITY:
        return "good", f"the quality score of {event.twin} is restored"
    return None


def _add_arrived_images(scanner: ScannerState, event: events.StudiesArrived) -> None:
    scanner.training_images = event.held
    scanner.images_arrived += event.images


def _add_withdrawn_images(
    scanner: ScannerState, event: events.StudiesWithdrawn
) -> tuple[Tone, str] | None:
    scanner.images_left_out += event.images
    if event.images:
        text = (
            f"{format_count(event.images, 'image')} of {event.twin} left out, acquired since"
            f" {format_seconds(event.since)}: {event.reason}"
        )
        return "warn", text
    if event.until is None:
        return None
    until = format_seconds(event.until)
    return "good", f"images from the scanner of {event.twin} are used again from {until} on"


def _add_withheld_update(
    scanner: ScannerState, event: events.UpdateWithheld
) -> tuple[Tone, str] | None:
    continues = (
        event.round <= scanner.last_withheld_round + 1 and event.reason == scanner.withheld_reason
    )
    scanner.updates_withheld += 1
    scanner.last_withheld_round = event.round
    scanner.withheld_reason = event.reason
    return None if continues else ("warn", f"{event.twin} withholds its updates: {event.reason}")


_LIFECYCLE_PHRASES = {
    "baseline": "learning its baseline",
    "warn": "in doubt",
    "maintenance": "in maintenance",
    "verifying": "being verified",
    "active": "active again",
}
_SCANNER_EVENT_HANDLERS: dict[
    type[Event], Callable[[ScannerState, Any], tuple[Tone, str] | None]
] = {
    events.DeviceChanged: _update_lifecycle,
    events.StudiesArrived: _add_arrived_images,
    events.StudiesWithdrawn: _add_withdrawn_images,
    events.UpdateWithheld: _add_withheld_update,
}
SCANNER_EVENT_TYPES = tuple(_SCANNER_EVENT_HANDLERS)
