"""Run one twin or the cloud in real time, and restart it when its process dies.

The driver keeps a queue of timers and received messages, and passes them to the `Host` in time
order. Each start of the participant is an *incarnation*, with a number that is saved before any
message is sent. A received message stays on disk while it waits in the twin's mailbox, so the next
incarnation can read it again after a crash.
"""

import asyncio
import heapq
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, count
from pathlib import Path
from typing import Any

from p2pftl.core import codes, events
from p2pftl.core.errors import CheckpointError, P2pftlError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.progress import track_activity
from p2pftl.experiments.runner.run_folder import STATE_FOLDER
from p2pftl.hospital.network.peer_client import PeerClient
from p2pftl.hospital.network.spool import MessageId
from p2pftl.hospital.network.status import StatisticsSharingStatus, TwinState, TwinStatus
from p2pftl.hospital.network.transport_state import AsyncNotifier, TransportState
from p2pftl.hospital.node.cycles import CyclePlanner
from p2pftl.hospital.node.host import (
    DataWithdrawn,
    Host,
    HostDied,
    HostHandle,
    HostOutputs,
    InboxMessage,
)
from p2pftl.hospital.node.presence import PresenceTracker
from p2pftl.hospital.node.status_accumulator import StatusAccumulator
from p2pftl.hospital.node.sum_waiting import SecureSumScheduler, StatisticsSharingProgress
from p2pftl.hospital.pacs.store import Tone
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.twin import io
from p2pftl.twin.secure_aggregation.masking import Roster
from p2pftl.twin.transport.messages import DISHONEST_CODES

IDLE_SECONDS = 1.0  # polling interval for the host, the partners and a full disk
RECORDED_PER_ROUND = 100  # limit on logged messages per sender; the status counts all refusals
MAX_RESTART_PAUSE = 30.0


class RunClock:
    """A clock that counts the seconds since the first round, starting from an optional offset."""

    def __init__(self, base: float = 0.0) -> None:
        self._base = base
        self._origin: float | None = None

    def start(self) -> None:
        """Start the clock, unless it is already running."""
        self._origin = self._origin or time.monotonic()

    def __call__(self) -> float:
        return self._base + (time.monotonic() - self._origin if self._origin else 0.0)


@dataclass(frozen=True)
class HostedParticipant:
    """The process handle, factory and callbacks needed to run one twin or the cloud.

    Attributes:
        factory: builds the participant inside its host
        accumulator: builds the participant's status, and already includes the events of earlier
            starts
        between_rounds: called between rounds with the number of completed rounds
    """

    host: HostHandle
    factory: Callable[[str], Any]
    accumulator: StatusAccumulator = field(default_factory=StatusAccumulator)
    between_rounds: Callable[[int], Awaitable[None]] | None = None


@dataclass(frozen=True)
class DriverContext:
    """The node's shared services and state, as passed to each `ParticipantDriver`.

    Attributes:
        started: set when the first round may start
    """

    folder: Path
    transport_state: TransportState
    client: PeerClient
    presence: PresenceTracker
    clock: RunClock
    started: asyncio.Event
    record: Callable[[events.Event], None]


class _Superseded(Exception):
    """Raised when peers know a newer run of this twin, for example after a backup is restored."""


class ParticipantDriver:
    """Feeds timers and messages to a live twin in time order, and dispatches its outputs.

    Attributes:
        wake: signal to notify when statuses or members have changed
        completed_sums: see `HostOutputs`
    """

    def __init__(self, name: str, hosted: HostedParticipant, node: DriverContext) -> None:
        self.name = name
        self.host = hosted.host
        self.accumulator = hosted.accumulator
        self.node = node
        self._factory = hosted.factory
        self._between_rounds = hosted.between_rounds
        self._goal = self._shown_goal = 0
        outline = node.presence.outline
        # An honest site that claims a round sends a message within this time.
        patience = math.ceil((outline.deadline + outline.absence_timeout) / IDLE_SECONDS)
        self._planner = CyclePlanner(name, node.presence, patience)
        self._scanner = ""
        self._sum_scheduler = SecureSumScheduler(name, node.presence)
        self._release: StatisticsSharingStatus | None = None
        self.state: TwinState = "starting"
        self.completed_sums: dict[Roster, tuple[str, ...]] = {}
        self.wake = AsyncNotifier()
        self._incarnation = self._completed = self._failures = self._trainings = 0
        self._busy_seconds = self._now = 0.0
        self._queue: list[tuple[float, int, io.Input | InboxMessage]] = []
        self._order = count()
        self._held: set[MessageId] = set()  # in the twin's mailbox, and so still on disk
        self._known_seats: object = None
        self._known_steps = 0
        self._checked_status = TwinStatus()
        self._tell_alone_at = math.inf
        self._recorded: Counter[tuple[str, bool]] = Counter()  # messages, see `_record`

    def get_status(self) -> TwinStatus:
        """Return the status of the twin."""
        status = self.accumulator.make_status(
            state="done" if self.accumulator.is_done else self.state,  # also while it starts again
            incarnation=self._incarnation,
            goal=self._shown_goal,
            scanner=self._scanner,
            release=self._release,
            busy_seconds=round(self._busy_seconds / max(self._trainings, 1), 3),
        )
        # These counters must never decrease: other sites keep only the newest status, and a site
        # restored from a backup recovers the counters from it.
        earlier = self._recall_earlier()
        keys = ("incarnation", "steps", "epsilon")
        highest = {key: max(getattr(status, key), getattr(earlier, key)) for key in keys}
        if earlier != self._checked_status and earlier.release:  # it may prove a lost release
            highest["release"] = earlier.release
        return status.model_copy(update=highest)

    def enqueue_message(self, message: MessageId) -> None:
        """Queue a fully received inbox message for the twin."""
        # Drop arrivals whose files were evicted, so that a flood cannot grow the queue without
        # limit.
        self._queue = sorted(
            (at, order, event)
            for at, order, event in self._queue
            if not isinstance(event, InboxMessage) or event.file.exists()
        )
        now = self.node.clock()
        self._push(
            now, InboxMessage(message, self.node.transport_state.inbox.get_path(message), now)
        )

    async def run(self) -> None:
        """Run the participant until cancelled, restarting its host after a crash.

        A finished twin keeps running, because it may still have to reply to its partners.

        Raises:
            P2pftlError: if the twin cannot be built or restored, or its code fails
        """
        while True:
            try:
                await self._run_incarnation()
            except* HostDied:
                self._record_notice(f"the process of {self.name} died; it is started again", "bad")
            except* DataWithdrawn:
                self._failures = 0
                self._record_notice(f"{self.name} starts again without withdrawn images", "info")
            except* _Superseded:
                board = self.node.transport_state.board
                if not (board.is_copy or board.has_duplicate_node(board.site)):
                    self._record_notice(
                        f"{self.name} was restored from a backup, and continues from there"
                    )
            self._set_state("starting")
            await asyncio.sleep(min(MAX_RESTART_PAUSE, 0.5 * self._failures**2))
            self._failures += 1
            self.host.restart_host()

    async def _run_incarnation(self) -> None:
        """Build the participant, restore its checkpoint and process its inputs."""
        node = self.node
        await self.host.call(Host.build_participant, self._factory, node.folder)
        self._set_state("ready")
        while not node.started.is_set():
            await self._check_known_releases()
            await self._follow_release()
            with suppress(TimeoutError):
                await asyncio.wait_for(node.started.wait(), IDLE_SECONDS)
        self._incarnation = await self._wait_for_disk(self._increment_incarnation)
        await self.host.call(Host.restore, self._incarnation)
        self._queue = []
        self._held = set()
        self._known_seats = None
        self._known_steps = 0
        self._push(node.clock(), io.Start())
        others = node.presence.group_other_twins_by_site(self.name).values()
        if self._incarnation == 1 and any(twin.round > 1 for twin in chain.from_iterable(others)):
            self._push(node.clock(), io.WentOffline())  # the others have begun without it
        # Deliver stored messages first, so that the twin joins its partners' current round.
        for message in node.transport_state.inbox.list_messages():
            if message.receiver == self.name:
                self.enqueue_message(message)
        async with asyncio.TaskGroup() as tasks:
            while True:
                at, event = await self._take_input()
                step = await self._handle(at, event)
                if step.training:
                    tasks.create_task(self._train(step.training))

    async def _take_input(self) -> tuple[float, io.Input | InboxMessage]:
        """Wait for the twin's next input, such as a timer, and return it with its time."""
        while True:
            await self._follow_members()
            await self._follow_earlier_starts()
            now = self.node.clock()
            if self._queue and self._queue[0][0] <= now:
                at, _, event = heapq.heappop(self._queue)
                if not isinstance(event, io.RoundDue):
                    return at, event
                release = await self._follow_release()
                if self._sum_scheduler.should_give_up(now, release):
                    return now, io.Stop()
                if await self._prepare_round(release):
                    return self.node.clock(), event
                # The round cannot start yet, so check again later.
                self._push(now + IDLE_SECONDS / (1 if self.state == "idle" else 4), event)
                continue
            pause = min(IDLE_SECONDS, self._queue[0][0] - now if self._queue else IDLE_SECONDS)
            await self.wake.wait(pause)
            if self.node.clock() - now >= IDLE_SECONDS and self.state != "training":
                await self.host.call(Host.run, (), int)  # raises if the process has died

    async def _follow_release(self) -> StatisticsSharingProgress | None:
        """Fetch the twin's progress in sharing its statistics, and publish any change at once."""
        release = await self._wait_for_disk(lambda: self.host.call(Host.report_sharing_progress))
        if release and release.status != self._release:
            was_unsealed = self._release and self._release.cohort == "unsealed"
            if was_unsealed and release.status.cohort == "ready":
                self._record_notice(f"{self.name} is sealed, and is preparing its data", "info")
            self._release = release.status
            self.node.client.urgent.notify()
        return release

    async def _prepare_round(self, release: StatisticsSharingProgress | None) -> bool:
        """Return whether the next round may start, and if so load the twin's newest studies."""
        presence = self.node.presence
        completed = self._completed
        if completed >= presence.outline.max_rounds and not (release and release.needs_round):
            return True
        if self._between_rounds:
            await self._between_rounds(completed)
        has_news, self._scanner = await self._wait_for_disk(
            lambda: self.host.call(Host.poll_for_work)
        )
        now = self.node.clock()
        if cycle := presence.outline.rounds_per_cycle:
            if release and not completed % cycle:
                has_news |= self._sum_scheduler.should_resume_rounds(now, release)
            self._goal, is_in_time, suspects = self._planner.plan_next_cycle(completed, has_news)
            for site in suspects:
                self._record_notice(
                    f"{site} is suspect: it claims rounds that no message shows, so {self.name}"
                    " does not follow it; unless a relay drops its messages, tell the organiser,"
                    " who can remove it",
                    "bad",
                )
            if self._goal == completed:
                self._shown_goal = completed
                if self.state != "idle":
                    self._set_state("idle")
                return False
        elif release and not self._sum_scheduler.may_start_round(now, completed, release):
            if self.state != "idle":
                self._set_state("idle")
            return False
        else:
            others = chain.from_iterable(presence.group_other_twins_by_site(self.name).values())
            is_in_time = all(other.round <= completed for other in others)
        if not self._check_partners():
            return False
        if release and release.status.cohort in ("unsealed", "empty"):
            # The poll may have found a newer seal, and the status stays until the round ends.
            await self._follow_release()
        # Updates sent to partners that are ahead are lost, so a late twin's data still count as
        # new.
        begins_cycle = is_in_time and not completed % (cycle or 1)
        await self._wait_for_disk(lambda: self.host.call(Host.begin_round, begins_cycle))
        return True

    def _check_partners(self) -> bool:
        """Return whether a partner is available, and otherwise set the twin's state to "alone".

        A twin that is alone waits, so that it does not run ahead of the others.
        """
        presence = self.node.presence
        if presence.has_available_partner(self.name):
            return True
        if self.state != "alone":
            # Delay the warning, because the first statuses take a moment to arrive after a restart.
            self._tell_alone_at = self.node.clock() + presence.outline.absence_timeout / 2
            self._set_state("alone")
        elif self.node.clock() >= self._tell_alone_at:
            self._tell_alone_at = math.inf
            if not self.node.client.is_cut_off:  # the node reports a lost connection itself
                self._record_notice(f"{self.name} waits: none of its partners is present")
        return False

    async def _follow_members(self) -> None:
        members = self.node.transport_state.members
        seats = members.confirmed_participants
        awaited = self.node.presence.find_awaited_twins()
        if (seats, awaited) != self._known_seats:
            ceilings = {name: seat.max_samples for name, seat in seats.items()}
            await self.host.call(Host.set_members, members.make_key_ring(), ceilings, awaited)
            self._known_seats = seats, awaited
            self._push(self.node.clock(), io.MembersChanged())

    async def _check_known_releases(self) -> None:
        while (earlier := self._recall_earlier()) != self._checked_status:
            await self.host.call(Host.check_known_releases, earlier)
            self._checked_status = earlier

    async def _follow_earlier_starts(self) -> None:
        """Update the twin's DP-SGD step and restart counts after restoring an outdated backup.

        The counts come from other sites, and may arrive only after the twin has started.
        """
        await self._check_known_releases()
        while (steps := self._recall_earlier().steps) > self._known_steps:
            await self.host.call(Host.charge_unrecorded_dp_sgd_steps, steps)
            self._known_steps = steps
        if self._recall_earlier().incarnation >= self._incarnation:
            raise _Superseded

    async def _handle(self, at: float, event: io.Input | InboxMessage) -> HostOutputs:
        """Pass one input to the host, and dispatch the resulting messages, timers and events."""
        presence = self.node.presence
        began = time.monotonic()
        self._now = max(self._now, at)
        # Finished twins are no longer waited for, but their last updates are still merged.
        senders = {message.sender for message in self._held}
        reachable = presence.find_running() | (presence.find_finished_twins() & senders)
        serving = presence.find_finished_online_twins()
        # The event is handled once. If the disk is full, only its writes are repeated.
        step = await self._wait_for_disk(
            lambda: self.host.call(Host.handle, self._now, event, reachable, serving),
            retry=lambda: self.host.call(Host.flush),
        )
        self._busy_seconds += time.monotonic() - began
        if self._release and step.masked_round > self._release.masked_round:
            # The twin has paid. Operators must not read until the round's end that waiting is free.
            news = {"open_sum": step.open_sum, "masked_round": step.masked_round}
            self._release = self._release.model_copy(update=news)
            self.node.client.urgent.notify()
        for message in step.sent:
            self.node.client.send(message)
        for timer in step.timers:
            self._push(timer.at, timer.event)
        if step.is_behind:
            self._end_pause()
        self._release_messages(event, step)
        for one in step.events:
            self._record(_name_relay(one, event))
        if len(step.completed_sums) > len(self.completed_sums):
            self.completed_sums = step.completed_sums
            self._record_unreported_sums(step.completed)
        self._update_state(event, step)
        return step

    def _record_unreported_sums(self, round: int) -> None:
        """Log secure sums whose events were lost in a crash just after the result was stored."""
        sizes = Counter(len(roster.members) for roster in self.completed_sums)
        for size in (sizes - self.accumulator.sum_sizes).elements():
            self._record(
                events.SecureSumCompleted(t=self._now, twin=self.name, round=round, members=size)
            )

    def _end_pause(self) -> None:
        """Skip the `live.round_seconds` pause, so that a late twin can catch up."""
        now = self.node.clock()
        self._queue = sorted(
            (min(at, now) if isinstance(event, io.RoundDue) else at, order, event)
            for at, order, event in self._queue
        )

    def _release_messages(self, event: io.Input | InboxMessage, step: HostOutputs) -> None:
        """Delete processed messages from the inbox. Pending ones stay for crash recovery."""
        if isinstance(event, InboxMessage):
            self._held.add(event.message)
        for message in [m for m in self._held if (m.sender, m.number) not in step.held]:
            self._held.remove(message)
            self.node.transport_state.inbox.remove(message)

    def _update_state(self, event: io.Input | InboxMessage, step: HostOutputs) -> None:
        if step.completed > self._completed and not isinstance(event, io.Start):
            self._failures = 0
        self._completed = step.completed
        if any(isinstance(one, events.TwinDone) for one in step.events):
            self._set_state("done")
        elif step.training:
            self._set_state("training")
        elif isinstance(event, io.TrainingEnded | io.Start):
            self.state = "waiting"
        if isinstance(event, io.TrainingEnded) and self._goal != self._shown_goal:
            # Publish the goal only after training. Otherwise the partners' deadlines would run
            # while this twin loads data and trains.
            self._shown_goal = self._goal
            self.node.client.urgent.notify()

    async def _train(self, work: io.StartTraining) -> None:
        began = time.monotonic()
        if work.has_samples:
            t = self._now
            self._record(events.TrainingStarted(t=t, twin=self.name, round=work.round, until=t))
        with track_activity(f"{self.name}: training round {work.round + 1}"):
            await self.host.call(Host.train)
        self._busy_seconds += time.monotonic() - began
        self._trainings += 1
        self._push(self.node.clock(), io.TrainingEnded(None))  # the outcome stays in the host

    async def _increment_incarnation(self) -> int:
        """Increment and save the twin's start counter, so message numbers are never reused."""
        file = self.node.folder / STATE_FOLDER / f"{self.name}.incarnation"
        try:
            saved = int(file.read_text(encoding="ascii")) if file.exists() else 0
        except OSError, ValueError:
            problem = "the twin's restart counter cannot be read"
            fix = "remove the file; the counter is recovered from the other sites"
            raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(file), fix=fix) from None
        incarnation = 1 + max(saved, self._recall_earlier().incarnation)
        with translate_disk_errors(f"the state of {self.name}"):
            make_private_folder(file.parent)
            write_atomically(file, f"{incarnation}\n", durable=True)
        return incarnation

    def _recall_earlier(self) -> TwinStatus:
        earlier = self.node.transport_state.board.earlier
        return (earlier.twins.get(self.name) if earlier else None) or TwinStatus()

    async def _wait_for_disk[T](
        self, write: Callable[[], Awaitable[T]], retry: Callable[[], Awaitable[T]] | None = None
    ) -> T:
        """Run a write operation, and keep retrying for as long as the disk is full.

        Meanwhile the other twins continue without this one.
        """
        before = self.state
        while True:
            try:
                result = await write()
            except P2pftlError as error:
                if error.code != codes.DISK_FULL:
                    raise
                if self.state != "disk full":
                    self._record_notice(f"{self.name} waits: {error}", "bad")
                    self._set_state("disk full")
                write = retry or write
                await asyncio.sleep(IDLE_SECONDS)
                continue
            if self.state == "disk full":
                self._record_notice(f"{self.name} can write again", "good")
                self._set_state(before)
            return result

    def _push(self, at: float, event: io.Input | InboxMessage) -> None:
        heapq.heappush(self._queue, (at, next(self._order), event))
        self.wake.notify()

    def _set_state(self, state: TwinState) -> None:
        is_routine = self.state == "waiting" and state == "training"
        self.state = state
        if not is_routine:  # publish at once, because other sites may be waiting for this twin
            self.node.client.urgent.notify()
            self.node.transport_state.news.notify()

    def _record(self, event: events.Event) -> None:
        self.accumulator(event)
        if isinstance(event, events.PrivacySpent):  # publish at once, in case a backup is restored
            self.node.client.urgent.notify()
        if isinstance(event, events.MessageReceived | events.MessageRefused):
            # A twin that has missed cycles can only send late messages.
            if isinstance(event, events.MessageReceived) or event.code == codes.LATE_MESSAGE:
                self._planner.record_peer_activity(event.sender)
            # Cap the logged messages far above normal traffic, so that a flood cannot fill the
            # disk. Messages that a relay could forge are counted separately, so that they cannot
            # crowd out authentic ones.
            key = event.sender, _may_be_forged(event)
            if self._recorded[key] >= RECORDED_PER_ROUND * (self._completed + 10):
                return
            self._recorded[key] += 1
        self.node.record(event)

    def _record_notice(self, text: str, tone: Tone = "warn") -> None:
        self.node.record(events.Notice(t=self.node.clock(), twin=self.name, text=text, tone=tone))


def _may_be_forged(event: events.MessageReceived | events.MessageRefused) -> bool:
    return isinstance(event, events.MessageRefused) and event.code not in DISHONEST_CODES


def _name_relay(event: events.Event, cause: io.Input | InboxMessage) -> events.Event:
    """Add the relay's name to a `MessageRefused` event if the relay may be at fault."""
    relay = cause.message.relay if isinstance(cause, InboxMessage) else ""
    if relay and isinstance(event, events.MessageRefused) and _may_be_forged(event):
        return replace(event, reason=f"{event.reason}; it came through {relay}")
    return event
