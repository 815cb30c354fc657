"""Define the scheduler's per-participant state and its checkpoint format."""

import math
from dataclasses import dataclass, field

from p2pftl.core.events import Event
from p2pftl.simulation.event_queue import StepResult
from p2pftl.topology.incidents import Crash


@dataclass
class ParticipantState:
    """Scheduling state of one participant; all times are virtual seconds.

    Attributes:
        advancing_until: time up to which it is advancing now; None if it is idle
        pending_arrivals: arrival times of messages that it has not processed, sorted
        unacknowledged: arrival times of messages not known to be delivered, by message id
        crashes: scripted crashes still to come
        incarnation: start number, which begins at 1 and increases with each restart
        revivals: number of restarts after unscripted crashes
        lost: whether the participant crashed and could not be restarted
    """

    step: StepResult
    advancing_until: float | None = None
    pending_arrivals: list[float] = field(default_factory=list)
    unacknowledged: dict[tuple[str, int], tuple[float, ...]] = field(default_factory=dict)
    crashes: list[Crash] = field(default_factory=list)
    incarnation: int = 1
    revivals: int = 0
    event_count: int = 0
    last_event_at: float = 0.0
    lost: bool = False

    @property
    def next_event_at(self) -> float:
        return math.inf if self.lost else min(self.step.next_event_at, self._next_arrival)

    @property
    def earliest_send(self) -> float:
        """The earliest virtual time at which the participant can send without new input.

        The next scripted crash is ignored.
        """
        if self.lost:
            return math.inf
        return min(self.step.earliest_send, self._next_arrival + self.step.reaction_time)

    @property
    def next_revival_at(self) -> float:
        """The virtual time at which the participant restarts after its next scripted crash.

        It may then repeat rounds, and send again even if it had finished its last round.
        """
        return self.next_crash_at + self.crashes[0].revive_after if self.crashes else math.inf

    @property
    def next_crash_at(self) -> float:
        """The virtual time of the next scripted crash. Finished twins do not crash."""
        if not self.crashes or self.lost or self.step.done:
            return math.inf
        return self.crashes[0].at

    @property
    def first_undelivered_at(self) -> float:
        """Earliest arrival time of a message that is not known to be delivered."""
        return min((times[0] for times in self.unacknowledged.values()), default=math.inf)

    @property
    def reaction_time(self) -> float:
        """The minimum virtual delay between receiving a message and sending a response."""
        return math.inf if self.lost else self.step.reaction_time

    @property
    def _next_arrival(self) -> float:
        return self.pending_arrivals[0] if self.pending_arrivals else math.inf


@dataclass(frozen=True, kw_only=True)
class SavedParticipant:
    """Saved attributes of a `ParticipantState`.

    Attributes:
        crashed: number of scripted crashes that have happened
    """

    crashed: int
    incarnation: int
    revivals: int
    event_count: int
    last_event_at: float
    lost: bool


@dataclass(frozen=True, kw_only=True)
class SchedulerState:
    """Saved state of a paused `Scheduler`; all times are virtual seconds.

    Attributes:
        held: buffered events that have not been emitted yet, with their sequence numbers
        released_until: time before which all events are released
        interval_end: end of the current interval of `pause_every`, 0 without intervals
        rounds: the round limit set by `end_after`, None if it was not called
    """

    participants: dict[str, SavedParticipant]
    held: list[tuple[int, Event]]
    released_until: float
    degraded: list[str]
    finished_at: float
    latest_event_at: float
    interval_end: float
    rounds: int | None


def make_last_step(name: str) -> StepResult:
    """Return an empty step result for a participant that will never advance again."""
    return StepResult(name, (), (), math.inf, math.inf, math.inf, round_done=False, done=False)
