"""Address and number a twin's messages, and keep track of their receipts."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import Ranges
from p2pftl.topology.graph import CLOUD
from p2pftl.twin import io
from p2pftl.twin.absence import Cause, RoundState
from p2pftl.twin.interfaces import Bytes, WeightedUpdate
from p2pftl.twin.messaging import find_peers_past_round, make_message_number
from p2pftl.twin.transport.messages import MAX_HEADER_NUMBER, MessageHeader

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin

NO_PAYLOAD: Bytes = np.empty(0, np.uint8)


class Outbox:
    """The part of a twin that sends.

    Attributes:
        seq: number of messages sent in this incarnation
        bytes_sent: by this object, also between rounds
        last_merged: round in which each peer's update was merged last, which its header tells it
        unconfirmed: receiver of each update or upload that awaits its receipt, by message number
        excuses: numbers of the headers for skipped rounds that await their receipts
        own_receipts: receipts for the messages that were never passed to the driver
    """

    def __init__(self, twin: Twin) -> None:
        self._twin = twin
        self.seq = 0
        self.bytes_sent = 0
        self.last_merged: dict[str, int] = {}
        self.unconfirmed: dict[int, str] = {}
        self.excuses: set[int] = set()
        self.own_receipts: list[io.Receipt] = []

    def build_header(
        self, kind: str, t: float, about: RoundState, mass: float = 1.0, ranges: Ranges = ()
    ) -> MessageHeader:
        """Return the header of a message, with receiver and sequence number still unset.

        Args:
            about: the round that the message belongs to
            mass: see `SharedModel`
            ranges: the elements in the payload, by default the shared ones
        """
        twin = self._twin
        layout = twin.model.message_layout
        # A header must name some ranges even if no parameter is shared.
        ranges = ranges or twin.model.message_ranges or ((0, layout.size),)
        device_status = about.device_status
        if not about.role.sends_model:
            ranges = ()
            device_status = replace(device_status, quality=0.0)
        return MessageHeader(
            run=twin.settings.run,
            kind=kind,
            sender=twin.name,
            incarnation=twin.incarnation,
            receiver="",
            round=about.number,
            seq=0,
            codec=type(twin.settings.codecs[kind]).__name__,
            layout=layout.digest,
            ranges=ranges,
            samples=max(1, about.training_samples),
            # An attacker can raise the mass to the limit; beyond it, this twin would be refused.
            mass=min(float(mass), MAX_HEADER_NUMBER),
            degree=about.degree,
            closes=float(about.closes),
            last_merged=-1,
            sent_at=float(t),
            reply_to=-1,
            device_status=device_status,
        )

    def send(
        self, receiver: str, header: MessageHeader, payload: Bytes, patience: float = math.inf
    ) -> int:
        """Send a message with the next sequence number, and return the number of its receipt."""
        twin = self._twin
        self.seq += 1
        last_merged = self.last_merged.get(receiver, -1)
        header = replace(header, receiver=receiver, last_merged=last_merged, seq=self.seq)
        number = make_message_number(twin.incarnation, self.seq)
        carried = twin.attack_hooks.edit_header(header)
        if not twin.keys.has_public_keys(receiver):  # not a current member: report a loss
            self.own_receipts.append(io.Receipt(number, None))
        elif carried is None:  # report a delivery, so that a silent attacker stays in step
            self.own_receipts.append(io.Receipt(number, header.sent_at))
        else:
            send = twin.endpoint.send(header, payload, patience, carried)
            self.bytes_sent += send.message.size
            if current := twin.current_round:  # an exchange may reply after the last round
                current.bytes_sent += send.message.size
            twin.emit(send)
        return number

    def send_update(
        self,
        t: float,
        receivers: tuple[str, ...],
        payload: Bytes,
        mass: float,
        relayed: Mapping[str, float] | None,
    ) -> MessageHeader:
        """Send this round's message; see `Twin.send_update`."""
        twin = self._twin
        attendance = twin.absence.attendance
        payload = twin.settings.protect_payload(payload)
        header = self.build_header("update", t, twin.get_round(), mass)
        degree = 0 if attendance.is_alone else header.degree
        header = replace(header, reply_to=attendance.current_cloud_reply, degree=degree)
        for receiver in twin.peers.offer(receivers, header, payload):
            if relayed:
                twin.emit(
                    events.UpdatesRelayed(
                        t=t, twin=twin.name, to=receiver, round=header.round, weights=relayed
                    )
                )
            self.unconfirmed[self.send(receiver, header, payload)] = receiver
        return header

    def upload(self, t: float, wait: float) -> None:
        """Send the model to the cloud, whose reply is then awaited for `wait` seconds."""
        twin = self._twin
        settings = twin.settings
        current = twin.get_round()
        payload = NO_PAYLOAD
        if twin.exchange.prepare_upload() and current.role.sends_model:
            vector = twin.attack_hooks.forge_outgoing_model(twin.shared_model.vector)
            payload = settings.protect_payload(settings.codecs["upload"].encode(vector))
        header = self.build_header("upload", t, current)
        closes = max(header.closes, header.sent_at)  # the partners' receipts may have come after it
        header = replace(header, closes=closes, reply_to=twin.absence.attendance.cloud_reply)
        current.upload_number = self.send(CLOUD, header, payload, patience=wait)
        self.unconfirmed[current.upload_number] = CLOUD
        # Set the deadline now, because the reply may arrive before the receipt.
        if (
            settings.cloud
            and settings.cloud.is_asynchronous
            and settings.is_last_upload(header.round)
        ):
            wait *= settings.rounds  # the reply comes when the slowest twin has finished
        current.cloud_deadline = t + current.head_start + wait

    def record_merged(self, updates: Iterable[WeightedUpdate]) -> None:
        """Note the rounds of the updates that are merged, to tell their senders."""
        self.last_merged.update({update.sender: update.round for update in updates})

    def excuse_skipped_rounds(self, t: float) -> None:
        """Send a header for each round that the twin has skipped, to those who may wait for it.

        Otherwise they would wait until their deadline, and then skip a round in turn. The headers
        leave after training, because a simulation relies on no message being sent earlier.
        """
        twin = self._twin
        settings = twin.settings
        attendance = twin.absence.attendance
        start = attendance.first_unsent_round
        stop = twin.get_round().number
        attendance.first_unsent_round = stop + 1
        if twin.exchange.handles_roles or not settings.pace.lockstep:
            return
        closes = settings.pace.closing_time(t, all_received=False)
        # Partners that are further back than one round per twin must skip anyway.
        for number in range(max(start, stop - len(settings.everyone)), stop):
            receivers, _, directed = twin.peers.find_partners(number)
            skipped = RoundState(
                number, len(receivers), directed, closes=closes, cause=Cause.BEHIND
            )
            header = self.build_header("update", t, skipped, 0.0)
            header = replace(header, reply_to=attendance.current_cloud_reply)
            finished = find_peers_past_round(twin.mailbox.waiting, number, t)
            waiting = tuple(sorted({*receivers} - finished))
            for receiver in twin.peers.offer(waiting, header, NO_PAYLOAD):
                self.excuses.add(self.send(receiver, header, NO_PAYLOAD))
