"""The secure sum along a spanning tree; docs/concepts/secure-sum.md has the protocol.

    status   ->  I belong to this root                  to all neighbours, after training
    status   ->  these twins of my subtree have values  to the parent, once all have answered
    status   <-  the roster                             to the children
    subtotal ->  the masked values of my subtree        to the parent
    total    <-  the result                             to each neighbour that asks

The tree is that of the echo algorithm with extinction (Chang 1982). A twin that has answered the
roll call follows only its parent to a better root, so that it is in no two rosters. A twin that
loses its parent or a child starts a new attempt, which can only repeat a roster that was answered.
Statuses are repeated while a twin waits, so the deadline limits the silence of a neighbour.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import ClassVar

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.twin import io
from p2pftl.twin.secure_aggregation import wire
from p2pftl.twin.secure_aggregation.contributor import (
    CONTRIBUTOR_TYPES,
    Contributor,
    ContributorState,
    Summand,
    Total,
)
from p2pftl.twin.secure_aggregation.masking import Roster, RosterKey, Words, decode_total
from p2pftl.twin.secure_aggregation.roll_call import choose_roster, join_calls
from p2pftl.twin.secure_aggregation.wire import (
    CALLING,
    NO_WAVE,
    OVER,
    PRESENT,
    SENT,
    SUMMING,
    Outcome,
    RollCall,
    Status,
    Wave,
)
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import TREE_SUM_KINDS
from p2pftl.twin.transport.value_checks import check_magnitudes
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

STATUS, SUBTOTAL, TOTAL = TREE_SUM_KINDS
BEATS_PER_DEADLINE = 4
TRIES = 5  # of a status whose receipt says that it is lost
DEADLINES_PER_TWIN = 3  # limit of a round: no honest one reaches it, even on a line


@dataclass
class Attempt:
    """A twin's place in the tree of one wave.

    Attributes:
        call: the answer of its subtree to the roll call, once it is complete
        children: the twins in the subtree of each child that this answer includes
        subtotals: the masked values of those subtrees, and the twin's own
        is_lost: whether their sum must be sent again when the parent is heard next
    """

    wave: Wave = NO_WAVE
    parent: str | None = None
    stage: int = CALLING
    call: RollCall = field(default_factory=RollCall)
    children: dict[str, frozenset[str]] = field(default_factory=dict)
    roster: Roster | None = None
    subtotals: dict[str, Words] = field(default_factory=dict)
    is_lost: bool = False


@dataclass
class SumRound:
    """State of a twin from the end of its training to the end of its round.

    Attributes:
        heard_at: when each neighbour that is not given up was last heard, or the round began
        told: the status that each neighbour was last sent
        source: the neighbour that is asked for a total, if not the parent
        outcome: None until it is known
    """

    heard_at: dict[str, float]
    ends_at: float
    beat_at: float
    wake_at: float = math.inf
    attempt: Attempt = field(default_factory=Attempt)
    told: dict[str, Status] = field(default_factory=dict)
    source: str | None = None
    outcome: Outcome | None = None


@dataclass(frozen=True)
class TreeSumState:
    """Saved attributes of a `TreeSum`."""

    round: SumRound | None
    statuses: dict[str, tuple[tuple[int, int], Status]]
    ended: tuple[int, Outcome]
    served: set[tuple[str, RosterKey, int, int]]
    contributor: ContributorState


class TreeSum(Exchange[TreeSumState]):
    """Exchange that gives all twins that can reach each other one secure sum in each round.

    Args:
        ranks: the place of each twin in the order of roots

    Attributes:
        statuses: the latest of each neighbour, with its incarnation and message number
        ended: the twin's last round, and how it ended
        served: each total that was delivered: neighbour, key, and the incarnation and round in
            which the neighbour asked
    """

    replies_at_once: ClassVar[bool] = True
    state_types = (
        TreeSumState, SumRound, Attempt, Status, RollCall, Outcome, *CONTRIBUTOR_TYPES,
    )  # fmt: skip

    def __init__(self, twin: Twin, summand: Summand, ranks: Mapping[str, int]) -> None:
        self.twin, self.summand, self.contributor = twin, summand, Contributor(twin, summand)
        self.round: SumRound | None = None
        self.statuses: dict[str, tuple[tuple[int, int], Status]] = {}
        self.ended: tuple[int, Outcome] = -1, Outcome()
        self.served: set[tuple[str, RosterKey, int, int]] = set()
        self._ranks, self._wire = ranks, wire.Wire(twin.settings.everyone)
        self._neighbours = twin.topology.neighbours(twin.name)
        self._deadline = twin.settings.pace.closing_time(0.0, all_received=False)
        self._now = 0.0
        self._unconfirmed: dict[int, tuple[str, str, int, RosterKey | None]] = {}

    @property
    def is_aggregating(self) -> bool:
        return self.round is not None

    def save_state(self) -> TreeSumState:
        state = self.contributor.state
        return TreeSumState(self.round, self.statuses, self.ended, self.served, state)

    def load_state(self, saved: TreeSumState) -> None:
        self.round, self.statuses, self.ended = saved.round, saved.statuses, saved.ended
        self.served, self.contributor.state = saved.served, saved.contributor

    def start(self) -> None:
        self.contributor.restore()

    # ------------------------------------------------------------------ inputs

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        """Send nothing: a value leaves only for a roster."""

    def aggregate(self, now: float) -> None:
        twin = self.twin
        self._now = now
        if not twin.settings.has_exchange(self._number):
            twin.finish_round(now, 0)
            return
        self._begin()
        self.wake(now)

    def check(self, update: ReceivedUpdate) -> None:
        if update.header.sender not in self._neighbours:
            raise MessageError(codes.NOT_A_NEIGHBOUR, "its sender is not a neighbour")
        if update.header.kind == TOTAL:
            self._read_total(update)
        else:
            self._read_status(update)

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        self._now, header = now, update.header
        if self.twin.retired:
            self.round = None
        self._forgive_silence()
        if header.kind == TOTAL:
            self._take_total(header.sender, self._read_total(update))
        else:
            order = header.incarnation, header.seq
            self._take_status(header.sender, order, *self._read_status(update))
        self.wake(now)
        return True

    def confirm(self, receipt: io.Receipt) -> None:
        name, kind, tries, key = self._unconfirmed.pop(receipt.number)
        if receipt.delivered_at is not None:
            return
        state = None if self.twin.retired else self.round
        if key is not None:  # it is sent again when the neighbour is heard next
            self.served = {one for one in self.served if one[:2] != (name, key)}
        elif kind == SUBTOTAL and state:
            state.attempt.is_lost = True
        elif kind == STATUS and tries < TRIES:
            self._send_status(name, tries + 1)
        elif kind == STATUS and state and self._may_skip(name):
            self._drop(name)
            self.wake(self._now)

    def wake(self, now: float) -> None:
        """Take all steps that the messages so far allow, and set the next timer."""
        self._now, state = now, self.round
        if state is None:
            return
        self._forgive_silence()
        for name in [name for name in state.heard_at if self._is_gone(name)]:
            self._drop(name)
        state.source = self._choose_source()
        if state.source is None and state.outcome is None:
            self._advance()
            state = self._get_round()
        if now >= state.ends_at:
            self._finish(state.outcome or Outcome(wire.SILENT, self._list_awaited()))
        elif state.outcome and state.source is None:
            self._finish(state.outcome)
        else:
            self._keep_waiting()

    # ------------------------------------------------------------------ received messages

    def _read_status(self, update: ReceivedUpdate) -> tuple[Status, Words | None]:
        header = update.header
        if header.kind not in TREE_SUM_KINDS or header.withheld:
            raise MessageError(codes.FORBIDDEN_MESSAGE_KIND, "it is no message of a secure sum")
        status, body = self._wire.read_status(update.payload.raw)
        if status.round > header.round:  # only the header's round is signed and witnessed
            raise MessageError(codes.INVALID_ROUND, "a status of a later round than its header")
        if status.roster:
            self.contributor.check_roster(status.roster)
            if status.roster.round > status.round:
                raise MessageError(codes.INVALID_ROSTER, "a roster of a later round")
        if header.kind == STATUS:
            return status, None
        if status.roster is None or not self.twin.settings.has_exchange(status.roster.round):
            raise MessageError(codes.INVALID_PAYLOAD, "masked values without a roster")
        size = self.summand.count_values(status.roster.round) + 1
        return status, wire.read_array(body, "<u8", size)

    def _read_total(self, update: ReceivedUpdate) -> Total:
        roster, body = self._wire.read_roster(update.payload.raw)
        if roster.round > update.header.round or not self.twin.settings.has_exchange(roster.round):
            raise MessageError(codes.LATE_MESSAGE, "no round left to merge it in")
        if len(roster.members) < self.contributor.k:  # former members may be in it
            raise MessageError(codes.INVALID_ROSTER, "a total of too few twins")
        values = wire.read_array(body, "<f4", self.summand.count_values(roster.round))
        check_magnitudes(values)
        return Total(roster, values)

    def _take_status(
        self, name: str, order: tuple[int, int], status: Status, subtotal: Words | None
    ) -> None:
        state = self.round
        before = self.statuses.get(name)
        if state and before and before[0][0] < order[0] and before[1].round == self._number:
            self._drop(name)  # it was revived, so its place in the tree is void
        if before is None or before[0] < order:
            self.statuses[name] = order, status
            self._serve(name)
            if status.round < self._number and status.stage != OVER:
                self._send_status(name)
        if state is None:
            return
        if name not in state.heard_at:
            state.told.pop(name, None)
        state.heard_at[name], attempt = self._now, state.attempt
        if subtotal is not None and (status.wave, status.roster) == (attempt.wave, attempt.roster):
            attempt.subtotals[name] = subtotal
        if name == attempt.parent and attempt.is_lost and attempt.stage == SENT:
            attempt.stage = SUMMING
            attempt.is_lost = False

    def _take_total(self, name: str, total: Total) -> None:
        if self.round is None or not self._wants(total.roster.key):
            return
        if self.contributor.add_total(total):
            self._note_total(total)
        else:
            self._drop(name)

    def _note_total(self, total: Total) -> None:
        twin = self.twin
        state = self._get_round()
        current = self.twin.get_round()
        if total.roster == state.attempt.roster or total.roster.round >= current.number:
            current.late |= total.roster.round > current.number
            current.number, state.outcome = max(current.number, total.roster.round), Outcome()
        members = len(total.roster.members)
        twin.emit(
            events.SecureSumCompleted(
                t=self._now, twin=twin.name, round=current.number, members=members
            )
        )
        for name in sorted(self.statuses):
            self._serve(name)

    # ------------------------------------------------------------------ neighbours

    def _get_status(self, name: str | None) -> Status | None:
        """Return the status of a neighbour if it is in this round."""
        status = self.statuses[name][1] if name in self.statuses else None
        return status if status and status.round == self._number else None

    def _has_left(self, name: str | None) -> bool:
        if name not in self.statuses:
            return False
        status = self.statuses[name][1]
        return (status.round, status.stage) >= (self._number, OVER)

    def _is_gone(self, name: str) -> bool:
        is_overdue = self._now >= self._get_round().heard_at[name] + self._deadline
        return (is_overdue and self._waits_for(name)) or not self.twin.keys.knows(name)

    def _may_skip(self, name: str) -> bool:
        """Return whether to go on at once without a neighbour that cannot be reached.

        A batch of patients has one sum only, so there the whole deadline is waited for.
        """
        is_calling = self._get_round().attempt.stage == CALLING
        return is_calling and not self.summand.is_cumulative and not self._has_left(name)

    def _waits_for(self, name: str) -> bool:
        state = self._get_round()
        status = self._get_status(name)
        attempt = state.attempt
        if state.source or attempt.stage in (PRESENT, SENT):
            return name == (state.source or attempt.parent)
        if attempt.stage == SUMMING:
            members = attempt.children.get(name, frozenset())
            assert attempt.roster is not None
            return name not in attempt.subtotals and not members.isdisjoint(attempt.roster.names)
        if self._has_left(name):
            return False
        if status is None or status.wave != attempt.wave or attempt.wave == NO_WAVE:
            return True
        return status.is_child and status.stage == CALLING

    def _list_awaited(self) -> tuple[str, ...]:
        return tuple(sorted(filter(self._waits_for, self._get_round().heard_at)))

    def _drop(self, name: str) -> None:
        """Go on without a neighbour; start anew if the twin's tree is broken."""
        state = self._get_round()
        status = self._get_status(name)
        attempt = state.attempt
        is_child = name in attempt.children and name not in attempt.subtotals
        is_inside = attempt.stage == CALLING and status and status.wave[1]
        if state.heard_at.pop(name, None) is None or state.outcome:
            return
        if name == attempt.parent or is_child or is_inside:
            if attempt.wave[0] < wire.LAST_ATTEMPT:
                self._join((attempt.wave[0] + 1, self.twin.name), None)
            elif name == attempt.parent or is_child:
                state.outcome = Outcome(wire.SILENT, (name,))

    def _forgive_silence(self) -> None:
        """Wait anew if the last timer is long overdue: this twin was off, not its neighbours."""
        state = self.round
        if state and self._now > state.wake_at + self._deadline / BEATS_PER_DEADLINE:
            state.ends_at += self._now - state.wake_at
            state.heard_at, state.wake_at = dict.fromkeys(state.heard_at, self._now), self._now

    # ------------------------------------------------------------------ totals of neighbours

    def _wants(self, key: RosterKey) -> bool:
        limit = self.twin.find_round_limit(self._number, in_step=True)
        oldest = 0 if self.summand.is_cumulative else self._number
        is_open = self.summand.is_cumulative or self._get_round().outcome is None
        return is_open and oldest <= key[0] <= limit and self.contributor.lacks(key)

    def _choose_source(self) -> str | None:
        """Return a neighbour with a total that this twin wants, unless its parent will send it."""
        state = self._get_round()
        parent = state.attempt.parent
        roster = state.attempt.roster
        is_due = roster and parent in state.heard_at and not self._has_left(parent)
        due = roster.key if roster and is_due else None
        holders = [
            name
            for name, (_, status) in sorted(self.statuses.items())
            if name in state.heard_at
            and any(key != due and self._wants(key) for key in status.totals)
        ]
        source = next((n for n in (state.source, parent, *holders) if n in holders), None)
        if source and source != state.source:
            state.heard_at[source] = self._now
        return source

    def _serve(self, name: str) -> None:
        """Send a neighbour that asks the totals that it lacks, each once."""
        (incarnation, _), status = self.statuses[name]
        for total in self.contributor.state.totals if status.asks else ():
            is_useful = self.summand.is_cumulative or total.roster.round >= status.round
            entry = name, total.roster.key, incarnation, status.round
            if is_useful and total.roster.key not in status.totals and entry not in self.served:
                self.served.add(entry)
                payload = self._wire.pack_roster(total.roster, total.values)
                number = self.twin.send_message(self._now, name, TOTAL, payload)
                self._unconfirmed[number] = name, TOTAL, 1, total.roster.key

    # ------------------------------------------------------------------ the tree

    def _begin(self) -> None:
        now = self._now
        twin = self.twin
        self.contributor.drop_expired()
        self.round = SumRound(
            dict.fromkeys(filter(twin.keys.knows, self._neighbours), now),
            ends_at=now + DEADLINES_PER_TWIN * len(twin.settings.everyone) * self._deadline,
            beat_at=now + self._deadline / BEATS_PER_DEADLINE,
        )
        keys = {total.roster.key for total in self.contributor.state.totals}
        self.served = {entry for entry in self.served if entry[1] in keys}

    def _advance(self) -> None:
        self._catch_up()
        self._choose_wave()
        state = self._get_round()
        attempt = state.attempt
        for name in filter(self._has_left, (attempt.parent, *attempt.children)):
            status = self._get_status(name)
            if name not in attempt.subtotals:
                state.outcome = status.outcome if status else Outcome(wire.SILENT)
                return
        if attempt.stage == CALLING and attempt.wave[1] and not self._list_awaited():
            self._answer_roll_call()
        if attempt.stage == PRESENT:
            self._answer_roster()
        if attempt.stage == SUMMING and not state.outcome and not self._list_awaited():
            self._pass_on_subtotal()

    def _catch_up(self) -> None:
        """Join the latest round of a neighbour, unless this twin has answered a roll call."""
        twin = self.twin
        number = self._number
        if self._get_round().attempt.stage != CALLING:
            return
        limit = twin.find_round_limit(number, in_step=True)
        ahead = [
            status.round
            for _, status in self.statuses.values()
            if number < status.round <= limit and twin.settings.has_exchange(status.round)
        ]
        if ahead:
            current = twin.get_round()
            current.number = max(ahead)
            current.late = True
            self._begin()

    def _choose_wave(self) -> None:
        """Join the best wave of a neighbour, or start one if no more central twin is there."""
        state = self._get_round()
        ranks = self._ranks
        attempt = state.attempt

        def rank_wave(wave: Wave) -> tuple[float, ...]:
            return (-wave[0], ranks[wave[1]]) if wave[1] else (math.inf,)

        present = [name for name in state.heard_at if not self._has_left(name)]
        waves = {
            name: status.wave
            for name in present
            if (status := self._get_status(name))
            and rank_wave(status.wave) < rank_wave(attempt.wave)
            if attempt.stage == CALLING
            or name == attempt.parent
            or status.wave[0] > attempt.wave[0]
        }
        if waves:
            best = min(waves, key=lambda name: (rank_wave(waves[name]), ranks[name]))
            self._join(waves[best], best)
        elif attempt.wave == NO_WAVE and all(ranks[n] > ranks[self.twin.name] for n in present):
            self._join((0, self.twin.name), None)

    def _join(self, wave: Wave, parent: str | None) -> None:
        state = self._get_round()
        if wave[0] > state.attempt.wave[0]:  # neighbours that were not waited for get their time
            state.heard_at = dict.fromkeys(state.heard_at, self._now)
        state.attempt = Attempt(wave, parent)

    def _answer_roll_call(self) -> None:
        state = self._get_round()
        contributor = self.contributor
        name = self.twin.name
        attempt = state.attempt
        contribution = contributor.state.open
        calls = {
            child: self._filter_call(status.call)
            for child in state.heard_at
            if (status := self._get_status(child)) and status.is_child
            if status.wave == attempt.wave and not self._has_left(child)
        }
        own = RollCall((name,) * contributor.offer(), present=1)
        if contribution:
            own = self._filter_call(RollCall((), contribution.roster, (name,), present=1))
        attempt.call = join_calls([own, *calls.values()])
        attempt.stage = PRESENT
        attempt.children = {
            child: frozenset((*call.offers, *call.bound))
            for child, call in calls.items()
            if call.offers or call.bound
        }

    def _filter_call(self, call: RollCall) -> RollCall:
        """Return an answer without its open roster, unless that can be summed in this round.

        The root repeats an open roster under its own name, so a false one would make honest twins
        skip rounds or suspect each other. It is no proof of an attack: its sender may have been
        restored to an earlier round, or not have heard yet of a member's removal.
        """
        roster = call.open
        summand = self.summand
        if roster is None:
            return call
        oldest = 0 if summand.is_cumulative else self._number
        is_timely = all(oldest <= number <= self._number for _, number in roster.members)
        if is_timely and self.twin.keys.ring.count_sites(roster.names) >= self.contributor.k:
            return call
        return replace(call, open=None, bound=())

    def _answer_roster(self) -> None:
        """Choose the roster as the root, or take the parent's, and mask the twin's value."""
        twin = self.twin
        state = self._get_round()
        attempt = state.attempt
        status = self._get_status(state.attempt.parent)
        if attempt.parent is None and self._is_too_early(attempt.call):
            state.outcome = Outcome()
            return
        if attempt.parent is None:
            chosen = choose_roster(attempt.call, self._number, twin.keys.ring, self.contributor.k)
            if isinstance(chosen, Outcome):
                state.outcome = chosen
                return
            attempt.roster = chosen
        elif status and status.wave == attempt.wave and status.roster:
            attempt.roster = status.roster
        else:
            return
        attempt.stage = SUMMING
        if twin.name in attempt.roster.names:
            words = self.contributor.answer(self._now, attempt.roster)
            if words is None:
                state.outcome = Outcome(wire.REFUSED, (twin.name,))
            else:
                attempt.subtotals[twin.name] = words

    def _is_too_early(self, call: RollCall) -> bool:
        """Return whether no twin has a batch, or the batches can wait for a twin that is missing.

        A twin that misses the sum finds no other until `k` sites have new patients. The last third
        of the rounds is kept for repeating a sum that was aborted.
        """
        settings = self.twin.settings
        if not self.summand.is_cumulative or call.open:
            return False
        length = settings.cycle or settings.rounds
        members = filter(self.twin.keys.knows, self._ranks)
        has_time = self._number % length < 2 * length // 3
        return not call.offers or (has_time and call.present < len([*members]))

    def _pass_on_subtotal(self) -> None:
        state = self._get_round()
        attempt = state.attempt
        roster = state.attempt.roster
        assert roster is not None
        parts = list(attempt.subtotals.values())
        words = sum(parts[1:], parts[0]) if parts else None
        attempt.stage = SENT
        if attempt.parent is not None:
            if words is not None:
                status = state.told[attempt.parent] = self._write_status(attempt.parent)
                payload = self._wire.pack_status(replace(status, roster=roster), words)
                number = self.twin.send_message(self._now, attempt.parent, SUBTOTAL, payload)
                self._unconfirmed[number] = attempt.parent, SUBTOTAL, 1, None
            return
        values = None if words is None else decode_total(words)
        total = (
            None if values is None else Total(roster, self.summand.summarize(values, roster.round))
        )
        if total is None or not self.contributor.add_total(total):
            state.outcome = Outcome(wire.UNCANCELLED)
        else:
            self._note_total(total)

    def _finish(self, outcome: Outcome) -> None:
        twin = self.twin
        state = self._get_round()
        number = self._number
        now = self._now
        wave = state.attempt.wave
        self.round = None
        self.ended = (number, outcome)
        has_total = any(one.roster.round == number for one in self.contributor.state.totals)
        for name in sorted(state.told.keys() | state.heard_at.keys()):
            status = self._get_status(name)
            # The twins of its wave get the total from their parents.
            if not self._has_left(name) and not (has_total and status and status.wave == wave):
                self._send_status(name, TRIES if name not in state.heard_at else 1)
        if self._is_abort(outcome, number):
            twin.emit(outcome.describe_abort(now, twin.name, number))
        weights = self.summand.adopt(now, self.contributor.state.totals)
        twin.emit(
            events.Merged(t=now, twin=twin.name, round=number, weights=weights, staleness=0.0)
        )
        twin.finish_round(now, len(weights))

    def _is_abort(self, outcome: Outcome, number: int) -> bool:
        """Return whether a round without a sum is worth reporting.

        Statistics can still find a sum in a later round. Without a last round it is the rule that
        a site has a batch before the others have.
        """
        settings = self.twin.settings
        if not (outcome.reason and self.summand.is_cumulative):
            return bool(outcome.reason)
        is_waiting = settings.cycle > 0 and outcome.reason == wire.FEW_SITES
        return settings.ends_cycle(number) and not is_waiting

    # ------------------------------------------------------------------ sending

    def _keep_waiting(self) -> None:
        state = self._get_round()
        now = self._now
        if now >= state.beat_at:
            state.told, state.beat_at = {}, now + self._deadline / BEATS_PER_DEADLINE
        for name in sorted(state.heard_at):
            is_needed = name == state.source or not self._has_left(name)
            if is_needed and state.told.get(name) != self._write_status(name):
                self._send_status(name)
        overdue = [state.heard_at[name] + self._deadline for name in self._list_awaited()]
        at = max(now, min([state.beat_at, *overdue]))
        if at < state.wake_at or state.wake_at <= now:
            state.wake_at = at
            self.twin.emit(io.SetTimer(at, io.Deadline(self._number)))

    def _write_status(self, name: str) -> Status:
        """Return what concerns a neighbour, so that most changes are sent to few."""
        totals = tuple(total.roster.key for total in self.contributor.state.totals)
        state = None if self.twin.retired else self.round
        if state is None:
            number = max(self.ended[0], self._number - 1)
            outcome = self.ended[1] if number == self.ended[0] else Outcome(wire.SILENT)
            return Status(number, stage=OVER, totals=totals, outcome=outcome)
        attempt = state.attempt
        theirs = self._get_status(name)
        asks = name == (state.source or attempt.parent)
        status = Status(self._number, attempt.wave, asks=asks, totals=totals)
        if name == attempt.parent:
            stage = min(attempt.stage, PRESENT)
            return replace(status, stage=stage, is_child=True, call=attempt.call)
        if theirs and theirs.is_child:
            return replace(status, roster=attempt.roster)
        return status

    def _send_status(self, name: str, tries: int = 1) -> None:
        status = self._write_status(name)
        if self.round:
            self.round.told[name] = status
        number = self.twin.send_message(self._now, name, STATUS, self._wire.pack_status(status))
        self._unconfirmed[number] = name, STATUS, tries, None

    @property
    def _number(self) -> int:
        """The round under way; between two rounds, the next one."""
        current = self.twin.current_round
        return current.number if current else self.twin.completed

    def _get_round(self) -> SumRound:
        assert self.round is not None
        return self.round
