"""Advance all participants through virtual time, in parallel and without a global barrier.

A simulated run must give the same result on one core as on a cluster. Processing all events in one
global order would achieve that, but would train one twin at a time. This module instead implements
conservative parallel discrete-event simulation: each participant has its own event queue, and
processes an event only when no earlier message can still arrive. Nothing is computed speculatively.
Unlike in Chandy and Misra's algorithm, the bounds are computed centrally, so participants exchange
no null messages.

Terms:

- *Participant*: a twin or the cloud. An *executor* hosts them, in this process or in Ray actors.
- *Virtual time*: simulated seconds, independent of how long the computation really takes.
- *Step*: one advance of a participant. Its `StepResult` holds the logged events, the sent messages,
  and a lower bound on the time of the next send.
- *Safe time*: the earliest time at which a message that has not been sent yet can reach a
  participant. `lookahead` computes it from those bounds and the minimum link latencies.
- *Held event*: a logged event that is buffered because an earlier one may still be reported.
- *Scripted*: planned by the scenario, as opposed to a real failure of a process.

The main loop advances every idle participant that can make progress, waits for the executor's
reports, updates the safe times, and yields the held events whose order is final.

For example, take three fully connected twins with a latency of 1. Each is training, and cannot send
before its training ends:

    twin   training ends   safe time         decision
    A      10              10.5 + 1 = 11.5   advance
    B      10.5            10 + 1 = 11       advance
    C      20              10 + 1 = 11       wait

A and B run in parallel, because neither can affect the other's next event. C waits, because a
message from A could arrive at 11. If B reports first, its events at 10.5 are held until A has
reported its events at 10.

Invariants:

- A participant processes only events strictly before all of: its safe time, the arrival time of any
  message still in transit to it, the next scripted crash of itself or of a participant that it can
  send to, and the time of a pause.
- Events are yielded in the order (time, participant, sequence number). The event stream and its
  digest therefore do not depend on the executor, the number of workers or the order of reports.
- When the run is paused, no step is running and no message is in transit between processes, so the
  participants' states form a consistent checkpoint.

An unscripted crash breaks reproducibility and is listed in `degraded`. The participant restarts
from its last saved state, at most `MAX_REVIVALS` times.

References:

- Chandy and Misra, "Distributed simulation: a case study in design and verification of distributed
  programs", 1979. https://doi.org/10.1109/TSE.1979.230182
- Fujimoto, "Parallel discrete event simulation", 1990. https://doi.org/10.1145/84537.84545
"""

import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import Crashed, Event, TwinDone, TwinLost
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.held_events import MAX_HELD_EVENTS, SCRIPTED, OrderedEventBuffer
from p2pftl.simulation.interfaces import (
    Executor,
    MessageDelivered,
    ParticipantAdvanced,
    ParticipantsDied,
)
from p2pftl.simulation.lookahead import IndexedHeap, SafeTimeTracker, compute_reachability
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
    """Runs a simulation when iterated, yielding its events in virtual-time order.

    Args:
        executor: hosts the participants, which must already be started
        scripted: incident events that are known before the start
        max_held: number of held events above which participants far ahead have to wait
        pause_requested: polled during the run. Once it returns True, all participants advance to a
            common virtual time, the iteration ends, and `paused` is True. Iterating again resumes
            the run.
        pause_every: interval between automatic pauses, in virtual seconds. Their times are
            deterministic, and `is_checkpoint_due` is True during such a pause.
        saved: result of `save_state` to resume from. `first_steps` must then come from the restored
            participants.

    Attributes:
        paused: whether the iteration ended before the run did
        degraded: descriptions of unscripted crashes and lost messages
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
        self._held = OrderedEventBuffer(max_held)
        if saved is not None:
            self._restore_state(saved)
            scripted = [event for event in scripted if event.t >= saved.released_until]
        self.names = tuple(self.participants)
        self._positions = {name: position for position, name in enumerate(self.names)}
        self._reachability = compute_reachability(simulated_network, self.names)
        self._safe_times = SafeTimeTracker(self._reachability)
        self._earliest_events = IndexedHeap()  # time of the next event of each participant
        self._changed = dict.fromkeys(self.names)
        self._candidates: dict[str, None] = {}  # participants that may be able to advance
        self._beyond_limit = IndexedHeap()  # next events of participants that wait for the others
        self._active = {name for name in self.names if name != CLOUD}
        self._advancing = 0
        self._in_flight: Counter[str] = Counter()
        self._dead: list[str] = []  # participants to restart once no step is running
        self._crashing_names = [name for name in self.names if self.participants[name].crashes]
        self._crashes: dict[str, float] = {}  # time of each next crash, as last processed
        self._crashes_nearby = self._find_crashes_nearby()
        for event in scripted:
            self._held.add(event, SCRIPTED)
        for step in first_steps:
            self._collect(self.participants[step.name], step)
        if saved is not None and saved.rounds is not None:
            self.set_total_rounds(saved.rounds)

    def __iter__(self) -> Iterator[Event]:
        if self.is_checkpoint_due:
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
            yield from self.flush_buffered_events()

    def flush_buffered_events(self) -> Iterator[Event]:
        """Yield the remaining buffered events, at the end of the run or after an interruption.

        Scripted incidents after the end of the run are left out.
        """
        end = self._find_release_time()
        while self._held and self._held.earliest_time <= end:
            yield from self._pop_event()

    # ------------------------------------------------------------------ pausing and resuming

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the paused run has reached its next periodic pause (see `pause_every`)."""
        return self._find_release_time() >= self._interval_end

    def set_total_rounds(self, rounds: int) -> None:
        """Set a paused run's total rounds, which must exceed every twin's completed rounds."""
        self._rounds = rounds
        names = [name for name, state in self.participants.items() if not state.lost]
        self.executor.set_total_rounds(names, rounds)

    def save_state(self) -> SchedulerState:
        """Return the state needed to resume a paused run in a new scheduler."""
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
            held=self._held.list_non_incident_events(),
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
            state.incarnation = known.incarnation
            state.revivals = known.revivals
            state.event_count = known.event_count
            state.lost = known.lost
            state.last_event_at = known.last_event_at
            self.participants[name] = state
        for count, event in saved.held:
            self._held.add(event, count)
        self.degraded = list(saved.degraded)
        self.finished_at = saved.finished_at
        self.latest_event_at = saved.latest_event_at
        self._interval_end = saved.interval_end

    def _try_to_pause(self) -> bool:
        """If a pause was requested, return whether all participants have now reached it.

        First the running steps finish. Then the participants behind the latest event catch up.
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
        """Start a simulation step for each participant that is ready.

        Returns False if the run has paused or ended.
        """
        # Restart dead participants, but only once all running steps have finished.
        if self._dead:
            if self._advancing:
                return True
            self._restart_dead()
        self._process_changes()
        if self._try_to_pause():
            return False
        if self._draining:
            return True
        self._drop_crashes_if_done()
        self._candidates.update(dict.fromkeys(self._safe_times.pop_unblocked()))
        # Execute the scripted crashes that are due. One crash can unblock another.
        while crashing := [name for name in self._crashing_names if self._may_crash(name)]:
            for name in crashing:
                self._crash(name)
            self._process_changes()
            self._candidates.update(dict.fromkeys(self._safe_times.pop_unblocked()))
        # Wake the participants that were waiting for the event buffer to shrink.
        time_limit = self._held.update_lookahead_limit(self._earliest_events.peek()[0])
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
        # Nothing is running, so the run is finished, paused or deadlocked.
        waiting = [
            name for name, state in self.participants.items() if state.next_event_at < math.inf
        ]
        # a scripted crash may have been all that was left before the pause
        if waiting and not self._try_to_pause():
            raise RuntimeError(
                f"the simulation is deadlocked: {', '.join(waiting)} wait for each other; please"
                " report this scenario"
            )
        return False

    def _advance_if_safe(self, name: str, time_limit: float) -> None:
        """Let a participant process its next event, unless an earlier message may yet arrive."""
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
            self._safe_times.register_waiting(name, next_event_at)

    def _process_changes(self) -> None:
        """Refresh the time bounds and active status of the participants that changed."""
        changed = self._changed
        self._changed = {}
        for name in changed:
            state = self.participants[name]
            earliest_send = min(state.earliest_send, state.next_revival_at)
            self._safe_times.update_send_times(name, earliest_send, state.reaction_time)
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
        if state.advancing_until is not None:
            self._advancing -= 1
        state.advancing_until = None

    def _collect(self, state: ParticipantState, step: StepResult) -> None:
        """Buffer a step's events, and register its messages with their receivers."""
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
        """Map each participant to the participants whose scripted crashes it must wait for.

        These are the participant itself and its possible receivers.
        """
        nearby: dict[str, list[ParticipantState]] = {}
        for name in self._crashing_names:
            for sender in (name, *self._reachability.senders(name)):
                nearby.setdefault(sender, []).append(self.participants[name])
        return nearby

    def _drop_crashes_if_done(self) -> None:
        """Cancel the cloud's remaining scripted crashes once every twin has finished."""
        if self._crashing_names and not self._active:
            for name in self._crashing_names:
                self.participants[name].crashes.clear()
                self._changed[name] = None
            self._crashing_names = []
            self._crashes_nearby = {}
            self._process_changes()

    def _may_crash(self, name: str) -> bool:
        """Return whether a participant's next scripted crash can be executed now.

        The participant must be idle, no earlier message may still reach it, and all its sent
        messages must have been delivered. The cloud crashes only if a twin is still running at that
        time, so all participants must reach that time first.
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
        self._restart(name, crash.at + crash.revive_after)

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
        """Schedule an extra step for each possible receiver of a dead participant's messages.

        A message may have arrived although its sender died before reporting it. The extra step, at
        the receiver's safe time, makes the receiver report when it will process that message.
        """
        # links go both ways
        for receiver in {peer for name in senders for peer in self._reachability.senders(name)}:
            if (safe_time := self._safe_times.safe_time(receiver)) < math.inf:
                insort(self.participants[receiver].pending_arrivals, safe_time)
                self._changed[receiver] = None

    def _restart_dead(self) -> None:
        """Restart participants whose process died unexpectedly, from their last saved states.

        Each resumes at its earliest possible send time, so that its messages respect the others'
        safe times. A participant that would not have sent again resumes at the latest event so far.
        It placed no bound on the others, so all their steps must finish before this call.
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
                self._mark_lost(name, at, "its process crashed repeatedly")
            else:
                self._restart(name, at)

    def _restart(self, name: str, at: float) -> None:
        state = self.participants[name]
        state.incarnation += 1
        try:
            step = self.executor.restart_participant(name, state.incarnation, at)
        except P2pftlError as error:
            self._mark_lost(name, at, error.problem)
            return
        state.step = step
        self._collect(state, step)
        if self._rounds is not None:
            self.executor.set_total_rounds([name], self._rounds)

    def _mark_lost(self, name: str, at: float, reason: str) -> None:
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
        """Yield the buffered events that can no longer be preceded by an earlier event."""
        release_time = self._find_release_time()
        while self._held.earliest_time < release_time:
            yield from self._pop_event()

    def _pop_event(self) -> Iterator[Event]:
        """Yield the earliest buffered event, skipping incidents after the last twin finished."""
        count, event = self._held.pop()
        if count != SCRIPTED or self._active or event.t <= self.finished_at:
            self.latest_event_at = max(self.latest_event_at, event.t)
            yield event
