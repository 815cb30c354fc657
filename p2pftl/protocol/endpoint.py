"""Sending and receiving of frames, the same for twins and the cloud."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from p2pftl import codes
from p2pftl.errors import FrameError
from p2pftl.events import FrameHeard, FrameRefused, FrameSent
from p2pftl.protocol.event_queue import CachedPayloadHash, Message
from p2pftl.protocol.message_checks import check_claims
from p2pftl.protocol.messaging import number_frame
from p2pftl.protocol.security.keys import ParticipantKeys
from p2pftl.protocol.security.signing import FrameSigner
from p2pftl.protocol.settings import ProtocolSettings
from p2pftl.protocol.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.protocol.transport.messages import MASK_KINDS, Frame, FrameHeader
from p2pftl.world.world import World


class Endpoint:
    """A participant's end of all its links: every frame is signed here, and verified here.

    The size of a frame, in events and on a simulated link, is that of its head and its payload.
    Signature and seal do not count, as TCP and TLS do not; so no result depends on them.

    Args:
        keys: keys of the participant
        settings: protocol settings of the run
        world: simulates the links
    """

    def __init__(self, keys: ParticipantKeys, settings: ProtocolSettings, world: World) -> None:
        self.name, self.settings, self.world = keys.name, settings, world
        self.signer = FrameSigner(keys, settings.twins, settings.witnesses)

    def send(
        self,
        header: FrameHeader,
        payload: npt.NDArray[np.uint8],
        patience: float = math.inf,
        forged: FrameHeader | None = None,
    ) -> tuple[FrameSent, Message | None]:
        """Sign one frame and send it at `header.sent_at`; the message is None if it is lost.

        It is signed with this participant's key and takes this participant's link, whatever
        `header.sender` says. The random draws of a transmission depend only on sender, receiver,
        round and incarnation. So another neighbour, or a cloud, does not change the other
        transmissions.

        Args:
            header: complete header
            payload: encoded values, which must not be changed afterwards
            patience: virtual seconds after which the sender gives up, if the link does not earlier
            forged: header that a liar puts into the frame instead; the link is that of `header`
        """
        frame, receiver = self.signer.sign(forged or header, payload), header.receiver
        size = len(frame.head) + frame.payload.nbytes
        draw = header.incarnation
        if header.kind in MASK_KINDS:  # there are several in a round, each with its own luck
            draw = number_frame(header.incarnation, header.seq)
        transit = self.world.simulate_transmission(
            self.name, receiver, header.sent_at, size, header.round, draw, patience
        )
        sent = FrameSent(
            t=header.sent_at, twin=self.name, to=receiver, round=header.round, bytes=size,
            arrives=transit.arrives, lost=transit.lost, copies=transit.copies,
        )  # fmt: skip
        if transit.arrives is None:
            return sent, None
        arrival_times: tuple[float, ...] = (transit.arrives,)
        if transit.duplicate_arrives is not None:
            arrival_times += (transit.duplicate_arrives,)
        if self.settings.seal:
            frame = self.signer.sealer.seal(frame, receiver)
        return sent, Message(
            self.name,
            receiver,
            arrival_times,
            number_frame(header.incarnation, header.seq),
            frame.head,
            frame.payload,
            CachedPayloadHash(weakref.ref(payload), header.sha256),
            frame.signature,
        )

    def receive(
        self,
        mailbox: Mailbox,
        message: Message,
        t: float,
        check: Callable[[ReceivedUpdate], None],
        round: int,
    ) -> tuple[FrameHeard | FrameRefused, ReceivedUpdate | None]:
        """Verify, decode and check a message; the update is None if it is refused.

        Args:
            mailbox: mailbox of the receiver
            message: the frame that arrived
            t: time of arrival, virtual s
            check: raises FrameError for an update that the receiver cannot use
            round: round of the receiver
        """
        sender = message.sender
        try:
            frame, signed_round = self._open_message(message)
            update = mailbox.accept(frame.head, frame.payload.data, t, message.payload_hash, sender)
            header = update.header
            if header.round != signed_round:
                raise FrameError(
                    codes.INVALID_ROUND, "signed for another round than its header names"
                )
            # One witness is found among the neighbours; more must be passed on from further away.
            if header.kind != "update" or header.round > round or self.settings.witnesses > 1:
                self.signer.verify_witnesses(frame)
            check_claims(update, self.settings, self.world.topology, self.signer.proofs)
            if header.kind not in MASK_KINDS:
                mailbox.check_first_of_round(update)
            check(update)
        except FrameError as error:
            return FrameRefused(
                t=t, twin=self.name, sender=sender, round=round, code=error.code,
                reason=error.problem,
            ), None  # fmt: skip
        size = len(frame.head) + frame.payload.nbytes
        return FrameHeard(
            t=t, twin=self.name, sender=sender, round=header.round, bytes=size,
            staleness=t - header.sent_at,
        ), update  # fmt: skip

    def _open_message(self, message: Message) -> tuple[Frame, int]:
        """Return the frame in a message, and the round that the link's other end signed it for."""
        assert message.payload is not None
        if message.sender == self.name or message.sender not in self.settings.peers:
            raise FrameError(codes.UNKNOWN_SENDER, "sender is not a peer")
        frame = Frame(message.head, message.payload, message.signature)
        frame = self.signer.sealer.open(frame, message.sender)
        return frame, self.signer.verify(frame, message.sender)
