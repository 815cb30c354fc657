"""Validate the claims of a signed header against the receiver's knowledge of the run."""

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import FROM_CLOUD, TO_CLOUD, MessageHeader
from p2pftl.twin.transport.round_proofs import RoundProofs


def check_header_plausible(
    update: ReceivedUpdate, settings: ProtocolSettings, topology: Topology, proofs: RoundProofs
) -> None:
    """Reject a message whose header could not have come from an honest sender.

    Args:
        update: a received update, upload or cloud reply
        proofs: the receiver's signed evidence of the rounds that twins have reached

    Raises:
        MessageError: E421 if the sender may not send this kind, E422 if it is not a neighbour, E423
            if the round is impossible, E425 if the deadline or degree is impossible
    """
    header = update.header
    _check_role(header)
    if header.sender == CLOUD:
        if settings.pace.lockstep and header.reached_round > proofs.highest_claimed_round:
            raise MessageError(
                codes.INVALID_ROUND, "the cloud's reply names a round that no twin has reached"
            )
        return
    if header.closes < header.sent_at or header.degree >= len(settings.everyone):
        raise MessageError(
            codes.IMPLAUSIBLE_HEADER,
            "the message header has an impossible deadline or number of partners",
        )
    is_beyond_end = header.round >= settings.rounds
    # Only the cloud knows the end for sure: a twin may have been told to stop early.
    if is_beyond_end and header.kind == "upload":
        raise MessageError(
            codes.INVALID_ROUND,
            "the model uploaded to the cloud is for a round beyond the end of the run",
        )
    is_neighbour = topology.has_link(header.sender, header.receiver, header.round)
    if header.kind == "update" and not is_beyond_end:
        is_neighbour = header.sender in topology.in_neighbours(header.receiver, header.round)
    if not is_neighbour:
        raise MessageError(
            codes.NOT_A_NEIGHBOUR, "the sender is not a neighbour in the message's round"
        )


def _check_role(header: MessageHeader) -> None:
    if (header.kind in FROM_CLOUD) != (header.sender == CLOUD):
        raise MessageError(
            codes.FORBIDDEN_MESSAGE_KIND,
            "only the cloud may send replies to uploads, and it may send nothing else",
        )
    if (header.kind in TO_CLOUD) != (header.receiver == CLOUD):
        raise MessageError(
            codes.FORBIDDEN_MESSAGE_KIND,
            "only the cloud may receive uploads, and it may receive nothing else",
        )


def find_round_limit(proofs: RoundProofs, twins: int, number: int, *, in_step: bool) -> int:
    """Return the latest round to which a twin may safely skip.

    The limit is the round confirmed by witnesses, so up to `proofs.witnesses` attackers cannot
    raise it. An honest sender may be one round ahead of its witnesses. A twin allows that extra
    round only if it has other evidence of being behind.

    Args:
        twins: number of twins. With only two there is no witness, so each trusts the other.
        number: round that the twin would be in otherwise
        in_step: whether the twin has missed none of its other partners
    """
    if twins <= 2:
        return proofs.highest_claimed_round
    is_behind = proofs.highest_confirmed_round > number or not in_step
    return max(number, proofs.highest_confirmed_round + is_behind)
