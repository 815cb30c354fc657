"""Relate the quarantines of a run's scanners to the scripted faults that caused them."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from p2pftl.reporting.results.history import IncidentSpan, RunHistory
from p2pftl.reporting.results.scanners.device_history import QuarantineWindow
from p2pftl.scanner.simulator.faults import IMAGE_FAULTS


@dataclass(frozen=True)
class Quarantine:
    """One quarantine. Times are virtual seconds, and negative before the learning began.

    Attributes:
        service: the first service during it, if there was one
        end: None if it lasted to the end of the run
        withheld: the updates that the twin did not send
        cause: the scripted fault that was in effect, if there was one
    """

    twin: str
    start: float
    service: float | None
    end: float | None
    reason: str
    withheld: int
    cause: IncidentSpan | None


def list_quarantines(history: RunHistory) -> list[Quarantine]:
    """Return the quarantines of all scanners, in the order of their start."""
    spans = [span for span in history.number_incidents_by_start() if span.kind in IMAGE_FAULTS]
    found = []
    for twin, device in history.devices.items():
        for window in device.quarantines.values():
            start = window.detected_at
            end = math.inf if window.until is None else window.until
            service = next((t for t, _ in device.services if start <= t <= end), None)
            withheld = sum(start <= event.t <= end for event in device.withheld_updates)
            cause = next(_list_causes(spans, twin, window), None)
            found.append(
                Quarantine(twin, start, service, window.until, window.reason, withheld, cause)
            )
    return sorted(found, key=lambda one: (one.start, one.twin))


def _list_causes(
    spans: list[IncidentSpan], twin: str, window: QuarantineWindow
) -> Iterator[IncidentSpan]:
    """Yield the faults since the scanner's last good phantom scan, the latest first."""
    for span in reversed(spans):
        has_ended = span.end is not None and span.end <= window.since
        if twin in span.twins and span.start <= window.detected_at and not has_ended:
            yield span
