"""Send and receive messages, for twins and the cloud alike."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from p2pftl import codes
from p2pftl.errors import MessageError
from p2pftl.events import MessageReceived, MessageRefused, MessageSent
from p2pftl.protocol.event_queue import CachedPayloadHash, Envelope
from p2pftl.protocol.message_checks import check_claims
from p2pftl.protocol.messaging import number_message
from p2pftl.protocol.security.keys import ParticipantKeys
from p2pftl.protocol.security.signing import MessageSigner
from p2pftl.protocol.settings import ProtocolSettings
from p2pftl.protocol.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.protocol.transport.messages import SECURE_KINDS, Message, MessageHeader
from p2pftl.world.world import World


class Endpoint:
    """Network endpoint of a participant: signs outgoing messages and verifies incoming ones.

    The size of a message, in events and on a simulated link, is that of its head and its payload.
    Signature and encryption do not count, as TCP and TLS do not; so no result depends on them.
    """

    def __init__(self, keys: ParticipantKeys, settings: ProtocolSettings, world: World) -> None:
        self.name, self.settings, self.world = keys.name, settings, world
        self.signer = MessageSigner(keys, settings.twins, settings.witnesses)

    def send(
        self,
        header: MessageHeader,
        payload: npt.NDArray[np.uint8],
        patience: float = math.inf,
        forged: MessageHeader | None = None,
    ) -> tuple[MessageSent, Envelope | None]:
        """Sign one message and send it at `header.sent_at`; the message is None if it is lost.

        It is signed with this participant's key and takes this participant's link, whatever
        `header.sender` says. The random draws of a transmission depend only on sender, receiver,
        round and incarnation. So another neighbour, or a cloud, does not change the other
        transmissions.

        Args:
            header: complete header
            payload: encoded values, which must not be changed afterwards
            patience: virtual seconds after which the sender gives up, if the link does not earlier
            forged: header that an attacker puts into the message instead; the link is that of
                `header`
        """
        message, receiver = self.signer.sign(forged or header, payload), header.receiver
        size = len(message.head) + message.payload.nbytes
        draw = header.incarnation
        if header.kind in SECURE_KINDS:  # there are several in a round, each with its own luck
            draw = number_message(header.incarnation, header.seq)
        transit = self.world.simulate_transmission(
            self.name, receiver, header.sent_at, size, header.round, draw, patience
        )
        sent = MessageSent(
            t=header.sent_at, twin=self.name, to=receiver, round=header.round, bytes=size,
            arrives=transit.arrives, lost=transit.lost, copies=transit.copies,
        )  # fmt: skip
        if transit.arrives is None:
            return sent, None
        arrival_times: tuple[float, ...] = (transit.arrives,)
        if transit.duplicate_arrives is not None:
            arrival_times += (transit.duplicate_arrives,)
        if self.settings.encrypt:
            message = self.signer.cipher.encrypt(message, receiver)
        return sent, Envelope(
            self.name,
            receiver,
            arrival_times,
            number_message(header.incarnation, header.seq),
            message.head,
            message.payload,
            CachedPayloadHash(weakref.ref(payload), header.sha256),
            message.signature,
        )

    def receive(
        self,
        mailbox: Mailbox,
        envelope: Envelope,
        t: float,
        check: Callable[[ReceivedUpdate], None],
        round: int,
    ) -> tuple[MessageReceived | MessageRefused, ReceivedUpdate | None]:
        """Verify, decode and check a message; the update is None if it is refused.

        Args:
            t: time of arrival, virtual s
            check: raises MessageError for an update that the receiver cannot use
            round: round of the receiver
        """
        sender = envelope.sender
        try:
            message, signed_round = self._open_envelope(envelope)
            update = mailbox.accept(
                message.head, message.payload.data, t, envelope.payload_hash, sender
            )
            header = update.header
            if header.round != signed_round:
                raise MessageError(
                    codes.INVALID_ROUND, "signed for another round than its header names"
                )
            # One witness is found among the neighbours; more must be passed on from further away.
            if header.kind != "update" or header.round > round or self.settings.witnesses > 1:
                self.signer.verify_witnesses(message)
            check_claims(update, self.settings, self.world.topology, self.signer.proofs)
            if header.kind not in SECURE_KINDS:
                mailbox.check_first_of_round(update)
            check(update)
        except MessageError as error:
            return MessageRefused(
                t=t, twin=self.name, sender=sender, round=round, code=error.code,
                reason=error.problem,
            ), None  # fmt: skip
        size = len(message.head) + message.payload.nbytes
        return MessageReceived(
            t=t, twin=self.name, sender=sender, round=header.round, bytes=size,
            staleness=t - header.sent_at,
        ), update  # fmt: skip

    def _open_envelope(self, envelope: Envelope) -> tuple[Message, int]:
        """Return the message in an envelope, and the round that its sender signed it for."""
        assert envelope.payload is not None
        if envelope.sender == self.name or envelope.sender not in self.settings.peers:
            raise MessageError(codes.UNKNOWN_SENDER, "sender is not a peer")
        message = Message(envelope.head, envelope.payload, envelope.signature)
        message = self.signer.cipher.open(message, envelope.sender)
        return message, self.signer.verify(message, envelope.sender)
