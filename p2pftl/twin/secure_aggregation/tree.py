"""Secure aggregation over a spanning tree, without a server.

The twins need the sum of their values, but no twin may see another's value. Pairwise masks achieve
this (see `masking.py`) if all contributors first agree on who takes part. The twins therefore
traverse a tree twice: once to agree on the contributors and once to add the masked values.
`p2pftl.twin.spanning_tree` builds the tree, and explains *waves* and *heartbeats*.

Terms:

- In the *roll call*, each subtree reports which of its twins have a value.
- The *roster* is the root's list of contributors. It is *open* while a twin has masked a value for
  it but has not received the result.
- A *subtotal* is the sum of a subtree's masked values. The *total* is the unmasked result.

Messages, and the stage in which a twin waits for them:

    status   ->  I belong to this root                  to all neighbours        CALLING
    status   ->  these twins of my subtree have values  to the parent            CALLING
    status   <-  the roster                             to the children          PRESENT
    subtotal ->  the masked sum of my subtree           to the parent            SUMMING
    total    <-  the result                             to neighbours that ask   SENT

Example, for three twins in a line A - B - C with values 3, 5 and 9, and arithmetic modulo 100:

1. B is the most central twin and becomes the root. A and C report that they have a value.
2. B sends the roster (A, B, C). The twins mask their values, which gives, say, 13, 90 and 14.
3. A and C send 13 and 14 to B. A's value stays hidden from B by the mask that A shares with C.
4. B adds its own 90. The masks cancel, and B sends the total 17 to A and C.

Invariants:

- A twin masks each value for only one roster, which has at least `k` sites (see `contributor.py`).
- After replying to the roll call, a twin changes wave within the attempt only by following its
  parent. This keeps two competing roots from both listing it.
- A twin that loses its parent or a child starts a new attempt. Values that are already masked can
  then be used only by repeating their roster.
- A total contains every member of its roster. There are no partial results.
- With `settings.awaited`, a new roster has every awaited site. A deadline ends a round, but never
  the wait for a site: the twins try again in further rounds.

A tree of readable means needs no roll call. It lets a twin switch waves and resend its model
freely, and falls back to a mean of fewer twins. Those shortcuts are unsafe here, because the
difference between two sums can reveal a site's value.

docs/concepts/secure-sum.md describes the guarantees and their limits.

Reference for pairwise masks: Bonawitz et al. 2017, https://doi.org/10.1145/3133956.3133982
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.twin.secure_aggregation import wire
from p2pftl.twin.secure_aggregation.contributor import (
    CONTRIBUTOR_TYPES,
    Contributor,
    ContributorState,
    SecureSumInput,
    Total,
)
from p2pftl.twin.secure_aggregation.masking import Roster, RosterKey, Words, decode_total
from p2pftl.twin.secure_aggregation.roll_call import (
    choose_roster,
    find_non_contributing_sites,
    merge_availability_reports,
)
from p2pftl.twin.secure_aggregation.wire import (
    CALLING,
    NO_WAVE,
    OVER,
    PRESENT,
    SENT,
    SUMMING,
    SecureSumOutcome,
    SubtreeAvailability,
    TreeSumStatus,
    Wave,
)
from p2pftl.twin.spanning_tree import TRIES, SpanningTreeExchange, TreeTimers
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import TREE_SUM_KINDS
from p2pftl.twin.transport.value_checks import check_magnitudes
from p2pftl.twin.twin import Twin

STATUS, SUBTOTAL, TOTAL = TREE_SUM_KINDS
FINAL_REASONS = (wire.UNCANCELLED, wire.ABANDONED)  # sending the same bytes again cannot help

SentMessage = tuple[str, RosterKey | None]
"""The kind of a message that was sent, and the key of its total if it holds one."""


@dataclass
class TreeSumAttempt:
    """A twin's position and progress in one attempt to build the tree and compute the sum.

    Attributes:
        call: the roll-call reply of the twin's subtree, once it is complete
        children: for each child, the twins of its subtree that have a value
        subtotals: the masked sum of each child's subtree, and the twin's own masked value
        is_lost: whether the subtotal was lost and must be resent after the parent's next status
    """

    wave: Wave = NO_WAVE
    parent: str | None = None
    stage: int = CALLING
    call: SubtreeAvailability = field(default_factory=SubtreeAvailability)
    children: dict[str, frozenset[str]] = field(default_factory=dict)
    roster: Roster | None = None
    subtotals: dict[str, Words] = field(default_factory=dict)
    is_lost: bool = False


@dataclass
class SumRound(TreeTimers):
    """A twin's secure-sum state from the end of local training to the end of the round.

    Attributes:
        source: the neighbour that is asked for a total, if not the parent
        outcome: how the round ended, or None while that is undecided
    """

    attempt: TreeSumAttempt = field(default_factory=TreeSumAttempt)
    source: str | None = None
    outcome: SecureSumOutcome | None = None


@dataclass(frozen=True)
class TreeSumState:
    """Checkpoint state of a `TreeSum`."""

    round: SumRound | None
    statuses: dict[str, tuple[tuple[int, int], TreeSumStatus]]
    ended: tuple[int, SecureSumOutcome]
    served: set[tuple[str, RosterKey, int, int]]
    contributor: ContributorState


class TreeSum(SpanningTreeExchange[TreeSumState, SumRound, str, SentMessage]):
    """Exchange that computes one secure sum per round over a spanning tree of the twins.

    Attributes:
        statuses: each neighbour's latest status, with its incarnation and sequence number
        ended: the twin's last round, and how it ended
        served: each total that was delivered: neighbour, key, and the incarnation and round in
            which the neighbour asked
    """

    state_types = (
        TreeSumState, SumRound, TreeSumAttempt, TreeSumStatus, SubtreeAvailability,
        SecureSumOutcome, *CONTRIBUTOR_TYPES,
    )  # fmt: skip

    def __init__(self, twin: Twin, summand: SecureSumInput, ranks: Mapping[str, int]) -> None:
        super().__init__(twin, ranks, twin.name)
        self.summand = summand
        self.contributor = Contributor(twin, summand)
        self.statuses: dict[str, tuple[tuple[int, int], TreeSumStatus]] = {}
        self.ended: tuple[int, SecureSumOutcome] = -1, SecureSumOutcome()
        self.served: set[tuple[str, RosterKey, int, int]] = set()
        self._wire = wire.SecureSumSerializer(twin.settings.everyone)

    @property
    def needs_another_round(self) -> bool:
        state = self.contributor.state
        if self.twin.settings.awaited is None:
            return False
        # A total enters the model only when its round is completed.
        if self.contributor.has_all_awaited_sums:
            return state.received >= self.twin.completed
        if state.totals:
            return state.open is not None or state.totals_at_answer < len(state.totals)
        return state.open is not None or state.answered < 0

    @property
    def is_called(self) -> bool:
        """Whether a neighbour waits in a round that this twin has not completed."""
        return any(
            status.round >= self.twin.completed and status.stage != OVER
            for _, status in self.statuses.values()
        )

    def save_state(self) -> TreeSumState:
        state = self.contributor.state
        return TreeSumState(self.round, self.statuses, self.ended, self.served, state)

    def load_state(self, saved: TreeSumState) -> None:
        self.round = saved.round
        self.statuses = saved.statuses
        self.ended = saved.ended
        self.served = saved.served
        self.contributor.state = saved.contributor

    def start(self) -> None:
        self.contributor.restore()

    # ------------------------------------------------------------------ inputs

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        """Send nothing yet, because values can be masked only once the contributors are known."""

    def aggregate(self, now: float) -> None:
        twin = self.twin
        self._now = now
        if not twin.settings.has_exchange(self._number):
            twin.finish_round(now, 0)
            return
        self._begin()
        self.wake(now)

    def check(self, update: ReceivedUpdate) -> None:
        if update.header.kind == TOTAL:
            self._read_total(update)
        else:
            self._read_status(update)

    def _handle_message(self, update: ReceivedUpdate) -> None:
        header = update.header
        if header.kind == TOTAL:
            self._handle_total(header.sender, self._read_total(update))
        else:
            order = header.incarnation, header.seq
            self._handle_status(header.sender, order, *self._read_status(update))

    def _send_again(self, name: str, message: SentMessage, tries: int) -> None:
        self._send_status(name, tries)  # a large message is sent only once at a time

    def _settle(self, name: str, message: SentMessage, delivered_at: float | None) -> None:
        if delivered_at is not None:
            return
        kind, key = message
        state = None if self.twin.retired else self.round
        if key is not None:  # a lost total is resent after the neighbour's next status
            self.served = {one for one in self.served if one[:2] != (name, key)}
        elif kind == SUBTOTAL and state:
            state.attempt.is_lost = True
        elif kind == STATUS and state and self._may_skip(name):
            self._drop(name)
            self.wake(self._now)

    def _advance(self) -> None:
        state = self._get_round()
        for name in [name for name, at in state.heard_at.items() if self._is_gone(name, at)]:
            self.twin.absence.attendance.record_silence([name])
            self._drop(name)
        # Fetching a total that a neighbour already has takes priority over computing a new sum.
        state.source = self._choose_source()
        if state.source is None and state.outcome is None:
            self._run_stages()
            state = self._get_round()
        if self._now >= state.ends_at:
            self._finish(state.outcome or SecureSumOutcome(wire.SILENT, self._list_awaited()))
        elif state.outcome and state.source is None:
            self._finish(state.outcome)
        else:
            self._keep_waiting()

    # ------------------------------------------------------------------ received messages

    def _read_status(self, update: ReceivedUpdate) -> tuple[TreeSumStatus, Words | None]:
        header = update.header
        if header.kind not in TREE_SUM_KINDS or header.withheld:
            raise MessageError(
                codes.FORBIDDEN_MESSAGE_KIND, "the message is not part of the secure-sum protocol"
            )
        status, body = self._wire.read_status(update.payload.raw)
        if status.round > header.round:  # only the header's round is signed and witnessed
            raise MessageError(
                codes.INVALID_ROUND,
                "the secure-sum status claims a later round than the message header",
            )
        if status.roster:
            self.contributor.check_secure_sum_members(status.roster)
            if status.roster.round > status.round:
                raise MessageError(
                    codes.INVALID_ROSTER, "the secure sum's member list belongs to a future round"
                )
        if header.kind == STATUS:
            return status, None
        if status.roster is None or not self.twin.settings.has_exchange(status.roster.round):
            raise MessageError(
                codes.INVALID_PAYLOAD,
                "the secure-aggregation message has no valid list of the twins that contributed"
                " to its masked sum",
            )
        size = self.summand.get_vector_length(status.roster.round) + 1
        return status, wire.read_array(body, "<u8", size)

    def _read_total(self, update: ReceivedUpdate) -> Total:
        roster, body = self._wire.read_member_list(update.payload.raw)
        if roster.round > update.header.round or not self.twin.settings.has_exchange(roster.round):
            raise MessageError(
                codes.LATE_MESSAGE,
                "the secure-aggregation result is for a future round, or for a round in which "
                "no models are exchanged",
            )
        if len(roster.members) < self.contributor.k:  # former members may be in it
            raise MessageError(
                codes.INVALID_ROSTER, "the secure sum's result includes too few twins"
            )
        values = wire.read_array(body, "<f4", self.summand.get_vector_length(roster.round))
        check_magnitudes(values)
        return Total(roster, values)

    def _handle_status(
        self, name: str, order: tuple[int, int], status: TreeSumStatus, subtotal: Words | None
    ) -> None:
        """Record a neighbour's status, and the masked sum of its subtree if it sent one."""
        state = self.round
        before = self.statuses.get(name)
        if state and before and before[0][0] < order[0] and before[1].round == self._number:
            self._drop(name)  # the neighbour has restarted and lost its position in the tree
        if before is None or before[0] < order:
            self.statuses[name] = order, status
            self._serve(name)
            has_final_total = self.twin.retired and self.contributor.has_all_awaited_sums
            is_extra_round = status.round >= self.twin.settings.rounds
            is_past = status.round < self._number or (has_final_total and is_extra_round)
            if is_past and status.stage != OVER:
                self._send_status(name)
        if state is None:
            return
        self._record_sign_of_life(name)
        attempt = state.attempt
        if subtotal is not None and (status.wave, status.roster) == (attempt.wave, attempt.roster):
            attempt.subtotals[name] = subtotal
        # The parent is reachable again. Going back one stage resends the lost subtotal.
        if name == attempt.parent and attempt.is_lost and attempt.stage == SENT:
            attempt.stage = SUMMING
            attempt.is_lost = False

    def _handle_total(self, name: str, total: Total) -> None:
        if self.round is None or not self._wants(total.roster.key):
            return
        if self.contributor.store_sum_result(total):
            self._announce_total(total)
        else:
            self._drop(name)

    def _announce_total(self, total: Total) -> None:
        """Report a completed sum, and forward its result to the neighbours that requested it."""
        twin = self.twin
        state = self._get_round()
        current = self.twin.get_round()
        if total.roster == state.attempt.roster or total.roster.round >= current.number:
            state.outcome = SecureSumOutcome()
        if total.roster.round > current.number:
            twin.absence.join_late(total.roster.round)
        members = len(total.roster.members)
        twin.emit(
            events.SecureSumCompleted(
                t=self._now, twin=twin.name, round=current.number, members=members
            )
        )
        for name in sorted(self.statuses):
            self._serve(name)

    # ------------------------------------------------------------------ neighbours

    def _get_status(self, name: str | None) -> TreeSumStatus | None:
        """Return a neighbour's latest status, or None if it belongs to another round."""
        status = self.statuses[name][1] if name in self.statuses else None
        return status if status and status.round == self._number else None

    def _has_left(self, name: str | None) -> bool:
        if name not in self.statuses:
            return False
        status = self.statuses[name][1]
        last = self._number
        # A twin that has its totals begins no round after the planned ones.
        if len(status.totals) >= self.summand.needed_sums:
            last = min(last, self.twin.settings.rounds - 1)
        return status.round > self._number or (status.round >= last and status.stage == OVER)

    def _may_skip(self, name: str) -> bool:
        """Return whether an unreachable neighbour may be dropped before its timeout.

        A batch of patients can enter only one sum, so cumulative sums wait for the timeout, unless
        `settings.awaited` keeps the neighbour's place, the sums are done, or it is known as absent.
        """
        is_calling = self._get_round().attempt.stage == CALLING
        loses_place = self.summand.is_cumulative and self.twin.settings.awaited is None
        lacks_sums = len(self.contributor.state.totals) < self.summand.needed_sums
        is_awaited = loses_place and lacks_sums and self.twin.absence.attendance.awaits(name)
        return is_calling and not is_awaited and not self._has_left(name)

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

    def _drop(self, name: str) -> None:
        """Stop waiting for a neighbour, and rebuild the tree if the loss breaks it."""
        state = self._get_round()
        status = self._get_status(name)
        attempt = state.attempt
        is_child = name in attempt.children and name not in attempt.subtotals
        is_inside = attempt.stage == CALLING and status and status.wave[1]
        if state.heard_at.pop(name, None) is None or state.outcome:
            return
        is_broken = name == attempt.parent or is_child
        is_rebuilt = (is_broken or is_inside) and self._start_next_attempt(attempt.wave)
        if is_broken and not is_rebuilt:
            state.outcome = SecureSumOutcome(wire.SILENT, (name,))

    # ------------------------------------------------------------------ totals of neighbours

    def _wants(self, key: RosterKey) -> bool:
        limit = self.twin.inbox.find_round_limit(self._number, in_step=True)
        oldest = 0 if self.summand.is_cumulative else self._number
        is_open = self.summand.is_cumulative or self._get_round().outcome is None
        return is_open and oldest <= key[0] <= limit and self.contributor.is_missing_result(key)

    def _choose_source(self) -> str | None:
        """Choose a neighbour to ask for a secure-sum result that this twin has missed."""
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
        """Send a neighbour the secure-sum results that it lacks, if it has requested them."""
        (incarnation, _), status = self.statuses[name]
        if not status.asks:
            return
        for total in self.contributor.state.totals:
            is_useful = self.summand.is_cumulative or total.roster.round >= status.round
            entry = name, total.roster.key, incarnation, status.round
            if is_useful and total.roster.key not in status.totals and entry not in self.served:
                self.served.add(entry)
                payload = self._wire.pack_member_list(total.roster, total.values)
                number = self.twin.send_message(self._now, name, TOTAL, payload)
                self._unconfirmed[number] = name, (TOTAL, total.roster.key), TRIES

    # ------------------------------------------------------------------ the tree

    def _begin(self) -> None:
        now = self._now
        twin = self.twin
        if self.summand.is_cumulative and (removed := self.contributor.list_removed_members()):
            outcome = SecureSumOutcome(wire.SILENT, removed)
            twin.emit(outcome.describe_abort(now, twin.name, self._number))
        self.contributor.drop_expired_contribution()
        self.round = SumRound(**self._start_timers())
        keys = {total.roster.key for total in self.contributor.state.totals}
        self.served = {entry for entry in self.served if entry[1] in keys}

    def _run_stages(self) -> None:
        """Update the twin's position in the tree, and complete every stage that is ready."""
        self._catch_up()
        self._choose_wave()
        state = self._get_round()
        attempt = state.attempt
        # The sum cannot complete if the parent, or a child that owes a subtotal, has left the
        # round.
        for name in filter(self._has_left, (attempt.parent, *attempt.children)):
            status = self._get_status(name)
            if name not in attempt.subtotals:
                state.outcome = status.outcome if status else SecureSumOutcome(wire.SILENT)
                return
        if attempt.stage == CALLING and attempt.wave[1] and not self._list_awaited():
            self._reply_to_roll_call()
        if attempt.stage == PRESENT:
            self._contribute_to_roster()
        if attempt.stage == SUMMING and not state.outcome and not self._list_awaited():
            self._pass_on_subtotal()

    def _catch_up(self) -> None:
        """Skip ahead to a neighbour's round, if the current secure sum is in its first stage."""
        twin = self.twin
        number = self._number
        if self._get_round().attempt.stage != CALLING:
            return
        limit = twin.inbox.find_round_limit(number, in_step=True)
        ahead = [
            status.round
            for _, status in self.statuses.values()
            if number < status.round <= limit and twin.settings.has_exchange(status.round)
        ]
        if ahead:
            twin.absence.join_late(max(ahead))
            self._begin()

    def _choose_wave(self) -> None:
        """Join the best tree that a neighbour offers, or become a root if none is more central."""
        state = self._get_round()
        attempt = state.attempt
        present = [name for name in state.heard_at if not self._has_left(name)]
        # After replying to the roll call, follow only the parent or a later attempt.
        waves = {
            name: status.wave
            for name in present
            if (status := self._get_status(name))
            if attempt.stage == CALLING
            or name == attempt.parent
            or status.wave[0] > attempt.wave[0]
        }
        self._elect(attempt.wave, waves, present)

    def _name_root(self, root: str) -> str:
        return root

    def _join(self, wave: Wave, parent: str | None) -> None:
        state = self._get_round()
        if wave[0] > state.attempt.wave[0]:  # a new attempt restarts every neighbour's timeout
            state.heard_at = dict.fromkeys(state.heard_at, self._now)
        state.attempt = TreeSumAttempt(wave, parent)

    def _reply_to_roll_call(self) -> None:
        """Work out which twins in this twin's subtree can contribute to the secure sum."""
        state = self._get_round()
        attempt = state.attempt
        calls = {
            child: self._filter_call(status.call)
            for child in state.heard_at
            if (status := self._get_status(child)) and status.is_child
            if status.wave == attempt.wave and not self._has_left(child)
        }
        attempt.call = merge_availability_reports([self._make_own_call(), *calls.values()])
        attempt.stage = PRESENT
        attempt.children = {
            child: frozenset((*call.offers, *call.bound))
            for child, call in calls.items()
            if call.offers or call.bound
        }

    def _make_own_call(self) -> SubtreeAvailability:
        """Return this twin's own report of whether it can contribute to the secure sum."""
        contributor = self.contributor
        name = self.twin.name
        awaited = self.twin.settings.awaited
        present = int(awaited is None or (name in awaited and self.twin.ledger.is_cohort_current()))
        if contributor.volunteer_for_round():
            return SubtreeAvailability((name,), present=present)
        if contribution := contributor.state.open:
            return self._filter_call(SubtreeAvailability((), contribution.roster, (name,), present))
        bound = (name,) if awaited is not None and contributor.has_offered_unmasked_batch else ()
        return SubtreeAvailability(bound=bound, present=present)

    def _filter_call(self, call: SubtreeAvailability) -> SubtreeAvailability:
        """Discard a subtree's request to resume a secure sum that cannot finish in this round.

        The root repeats an open roster under its own signature, so a false roster would make honest
        twins skip rounds or suspect each other. An invalid roster does not prove an attack. Its
        sender may have been restored to an earlier round, or may not know yet of a member's
        removal.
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

    def _contribute_to_roster(self) -> None:
        """Get the sum's member list (the root chooses it), and mask this twin's input."""
        twin = self.twin
        state = self._get_round()
        attempt = state.attempt
        status = self._get_status(state.attempt.parent)
        if attempt.parent is None and self._should_postpone_sum(attempt.call):
            state.outcome = SecureSumOutcome()
            return
        if attempt.parent is None:
            chosen = choose_roster(attempt.call, self._number, twin.keys.ring, self.contributor.k)
            if isinstance(chosen, SecureSumOutcome):
                state.outcome = chosen
                return
            if chosen != attempt.call.open and self._omits_awaited_site(chosen, attempt.call):
                state.outcome = SecureSumOutcome()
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
                has_abandoned_sum = self.contributor.has_abandoned_sum(attempt.roster)
                reason = wire.ABANDONED if has_abandoned_sum else wire.REFUSED
                state.outcome = SecureSumOutcome(reason, (twin.name,))
            else:
                attempt.subtotals[twin.name] = words

    def _omits_awaited_site(self, roster: Roster, call: SubtreeAvailability) -> bool:
        """Return whether an awaited twin is absent, or a new secure sum lacks an awaited site."""
        awaited = self.twin.settings.awaited or frozenset()
        missing = find_non_contributing_sites(roster.names, awaited, self.twin.keys.ring)
        return bool(missing) or call.present < len(awaited)

    def _should_postpone_sum(self, call: SubtreeAvailability) -> bool:
        """Return whether a simulation postpones a sum of statistics for missing twins or inputs.

        A simulation has no organiser, and must end. It closes the roster for the last third of its
        rounds.
        """
        settings = self.twin.settings
        if not self.summand.is_cumulative or call.open or settings.awaited is not None:
            return False
        members = filter(self.twin.keys.has_public_keys, self._ranks)
        has_time = self._number < 2 * settings.rounds // 3
        return not call.offers or (has_time and call.present < len([*members]))

    def _pass_on_subtotal(self) -> None:
        """Add the subtree's masked values and send them to the parent, or decode at the root."""
        state = self._get_round()
        attempt = state.attempt
        roster = state.attempt.roster
        assert roster is not None
        parts = list(attempt.subtotals.values())
        words = sum(parts[1:], parts[0]) if parts else None
        attempt.stage = SENT
        if attempt.parent is not None:
            if words is not None:
                status = state.told[attempt.parent] = self._build_status(attempt.parent)
                payload = self._wire.pack_status(replace(status, roster=roster), words)
                number = self.twin.send_message(self._now, attempt.parent, SUBTOTAL, payload)
                self._unconfirmed[number] = attempt.parent, (SUBTOTAL, None), TRIES
            return
        # At the root all contributions are included, so the masks should have cancelled.
        values = None if words is None else decode_total(words)
        total = (
            None
            if values is None
            else Total(roster, self.summand.convert_unmasked_sum(values, roster.round))
        )
        if total is None or not self.contributor.store_sum_result(total):
            state.outcome = SecureSumOutcome(wire.UNCANCELLED)
        else:
            self._announce_total(total)

    def _finish(self, outcome: SecureSumOutcome) -> None:
        """Notify the neighbours, apply the results received, and finish the round."""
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
            # Neighbours in the same wave need no notice: they get the total from their parents.
            if not self._has_left(name) and not (has_total and status and status.wave == wave):
                self._send_status(name, TRIES if name not in state.heard_at else 1)
        is_lost = twin.settings.awaited is not None and outcome.reason in FINAL_REASONS
        if is_lost and state.attempt.roster:
            self.contributor.abandon_sum(state.attempt.roster)
        if self._is_abort(outcome, number):
            twin.emit(outcome.describe_abort(now, twin.name, number))
        received = self._apply_totals(now, number)
        has_mean = received > 0 and not self.summand.is_cumulative
        is_left_out = has_mean and twin.name not in self.contributor.state.totals[0].roster.names
        twin.finish_round(now, received, is_left_out=is_left_out)

    def conclude(self, now: float) -> None:
        if self.summand.is_cumulative and self.twin.completed:
            self._apply_totals(now, self._number)

    def _apply_totals(self, now: float, number: int) -> int:
        """Merge the totals that the twin holds, and return the number of other twins in them."""
        twin = self.twin
        totals = self.contributor.state.totals
        weights = self.summand.apply_sums_to_model(now, totals)
        merged = events.Merged(t=now, twin=twin.name, round=number, weights=weights, staleness=0.0)
        if self.summand.is_cumulative:  # a total has all data up to its round, and does not age
            held = max((total.roster.round + 1 for total in totals), default=0)
            merged = replace(merged, rounds_held=held)
        twin.emit(merged)
        return len(weights)

    def _is_abort(self, outcome: SecureSumOutcome, number: int) -> bool:
        """Return whether a round's outcome should be reported as an aborted secure sum.

        Statistics can still be summed in a later round, so only a final failure is reported.
        """
        settings = self.twin.settings
        if not (outcome.reason and self.summand.is_cumulative):
            return bool(outcome.reason)
        if settings.awaited is not None:
            return outcome.reason in FINAL_REASONS
        return settings.ends_cycle(number)

    # ------------------------------------------------------------------ sending

    def _keep_waiting(self) -> None:
        """Send changed statuses and any heartbeat that is due, and set the next timer."""
        state = self._get_round()
        self._beat_if_due()
        for name in sorted(state.heard_at):
            is_needed = name == state.source or not self._has_left(name)
            if is_needed and state.told.get(name) != self._build_status(name):
                self._send_status(name)
        self._set_timer()

    def _build_status(self, name: str) -> TreeSumStatus:
        """Build the status message for one neighbour.

        It has only the fields relevant to that neighbour, so most state changes cause few messages.
        """
        totals = tuple(total.roster.key for total in self.contributor.state.totals)
        state = None if self.twin.retired else self.round
        if state is None:
            number = max(self.ended[0], self._number - 1)
            outcome = self.ended[1] if number == self.ended[0] else SecureSumOutcome(wire.SILENT)
            return TreeSumStatus(number, stage=OVER, totals=totals, outcome=outcome)
        attempt = state.attempt
        theirs = self._get_status(name)
        asks = name == (state.source or attempt.parent)
        status = TreeSumStatus(self._number, attempt.wave, asks=asks, totals=totals)
        if name == attempt.parent:
            stage = min(attempt.stage, PRESENT)
            return replace(status, stage=stage, is_child=True, call=attempt.call)
        if theirs and theirs.is_child:
            return replace(status, roster=attempt.roster)
        return status

    def _send_status(self, name: str, tries: int = 1) -> None:
        status = self._build_status(name)
        if self.round:
            self.round.told[name] = status
        number = self.twin.send_message(self._now, name, STATUS, self._wire.pack_status(status))
        self._unconfirmed[number] = name, (STATUS, None), tries
