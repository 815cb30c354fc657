"""Validate the claims of a signed header against the receiver's knowledge of the run."""

from __future__ import annotations

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import FROM_CLOUD, TO_CLOUD, MessageHeader
from p2pftl.twin.transport.round_proofs import RoundProofs


def check_claims(
    update: ReceivedUpdate, settings: ProtocolSettings, topology: Topology, proofs: RoundProofs
) -> None:
    """Check that a header says nothing that an honest sender cannot say.

    Args:
        update: received update, upload or answer
        proofs: how far the twins have come, as far as the receiver knows

    Raises:
        MessageError: E421 a kind that the sender may not send, E422 not a neighbour, E423 a round
            that cannot be, E425 times or a degree that cannot be
    """
    header = update.header
    _check_role(header)
    if header.sender == CLOUD:
        if settings.pace.lockstep and header.last_merged > proofs.highest:
            raise MessageError(
                codes.INVALID_ROUND, "the cloud names a round that no twin has reached"
            )
        return
    if header.closes < header.sent_at or header.degree >= len(settings.everyone):
        raise MessageError(codes.IMPLAUSIBLE_HEADER, "an impossible deadline or number of partners")
    if header.round >= settings.rounds:
        # Only the cloud knows this for sure: a twin may have been told to stop early.
        if header.kind == "upload":
            raise MessageError(codes.INVALID_ROUND, "a round after the last one")
    elif header.kind == "update" and header.sender not in topology.in_neighbours(
        header.receiver, header.round
    ):
        raise MessageError(codes.NOT_A_NEIGHBOUR, "its sender is not a neighbour in that round")


def _check_role(header: MessageHeader) -> None:
    if (header.kind in FROM_CLOUD) != (header.sender == CLOUD):
        raise MessageError(
            codes.FORBIDDEN_MESSAGE_KIND, "only the cloud answers, and it does nothing else"
        )
    if (header.kind in TO_CLOUD) != (header.receiver == CLOUD):
        raise MessageError(
            codes.FORBIDDEN_MESSAGE_KIND, "uploads are for the cloud, and nothing else is"
        )


def find_round_limit(proofs: RoundProofs, twins: int, number: int, *, in_step: bool) -> int:
    """Return the latest round that a twin may join: `proofs.witnesses` attackers cannot raise it.

    It is the confirmed round. An honest sender may be one round ahead of its witnesses; that is
    believed only by a twin that has another reason to think that it is behind.

    Args:
        twins: number of twins; of two, each must believe the other
        number: round that the twin would be in otherwise
        in_step: whether the twin has missed none of its other partners
    """
    if twins <= 2:
        return proofs.highest
    is_behind = proofs.confirmed > number or not in_step
    return max(number, proofs.confirmed + is_behind)
