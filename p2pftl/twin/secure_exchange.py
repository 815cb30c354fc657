"""Secure aggregation: a twin sends only padded values and receives only sums.

After training, a twin sends a header without values. Where a plain twin would merge, it then asks:

    roll_call  ->  who is still there?
               <-  present: the nonce of my values
    view       ->  these members, with these weights
               <-  padded: my weighted values, under pads that depend on this view

So dropouts are left out before any value is sent, and no pad has to be removed afterwards. If too
few neighbours are in time, all partners are called, and the sum takes their newest values.

A sender gives the same values to a receiver in one view only. If a member fails after the view, the
sum is aborted: a smaller one would, together with the member's late message, show its values.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector, count_elements
from p2pftl.twin import io
from p2pftl.twin.checkpoint import EMPTY_VECTOR
from p2pftl.twin.interfaces import Bytes, SharedModel, WeightedUpdate
from p2pftl.twin.merging import build_merged_event
from p2pftl.twin.messaging import (
    RoundState,
    draft_message_header,
    number_message,
)
from p2pftl.twin.secure_aggregation.pairwise import (
    View,
    ViewMember,
    decode_sum,
    fits_fixed_point,
    pack_members,
    pad_values,
    unpack_members,
)
from p2pftl.twin.secure_state import (
    PRESENT_FORMAT,
    Offer,
    PendingSum,
    read_present,
    weight_announced,
)
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import SECURE_KINDS, MessageHeader, hash_payload
from p2pftl.twin.twin import NO_PAYLOAD, Twin
from p2pftl.twin.twin_parts import Exchange

KEPT_OFFERS = 3  # rounds; a receiver that is further behind finds only newer values
MAX_LAG = 2  # rounds by which values may be older than the sum that they fill up
ROLL_CALL_TRIES = 3
LAST_ROUND_CALLS = 8  # no later sum makes up for the last one, and nobody waits for the twin
TRIES_PER_DEADLINE = 4
VIEW_TRIES = 2 * TRIES_PER_DEADLINE  # padded values are twice as large as plain ones


@dataclass(frozen=True)
class SecureExchangeState:
    """Saved attributes of a `SecureExchange`."""

    offers: list[Offer]
    pending_sum: PendingSum | None
    repeated_rounds: int


class SecureExchange(Exchange[SecureExchangeState]):
    """Exchange by secure aggregation. Needs a linear aggregator and synchronous rounds.

    Args:
        round_trip: returns the longest time for a small message to a twin and back if nothing is
            wrong, s
    """

    replies_at_once: ClassVar[bool] = True
    state_types = (SecureExchangeState, Offer, PendingSum, View, ViewMember)

    def __init__(self, twin: Twin, round_trip: Callable[[str], float]) -> None:
        assert twin.settings.secure_aggregation is not None
        self.twin, self._round_trip = twin, round_trip
        self.secure_aggregation = twin.settings.secure_aggregation
        self._deadline = twin.settings.pace.closing_time(0.0, all_received=False)
        self.offers: list[Offer] = []  # the newest first
        self.pending_sum: PendingSum | None = None
        self.repeated_rounds = 0
        self._unconfirmed: dict[int, tuple[Offer, str]] = {}  # padded values, by message number

    @property
    def is_aggregating(self) -> bool:
        return self.pending_sum is not None

    def note_crash(self) -> None:
        # It may compute the same values again, and has forgotten which views it answered.
        self.repeated_rounds = self.twin.settings.saved_every

    def save_state(self) -> SecureExchangeState:
        return SecureExchangeState(self.offers, self.pending_sum, self.repeated_rounds)

    def load_state(self, saved: SecureExchangeState) -> None:
        self.offers, self.pending_sum = saved.offers, saved.pending_sum
        self.repeated_rounds = saved.repeated_rounds

    def check(self, update: ReceivedUpdate) -> None:
        header, size = update.header, len(update.payload.raw)
        sizes = {"present": PRESENT_FORMAT.size, "padded": 8 * count_elements(header.ranges) + 8}
        if header.kind == "view":
            self._read_view(update)
        elif size != sizes.get(header.kind, 0) and not header.withheld:
            raise MessageError(
                codes.INVALID_PAYLOAD, f"payload of {size} bytes does not fit its kind"
            )
        elif header.kind in sizes and not self._is_awaited(header):
            raise MessageError(codes.LATE_MESSAGE, "no sum waits for it")

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        match update.header.kind:
            case "roll_call":
                self._answer_roll_call(now, update.header)
            case "view":
                self._answer_view(now, update)
            case "present" | "padded":
                self._take_answer(now, update)
        return update.header.kind in SECURE_KINDS

    # ------------------------------------------------------------------ as a sender

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        twin, current, reason = self.twin, self.twin.get_round(), ""
        if self.repeated_rounds:
            reason = "it may have sent the same values before its crash"
        elif not fits_fixed_point(vector):
            reason = "its values are too large for fixed point"
        if reason and not current.sends_nothing:
            current.receives_only = True
            twin.emit(
                events.OfferWithheld(t=now, twin=twin.name, round=current.number, reason=reason)
            )
        if current.sends_nothing:
            twin.send_update(now, receivers, NO_PAYLOAD, 0.0, 0.0)
            return
        own = twin.shared_model
        header = twin.send_update(now, receivers, NO_PAYLOAD, own.age, own.mass)
        self.offers = [Offer(header, vector, receivers), *self.offers][:KEPT_OFFERS]

    def _answer_roll_call(self, t: float, call: MessageHeader) -> None:
        """Name the values of the caller's round, else the newest, unless the caller had them."""
        offer = next((one for one in self.offers if one.header.round == call.round), None)
        offer = offer or next(iter(self.offers), None)
        if offer and offer.is_open_to(call.sender) and offer.header.round >= call.round - MAX_LAG:
            payload = PRESENT_FORMAT.pack(offer.nonce, offer.header.sent_at)
            self._reply(t, "present", call, offer.header, np.frombuffer(payload, np.uint8))
            return
        # Never in the caller's round: this twin's signature would prove that it has reached it.
        absent = RoundState(max(0, self.twin.completed - 1), 0, False, receives_only=True)
        layout = self.twin.task.layout.digest
        header = draft_message_header(
            "present", t, absent, self.twin.settings, layout, (), NO_PAYLOAD, 0, 0
        )
        self._reply(t, "present", call, header, NO_PAYLOAD)

    def _read_view(self, request: ReceivedUpdate) -> tuple[View, Offer]:
        """Return the view that a message asks for and its offer, or raise a MessageError."""
        header = request.header
        members = unpack_members(request.payload.raw.tobytes(), self.twin.settings.everyone)
        view = View(header.sender, header.round, header.ranges, members)
        nonces = {member.name: member.nonce for member in members}
        offer = next((one for one in self.offers if one.nonce == nonces.get(self.twin.name)), None)
        if offer is None:
            raise MessageError(codes.LATE_MESSAGE, "the values that it asks for are gone")
        if not all(map(self.twin.keys.knows, nonces)):  # not yet, or no longer, in live mode
            raise MessageError(codes.UNKNOWN_SENDER, "a view with a twin that is not a member")
        offer.check_view(
            view,
            self.twin.topology.in_neighbours(view.receiver, view.round),
            self.secure_aggregation,
        )
        return view, offer

    def _answer_view(self, t: float, request: ReceivedUpdate) -> None:
        view, offer = self._read_view(request)
        if view.receiver in offer.delivered:
            return
        offer.views[view.receiver] = view.digest
        words = pad_values(offer.vector, view, self.twin.keys).astype("<u8", copy=False)
        number = self._reply(t, "padded", request.header, offer.header, words.view(np.uint8))
        self._unconfirmed[number] = offer, view.receiver

    def confirm(self, receipt: io.Receipt) -> None:
        offer, receiver = self._unconfirmed.pop(receipt.number, (None, ""))
        if offer is None or receipt.delivered_at is None:
            return
        offer.delivered.add(receiver)
        if offer.delivered == set(offer.receivers):
            offer.vector = EMPTY_VECTOR

    def _reply(
        self, t: float, kind: str, request: MessageHeader, draft: MessageHeader, payload: Bytes
    ) -> int:
        """Answer a request, and return the number of the answer."""
        header = replace(
            draft,
            kind=kind,
            sender=self.twin.name,
            incarnation=self.twin.incarnation,
            sent_at=t,
            closes=t,
            reply_to=number_message(request.incarnation, request.seq),
            sha256=hash_payload(payload),
        )
        return self.twin.send_to(request.sender, header, payload)

    # ------------------------------------------------------------------ as a receiver

    def aggregate(self, now: float) -> None:
        current = self.twin.get_round()
        announced = [
            update
            for update in self.twin.take_updates()
            if update.header.ranges in ((), self.twin.shared_ranges)
        ]
        pending = self.pending_sum = PendingSum(announced)
        if current.withheld or not self.twin.settings.has_exchange(current.number):
            self._end_round(now, pending, {})
            return
        _, weights = self._compute_weights(
            weight_announced(announced, current, self.twin.settings, now)
        )
        if self.secure_aggregation.find_problem(weights.values()):
            self._call_all_partners(now, pending)
        else:
            self._start_request(now, pending, set(weights))

    def wake(self, now: float) -> None:
        pending = self.pending_sum
        if pending is None or now < pending.until:
            return
        if not pending.silent:
            self._call_all_partners(now, pending)
        elif pending.tries < (VIEW_TRIES if pending.view else ROLL_CALL_TRIES):
            self._send_request(now, pending)
        elif pending.view:
            self._give_up_sum(now, pending, "a member fell silent")
        else:
            self._end_roll_call(now, pending)

    def _call_all_partners(self, t: float, pending: PendingSum) -> None:
        number = self.twin.get_round().number
        senders = self.twin.find_partners(number)[1]
        pending.calls_to_all, pending.present = pending.calls_to_all + 1, {}
        if len(senders) < self.secure_aggregation.k:
            self._give_up_sum(t, pending, "too few neighbours")
        else:
            self._start_request(t, pending, set(senders))

    def _end_roll_call(self, t: float, pending: PendingSum) -> None:
        current = self.twin.get_round()
        _, weights = self._compute_weights(pending.weight_members(current, self.twin.settings, t))
        problem = self.secure_aggregation.find_problem(weights.values())
        is_last = not self.twin.settings.has_exchange(current.number + 1)
        if problem and not pending.calls_to_all:
            self._call_all_partners(t, pending)
        elif problem and pending.calls_to_all < LAST_ROUND_CALLS and is_last:
            pending.silent = set()
            self._wake_at(t + self._deadline / 2, pending)
        elif problem:
            self._give_up_sum(t, pending, problem)
        else:
            members = tuple(
                ViewMember(name, read_present(pending.present[name])[0], weights[name])
                for name in sorted(weights)
            )
            pending.view = View(self.twin.name, current.number, self.twin.shared_ranges, members)
            pending.total = np.zeros(len(self.twin.shared_model.vector) + 1, np.uint64)
            self._start_request(t, pending, set(weights))

    def _start_request(self, t: float, pending: PendingSum, names: set[str]) -> None:
        pending.silent, pending.tries = names, 0
        pending.first_request = number_message(self.twin.incarnation, self.twin.seq + 1)
        self._send_request(t, pending)

    def _send_request(self, t: float, pending: PendingSum) -> None:
        current, names = self.twin.get_round(), tuple(sorted(pending.silent))
        kind, payload = "roll_call", NO_PAYLOAD
        # A roll call is short, so that those who answer are still there for the view.
        wait = 1.5 * max(map(self._round_trip, names))
        if pending.view:
            members = pack_members(pending.view.members, self.twin.settings.everyone)
            kind, payload = "view", np.frombuffer(members, np.uint8)
            wait = max(wait, self._deadline / TRIES_PER_DEADLINE)
        about, layout = RoundState(current.number, 0, False, closes=t), self.twin.task.layout.digest
        draft = draft_message_header(
            kind, t, about, self.twin.settings, layout, self.twin.shared_ranges, payload, 0.0, 1.0
        )
        header = replace(draft, sender=self.twin.name, incarnation=self.twin.incarnation)
        for name in names:
            self.twin.send_to(name, header, payload)
        pending.tries += 1
        self._wake_at(t + wait, pending)

    def _wake_at(self, t: float, pending: PendingSum) -> None:
        pending.until = t
        self.twin.emit(io.SetTimer(t, io.Deadline(self.twin.get_round().number)))

    def _is_awaited(self, answer: MessageHeader) -> bool:
        pending = self.pending_sum
        return (
            pending is not None
            and not self.twin.retired
            and answer.kind == ("padded" if pending.view else "present")
            and answer.sender in pending.silent
            and answer.reply_to >= pending.first_request
            and (pending.view is None or answer.ranges == self.twin.shared_ranges)
        )

    def _take_answer(self, t: float, answer: ReceivedUpdate) -> None:
        pending, header = self.pending_sum, answer.header
        assert pending is not None
        pending.silent.remove(header.sender)
        if pending.total is not None:
            pending.total += answer.payload.raw.view("<u8")
            if not pending.silent:
                self._merge_sum(t, pending, decode_sum(pending.total))
            return
        is_in_time = pending.calls_to_all or header.round == self.twin.get_round().number
        if is_in_time and not header.withheld and header.ranges == self.twin.shared_ranges:
            pending.present[header.sender] = answer
        if not pending.silent:
            self._end_roll_call(t, pending)

    def _merge_sum(
        self, t: float, pending: PendingSum, total: npt.NDArray[np.float64] | None
    ) -> None:
        if total is None:
            self._give_up_sum(t, pending, "pads did not cancel")
            return
        assert pending.view is not None
        current = self.twin.get_round()
        merged, _ = self._compute_weights(pending.weight_members(current, self.twin.settings, t))
        # Those that are in the sum: an aggregator may give others by now, as updates grow stale.
        weights = {member.name: member.weight for member in pending.view.members}
        own_weight = max(0.0, 1.0 - math.fsum(weights.values()))
        total += np.multiply(self.twin.shared_model.vector, own_weight, dtype=np.float64)
        self.twin.set_shared_model(replace(merged, vector=total.astype(np.float32)))
        self.twin.emit(
            events.SecureSumCompleted(
                t=t, twin=self.twin.name, round=current.number, members=len(weights)
            )
        )
        self._end_round(t, pending, weights)

    def _give_up_sum(self, t: float, pending: PendingSum, reason: str) -> None:
        number, silent = self.twin.get_round().number, tuple(sorted(pending.silent))
        self.twin.emit(
            events.SecureSumAborted(
                t=t, twin=self.twin.name, round=number, reason=reason, silent=silent
            )
        )
        self._end_round(t, pending, {})

    def _end_round(self, t: float, pending: PendingSum, weights: dict[str, float]) -> None:
        current = self.twin.get_round()
        present = pending.weight_members(current, self.twin.settings, t)
        merged = [update for update in present if update.sender in weights]
        senders = {update.header.sender for update in pending.announced}
        self.twin.last_merged.update(dict.fromkeys(weights, current.number))
        self.twin.emit(
            build_merged_event(t, self.twin.name, current, weights, None, merged, senders)
        )
        # announcements that came during the roll call would pull the twin back into this round
        self.twin.mailbox.take(lambda update: update.header.round <= current.number)
        self.pending_sum = None
        self.repeated_rounds = max(0, self.repeated_rounds - 1)
        self.twin.finish_round(t, len(merged))

    def _compute_weights(
        self, updates: list[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        """Merge models without values: a linear aggregator gives its weights and its new state."""
        own = replace(self.twin.shared_model, vector=EMPTY_VECTOR)
        merged, weights = (
            self.twin.settings.aggregator.merge(own, updates) if updates else (own, {})
        )
        return merged, {name: weight for name, weight in weights.items() if weight > 0}
