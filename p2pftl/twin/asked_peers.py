"""Carry out a `Selection`: tell the neighbours what a twin has chosen, and answer their choices.

1. At the start of a round, a twin sends each neighbour a *choice*: whether it wants that
   neighbour's model of this round. The choice travels while both train. It also carries the status
   of the scanner, and measures the latency.
2. After training, the twin *offers* its model. Those who have asked get it at once, and those who
   ask later get it then. A twin waits only for the models that it has asked for.
3. A twin that wants the same neighbour twice in a row asks for its later models too. A steady
   choice therefore takes no longer than a fixed partner, even if the latency exceeds the training.

An offer is kept until every reachable neighbour has passed its round, or its deadline has. A twin
that asks for an older one is behind, and gets the newest, from which it catches up as usual.
"""

import math
from collections.abc import Mapping, Set
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pftl.twin import io
from p2pftl.twin.absence import Role, RoundState
from p2pftl.twin.interfaces import Bytes, WeightedUpdate
from p2pftl.twin.messaging import make_message_number
from p2pftl.twin.peer_state import Choice, Offer, PeerState
from p2pftl.twin.peers import Peers
from p2pftl.twin.selection_call import SelectionCall
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import CHOICE, MessageHeader

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin


class AskedPeers(Peers):
    """The partners of a twin whose policy is a `Selection`.

    Args:
        speed: the twin's compute speed, which sets the virtual time of a score
    """

    replies_at_once = True

    def __init__(self, twin: Twin, speed: float) -> None:
        super().__init__(twin)
        self._speed = speed
        self._state = PeerState()
        self._choices: dict[int, tuple[str, float]] = {}  # receiver and time, until the receipt
        self._answers: set[int] = set()  # numbers of the late answers, until their receipts

    # ------------------------------------------------------------------ taking models

    @property
    def unreachable(self) -> Set[str]:
        current = self._twin.get_round()
        patience = current.closes - current.started_at
        return {name for name, one in self._state.contacts.items() if (one.latency or 0) > patience}

    @property
    def is_cut_off(self) -> bool:
        neighbours = self._list_neighbours()
        return bool(neighbours) and self.unreachable >= {*neighbours}

    @property
    def is_scoring(self) -> bool:
        return self._state.pending_end is not None

    def start_round(self, t: float) -> None:
        state = self._state
        self._twin.get_round().bytes_sent += state.idle_bytes
        state.idle_bytes = 0
        state.is_planned = False
        # The first plan waits for the receipts of an empty choice, which measure the latencies.
        unknown = [one for one in self._list_neighbours() if state.get_contact(one).latency is None]
        for name in unknown:
            self._send_choice(t, name, Choice())
        if not unknown:
            self._plan(t)

    def finish_training(self, t: float) -> None:
        if not self._state.is_planned:  # at a live site, a receipt can take longer
            self._plan(t)

    def find_partners(self, round: int) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
        receivers, senders, directed = super().find_partners(round)
        wanted = self._state.plans.get(round, self._state.weights)
        return receivers, tuple(name for name in senders if name in wanted), directed

    def confirm(self, t: float, receipt: io.Receipt) -> bool:
        if receipt.number in self._answers:
            self._answers.remove(receipt.number)
            return True
        if receipt.number not in self._choices:
            return False
        name, sent_at = self._choices.pop(receipt.number)
        arrival = math.inf if receipt.delivered_at is None else receipt.delivered_at
        self._state.get_contact(name).latency = arrival - sent_at
        if not (self._choices or self._state.is_planned) and self._twin.current_round:
            self._plan(t)
        return True

    def get_weight(self, header: MessageHeader, own_degree: int, peer_degree: int) -> float:
        return self._state.weights.get(header.sender, 0.0)

    def reweigh(self, t: float, updates: list[WeightedUpdate]) -> list[WeightedUpdate]:
        if not updates:
            return updates
        call = SelectionCall(self._twin, self._state, t, self._speed, updates)
        weights = call.weigh()
        return [
            replace(one, weight=weights[one.sender]) for one in updates if one.sender in weights
        ]

    def divide_own_weight(self, updates: Mapping[str, WeightedUpdate]) -> dict[str, float]:
        total = math.fsum(update.weight for update in updates.values())
        return {name: update.weight / total for name, update in updates.items()}

    def finish_round(self, t: float, received: int, *, is_left_out: bool) -> None:
        state = self._state
        end = t + state.scoring_seconds
        state.scoring_seconds = 0.0
        state.pending_end = end, received, is_left_out
        if end > t:
            self._twin.emit(io.SetTimer(end, io.Deadline(self._twin.get_round().number)))
        self.wake(t)

    def wake(self, t: float) -> None:
        if (pending := self._state.pending_end) and t >= pending[0]:
            self._state.pending_end = None
            super().finish_round(t, pending[1], is_left_out=pending[2])

    def _list_neighbours(self) -> tuple[str, ...]:
        """Return the members that may send to the twin in the current round."""
        return super().find_partners(self._twin.get_round().number)[1]

    def _plan(self, t: float) -> None:
        state = self._state
        current = self._twin.get_round()
        neighbours = self._list_neighbours()
        weights = {}
        if neighbours and current.role is not Role.SITS_OUT:
            weights = SelectionCall(self._twin, state, t, self._speed).plan()
        state.plans = {key: state.plans[key] for key in sorted(state.plans)[-1:]}
        state.plans[current.number] = weights
        state.is_planned = True
        # The requests leave first, so that they do not queue behind the other choices.
        for name in sorted(neighbours, key=lambda name: name not in weights):
            self._tell_plan(t, name)

    def _tell_plan(self, t: float, name: str) -> None:
        state = self._state
        is_standing = len(state.plans) > 1 and all(name in one for one in state.plans.values())
        self._send_choice(t, name, Choice(name in state.weights, is_standing, state.note))

    def _send_choice(self, t: float, name: str, choice: Choice) -> None:
        twin = self._twin
        current = twin.get_round()
        about = RoundState(
            current.number, 1, True, closes=t, training_samples=current.training_samples
        )
        if twin.device_link:
            about.device_status = twin.device_link.device_status
        header = twin.outbox.build_header(CHOICE, t, about)
        self._choices[twin.outbox.send(name, header, choice.to_bytes())] = name, t

    # ------------------------------------------------------------------ giving models

    def offer(
        self, receivers: tuple[str, ...], header: MessageHeader, payload: Bytes
    ) -> tuple[str, ...]:
        state = self._state
        asking = []
        for name in receivers:
            contact = state.get_contact(name)
            is_open = contact.choice.is_standing or not contact.is_answered
            if contact.choice.is_wanted and contact.round <= header.round and is_open:
                contact.is_answered = True
                asking.append(name)
        state.offers[header.round] = Offer(header, payload, {*receivers} - {*asking})
        self._drop_old_offers(header.sent_at)
        return tuple(asking)

    def receive(self, t: float, update: ReceivedUpdate) -> bool:
        twin = self._twin
        header = update.header
        if header.sender not in twin.settings.twins:
            return False
        contact = self._state.get_contact(header.sender)
        contact.heard_at = t
        if header.kind != CHOICE:
            return False
        choice = Choice.from_bytes(update.payload.raw, len(twin.settings.everyone))
        number = make_message_number(header.incarnation, header.seq)
        if number < contact.number:  # a later choice has overtaken it
            return True
        has_restarted = header.incarnation > contact.incarnation
        contact.incarnation = header.incarnation
        contact.number = number
        contact.round = header.round
        contact.choice = choice
        contact.device = header.device_status
        contact.samples = header.samples
        contact.transit = t - header.sent_at
        contact.is_answered = False
        past = max((key for key in contact.notes if key <= twin.completed), default=0)
        notes = contact.notes | {header.round: choice.note}
        contact.notes = {key: note for key, note in notes.items() if key >= past}
        if choice.is_wanted:
            self._answer(t, header.sender)
        self._drop_old_offers(t)
        is_open = twin.current_round and self._state.is_planned and not self.is_scoring
        if has_restarted and is_open and header.sender in self._list_neighbours():
            self._tell_plan(t, header.sender)  # it has forgotten the choice
        return True

    def _answer(self, t: float, name: str) -> None:
        """Send the offer that a neighbour has just asked for, unless it is still to come."""
        twin = self._twin
        state = self._state
        contact = state.contacts[name]
        if not state.offers or (newest := max(state.offers)) < contact.round:
            return
        asked = state.offers.get(contact.round)
        first = contact.round if asked and t <= asked.header.closes else newest
        for round in sorted(state.offers):
            offer = state.offers[round]
            is_due = round == first or (round > first and contact.choice.is_standing)
            if is_due and name in offer.unserved:
                offer.unserved.remove(name)
                contact.is_answered = True
                header = replace(offer.header, sent_at=t, closes=max(t, offer.header.closes))
                before = twin.outbox.bytes_sent
                self._answers.add(twin.outbox.send(name, header, offer.payload))
                state.idle_bytes += 0 if twin.current_round else twin.outbox.bytes_sent - before

    def _drop_old_offers(self, t: float) -> None:
        state = self._state
        for round in sorted(state.offers)[:-1]:
            offer = state.offers[round]
            contacts = (state.contacts[name] for name in offer.unserved)
            # In its round, a neighbour's first choice may only have measured the latency.
            is_needed = any(one.round <= round and one.latency != math.inf for one in contacts)
            if offer.header.closes < t or not is_needed:
                del state.offers[round]

    # ------------------------------------------------------------------ saved state

    def save_state(self, *, is_lasting: bool) -> object:
        state = self._state
        return PeerState(state.policy_state, state.note) if is_lasting else state

    def load_state(self, saved: object) -> None:
        assert isinstance(saved, PeerState)
        self._state = saved
