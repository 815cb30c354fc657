"""One sweep up and down a spanning tree in each round; see `tree.py` for the method.

    wave  ->  I am in this round                        to all neighbours, after training
    wave  ->  I belong to this root                     to all but the parent
    sum   ->  the mean of my subtree                    to the parent, once all have answered
    mean  <-  the mean of the tree                      to the children
    over  <-  I have left that round, with this mean    to a neighbour that is behind

A twin without a more central neighbour starts a wave, and the most central root wins. A twin that
waits repeats its state, so the deadline limits the silence of a neighbour and not the sweep. A twin
that loses a neighbour starts a new attempt, which replaces all earlier waves. In the last attempt a
subtree that is cut off takes its own mean.

A twin that is behind joins the round of a neighbour without adding its old model. If nobody is left
in its round, it asks a neighbour for the last mean.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Ranges, Vector, gather_ranges
from p2pftl.learning.interfaces import CurrentData
from p2pftl.policies.exchanges import tree_parts as tree
from p2pftl.policies.exchanges.tree_parts import (
    NO_WAVE,
    OutgoingMessage,
    PartialMean,
    TreeStatus,
    Wave,
)
from p2pftl.policies.server.similarity import mask_kinds
from p2pftl.twin import io
from p2pftl.twin.messaging import RoundState, draft_message_header
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.value_checks import MAX_VALUE
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

BEATS_PER_DEADLINE = 4
TRIES = 5  # of a message whose receipt says that it is lost
DEADLINES_PER_TWIN = 3  # limit of a sweep: no honest one reaches it, even on a line


@dataclass
class Sweep:
    """State of a twin from the end of its training to the end of its round.

    Attributes:
        own: the twin's share of the mean; without members if it only relays
        heard_at: when each neighbour that is waited for was last heard, or the sweep began
        joined: all waves of this round that the twin has been in
        source: neighbour that has left the round and is asked for its mean
        told: wave and flags that each neighbour was last sent
        sums: wave and mean of the subtree of each child
    """

    own: PartialMean
    heard_at: dict[str, float]
    ends_at: float
    beat_at: float
    wake_at: float = math.inf
    is_late: bool = False
    wave: Wave = NO_WAVE
    joined: set[Wave] = field(default_factory=set)
    parent: str | None = None
    has_sent: bool = False
    source: str | None = None
    told: dict[str, tuple[Wave, int]] = field(default_factory=dict)
    sums: dict[str, tuple[Wave, PartialMean]] = field(default_factory=dict)


@dataclass(frozen=True)
class TreeExchangeState:
    """Saved attributes of a `TreeExchange`."""

    sweep: Sweep | None
    notes: dict[str, TreeStatus]
    ends: dict[str, TreeStatus]
    result: tuple[int, Wave, PartialMean]
    served: set[tuple[str, int]]


class TreeExchange(Exchange[TreeExchangeState]):
    """Exchange that ends each round with the mean over all twins that can be reached.

    Attributes:
        notes: the latest state of each neighbour
        ends: the latest round that each neighbour is known to have left
        result: round, wave and mean of the twin's last sweep
        served: neighbours and their incarnations that were sent this mean
    """

    replies_at_once: ClassVar[bool] = True
    state_types = (TreeExchangeState, Sweep, TreeStatus, PartialMean)

    def __init__(self, twin: Twin) -> None:
        self.twin = twin
        self.sweep: Sweep | None = None
        self.notes: dict[str, TreeStatus] = {}
        self.ends: dict[str, TreeStatus] = {}
        self.result: tuple[int, Wave, PartialMean] = -1, NO_WAVE, PartialMean()
        self.served: set[tuple[str, int]] = set()
        self._index = twin.settings.everyone.index(twin.name)
        self._neighbours = twin.topology.neighbours(twin.name)
        self._ranks = tree.rank_twins(twin.topology.graph())
        self._deadline = twin.settings.pace.closing_time(0.0, all_received=False)
        self._now = 0.0
        self._offered: Vector | None = None  # between `share` and `aggregate`
        self._unconfirmed: dict[
            int, tuple[str, OutgoingMessage, int]
        ] = {}  # receiver, message, tries
        self._lost: dict[
            str, tuple[OutgoingMessage, int]
        ] = {}  # values that wait for a sign of life
        self._ranges: dict[int, Ranges] = {}

    @property
    def is_aggregating(self) -> bool:
        return self.sweep is not None

    def save_state(self) -> TreeExchangeState:
        return TreeExchangeState(self.sweep, self.notes, self.ends, self.result, self.served)

    def load_state(self, saved: TreeExchangeState) -> None:
        self.sweep, self.notes, self.ends = saved.sweep, saved.notes, saved.ends
        self.result, self.served = saved.result, saved.served

    # ------------------------------------------------------------------ inputs

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self._offered = vector

    def aggregate(self, now: float) -> None:
        twin = self.twin
        current = self.twin.get_round()
        self._now, vector, self._offered = now, self._offered, None
        if vector is None or not self._find_ranges(current.number):
            self._end_round({})
            return
        own = PartialMean(
            tree.pack_members(1 << self._index), max(1, current.training_samples), vector
        )
        # The parent would refuse the mean of a whole subtree with one diverged model in it.
        is_sound = np.abs(twin.shared_model.vector).max(initial=0.0) <= MAX_VALUE
        own = own if is_sound and not current.sends_nothing else PartialMean()
        self._begin(own, twin.shared_ranges, is_late=False)
        self.wake(now)

    def check(self, update: ReceivedUpdate) -> None:
        header = update.header
        if header.sender not in self._neighbours:
            raise MessageError(codes.NOT_A_NEIGHBOUR, "its sender is not a neighbour")
        tree.read_message(update, self.twin.settings)
        if not self.twin.settings.has_exchange(header.round):
            raise MessageError(codes.LATE_MESSAGE, "no round left to merge it in")
        if header.ranges != self._find_ranges(header.round):
            raise MessageError(codes.MODEL_MISMATCH, "other tensors than its round shares")

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        self._now, name, kind = now, update.header.sender, update.header.kind
        note, part = tree.read_message(update, self.twin.settings)
        if self.twin.retired:
            self.sweep = None
        self._forgive_silence()
        if kind in (tree.WAVE, tree.SUM):
            self._take_state(name, note, part if kind == tree.SUM else None)
        elif kind == tree.MEAN and self._is_wanted(name, note):
            self._finish(note.round, note.wave, part, name)
        elif name not in self.ends or self.ends[name].order < note.order:
            self.ends[name] = note
        self.wake(now)
        return True

    def confirm(self, receipt: io.Receipt) -> None:
        name, letter, tries = self._unconfirmed.pop(receipt.number)
        kind, number, wave, flags, part = letter
        arrives = receipt.delivered_at
        if arrives is None and tries < TRIES and len(part.values):
            # A small message goes first, so that no model is sent again to a twin that is gone.
            self._lost[name] = letter, tries + 1
            self._send(name, (tree.WAVE, number, wave, flags, PartialMean()))
        elif arrives is None and tries < TRIES:
            self._send(name, letter, tries + 1)
        elif arrives is None or arrives > self._now + self._deadline:
            self._lost.pop(name, None)
            sweep = None if self.twin.retired or number != self._round else self.sweep
            # In live mode a twin that is done counts as away, while its mean may be on its way.
            if sweep and kind != tree.OVER and not sweep.has_sent and name != sweep.source:
                self._drop(name)
                self.wake(self._now)
        elif name in self._lost:
            self._send(name, *self._lost.pop(name))

    def wake(self, now: float) -> None:
        """Take all steps that the messages so far allow, and set the next timer."""
        self._now = now
        if self.sweep is None:
            return
        self._forgive_silence()
        self._drop_missing()
        self._catch_up()
        self._choose_wave()
        self._choose_source()
        sweep = self._get_sweep()
        if now >= sweep.beat_at:
            sweep.told, sweep.beat_at = {}, now + self._deadline / BEATS_PER_DEADLINE
        self._tell_neighbours()
        awaited = [at for name, at in sweep.heard_at.items() if self._waits_for(name)]
        if now >= sweep.ends_at:
            self._finish(self._round, NO_WAVE, sweep.own, None)
        elif not awaited and sweep.parent is None:
            is_cut_off = sweep.wave[1] != self._index  # its mean is not that of the wave
            wave = NO_WAVE if is_cut_off else sweep.wave
            self._finish(self._round, wave, self._add_subtree(), None)
        else:
            if not awaited and sweep.parent:
                sweep.has_sent = True
                self._send(sweep.parent, self._write_state(sweep.parent, self._add_subtree()))
                awaited = [sweep.heard_at[sweep.parent]]
            at = max(now, min(sweep.beat_at, min(awaited) + self._deadline))
            if at < sweep.wake_at or sweep.wake_at <= now:
                sweep.wake_at = at
                self.twin.emit(io.SetTimer(at, io.Deadline(self._round)))

    # ------------------------------------------------------------------ neighbours

    def _take_state(self, name: str, note: TreeStatus, subtree: PartialMean | None) -> None:
        sweep = self.sweep
        before = self.notes.get(name)
        if sweep and before and before.order[0] < note.order[0]:  # its place in the tree is void
            self._drop(name)
        if before is None or before.order < note.order:
            self.notes[name] = note
            if note.round < self._round:
                self._answer(name, note)
        if sweep is None or note.round > self._round:
            return
        if note.flags & tree.HAS_SENT and subtree is None and not self._has_sum(name, note.wave):
            return  # its sum was refused or is late, so it must not keep this twin waiting
        if name not in sweep.heard_at:
            sweep.told.pop(name, None)
        sweep.heard_at[name] = self._now
        if subtree is not None and note.round == self._round and note.wave == sweep.wave:
            if sweep.has_sent and name not in self._list_subtrees():
                self._try_again()
            else:
                sweep.sums[name] = note.wave, subtree

    def _answer(self, name: str, note: TreeStatus) -> None:
        """Reply to a neighbour that is in a round which this twin has left."""
        number, wave, mean = self.result
        if number < note.round:  # skipped, or lost in a crash
            self._send(name, (tree.OVER, note.round, NO_WAVE, 0, PartialMean()))
        elif not (note.flags & tree.ASKS or (note.flags & tree.IS_CHILD and note.round == number)):
            self._send(name, (tree.OVER, number, wave, 0, PartialMean(mean.members)))
        elif (name, note.order[0]) not in self.served:
            self.served.add((name, note.order[0]))
            self._send(name, (tree.MEAN, number, wave, 0, mean))

    def _get_state(self, name: str) -> TreeStatus | None:
        """Return the state of a neighbour if it is in this round."""
        note = self.notes.get(name)
        return note if note and note.round == self._round else None

    def _has_left(self, name: str) -> bool:
        end = self.ends.get(name)
        note = self.notes.get(name)
        is_void = end and note and end.order[0] < note.order[0]  # it may repeat the round
        return bool(end and end.round >= self._round and not is_void) and (
            name != self._get_sweep().source
        )

    def _waits_for(self, name: str) -> bool:
        sweep = self._get_sweep()
        if sweep.source or sweep.has_sent:
            return name == (sweep.source or sweep.parent)
        note = self._get_state(name)
        if note is None or note.wave != sweep.wave or sweep.wave == NO_WAVE:
            return True
        return bool(note.flags & tree.IS_CHILD) and not self._has_sum(name, sweep.wave)

    def _has_sum(self, name: str, wave: Wave) -> bool:
        return self._get_sweep().sums.get(name, (None,))[0] == wave

    def _drop_missing(self) -> None:
        for name, heard_at in list(self._get_sweep().heard_at.items()):
            is_silent = self._now >= heard_at + self._deadline and self._waits_for(name)
            if is_silent or self._has_left(name) or not self.twin.keys.knows(name):
                self._drop(name)

    def _drop(self, name: str) -> None:
        """Go on without a neighbour; start anew if twins behind it may be cut off."""
        sweep = self._get_sweep()
        note = self._get_state(name)
        if sweep.heard_at.pop(name, None) is None:
            return
        if name == sweep.source:
            sweep.source = None
            del self.ends[name]
        elif name == sweep.parent:
            sweep.parent = None
            sweep.has_sent = False
            self._try_again()
        elif note and note.wave != NO_WAVE and note.wave[0] == sweep.wave[0] and not sweep.has_sent:
            self._try_again()

    def _forgive_silence(self) -> None:
        """Wait anew if the last timer is long overdue: this twin was off, not its neighbours."""
        sweep = self.sweep
        if sweep and self._now > sweep.wake_at + self._deadline / BEATS_PER_DEADLINE:
            sweep.ends_at += self._now - sweep.wake_at
            sweep.heard_at, sweep.wake_at = dict.fromkeys(sweep.heard_at, self._now), self._now

    # ------------------------------------------------------------------ the tree

    def _begin(self, own: PartialMean, ranges: Ranges, *, is_late: bool) -> None:
        """Start the sweep of the current round; `own` holds the elements `ranges`."""
        now = self._now
        twin = self.twin
        self.sweep = Sweep(
            own if ranges == self._find_ranges(self._round) else PartialMean(),
            dict.fromkeys(filter(twin.keys.knows, self._neighbours), now),
            ends_at=now + DEADLINES_PER_TWIN * len(twin.settings.everyone) * self._deadline,
            beat_at=now + self._deadline / BEATS_PER_DEADLINE,
            is_late=is_late,
        )
        self._tell_neighbours()

    def _catch_up(self) -> None:
        """Join the latest round of a neighbour, unless a mean of this round may be on its way."""
        sweep = self._get_sweep()
        number = self._round
        if sweep.has_sent or sweep.source or all(n.round <= number for n in self.notes.values()):
            return
        limit = self.twin.find_round_limit(number, in_step=True)
        ahead = [
            note
            for name, note in self.notes.items()
            if number < note.round <= limit and (sweep.wave[0] == 0 or self._has_left(name))
        ]
        if not ahead or any(self._has_my_mean(end) for end in self.ends.values()):
            return
        behind = {name: note for name in sweep.heard_at if (note := self._get_state(name))}
        current = self.twin.get_round()
        current.number = max(note.round for note in ahead)
        current.late = True
        # Only the twins at the border give way, so two parts that meet again are both in the mean.
        keeps_model = all(note.flags & tree.IS_LATE for note in ahead)
        self._begin(
            sweep.own if keeps_model else PartialMean(), self._find_ranges(number), is_late=True
        )
        for name in behind:
            self._send(name, (tree.OVER, number, NO_WAVE, 0, PartialMean()))
        self._drop_missing()

    def _choose_wave(self) -> None:
        """Join the best wave of a neighbour, or start one if no more central twin is there."""
        sweep = self._get_sweep()
        ranks = self._ranks
        names = self.twin.settings.everyone

        def rank_wave(wave: Wave) -> tuple[float, ...]:
            return (math.inf,) if wave == NO_WAVE else (-wave[0], ranks[names[wave[1]]])

        if sweep.source:
            return
        waves = {name: note.wave for name in sweep.heard_at if (note := self._get_state(name))}
        best = min(waves, key=lambda name: (rank_wave(waves[name]), ranks[name]), default=None)
        own = ranks[self.twin.name]
        if best and rank_wave(waves[best]) < rank_wave(sweep.wave):
            self._join(waves[best], best)
        elif sweep.wave == NO_WAVE and all(ranks[name] > own for name in sweep.heard_at):
            self._join((0, self._index), None)

    def _join(self, wave: Wave, parent: str | None) -> None:
        sweep = self._get_sweep()
        sweep.wave = wave
        sweep.parent = parent
        sweep.has_sent = False
        sweep.joined.add(wave)

    def _try_again(self) -> None:
        """Start a new attempt with this twin as its root, unless this was the last one."""
        attempt = self._get_sweep().wave[0]
        if attempt < tree.LAST_ATTEMPT:
            self._join((attempt + 1, self._index), None)

    def _list_subtrees(self) -> dict[str, PartialMean]:
        """Return the sums of this wave by child; a revived twin must not be in two of them."""
        sweep = self._get_sweep()
        subtrees = {}
        counted = sweep.own.mask
        for name, (wave, part) in sorted(sweep.sums.items()):
            if wave == sweep.wave and not part.mask & counted:
                subtrees[name], counted = part, counted | part.mask
        return subtrees

    def _add_subtree(self) -> PartialMean:
        sums: Any = mask_kinds(self.twin.task.layout, "sum")
        is_sum: Any = gather_ranges(sums, self._find_ranges(self._round))
        return tree.combine_parts([self._get_sweep().own, *self._list_subtrees().values()], is_sum)

    # ------------------------------------------------------------------ the mean

    def _has_my_mean(self, note: TreeStatus) -> bool:
        """Return whether a message names the result of a wave that this twin has been in."""
        return note.round == self._round and note.wave in self._get_sweep().joined

    def _choose_source(self) -> None:
        """Ask for a mean that a neighbour has: of the twin's own wave, or any if it is alone."""
        sweep = self._get_sweep()
        if sweep.source or sweep.has_sent:
            return
        offers = [
            (end.round, end.size, name)
            for name, end in self.ends.items()
            if self._has_left(name) and self.twin.keys.knows(name)
            if self._has_my_mean(end) or (not sweep.heard_at and self._may_skip_to(end))
        ]
        if offers:
            sweep.source = source = max(offers)[-1]
            sweep.heard_at[source] = self._now

    def _may_skip_to(self, note: TreeStatus) -> bool:
        limit = self.twin.find_round_limit(self._round, in_step=True)
        return note.size > 1 and self._round <= note.round <= limit

    def _is_wanted(self, name: str, note: TreeStatus) -> bool:
        sweep = self.sweep
        if sweep is None:
            return False
        if name == sweep.source and self._may_skip_to(note):
            return True
        return self._has_my_mean(note) or (name == sweep.parent and note.round == self._round)

    def _finish(self, number: int, wave: Wave, mean: PartialMean, sender: str | None) -> None:
        """Adopt and pass on the mean of round `number`; `sender` is None for the root."""
        twin = self.twin
        sweep = self._get_sweep()
        current = self.twin.get_round()
        states = {name: self._get_state(name) for name in self._neighbours if name != sender}
        weights = self._share_out(mean, sender) if number == current.number else {sender or "": 1.0}
        current.late |= number > current.number
        current.number = number
        self.result, self.served, self.sweep = (number, wave, mean), set(), None
        for name, note in states.items():
            if note and (note.flags & (tree.IS_CHILD | tree.ASKS) or note.wave != wave):
                self._answer(name, note)
            elif not note and name in sweep.told:  # it must not join a wave that has ended
                self._send(name, (tree.OVER, number, wave, 0, PartialMean(mean.members)), TRIES)
        if current.withheld or not mean.members:
            self._end_round({})
            return
        twin.change_shared_ranges(self._find_ranges(number))
        twin.set_shared_model(replace(twin.shared_model, vector=mean.values))
        self._end_round(weights)

    def _share_out(self, mean: PartialMean, sender: str | None) -> dict[str, float]:
        """Return the share of the mean that came through each neighbour."""
        own = self._get_sweep().own
        inside = {
            name: part.samples
            for name, part in {self.twin.name: own, **self._list_subtrees()}.items()
            if part.members and part.mask & mean.mask == part.mask
        }
        if sender and (rest := mean.samples - sum(inside.values())) > 0:
            inside[sender] = inside.get(sender, 0) + rest
        total = sum(inside.values())
        return {name: size / total for name, size in inside.items() if name != self.twin.name}

    def _end_round(self, weights: dict[str, float]) -> None:
        twin = self.twin
        now = self._now
        merged = events.Merged(
            t=now, twin=twin.name, round=self._round, weights=weights, staleness=0.0
        )
        twin.emit(merged)
        twin.finish_round(now, len(weights))

    # ------------------------------------------------------------------ sending

    def _tell_neighbours(self) -> None:
        sweep = self._get_sweep()
        for name in sorted(sweep.heard_at):
            _, _, wave, flags, _ = letter = self._write_state(name)
            # The sum tells a parent of its child.
            is_implied = name == sweep.parent and name in sweep.told and not flags & tree.ASKS
            if sweep.told.get(name) != (wave, flags) and not is_implied:
                self._send(name, letter)
            sweep.told[name] = wave, flags

    def _write_state(self, name: str, subtree: PartialMean | None = None) -> OutgoingMessage:
        sweep = self._get_sweep()
        flags = tree.IS_CHILD * (name == sweep.parent) | tree.ASKS * (name == sweep.source)
        flags |= tree.IS_LATE * sweep.is_late
        flags |= tree.HAS_SENT * (sweep.has_sent and name == sweep.parent)
        kind = tree.WAVE if subtree is None else tree.SUM
        return kind, self._round, sweep.wave, flags, subtree or PartialMean()

    def _send(self, name: str, letter: OutgoingMessage, tries: int = 1) -> None:
        twin = self.twin
        (kind, number, wave, flags, part) = letter
        about = RoundState(number, 0, False, closes=self._now, training_samples=part.samples)
        ranges = self._find_ranges(number)
        payload = tree.pack_payload(wave, flags, part)
        draft = draft_message_header(
            kind, self._now, about, twin.settings, twin.task.layout.digest, ranges, payload, 1
        )
        header = replace(draft, sender=twin.name, incarnation=twin.incarnation)
        self._unconfirmed[twin.send_to(name, header, payload)] = name, letter, tries

    @property
    def _round(self) -> int:
        """The round under way; between two rounds, the next one."""
        current = self.twin.current_round
        return current.number if current else self.twin.completed

    def _get_sweep(self) -> Sweep:
        assert self.sweep is not None
        return self.sweep

    def _find_ranges(self, number: int) -> Ranges:
        """Return the elements that a round shares; a twin relays them even if it shares none."""
        if number not in self._ranges:
            task = self.twin.task
            self._ranges[number] = task.layout.ranges(task.workload(number, CurrentData()).shared)
        return self._ranges[number]
