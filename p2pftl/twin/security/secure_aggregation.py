"""Define the section `secure_aggregation` of a scenario."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

from annotated_types import Ge

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Component, Conflict

_METHODS = "gossip_lda, gossip_exact or fedavg"


@dataclass(frozen=True)
class SecureAggregation(Component):
    """Reveal only the sum of the sites' values (docs/concepts/secure-sum.md).

    It works with gossip_lda, gossip_exact and fedavg. A sum alone is not private: add `privacy`.

    Attributes:
        k: minimum number of sites in a sum. In the simulator, each twin is a site. With only 2,
            each site can recover the other's value by subtracting its own.
    """

    k: Annotated[int, Ge(2)] = 3

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the scenario settings that are incompatible with secure aggregation."""
        if scenario.pooled or not scenario.exchanges_models:
            return
        yield from _check_method(scenario)
        if not scenario.codec.exact:
            problem = "a secure sum sends every value in 64 bits, so a codec has no effect"
            yield Conflict("codec", problem)
        if not scenario.pace.lockstep:
            problem = "a secure sum needs twins to reply in one round, but this pace never waits"
            yield Conflict("pace", problem, "use pace: synchronous")
        if any(scripted.attack.rushes for scripted in scenario.attacks):
            problem = "this attack reads other twins' models, which a secure sum hides"
            yield Conflict("attacks", problem, "use another attack")
        yield from self._check_topology(scenario)

    def _check_topology(self, scenario: Any) -> Iterator[Conflict]:
        import networkx as nx

        try:
            topology = scenario.build_topology()
        except TopologyError:  # reported where the run builds it
            return
        reachable = len(topology.names)
        if scenario.uses_gossip and not topology.static:
            problem = "a secure sum needs the same edges in every round"
            yield Conflict("topology", problem, "use a static topology such as ring or exponential")
            return
        if scenario.uses_gossip:
            reachable = min(map(len, nx.connected_components(topology.union_graph())))
        leaves_site_out = scenario.data.folds == "sites"
        if leaves_site_out:
            reachable -= 1
        if reachable < self.k:
            problem = f"a sum needs {self.k} sites, but only {reachable} can reach each other"
            if leaves_site_out:
                problem += " when one is left out"
            fix = "add twins or edges, or lower secure_aggregation.k"
            yield Conflict("secure_aggregation.k", problem, fix, codes.INVALID_SECURE_GROUP)


def _check_method(scenario: Any) -> Iterator[Conflict]:
    exchange = scenario.exchange
    knowledge = scenario.knowledge
    cloud = scenario.cloud
    if scenario.uses_gossip and not (exchange and exchange.has_secure_sum):
        problem = "this method merges the neighbours' individual models, which a secure sum hides"
        yield Conflict("secure_aggregation", problem, f"use method: {_METHODS}")
    elif cloud and not vars(type(cloud.coordinator)).get("needs_only_mean"):
        name = get_policy_name(cloud.coordinator)
        problem = f"{name} needs each twin's model, which a secure sum hides"
        yield Conflict("cloud", problem, "use fedavg, fedavgm or fedadam")
    elif knowledge and knowledge.has_closed_form_head and not scenario.sends_statistics_once:
        problem = (
            "the same class statistics would enter several sums, whose difference reveals a site"
        )
        yield Conflict("knowledge", problem, "use method: gossip_lda, or knowledge: null")
