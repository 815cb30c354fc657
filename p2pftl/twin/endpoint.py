"""Send and receive messages, for twins and the cloud alike."""

import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError, ScenarioError
from p2pftl.core.events import MessageReceived, MessageRefused
from p2pftl.topology.graph import Topology
from p2pftl.twin.io import Received, Send
from p2pftl.twin.message_checks import check_header_plausible
from p2pftl.twin.messaging import make_message_number
from p2pftl.twin.security.encryption import ENCRYPTED_MAGIC
from p2pftl.twin.security.keys import ParticipantKeys
from p2pftl.twin.security.signing import MessageSigner
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.transport.messages import ROUND_KINDS, Message, MessageHeader


class Endpoint:
    """Network endpoint of a participant: signs outgoing messages and verifies incoming ones.

    Every message passes through here, so no protocol can use a link that the topology lacks.

    In events and on simulated links, a message's size is its header plus its payload. The overhead
    of signatures, encryption, TCP and TLS is excluded, so results do not depend on it.
    """

    def __init__(
        self, keys: ParticipantKeys, settings: ProtocolSettings, topology: Topology
    ) -> None:
        self.name = keys.name
        self.keys = keys
        self.settings = settings
        self.topology = topology
        self.signer = MessageSigner(keys, settings.twins, settings.required_round_confirmations)

    def send(
        self,
        header: MessageHeader,
        payload: npt.NDArray[np.uint8],
        patience: float = math.inf,
        forged: MessageHeader | None = None,
    ) -> Send:
        """Sign a message with this participant's key, and encrypt it if encryption is enabled.

        Args:
            payload: encoded values, which must not be changed afterwards
            patience: see `Send`
            forged: header that an attacker puts into the message instead

        Raises:
            ScenarioError: E140 if no edge leads to the receiver
        """
        if not self.topology.has_link(self.name, header.receiver, header.round):
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"a policy sends a message ({header.kind}) from {self.name} to {header.receiver},"
                " but no edge leads that way",
                where="topology",
                fix="add the edge, or send only to neighbours. An exchange that replies to senders"
                " must set needs_both_directions = True",
            )
        message = self.signer.sign(forged or header, payload)
        number = make_message_number(header.incarnation, header.seq)
        size = len(message.head) + message.payload.nbytes
        if not self.settings.encrypt:
            return Send(header, message, number, size, patience, header.sha256)
        message = self.signer.cipher.encrypt(message, header.receiver)
        return Send(header, message, number, size, patience)

    def receive(
        self,
        mailbox: Mailbox,
        received: Received,
        t: float,
        check: Callable[[ReceivedUpdate], None],
        round: int,
    ) -> tuple[MessageReceived | MessageRefused, ReceivedUpdate | None]:
        """Verify, decode and check a message; the update is None if it is refused.

        The times in the update's header are those of the receiver's clock.

        Args:
            t: time of arrival, s
            check: raises MessageError for an update that the receiver cannot use
            round: round of the receiver
        """
        sender = received.sender
        try:
            message, signed_round = self._open(received)
            update = mailbox.validate_and_decode(
                message.head, message.payload.data, t, received.payload_hash, sender
            )
            header = update.header
            if header.round != signed_round:
                raise MessageError(
                    codes.INVALID_ROUND, "the message's signature and header state different rounds"
                )
            # Neighbours' own signatures supply one witness. Further witnesses have to be forwarded.
            if (
                header.kind != "update"
                or header.round > round
                or self.settings.required_round_confirmations > 1
            ):
                self.signer.verify_round_proofs(message)
            check_header_plausible(update, self.settings, self.topology, self.signer.proofs)
            update = _convert_times(update, received.sent_at)
            if header.kind in ROUND_KINDS:
                mailbox.reject_duplicate_update(update)
            check(update)
        except MessageError as error:
            return MessageRefused(
                t=t, twin=self.name, sender=sender, round=round, code=error.code,
                reason=error.problem,
            ), None  # fmt: skip
        size = len(message.head) + message.payload.nbytes
        return MessageReceived(
            t=t, twin=self.name, sender=sender, round=header.round, bytes=size,
            staleness=t - update.header.sent_at,
        ), update  # fmt: skip

    def _open(self, received: Received) -> tuple[Message, int]:
        """Return the decrypted message, and the round that its sender signed it for."""
        sender = received.sender
        message = received.message
        if (
            sender == self.name
            or sender not in self.settings.peers
            or not self.keys.has_public_keys(sender)
        ):
            raise MessageError(codes.UNKNOWN_SENDER, "the sender is not a peer in this run")
        if self.settings.encrypt and not message.head.startswith(ENCRYPTED_MAGIC):
            raise MessageError(codes.DECRYPTION_FAILED, "the message is not encrypted, but must be")
        message = self.signer.cipher.decrypt(message, sender)
        return message, self.signer.verify(message, sender)


def _convert_times(update: ReceivedUpdate, sent_at: float) -> ReceivedUpdate:
    """Convert a received update's timestamps from the sender's clock to the receiver's."""
    header = update.header
    offset = sent_at - update.header.sent_at
    if not offset:
        return update
    header = replace(header, sent_at=sent_at, closes=sent_at + (header.closes - header.sent_at))
    return replace(update, header=header)
