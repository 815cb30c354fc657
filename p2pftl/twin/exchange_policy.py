"""Interface of the policies that replace plain gossip with another communication protocol."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.plugins.requirements import Component
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.interfaces import Codec
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

if TYPE_CHECKING:
    import networkx as nx


@dataclass(frozen=True)
class ExchangeCost:
    """Predicted cost of an exchange over a whole run, without faults.

    Attributes:
        full_messages: number of messages that carry the shared parameters
        hops: number of full messages that must be sent sequentially
        description: a short description of the data that twins send and store
        small_hops: number of small messages that must be sent sequentially
    """

    full_messages: float
    small_messages: float
    hops: float
    description: str
    notes: tuple[str, ...] = ()
    small_hops: float = 0.0


class ExchangePolicy(Component, ABC):
    """Base class of communication protocols, which can carry values beyond a twin's neighbours.

    An exchange policy replaces neighbour averaging with a protocol that defines its own messages.

    Entry-point group: `p2pftl.exchange`.

    Attributes:
        filters_updates: whether the setting `update_filter` applies to this protocol
        is_exact_mean: True if each round ends with the mean of all twins that are present
        has_secure_sum: True if `build` returns a secure sum when the twin's settings ask for one
        secure_values_per_twin: number of values by which each twin lengthens that secure sum
        needs_both_directions: True if a twin replies to those that send to it. A topology with
            one-way edges is then refused. Sending against an edge is an error in any case.
        releases_once: True if the protocol sends each patient's statistics once, and no model
        under_attack: note that the plan shows if the scenario has attacks
        disclosure: describes the information that messages reveal without differential privacy or
            secure aggregation. Sites see this text when asked for consent.

    Examples:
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
    secure_values_per_twin: ClassVar[int] = 0
    needs_both_directions: ClassVar[bool] = False
    releases_once: ClassVar[bool] = False
    under_attack: ClassVar[str] = ""
    disclosure: ClassVar[str] = ""

    @abstractmethod
    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        """Map each message kind, including "update", to a codec, given the scenario's `codec`."""
        ...

    @abstractmethod
    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> Exchange[Any]:
        """Create the `Exchange` that runs this protocol for one twin.

        Args:
            round_trip: returns the maximum round-trip time of a small message to a twin, in seconds
        """
        ...

    @abstractmethod
    def predict_cost(self, graph: nx.Graph[str], rounds: int, payload_bytes: int) -> ExchangeCost:
        """Predict the cost of `rounds` exchanges of `payload_bytes` bytes on `graph`."""
        ...

    def predict_transfer_time(self, network: SimulatedNetwork, size: int) -> float:
        """Predict the seconds that one exchange of `size`-byte messages takes, without latency.

        By default, every twin is assumed to send to all its neighbours in each hop.
        """
        graph = network.topology.union_graph()
        departures = (network.predict_departures(name, [*graph[name]], size) for name in graph)
        longest = max(max(times.values(), default=0.0) for times in departures)
        return self.predict_cost(graph, 1, size).hops * longest
