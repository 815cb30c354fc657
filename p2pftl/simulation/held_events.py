"""Buffer a run's events so that they can be emitted in virtual-time order."""

import heapq
import math
from collections.abc import Sequence

from p2pftl.core.events import Event, IncidentBegan, IncidentEnded
from p2pftl.core.events.facts import IncidentInfo

MAX_HELD_EVENTS = 100_000
"""Number of held events (about 50 MB) above which participants far ahead wait for the others."""

# Sequence number of scripted events. It sorts them before a participant's simultaneous events.
SCRIPTED = -1


class OrderedEventBuffer:
    """An event buffer ordered deterministically by time, participant and sequence number."""

    def __init__(self, max_held: int) -> None:
        self._heap: list[tuple[float, str, int, int, Event]] = []
        self._added = 0  # breaks ties, so that events themselves are never compared
        self._max_held = max_held
        self._time_limit = math.inf
        self._relimit_above = 0

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def earliest_time(self) -> float:
        """Virtual time of the first event, s; infinite if there is none."""
        return self._heap[0][0] if self._heap else math.inf

    def add(self, event: Event, count: int) -> None:
        """Buffer an event, where `count` is its sequence number within its participant."""
        self._added += 1
        heapq.heappush(self._heap, (event.t, event.twin, count, self._added, event))

    def pop(self) -> tuple[int, Event]:
        """Remove the earliest event, and return its sequence number and the event."""
        _, _, count, _, event = heapq.heappop(self._heap)
        return count, event

    def list_non_incident_events(self) -> list[tuple[int, Event]]:
        """Return the buffered events as sorted (sequence number, event), except scripted ones."""
        return [(count, event) for _, _, count, _, event in sorted(self._heap) if count != SCRIPTED]

    def update_lookahead_limit(self, earliest: float) -> float:
        """Return how far the simulation may run ahead before too many events are buffered.

        The limit is infinite unless the buffer is over capacity. It is then the median time of the
        buffered events, and is recomputed when all participants have passed it or many more events
        have arrived. It is never before `earliest`, the next event time of the participant furthest
        behind, so that participant can always advance.
        """
        if len(self._heap) <= self._max_held:
            self._time_limit = math.inf
        elif (
            self._time_limit == math.inf
            or self._time_limit < earliest
            or len(self._heap) > self._relimit_above
        ):
            median = sorted(entry[0] for entry in self._heap)[len(self._heap) // 2]
            self._time_limit = max(earliest, median)
            self._relimit_above = len(self._heap) + self._max_held // 2
        return self._time_limit


def build_incident_events(timeline: Sequence[IncidentInfo]) -> list[Event]:
    """Return the start and end events for the incidents on a simulated network's timeline."""
    events: list[Event] = []
    for entry in timeline:
        twins = entry["twins"]
        until = entry["until"]
        first = twins[0] if twins else ""
        kind = entry["kind"]
        text = entry["text"]
        events.append(IncidentBegan(t=float(entry["at"]), twin=first, kind=kind, text=text))
        if until is not None and math.isfinite(until):
            events.append(IncidentEnded(t=float(until), twin=first, kind=kind, text=text))
    return events
