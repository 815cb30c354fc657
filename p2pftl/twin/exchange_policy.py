"""Interface of the policies that give a twin another exchange."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.plugins.requirements import Component
from p2pftl.twin.interfaces import Codec
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

if TYPE_CHECKING:
    import networkx as nx


@dataclass(frozen=True)
class ExchangeCost:
    """Predicted cost of an exchange over a whole run, without faults.

    Attributes:
        full_messages: messages that carry the shared elements
        hops: full messages that are sent one after the other
        description: what travels and what a twin keeps, in a few words
        small_hops: small messages that are sent one after the other
    """

    full_messages: float
    small_messages: float
    hops: float
    description: str
    notes: tuple[str, ...] = ()
    small_hops: float = 0.0


class ExchangePolicy(Component, ABC):
    """Base class of communication protocols, which can carry values beyond a twin's neighbours.

    It replaces the merge of the neighbours' models by a protocol with messages of its own. Entry-
    point group: `p2pftl.exchange`.

    Attributes:
        filters_updates: False if `update_filter` has no effect on it
        is_exact_mean: True if each round ends with the mean of all twins that are present
        has_secure_sum: True if `build` returns a secure sum when the twin's settings ask for one
        releases_once: True if it sends no model, but the statistics of each patient once
        under_attack: note that the plan shows if the scenario has attacks
        disclosure: what its messages reveal without noise and secure sum, for a site's consent

    Example:
        >>> from dataclasses import dataclass
        >>> import networkx as nx
        >>> from p2pftl.policies import ExchangeCost, ExchangePolicy, PlainExchange
        >>> @dataclass(frozen=True)
        ... class OneHop(ExchangePolicy):
        ...     def list_codecs(self, codec):
        ...         return {"update": codec}
        ...     def build(self, twin, round_trip):
        ...         return PlainExchange(twin)  # or your own subclass of `Exchange`
        ...     def predict_cost(self, graph, rounds, payload_bytes):
        ...         messages = 2 * graph.number_of_edges() * rounds
        ...         return ExchangeCost(messages, 0, hops=rounds, description="plain gossip")
        >>> OneHop().predict_cost(nx.cycle_graph(4), rounds=10, payload_bytes=1000).full_messages
        80
    """

    filters_updates: ClassVar[bool] = True
    is_exact_mean: ClassVar[bool] = False
    has_secure_sum: ClassVar[bool] = False
    releases_once: ClassVar[bool] = False
    under_attack: ClassVar[str] = ""
    disclosure: ClassVar[str] = ""

    @abstractmethod
    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        """Return the codec of each kind of message, "update" among them, given the scenario's."""
        ...

    @abstractmethod
    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> Exchange[Any]:
        """Return the exchange of one twin.

        Args:
            round_trip: returns the longest time for a small message to a twin and back, s
        """
        ...

    @abstractmethod
    def predict_cost(self, graph: nx.Graph[str], rounds: int, payload_bytes: int) -> ExchangeCost:
        """Predict the cost of `rounds` exchanges of `payload_bytes` bytes on `graph`."""
        ...
