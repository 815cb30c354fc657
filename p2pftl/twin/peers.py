"""Decide with whom a twin exchanges models in a round, and at which weights."""

from collections.abc import Mapping, Set
from typing import TYPE_CHECKING

from p2pftl.twin import io
from p2pftl.twin.interfaces import Bytes, EdgeEnd, WeightedUpdate
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin


class Peers:
    """The part of a twin that knows its partners, in the simple form of `Partners` and `Mixing`.

    Every twin can compute the choices of the others, so nobody has to be told. `AskedPeers` is the
    form for a `Selection`.

    Attributes:
        replies_at_once: see `Exchange`
    """

    replies_at_once = False

    def __init__(self, twin: Twin) -> None:
        self._twin = twin

    @property
    def unreachable(self) -> Set[str]:
        """The neighbours that this round's choice does not reach by the deadline."""
        return frozenset()

    @property
    def is_cut_off(self) -> bool:
        """Whether the twin has neighbours, and all are `unreachable`."""
        return False

    @property
    def is_scoring(self) -> bool:
        """Whether the round has been merged, but the time for scoring models has not passed."""
        return False

    def start_round(self, t: float) -> None:
        """Run before the round's training."""

    def finish_training(self, t: float) -> None:
        """Run before the round's model is sent."""

    def find_partners(self, round: int) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
        """Return a round's receivers, its expected senders, and whether edges are directed.

        A twin that is not a current member is never expected to send. As a receiver it is treated
        as offline. See `find_round_partners`.
        """
        twin = self._twin
        receivers, senders, directed = find_round_partners(
            twin.topology, twin.settings, twin.name, round
        )
        return receivers, tuple(filter(twin.keys.has_public_keys, senders)), directed

    def offer(
        self, receivers: tuple[str, ...], header: MessageHeader, payload: Bytes
    ) -> tuple[str, ...]:
        """Return those of a round's receivers that get its message now."""
        return receivers

    def receive(self, t: float, update: ReceivedUpdate) -> bool:
        """Take note of a message, and return whether it needs no further handling."""
        return False

    def confirm(self, t: float, receipt: io.Receipt) -> bool:
        """Take the receipt of a message that this part has sent, or return False."""
        return False

    def get_weight(self, header: MessageHeader, own_degree: int, peer_degree: int) -> float:
        """Return the weight of the update with this header."""
        twin = self._twin
        current = twin.get_round()
        if twin.topology.weighted:
            return twin.topology.get_weight(header.sender, header.receiver, current.number)
        own_end = EdgeEnd(own_degree, current.device_status)
        return twin.settings.mixing.weight(own_end, EdgeEnd(peer_degree, header.device_status))

    def reweigh(self, t: float, updates: list[WeightedUpdate]) -> list[WeightedUpdate]:
        """Return the updates to merge, with their final weights."""
        return updates

    def divide_own_weight(self, updates: Mapping[str, WeightedUpdate]) -> dict[str, float]:
        """Return the weights, by sender, for a twin that gives up its own outdated model."""
        return dict.fromkeys(updates, 1 / len(updates))

    def finish_round(self, t: float, received: int, *, is_left_out: bool) -> None:
        """End the round after its merge; see `Twin.finish_round`."""
        self._twin.finish_round(t, received, is_left_out=is_left_out)

    def wake(self, t: float) -> None:
        """Handle a timer."""

    def save_state(self, *, is_lasting: bool) -> object:
        """Return the whole state for a checkpoint, or only the part that outlasts a crash."""
        return None

    def load_state(self, saved: object) -> None:
        """Continue with the result of `save_state`."""
