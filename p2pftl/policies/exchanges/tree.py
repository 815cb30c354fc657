"""The exchange policy that computes the exact FedAvg mean over a spanning tree.

This module declares the policy's requirements and cost. `tree_sweep.py` explains and implements the
protocol, and gives the references. With secure aggregation, the policy uses
`p2pftl.twin.secure_aggregation.tree` instead.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import networkx as nx

from p2pftl.core.errors import TopologyError
from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.codecs import Dense
from p2pftl.policies.exchanges.tree_parts import (
    KINDS,
    TreeCodec,
    measure_hops_from_centre,
    rank_root_candidates,
)
from p2pftl.policies.exchanges.tree_sweep import TreeExchange
from p2pftl.policies.mixing import Metropolis
from p2pftl.policies.partners import AllNeighbours, NoPartners
from p2pftl.topology.graph import Graph
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.exchange_policy import ExchangeCost, ExchangePolicy
from p2pftl.twin.interfaces import Codec
from p2pftl.twin.secure_aggregation.model_mean import ModelSummand
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange


def _is_static(policy: Any) -> bool:
    try:
        topology = policy.build(0)
    except TopologyError:  # reported where the graph is built with the seed of the run
        return True
    return bool(topology.static)


@dataclass(frozen=True)
class SpanningTree(ExchangePolicy):
    """Give all twins that can reach each other the mean that a FedAvg server would compute.

    The twins build a spanning tree in each round, around the most central one that is present.
    """

    requires: ClassVar[tuple[Requires, ...]] = (
        Requires(
            "pace",
            lambda pace: pace.lockstep,
            "a spanning tree needs twins to reply in the same round, but this pace never waits",
            "use pace: synchronous, or method: gossip with training.drift_correction: 0.5",
        ),
        Requires(
            "cloud", None, "a spanning tree computes the mean itself and does not use a cloud"
        ),
        Requires("aggregator", WeightedMean(), "a tree computes only the mean", "leave it out"),
        Requires("mixing", Metropolis(), "a tree weights twins by their samples", "leave it out"),
        Requires("codec", Dense(), "a tree would add a codec's error at each hop", "leave it out"),
        Requires(
            "partners",
            lambda partners: isinstance(partners, AllNeighbours | NoPartners),
            "a tree is built from all edges, and sends models over the fewest already",
            "use partners: all",
        ),
        Requires(
            "topology",
            _is_static,
            "a tree needs the same edges in every round",
            "use a static topology, such as ring or exponential",
        ),
        Requires(
            "knowledge",
            lambda knowledge: knowledge is None or has_extra_parameters(knowledge),
            "distillation learns from each neighbour's model, but a tree carries means",
            "use knowledge: null, lda or regmean",
        ),
        Requires(
            "attacks",
            lambda attacks: not any(scripted.attack.rushes for scripted in attacks),
            "this attack reads its neighbours' models, but a tree carries means",
            "use another attack, or method: gossip",
        ),
    )
    is_exact_mean: ClassVar[bool] = True
    has_secure_sum: ClassVar[bool] = True
    needs_both_directions: ClassVar[bool] = True
    filters_updates: ClassVar[bool] = False
    under_attack: ClassVar[str] = (
        "nothing protects a tree: no update filter acts, and a relay can forge the mean of all"
        " twins behind it"
    )

    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        return dict.fromkeys(("update", *KINDS), TreeCodec())

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> Exchange[Any]:
        if twin.settings.secure_aggregation:
            return TreeSum(twin, ModelSummand(twin), rank_root_candidates(twin.topology.graph()))
        return TreeExchange(twin)

    def predict_cost(self, graph: Graph, rounds: int, payload_bytes: int) -> ExchangeCost:
        """Predict the traffic, excluding the heartbeats that twins send during long waits."""
        branches = len(graph) - nx.number_connected_components(graph)
        depth = max(measure_hops_from_centre(graph).values())
        return ExchangeCost(
            full_messages=2 * branches * rounds,
            small_messages=(4 * graph.number_of_edges() - branches) * rounds,
            hops=2 * depth * rounds,
            small_hops=(depth + 2) * rounds,
            description=f"the exact mean, up and down a spanning tree of depth {depth}",
        )

    def predict_transfer_time(self, network: SimulatedNetwork, size: int) -> float:
        """Add the slowest path up the tree to the slowest path down, on which siblings queue."""
        graph = network.topology.union_graph()
        ranks = rank_root_candidates(graph)
        up: dict[str, float] = {}
        down: dict[str, float] = {}
        for parent in sorted(ranks, key=ranks.__getitem__):
            up.setdefault(parent, 0.0)
            down.setdefault(parent, 0.0)
            children = sorted(name for name in graph[parent] if name not in down)
            for child, seconds in network.predict_departures(parent, children, size).items():
                down[child] = down[parent] + seconds
                up[child] = up[parent] + network.predict_departures(child, [parent], size)[parent]
        return max(up.values()) + max(down.values())
