"""Take in a twin's messages, and tell from them which round its partners are in."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.topology.graph import CLOUD
from p2pftl.twin import io
from p2pftl.twin.message_checks import find_round_limit
from p2pftl.twin.messaging import (
    check_arrived_in_time,
    drop_leads_of_lone_twins,
    find_closing_deadline,
    find_missed_round,
    find_next_round,
    find_peers_not_to_wait_for,
    is_ready_to_merge,
)
from p2pftl.twin.peer_state import Choice
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import CHOICE, ROUND_KINDS

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin


class Inbox:
    """The part of a twin that receives, and decides whom to wait for and whom to follow."""

    def __init__(self, twin: Twin) -> None:
        self._twin = twin

    def check(self, update: ReceivedUpdate) -> None:
        """Raise a MessageError for a message that the twin cannot use."""
        twin = self._twin
        if twin.settings.partners.chooses_none and not twin.settings.cloud:
            # Otherwise the exchange could reply to a request, although the site agreed to no
            # sharing.
            raise MessageError(
                codes.FORBIDDEN_MESSAGE_KIND,
                "a message arrived, but twins do not exchange messages in this run",
            )
        twin.absence.attendance.record_message(update.header.sender)
        twin.exchange.check(update)
        if update.header.kind == CHOICE and not twin.settings.exchange:
            Choice.from_bytes(update.payload.raw, len(twin.settings.everyone))
        if update.header.kind in ROUND_KINDS:
            check_arrived_in_time(
                update, twin.current_round, twin.settings, twin.completed, retired=twin.retired
            )

    def store_update(self, t: float, update: ReceivedUpdate) -> None:
        """Keep a peer's update until it is merged."""
        twin = self._twin
        settings = twin.settings
        keep_older = settings.aggregator.requires_every_update or settings.pace.lockstep
        keep_older |= settings.is_closing_round(update.header.round)
        # Otherwise only a sender's newest update matters, and older ones need not be kept.
        twin.mailbox.store_update(update, keep_older=keep_older)
        # In a closing round, keep waiting for as long as a slower partner makes progress.
        current = twin.current_round
        if current and current.sent and settings.is_closing_round(current.number):
            closes = max(t, find_closing_deadline(twin.mailbox.waiting, current, settings))
            if closes != current.closes:
                current.closes = closes
                twin.emit(io.SetTimer(closes, io.Deadline(current.number)))

    def stop_waiting(self, passed: float) -> bool:
        """Return whether every expected message has come, or was due by the time `passed`."""
        twin = self._twin
        current = twin.get_round()
        heard = find_peers_not_to_wait_for(twin.mailbox.waiting, current.number)
        gossip_done = passed >= current.closes or current.expected_senders <= heard
        cloud_done = passed >= current.cloud_deadline or current.cloud_reply is not None
        if not (gossip_done and cloud_done and passed >= current.lone_until):
            return False
        twin.absence.attendance.record_silence(current.expected_senders - heard)
        return True

    def forget_former_members(self) -> None:
        """Stop waiting in this round for the twins, or the cloud, that have been removed."""
        is_member = self._twin.keys.has_public_keys
        current = self._twin.get_round()
        current.expected_senders = frozenset(filter(is_member, current.expected_senders))
        if not is_member(CLOUD):
            current.cloud_deadline = -math.inf

    def take_messages(self) -> list[ReceivedUpdate]:
        """Take all updates that are due, including outdated ones and those with only a header."""
        twin = self._twin
        current = twin.get_round()
        return twin.mailbox.pop_updates(lambda one: is_ready_to_merge(one, current, twin.settings))

    def find_round_limit(self, number: int, *, in_step: bool) -> int:
        """Return the latest round to which the twin may safely skip from round `number`."""
        twin = self._twin
        twins = len(twin.settings.everyone)
        limit = find_round_limit(twin.endpoint.proofs, twins, number, in_step=in_step)
        if twin.exchange.needs_another_round:
            return limit
        return min(limit, twin.settings.rounds - 1)  # attackers must not be able to end the run

    def choose_next_round(self, t: float) -> int:
        """Return the round to start. In lockstep, a twin that was left behind joins its peers."""
        settings = self._twin.settings
        completed = self._twin.completed
        if not (settings.pace.lockstep and settings.skips_rounds):
            return completed
        limit = self.find_round_limit(completed, in_step=self._is_in_step())
        waiting = self._list_updates_to_follow(completed)
        is_fixed = self._has_fixed_partners
        return find_next_round(waiting, completed, limit, t, has_fixed_partners=is_fixed)

    def join_missed_round(self) -> None:
        """Skip to the partners' round if their updates show that they have moved on."""
        twin = self._twin
        current = twin.get_round()
        if twin.settings.pace.catch_up:
            limit = self.find_round_limit(current.number, in_step=False)
            is_slow = twin.absence.attendance.late_training is not None
            waiting = self._list_updates_to_follow(current.number)
            if (missed := find_missed_round(waiting, current, limit, is_slow=is_slow)) is not None:
                twin.absence.join_late(missed)

    @property
    def _has_fixed_partners(self) -> bool:
        return self._twin.topology.static and self._twin.settings.partners.is_fixed

    def _list_updates_to_follow(self, number: int) -> Sequence[ReceivedUpdate]:
        """Return the waiting updates that may make the twin skip from round `number`."""
        twin = self._twin
        # Changing partners cannot tell that a twin is ahead, and would wait for it in every round.
        if not self._has_fixed_partners:
            return twin.mailbox.waiting
        senders = twin.topology.in_neighbours(twin.name)
        return drop_leads_of_lone_twins(twin.mailbox.waiting, senders, number)

    def _is_in_step(self) -> bool:
        """Return whether the last merge included every partner, except any that are ahead."""
        twin = self._twin
        last = twin.completed - 1
        ahead = {one.header.sender for one in twin.mailbox.waiting if one.header.round > last + 1}
        if not ahead or last < 0:
            return True
        _, senders, _ = twin.peers.find_partners(last)
        return all(twin.outbox.last_merged.get(name) == last for name in set(senders) - ahead)
