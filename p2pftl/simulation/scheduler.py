"""Advance all participants through virtual time, without a global barrier.

Each participant reports when it could send next. From this the scheduler computes for each receiver
its safe time: no further message can arrive there earlier (conservative look-ahead after Chandy,
Misra and Bryant, taken transitively). A participant with an event before its safe time advances at
once. Events are released in the order (t, participant, count) as soon as no earlier one can follow,
so the stream and its digest do not depend on the executor, the number of workers or the order of
arrival.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import Crashed, Event, TwinDone, TwinLost
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.held_events import MAX_HELD_EVENTS, SCRIPTED, HeldEvents
from p2pftl.simulation.interfaces import (
    Executor,
    MessageDelivered,
    ParticipantAdvanced,
    ParticipantsDied,
)
from p2pftl.simulation.lookahead import IndexedHeap, SafeTimes, compute_reachability
from p2pftl.simulation.participant_state import (
    ParticipantState,
    SavedParticipant,
    SchedulerState,
    make_last_step,
)
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.simulated_network import SimulatedNetwork

MAX_REVIVALS = 3


class Scheduler:
    """Advance an executor through virtual time; iterating over it yields the events in order.

    Args:
        executor: carries the participants, which have been started
        scripted: incident events that are known before the start
        max_held: number of held events above which participants far ahead have to wait
        pause_requested: asked again and again; once it returns True the iteration ends at one
            virtual time that all participants have reached, and `paused` is True. Iterating again
            continues the run.
        pause_every: virtual seconds after which the iteration ends in the same way, at times that
            depend on nothing but the run; `interval_ended` is then True
        saved: `save_state` of the scheduler whose run continues; `first_steps` are then those of
            the restored participants

    Attributes:
        paused: whether the iteration ended before the run did
        degraded: what was lost without being scripted, in words
        finished_at: virtual time at which the last twin was done or lost
        latest_event_at: latest virtual time of any event so far
    """

    def __init__(
        self,
        simulated_network: SimulatedNetwork,
        executor: Executor,
        first_steps: Sequence[StepResult],
        scripted: Sequence[Event] = (),
        *,
        max_held: int = MAX_HELD_EVENTS,
        pause_requested: Callable[[], bool] = lambda: False,
        pause_every: float = math.inf,
        saved: SchedulerState | None = None,
    ) -> None:
        self.simulated_network = simulated_network
        self.executor = executor
        self.pause_requested = pause_requested
        self.pause_every = pause_every
        self.participants = {
            step.name: ParticipantState(step, crashes=list(simulated_network.crashes(step.name)))
            for step in first_steps
        }
        self.degraded: list[str] = []
        self.finished_at = self.latest_event_at = 0.0
        self.paused = False
        self._pausing = self._draining = False
        self._pause_at = math.inf
        self._interval_end = 0.0
        self._rounds: int | None = None
        self._held = HeldEvents(max_held)
        if saved is not None:
            self._restore_state(saved)
            scripted = [event for event in scripted if event.t >= saved.released_until]
        self.names = tuple(self.participants)
        self._positions = {name: position for position, name in enumerate(self.names)}
        self._reachability = compute_reachability(simulated_network, self.names)
        self._safe_times = SafeTimes(self._reachability)
        self._earliest_events = IndexedHeap()  # time of the next event of each participant
        self._changed = dict.fromkeys(self.names)
        self._candidates: dict[str, None] = {}  # participants that may be able to advance
        self._beyond_limit = IndexedHeap()  # next events of participants that wait for the others
        self._active = {name for name in self.names if name != CLOUD}
        self._advancing = 0
        self._in_flight: Counter[str] = Counter()
        self._dead: list[str] = []  # participants to revive once no one is advancing
        self._crashing_names = [name for name in self.names if self.participants[name].crashes]
        self._crashes: dict[str, float] = {}  # time of each next crash, as last processed
        self._crashes_nearby = self._find_crashes_nearby()
        for event in scripted:
            self._held.add(event, SCRIPTED)
        for step in first_steps:
            self._collect(self.participants[step.name], step)
        if saved is not None and saved.rounds is not None:
            self.end_after(saved.rounds)

    def __iter__(self) -> Iterator[Event]:
        if self.interval_ended:
            self._interval_end = self._find_release_time() + self.pause_every
        self.paused = self._pausing = self._draining = False
        self._pause_at = self._interval_end
        self._candidates.update(dict.fromkeys(self.names))
        running = self._dispatch()
        while running:
            for report in self.executor.wait_for_reports():
                if isinstance(report, ParticipantAdvanced):
                    self._handle_advanced(report.step)
                elif isinstance(report, MessageDelivered):
                    self._handle_delivered(report)
                else:
                    self._handle_died(report)
            if not self._pausing and self.pause_requested():
                self._pausing = self._draining = True
            running = self._dispatch()
            self.executor.flush()  # the participants advance while the caller handles the events
            yield from self._release_events()
        if not self.paused:
            yield from self.remaining()

    def remaining(self) -> Iterator[Event]:
        """Yield the events still held, at the end of the run or after an interruption.

        Scripted incidents after the end of the run are left out.
        """
        end = self._find_release_time()
        while self._held and self._held.first_time <= end:
            yield from self._pop_event()

    # ------------------------------------------------------------------ pausing and resuming

    @property
    def interval_ended(self) -> bool:
        """Whether a paused run has reached the end of an interval of `pause_every`."""
        return self._find_release_time() >= self._interval_end

    def end_after(self, rounds: int) -> None:
        """Change the number of rounds of a paused run; no twin may have completed as many."""
        self._rounds = rounds
        twins = [name for name, state in self.participants.items() if not state.lost]
        self.executor.end_after([name for name in twins if name != CLOUD], rounds)

    def save_state(self) -> SchedulerState:
        """Return what another scheduler needs to continue a paused run."""
        participants = {
            name: SavedParticipant(
                crashed=len(self.simulated_network.crashes(name)) - len(state.crashes),
                incarnation=state.incarnation,
                revivals=state.revivals,
                event_count=state.event_count,
                last_event_at=state.last_event_at,
                lost=state.lost,
            )
            for name, state in self.participants.items()
        }
        return SchedulerState(
            participants=participants,
            held=self._held.list_unscripted(),
            released_until=self._find_release_time(),
            degraded=self.degraded,
            finished_at=self.finished_at,
            latest_event_at=self.latest_event_at,
            interval_end=self._interval_end if self.pause_every < math.inf else 0.0,
            rounds=self._rounds,
        )

    def _restore_state(self, saved: SchedulerState) -> None:
        living = self.participants
        self.participants = {}
        for name, known in saved.participants.items():
            state = living.get(name) or ParticipantState(make_last_step(name))
            state.crashes = list(self.simulated_network.crashes(name))[known.crashed :]
            state.incarnation, state.revivals = known.incarnation, known.revivals
            state.event_count, state.lost = known.event_count, known.lost
            state.last_event_at = known.last_event_at
            self.participants[name] = state
        for count, event in saved.held:
            self._held.add(event, count)
        self.degraded = list(saved.degraded)
        self.finished_at, self.latest_event_at = saved.finished_at, saved.latest_event_at
        self._interval_end = saved.interval_end

    def _is_paused(self) -> bool:
        """Lead all participants to one virtual time, and return whether they have reached it.

        First all steps under way end. Then the participants behind the latest event catch up.
        """
        no_pause = self._pause_at == math.inf and not self._draining
        if no_pause or self._advancing or self._in_flight:
            return False
        if self._draining:
            self._draining = False
            self._pause_at = min(self._pause_at, math.nextafter(self.latest_event_at, math.inf))
            self._candidates.update(dict.fromkeys(self.names))
        states = self.participants.values()
        if any(min(one.next_event_at, one.next_crash_at) < self._pause_at for one in states):
            return False
        self.paused = any(state.next_event_at < math.inf for state in states)
        return True

    # ------------------------------------------------------------------ advancing participants

    def _dispatch(self) -> bool:
        """Advance every participant that may; return False when nothing is left to do."""
        if self._dead:
            if self._advancing:
                return True
            self._revive_dead()
        self._process_changes()
        if self._is_paused():
            return False
        if self._draining:
            return True
        self._drop_crashes_if_done()
        self._candidates.update(dict.fromkeys(self._safe_times.pop_passed()))
        while crashing := [name for name in self._crashing_names if self._may_crash(name)]:
            for name in crashing:
                self._crash(name)
            self._process_changes()
            self._candidates.update(dict.fromkeys(self._safe_times.pop_passed()))
        time_limit = self._held.update_time_limit(self._earliest_events.peek()[0])
        while self._beyond_limit.peek()[0] <= time_limit and self._beyond_limit.peek()[1]:
            name = self._beyond_limit.peek()[1]
            self._candidates[name] = None
            self._beyond_limit.set(name, math.inf)
        # In a fixed order, so that the local executor does the same work in every run.
        for name in sorted(self._candidates, key=self._positions.__getitem__):
            self._advance_if_safe(name, time_limit)
        self._candidates.clear()
        if self._advancing or self._in_flight:
            return True
        waiting = [
            name for name, state in self.participants.items() if state.next_event_at < math.inf
        ]
        # a scripted crash may have been all that was left before the pause
        if waiting and not self._is_paused():
            raise RuntimeError(
                f"virtual time stands still: {', '.join(waiting)} wait for each other; please"
                " report this scenario"
            )
        return False

    def _advance_if_safe(self, name: str, time_limit: float) -> None:
        """Advance `name` if it may; otherwise check again when what it waits for has changed."""
        state = self.participants[name]
        next_event_at = state.next_event_at
        if state.advancing_until is not None or next_event_at == math.inf:
            return
        if next_event_at >= self._pause_at:
            return
        if next_event_at > time_limit:
            self._beyond_limit.set(name, next_event_at)
            return
        safe_time = self._safe_times.safe_time(name)
        crashes = (nearby.next_crash_at for nearby in self._crashes_nearby.get(name, ()))
        crash_at = min(crashes, default=math.inf)
        until = min(safe_time, state.first_undelivered_at, crash_at, self._pause_at)
        if next_event_at < until:
            state.advancing_until = until
            self._advancing += 1
            self.executor.advance(name, until)
        elif next_event_at >= safe_time:
            self._safe_times.watch(name, next_event_at)

    def _process_changes(self) -> None:
        """Update all bookkeeping for the participants that changed."""
        changed = self._changed
        self._changed = {}
        for name in changed:
            state = self.participants[name]
            earliest_send = min(state.earliest_send, state.next_revival_at)
            self._safe_times.update(name, earliest_send, state.reaction_time)
            self._earliest_events.set(name, min(state.next_event_at, state.next_crash_at))
            if state.lost or state.step.done:
                self._active.discard(name)
            elif name != CLOUD:
                self._active.add(name)
            if state.next_crash_at != self._crashes.get(name, math.inf):
                self._crashes[name] = state.next_crash_at
                self._candidates.update(dict.fromkeys(self.names))
        self._candidates.update(changed)

    # ------------------------------------------------------------------ reports from the executor

    def _handle_advanced(self, step: StepResult) -> None:
        state = self.participants[step.name]
        if state.advancing_until is None:
            return
        reached = min(state.advancing_until, step.next_event_at)
        state.step = step
        self._set_idle(state)
        del state.pending_arrivals[: bisect_left(state.pending_arrivals, reached)]
        self._collect(state, step)

    def _set_idle(self, state: ParticipantState) -> None:
        self._advancing -= state.advancing_until is not None
        state.advancing_until = None

    def _collect(self, state: ParticipantState, step: StepResult) -> None:
        """Take the events and messages out of a step."""
        self._changed[step.name] = None
        for event in step.events:
            state.event_count += 1
            state.last_event_at = max(state.last_event_at, event.t)
            self.latest_event_at = max(self.latest_event_at, event.t)
            self._held.add(event, state.event_count)
            if isinstance(event, TwinDone):
                self.finished_at = max(self.finished_at, event.t)
        for envelope in step.envelopes:
            receiver = self.participants.get(envelope.receiver)
            if receiver is not None and not receiver.lost:
                receiver.unacknowledged[envelope.envelope_id] = envelope.arrival_times
                self._in_flight[envelope.sender] += 1
                for arrival in envelope.arrival_times:
                    insort(receiver.pending_arrivals, arrival)
                self._changed[envelope.receiver] = None

    def _handle_delivered(self, report: MessageDelivered) -> None:
        state = self.participants[report.receiver]
        arrival_times = state.unacknowledged.pop(report.envelope_id, ())
        if not arrival_times:
            return
        self._count_delivered([report.envelope_id])
        self._changed[report.receiver] = None
        if report.lost:
            for arrival in arrival_times:
                state.pending_arrivals.remove(arrival)
            self.degraded.append(
                f"a message to {report.receiver} was lost with the process that held it"
            )

    def _count_delivered(self, message_ids: Iterable[tuple[str, int]]) -> None:
        for sender, _ in message_ids:
            self._in_flight[sender] -= 1
            if not self._in_flight[sender]:
                del self._in_flight[sender]

    # ------------------------------------------------------------------ crashes

    def _find_crashes_nearby(self) -> dict[str, list[ParticipantState]]:
        """Return for each participant those whose scripted crashes it must not advance past.

        These are itself and the participants that it can send to.
        """
        nearby: dict[str, list[ParticipantState]] = {}
        for name in self._crashing_names:
            for sender in (name, *self._reachability.senders(name)):
                nearby.setdefault(sender, []).append(self.participants[name])
        return nearby

    def _drop_crashes_if_done(self) -> None:
        """Drop the remaining crashes, those of the cloud, once every twin is done."""
        if self._crashing_names and not self._active:
            for name in self._crashing_names:
                self.participants[name].crashes.clear()
                self._changed[name] = None
            self._crashing_names = []
            self._crashes_nearby = {}
            self._process_changes()

    def _may_crash(self, name: str) -> bool:
        """Return whether nothing can happen to `name` any more before its next scripted crash.

        It must be idle, no message may reach it earlier, and all it has sent must have left its
        process. The cloud crashes only if some twin is not done by then, so all participants have
        to reach that time first.
        """
        state = self.participants[name]
        if (
            state.advancing_until is not None
            or state.next_crash_at == math.inf
            or state.next_crash_at >= self._pause_at
            or name in self._in_flight
        ):
            return False
        if name == CLOUD and self._earliest_events.peek()[0] < state.next_crash_at:
            return False
        return (
            min(state.next_event_at, self._safe_times.safe_time(name), state.first_undelivered_at)
            >= state.next_crash_at
        )

    def _crash(self, name: str) -> None:
        state = self.participants[name]
        crash = state.crashes.pop(0)
        self._held.add(
            Crashed(t=crash.at, twin=name, incarnation=state.incarnation, scripted=True),
            state.event_count,
        )
        self.executor.kill(name)
        self._revive(name, crash.at + crash.revive_after)

    def _handle_died(self, report: ParticipantsDied) -> None:
        self._expect_unreported_messages(report.names)
        for name in report.names:
            state = self.participants[name]
            if not state.lost:
                self.degraded.append(f"{name} died: {report.reason}")
                self._set_idle(state)
                self._count_delivered(state.unacknowledged)
                state.pending_arrivals = []
                state.unacknowledged = {}
                self._dead.append(name)

    def _expect_unreported_messages(self, senders: Iterable[str]) -> None:
        """Let the receivers of dead participants advance once more than they need to.

        A message may have arrived there though its sender died before it reported the step. The
        receiver then reports when it will process the message, at its safe time at the earliest.
        """
        # links go both ways
        for receiver in {peer for name in senders for peer in self._reachability.senders(name)}:
            if (safe_time := self._safe_times.safe_time(receiver)) < math.inf:
                insort(self.participants[receiver].pending_arrivals, safe_time)
                self._changed[receiver] = None

    def _revive_dead(self) -> None:
        """Revive participants whose process died unscripted, from their last saved states.

        They continue at their earliest possible send, so that no message arrives earlier than the
        safe times of the others allow. Those that would not have sent again continue after all
        events; the others may advance without limit then, so they must have stopped before.
        """
        dead = self._dead
        self._dead = []
        for name in dead:
            state = self.participants[name]
            at = state.earliest_send if state.earliest_send < math.inf else self.latest_event_at
            at = max(at, state.last_event_at)
            self._held.add(
                Crashed(t=at, twin=name, incarnation=state.incarnation, scripted=False),
                state.event_count,
            )
            state.crashes = [crash for crash in state.crashes if crash.at >= at]
            state.revivals += 1
            if state.revivals > MAX_REVIVALS:
                self._lose(name, at, "it died again and again")
            else:
                self._revive(name, at)

    def _revive(self, name: str, at: float) -> None:
        state = self.participants[name]
        state.incarnation += 1
        try:
            step = self.executor.revive(name, state.incarnation, at)
        except P2pftlError as error:
            self._lose(name, at, error.problem)
            return
        state.step = step
        self._collect(state, step)
        if self._rounds is not None and name != CLOUD:
            self.executor.end_after([name], self._rounds)

    def _lose(self, name: str, at: float, reason: str) -> None:
        state = self.participants[name]
        state.lost = True
        self._changed[name] = None
        self.finished_at = max(self.finished_at, at)
        state.step = replace(
            state.step, next_event_at=math.inf, earliest_send=math.inf, envelopes=(), events=()
        )
        self.degraded.append(f"{name} did not come back: {reason}")
        lost = TwinLost(t=at, twin=name, incarnation=state.incarnation, reason=reason)
        self._held.add(lost, state.event_count)

    # ------------------------------------------------------------------ events in order

    def _find_release_time(self) -> float:
        """Return the virtual time before which no further event can happen."""
        self._process_changes()
        return self._earliest_events.peek()[0] if self.participants else 0.0

    def _release_events(self) -> Iterator[Event]:
        """Yield the held events that no earlier one can precede any more."""
        release_time = self._find_release_time()
        while self._held.first_time < release_time:
            yield from self._pop_event()

    def _pop_event(self) -> Iterator[Event]:
        """Yield the first held event, unless it is an incident after the last twin has ended."""
        count, event = self._held.pop()
        if count != SCRIPTED or self._active or event.t <= self.finished_at:
            self.latest_event_at = max(self.latest_event_at, event.t)
            yield event
