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
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.transport.messages import CHOICE, ROUND_KINDS, MessageHeader, PlainMessage
from p2pftl.twin.transport.round_proofs import RoundProof, RoundProofs
from p2pftl.twin.transport.wire_format import measure_header


class Endpoint:
    """Network endpoint of a participant: addresses outgoing messages, and checks incoming ones.

    Every message passes through here, so no protocol can use a link that the topology lacks.

    In events and on simulated links, a message's size is its header plus its payload. The overhead
    of signatures, encryption, TCP and TLS is excluded, so results do not depend on it.

    Attributes:
        proofs: evidence of the rounds that twins have reached
    """

    def __init__(self, name: str, settings: ProtocolSettings, topology: Topology) -> None:
        self.name = name
        self.settings = settings
        self.topology = topology
        self.proofs = RoundProofs(settings.required_round_confirmations)

    def send(
        self,
        header: MessageHeader,
        payload: npt.NDArray[np.uint8],
        patience: float = math.inf,
        forged: MessageHeader | None = None,
    ) -> Send:
        """Return the request to send a message with the witnesses of this participant's round.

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
        carried = forged or header
        witnesses = self.proofs.find_supporting_proofs(self.name)
        self._add_proof(RoundProof(self.name, max(carried.round, 0)))
        size = measure_header(carried) + payload.nbytes
        number = make_message_number(header.incarnation, header.seq)
        return Send(header, PlainMessage(carried, payload, size, witnesses), number, patience)

    def receive(
        self,
        mailbox: Mailbox,
        received: Received,
        t: float,
        check: Callable[[ReceivedUpdate], None],
        round: int,
    ) -> tuple[MessageReceived | MessageRefused, ReceivedUpdate | None]:
        """Decode and check a message; the update is None if it is refused.

        The times in the update's header are those of the receiver's clock.

        Args:
            t: time of arrival, s
            check: raises MessageError for an update that the receiver cannot use
            round: round of the receiver
        """
        sender = received.sender
        message = received.message
        try:
            if isinstance(message, MessageError):
                raise message
            header = message.header
            self._add_proof(message.proof or RoundProof(sender, header.round))
            update = mailbox.validate_and_decode(message, sender, t)
            # Neighbours' own messages supply one witness. Further witnesses have to be forwarded.
            if header.kind != "update" or header.round > round or self.proofs.witnesses > 1:
                self._add_witnesses(message)
            check_header_plausible(update, self.settings, self.topology, self.proofs)
            update = _convert_times(update, received.sent_at)
            if header.kind in ROUND_KINDS:
                mailbox.reject_duplicate_update(update)
            check(update)
        except MessageError as error:
            return MessageRefused(
                t=t, twin=self.name, sender=sender, round=round, code=error.code,
                reason=error.problem,
            ), None  # fmt: skip
        return MessageReceived(
            t=t, twin=self.name, sender=sender, round=header.round, bytes=message.size,
            staleness=t - update.header.sent_at, is_choice=header.kind == CHOICE,
        ), update  # fmt: skip

    def _add_proof(self, proof: RoundProof) -> None:
        if proof.signer in self.settings.twins:  # the cloud has no rounds of its own
            self.proofs.add_if_new(proof)

    def _add_witnesses(self, message: PlainMessage) -> None:
        """Store the proofs of other twins' rounds, or raise E423 if a needed one is forged."""
        if any(map(self.proofs.is_new, message.false_witnesses)):
            raise MessageError(
                codes.INVALID_ROUND, "the signature that confirms the sender's round is forged"
            )
        for proof in message.witnesses:
            self.proofs.add_if_new(proof)


def _convert_times(update: ReceivedUpdate, sent_at: float) -> ReceivedUpdate:
    """Convert a received update's timestamps from the sender's clock to the receiver's."""
    header = update.header
    offset = sent_at - update.header.sent_at
    if not offset:
        return update
    header = replace(header, sent_at=sent_at, closes=sent_at + (header.closes - header.sent_at))
    return replace(update, header=header)
