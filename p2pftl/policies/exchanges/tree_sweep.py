"""Compute the exact mean of all models by one sweep up and down a spanning tree.

Averaging with neighbours only approaches the global mean. This protocol gives every reachable twin
the FedAvg mean in each round, without a server. `p2pftl.twin.spanning_tree` builds the tree, and
explains *waves* and *heartbeats*.

Terms:

- A *sweep* is one round's run of the protocol.
- A *partial mean* is the mean of a subtree, with its members and their total sample count.
- A *source* is a neighbour that has finished the round and is asked for its final mean.

Messages:

    wave  ->  I am in this round                        to all neighbours, after training
    wave  ->  I belong to this root                     to all but the parent
    sum   ->  the partial mean of my subtree            to the parent, once all have replied
    mean  <-  the final mean of the tree                to the children
    over  <-  I have left that round, and offer a mean  to a neighbour that is behind

Example, for three twins in a line A - B - C with values 1, 2 and 5, and 10, 20 and 10 samples:

1. B is the most central twin and starts the wave (0, B). A and C join it.
2. A and C have no other neighbours to wait for, so they send their partial means to B.
3. B computes (10 * 1 + 20 * 2 + 10 * 5) / 40 = 2.5 and sends the result to both.

In the last attempt, a subtree that is cut off uses its own mean. A twin that is behind joins a
neighbour's round, normally without contributing its outdated model. If no neighbour is left in its
round, it asks a source for the last mean.

Invariants:

- No twin is counted twice: partial means are combined only if their members are disjoint.
- Partial means are added in the order of the children's names, not in the order of arrival.

References:

- Aggregation along a tree: Madden, Franklin, Hellerstein and Hong, "TAG: a Tiny AGgregation Service
  for Ad-Hoc Sensor Networks", 2002
- FedAvg: McMahan et al. 2017, https://arxiv.org/abs/1602.05629
"""

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import MEMBER_COUNT, Ranges, Vector, gather_ranges, scatter_ranges
from p2pftl.learning.interfaces import CurrentData
from p2pftl.policies.cloud.similarity import mask_tensor_kinds
from p2pftl.policies.exchanges import tree_parts as tree
from p2pftl.policies.exchanges.tree_parts import (
    NO_WAVE,
    OutgoingMessage,
    PartialMean,
    TreeStatus,
    Wave,
)
from p2pftl.twin.absence import Role, RoundState
from p2pftl.twin.spanning_tree import TRIES, SpanningTreeExchange, TreeTimers
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.value_checks import MAX_VALUE
from p2pftl.twin.twin import Twin


@dataclass
class TreeRoundState(TreeTimers):
    """A twin's spanning-tree state from the end of local training to the end of the round.

    Attributes:
        own: the twin's contribution to the mean. It has no members if the twin only forwards.
        joined: all waves that the twin has joined in this round
        has_sent: whether the partial mean has been sent to the current parent
        source: the neighbour that has left the round and is asked for its final mean
        sums: the wave and partial mean received from each child
    """

    own: PartialMean
    is_late: bool = False
    wave: Wave = NO_WAVE
    joined: set[Wave] = field(default_factory=set)
    parent: str | None = None
    has_sent: bool = False
    source: str | None = None
    sums: dict[str, tuple[Wave, PartialMean]] = field(default_factory=dict)


@dataclass(frozen=True)
class TreeExchangeState:
    """Checkpoint state of a `TreeExchange`."""

    sweep: TreeRoundState | None
    notes: dict[str, TreeStatus]
    ends: dict[str, TreeStatus]
    result: tuple[int, Wave, PartialMean]
    served: set[tuple[str, int]]
    offered: Vector | None = None


class TreeExchange(SpanningTreeExchange[TreeExchangeState, TreeRoundState, int, OutgoingMessage]):
    """Exchange that ends each round with the mean over all twins that can be reached.

    Attributes:
        notes: the latest status of each neighbour
        ends: the latest status in which each neighbour reported leaving a round
        result: round, wave and mean of the twin's last sweep
        served: name and incarnation of each neighbour that has been sent `result`
    """

    state_types = (TreeExchangeState, TreeRoundState, TreeStatus, PartialMean)

    def __init__(self, twin: Twin) -> None:
        ranks = tree.rank_root_candidates(twin.topology.graph())
        super().__init__(twin, ranks, twin.settings.everyone.index(twin.name))
        self.notes: dict[str, TreeStatus] = {}
        self.ends: dict[str, TreeStatus] = {}
        self.result: tuple[int, Wave, PartialMean] = -1, NO_WAVE, PartialMean()
        self.served: set[tuple[str, int]] = set()
        self._offered: Vector | None = None  # between `share` and `aggregate`
        # Lost messages with model values, to resend once their receiver is reachable again.
        self._lost: dict[str, tuple[OutgoingMessage, int]] = {}
        self._ranges: dict[int, Ranges] = {}

    def save_state(self) -> TreeExchangeState:
        return TreeExchangeState(
            self.round, self.notes, self.ends, self.result, self.served, self._offered
        )

    def load_state(self, saved: TreeExchangeState) -> None:
        self.round = saved.sweep
        self.notes = saved.notes
        self.ends = saved.ends
        self.result = saved.result
        self.served = saved.served
        self._offered = saved.offered

    # ------------------------------------------------------------------ inputs

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self._offered = vector

    def aggregate(self, now: float) -> None:
        twin = self.twin
        current = self.twin.get_round()
        self._now = now
        vector = self._offered
        self._offered = None
        if vector is None or not self._find_ranges(current.number):
            self._end_round({})
            return
        own = PartialMean(
            tree.pack_member_bitmask(1 << self._own_root), max(1, current.training_samples), vector
        )
        # The parent would refuse the mean of a whole subtree with one diverged model in it.
        is_sound = np.abs(twin.shared_model.vector).max(initial=0.0) <= MAX_VALUE
        own = own if is_sound and current.role.sends_model else PartialMean()
        self._begin(own, twin.model.shared_ranges, is_late=False)
        self.wake(now)

    def check(self, update: ReceivedUpdate) -> None:
        header = update.header
        tree.read_message(update, self.twin.settings)
        if not self.twin.settings.has_exchange(header.round):
            raise MessageError(
                codes.LATE_MESSAGE,
                "the message belongs to a round in which this twin exchanges no models",
            )
        if header.ranges != self._find_ranges(header.round):
            raise MessageError(
                codes.MODEL_MISMATCH,
                "the message does not hold the set of model tensors that twins exchange in that"
                " round",
            )

    def _handle_message(self, update: ReceivedUpdate) -> None:
        name = update.header.sender
        kind = update.header.kind
        status, partial_mean = tree.read_message(update, self.twin.settings)
        if kind in (tree.WAVE, tree.SUM):
            self._handle_status(name, status, partial_mean if kind == tree.SUM else None)
        elif kind == tree.MEAN and self._is_wanted(name, status):
            self._finish(status.round, status.wave, partial_mean, name)
        elif name not in self.ends or self.ends[name].order < status.order:
            self.ends[name] = status

    def _send_again(self, name: str, message: OutgoingMessage, tries: int) -> None:
        _, number, wave, flags, partial_mean = message
        if len(partial_mean.values):
            # Probe with a small message first, to avoid resending a model to an offline twin.
            self._lost[name] = message, tries
            self._send(name, (tree.WAVE, number, wave, flags, PartialMean()))
        else:
            self._send(name, message, tries)

    def _settle(self, name: str, message: OutgoingMessage, delivered_at: float | None) -> None:
        kind, number, *_ = message
        lost = self._lost.pop(name, None)
        if delivered_at is None or delivered_at > self._now + self._deadline:
            sweep = None if self.twin.retired or number != self._number else self.round
            # In live mode a finished twin appears offline while its mean may still be in transit.
            if sweep and kind != tree.OVER and not sweep.has_sent and name != sweep.source:
                self._drop(name)
                self.wake(self._now)
        elif lost:
            self._send(name, *lost)

    def _advance(self) -> None:
        # Update the set of neighbours, the round and this twin's position in the tree.
        self._drop_missing()
        self._catch_up()
        sweep = self._get_round()
        if not sweep.source:
            waves = {n: status.wave for n in sweep.heard_at if (status := self._get_status(n))}
            self._elect(sweep.wave, waves, sweep.heard_at)
        self._choose_source()
        self._beat_if_due()
        self._tell_neighbours()
        awaited = self._list_awaited()
        if self._now >= sweep.ends_at:
            self._finish(self._number, NO_WAVE, sweep.own, None)
        elif not awaited and sweep.parent is None:
            # The twin is the root, or has lost its parent and has only the mean of its subtree.
            is_cut_off = sweep.wave[1] != self._own_root
            wave = NO_WAVE if is_cut_off else sweep.wave
            self._finish(self._number, wave, self._compute_subtree_mean(), None)
        else:
            # Send the partial mean up once the subtree is complete, then wait for the parent.
            if not awaited and sweep.parent:
                sweep.has_sent = True
                self._send(
                    sweep.parent,
                    self._build_status_message(sweep.parent, self._compute_subtree_mean()),
                )
            self._set_timer()

    # ------------------------------------------------------------------ neighbours

    def _handle_status(self, name: str, status: TreeStatus, subtree: PartialMean | None) -> None:
        """Record a neighbour's status, and the partial mean of its subtree if it sent one."""
        sweep = self.round
        before = self.notes.get(name)
        # A neighbour that has restarted has lost its position in the tree.
        if sweep and before and before.order[0] < status.order[0]:
            self._drop(name)
        if before is None or before.order < status.order:
            self.notes[name] = status
            if status.round < self._number:
                self._reply_to_straggler(name, status)
        if sweep is None or status.round > self._number:
            return
        if (
            status.flags & tree.HAS_SENT
            and subtree is None
            and not self._has_sum(name, status.wave)
        ):
            return  # the partial mean was rejected or is late, so do not extend the timeout
        self._record_sign_of_life(name)
        if subtree is not None and status.round == self._number and status.wave == sweep.wave:
            # A subtree that reports after this twin has sent its partial mean needs a new attempt.
            if sweep.has_sent and name not in self._list_subtrees():
                self._start_next_attempt(sweep.wave)
            else:
                sweep.sums[name] = status.wave, subtree

    def _reply_to_straggler(self, name: str, status: TreeStatus) -> None:
        """Tell a lagging neighbour that its round is over, or send it the mean model."""
        number, wave, mean = self.result
        if number < status.round:  # skipped, or lost in a crash
            self._send(name, (tree.OVER, status.round, NO_WAVE, 0, PartialMean()))
        elif not (
            status.flags & tree.ASKS or (status.flags & tree.IS_CHILD and status.round == number)
        ):
            self._send(name, (tree.OVER, number, wave, 0, PartialMean(mean.members)))
        elif (name, status.order[0]) not in self.served:
            self.served.add((name, status.order[0]))
            self._send(name, (tree.MEAN, number, wave, 0, mean))

    def _get_status(self, name: str) -> TreeStatus | None:
        """Return a neighbour's latest status, or None if it belongs to another round."""
        status = self.notes.get(name)
        return status if status and status.round == self._number else None

    def _has_left(self, name: str) -> bool:
        end = self.ends.get(name)
        status = self.notes.get(name)
        # A neighbour that has restarted since it left the round may repeat that round.
        is_void = end and status and end.order[0] < status.order[0]
        return bool(end and end.round >= self._number and not is_void) and (
            name != self._get_round().source
        )

    def _waits_for(self, name: str) -> bool:
        sweep = self._get_round()
        if sweep.source or sweep.has_sent:
            return name == (sweep.source or sweep.parent)
        status = self._get_status(name)
        if status is None or status.wave != sweep.wave or sweep.wave == NO_WAVE:
            return True
        return bool(status.flags & tree.IS_CHILD) and not self._has_sum(name, sweep.wave)

    def _has_sum(self, name: str, wave: Wave) -> bool:
        return self._get_round().sums.get(name, (None,))[0] == wave

    def _drop_missing(self) -> None:
        for name, heard_at in list(self._get_round().heard_at.items()):
            if self._is_gone(name, heard_at) or self._has_left(name):
                self._drop(name)

    def _drop(self, name: str) -> None:
        """Stop waiting for a neighbour, and rebuild the tree if other twins may be cut off."""
        sweep = self._get_round()
        status = self._get_status(name)
        if sweep.heard_at.pop(name, None) is None:
            return
        if name == sweep.source:
            sweep.source = None
            del self.ends[name]
        elif name == sweep.parent:
            sweep.parent = None
            sweep.has_sent = False
            self._start_next_attempt(sweep.wave)
        elif (
            status
            and status.wave != NO_WAVE
            and status.wave[0] == sweep.wave[0]
            and not sweep.has_sent
        ):
            self._start_next_attempt(sweep.wave)

    # ------------------------------------------------------------------ the tree

    def _begin(self, own: PartialMean, ranges: Ranges, *, is_late: bool) -> None:
        """Start this round's averaging over the spanning tree, with the twin's model as input."""
        own = own if ranges == self._find_ranges(self._number) else PartialMean()
        self.round = TreeRoundState(own, is_late=is_late, **self._start_timers())
        self._tell_neighbours()

    def _catch_up(self) -> None:
        """Skip to a neighbour's later round, unless this round's mean may still arrive."""
        sweep = self._get_round()
        number = self._number
        if (
            sweep.has_sent
            or sweep.source
            or all(other.round <= number for other in self.notes.values())
        ):
            return
        limit = self.twin.inbox.find_round_limit(number, in_step=True)
        ahead = [
            status
            for name, status in self.notes.items()
            if number < status.round <= limit and (sweep.wave[0] == 0 or self._has_left(name))
        ]
        if not ahead or any(self._has_my_mean(end) for end in self.ends.values()):
            return
        behind = {name: status for name in sweep.heard_at if (status := self._get_status(name))}
        self.twin.absence.join_late(max(status.round for status in ahead))
        # When a partition heals, only the twins at its border drop their outdated models. The twins
        # behind them keep theirs, so both sides are represented in the mean.
        _, _, last_mean = self.result
        was_in_group = (
            last_mean.member_bitmask.bit_count() > 1
            and not self.twin.absence.attendance.was_offline
        )
        keeps_model = was_in_group and all(status.flags & tree.IS_LATE for status in ahead)
        self._begin(
            sweep.own if keeps_model else PartialMean(), self._find_ranges(number), is_late=True
        )
        for name in behind:
            self._send(name, (tree.OVER, number, NO_WAVE, 0, PartialMean()))
        self._drop_missing()

    def _name_root(self, root: int) -> str:
        return "" if root == tree.NO_ROOT else self.twin.settings.everyone[root]

    def _join(self, wave: Wave, parent: str | None) -> None:
        sweep = self._get_round()
        sweep.wave = wave
        sweep.parent = parent
        sweep.has_sent = False
        sweep.joined.add(wave)

    def _list_subtrees(self) -> dict[str, PartialMean]:
        """Return the mean model of each child's subtree, without counting any twin twice.

        A twin that has restarted could otherwise be counted in two subtrees.
        """
        sweep = self._get_round()
        subtrees = {}
        counted = sweep.own.member_bitmask
        for name, (wave, partial_mean) in sorted(sweep.sums.items()):
            if wave == sweep.wave and not partial_mean.member_bitmask & counted:
                subtrees[name] = partial_mean
                counted = counted | partial_mean.member_bitmask
        return subtrees

    def _compute_subtree_mean(self) -> PartialMean:
        sums: Any = mask_tensor_kinds(self.twin.task.layout, "sum")
        is_sum: Any = gather_ranges(sums, self._find_ranges(self._number))
        return tree.combine_partial_means(
            [self._get_round().own, *self._list_subtrees().values()], is_sum
        )

    # ------------------------------------------------------------------ the mean

    def _has_my_mean(self, status: TreeStatus) -> bool:
        """Return whether a neighbour and this twin joined the same spanning tree this round."""
        return status.round == self._number and status.wave in self._get_round().joined

    def _choose_source(self) -> None:
        """Choose a neighbour that has finished the round to ask for its final mean.

        The mean must come from a wave that this twin joined, unless no neighbour is left to wait
        for.
        """
        sweep = self._get_round()
        if sweep.source or sweep.has_sent:
            return
        offers = [
            (end.round, end.size, name)
            for name, end in self.ends.items()
            if self._has_left(name) and self.twin.keys.has_public_keys(name)
            if self._has_my_mean(end) or (not sweep.heard_at and self._may_skip_to(end))
        ]
        if offers:
            sweep.source = source = max(offers)[-1]
            sweep.heard_at[source] = self._now

    def _may_skip_to(self, status: TreeStatus) -> bool:
        limit = self.twin.inbox.find_round_limit(self._number, in_step=True)
        return status.size > 1 and self._number <= status.round <= limit

    def _is_wanted(self, name: str, status: TreeStatus) -> bool:
        sweep = self.round
        if sweep is None:
            return False
        if name == sweep.source and self._may_skip_to(status):
            return True
        return self._has_my_mean(status) or (name == sweep.parent and status.round == self._number)

    def _finish(self, number: int, wave: Wave, mean: PartialMean, sender: str | None) -> None:
        """Adopt a round's final mean model, and forward it to the neighbours that wait for it."""
        twin = self.twin
        sweep = self._get_round()
        current = self.twin.get_round()
        statuses = {name: self._get_status(name) for name in self._neighbours if name != sender}
        if number == current.number:
            weights = self._compute_neighbour_weights(mean, sender)
        else:
            weights = {sender or "": 1.0}
            twin.absence.join_late(number)
        self.result = (number, wave, mean)
        self.served = set()
        self.round = None
        # Send the mean to the twins that wait for it, and notify neighbours outside this wave.
        for name, status in statuses.items():
            if status and (status.flags & (tree.IS_CHILD | tree.ASKS) or status.wave != wave):
                self._reply_to_straggler(name, status)
            elif not status and name in sweep.told:  # it must not join a wave that has ended
                self._send(name, (tree.OVER, number, wave, 0, PartialMean(mean.members)), TRIES)
        if current.role is Role.SITS_OUT or not mean.members:
            self._end_round({})
            return
        twin.model.share_ranges(self._find_ranges(number))
        twin.set_shared_model(replace(twin.shared_model, vector=mean.values))
        if weights and (ranges := twin.task.layout.ranges([MEMBER_COUNT])):
            count = np.array([mean.member_bitmask.bit_count()], np.float32)
            twin.model.set_vector(scatter_ranges(twin.vector, ranges, count))
        is_left_out = not mean.member_bitmask & (1 << self._own_root)
        self._end_round(weights, mean.members, is_left_out=is_left_out)

    def _compute_neighbour_weights(self, mean: PartialMean, sender: str | None) -> dict[str, float]:
        """Return the fraction of the mean's samples that came through each neighbour."""
        own = self._get_round().own
        inside = {
            name: partial_mean.samples
            for name, partial_mean in {self.twin.name: own, **self._list_subtrees()}.items()
            if partial_mean.members
            and partial_mean.member_bitmask & mean.member_bitmask == partial_mean.member_bitmask
        }
        if sender and (rest := mean.samples - sum(inside.values())) > 0:
            inside[sender] = inside.get(sender, 0) + rest
        total = sum(inside.values())
        return {name: size / total for name, size in inside.items() if name != self.twin.name}

    def _end_round(
        self, weights: dict[str, float], members: bytes = b"", *, is_left_out: bool = False
    ) -> None:
        twin = self.twin
        now = self._now
        merged = events.Merged(
            t=now,
            twin=twin.name,
            round=self._number,
            weights=weights,
            staleness=0.0,
            members=members,
        )
        twin.emit(merged)
        twin.finish_round(now, len(weights), is_left_out=is_left_out)

    # ------------------------------------------------------------------ sending

    def _tell_neighbours(self) -> None:
        sweep = self._get_round()
        for name in sorted(sweep.heard_at):
            _, _, wave, flags, _ = message = self._build_status_message(name)
            # The parent learns of this child from its partial mean, so no extra status is needed.
            is_implied = name == sweep.parent and name in sweep.told and not flags & tree.ASKS
            if sweep.told.get(name) != (wave, flags) and not is_implied:
                self._send(name, message)
            sweep.told[name] = wave, flags

    def _build_status_message(
        self, name: str, subtree: PartialMean | None = None
    ) -> OutgoingMessage:
        sweep = self._get_round()
        flags = 0
        if name == sweep.parent:
            flags |= tree.IS_CHILD
            if sweep.has_sent:
                flags |= tree.HAS_SENT
        if name == sweep.source:
            flags |= tree.ASKS
        if sweep.is_late:
            flags |= tree.IS_LATE
        kind = tree.WAVE if subtree is None else tree.SUM
        return kind, self._number, sweep.wave, flags, subtree or PartialMean()

    def _send(self, name: str, message: OutgoingMessage, tries: int = 1) -> None:
        twin = self.twin
        (kind, number, wave, flags, partial_mean) = message
        about = RoundState(
            number, 0, False, closes=self._now, training_samples=partial_mean.samples
        )
        ranges = self._find_ranges(number)
        payload = tree.pack_payload(wave, flags, partial_mean)
        header = twin.outbox.build_header(kind, self._now, about, ranges=ranges)
        self._unconfirmed[twin.outbox.send(name, header, payload)] = name, message, tries

    def _find_ranges(self, number: int) -> Ranges:
        """Return the parameter ranges shared in a round, even if this twin only forwards them."""
        if number not in self._ranges:
            task = self.twin.task
            self._ranges[number] = task.layout.ranges(task.workload(number, CurrentData()).shared)
        return self._ranges[number]
