"""Predict how long it takes until every twin has one message of every other twin."""

from functools import lru_cache

import networkx as nx
import numpy as np
import numpy.typing as npt

from p2pftl.topology.graph import Graph
from p2pftl.topology.simulated_network import SimulatedNetwork


def predict_flooding_time(network: SimulatedNetwork, size: int) -> float:
    """Predict the seconds for flooding messages of `size` bytes, without latency.

    The messages spread along shortest paths, and each hop lasts as long as its busiest uplink or
    link. A twin fetches a message from the first neighbour that offers it. That can be any
    neighbour on a shortest path, so the message is counted for each of them.
    """
    graph = network.topology.union_graph()
    hops = _measure_hops(graph)
    seconds_by_hop = np.zeros(len(graph))
    for sender, own in hops.items():
        sent = np.zeros(len(graph))
        for receiver in graph[sender]:
            carried = size * np.bincount(own[hops[receiver] > own], minlength=len(graph))
            bandwidth = network.link(sender, receiver).bandwidth
            seconds_by_hop = np.maximum(seconds_by_hop, carried / bandwidth)
            sent += carried
        seconds_by_hop = np.maximum(seconds_by_hop, sent / network.find_uplink(sender))
    return float(seconds_by_hop.sum())


@lru_cache(maxsize=1)
def _measure_hops(graph: Graph) -> dict[str, npt.NDArray[np.int16]]:
    """Return each twin's distance from all twins, with 0 for those that it cannot reach."""
    return {
        name: np.array([lengths.get(other, 0) for other in graph], np.int16)
        for name, lengths in nx.all_pairs_shortest_path_length(graph)
    }
