"""Test the incremental lookahead against Dijkstra's algorithm."""

import heapq
import math
from typing import Any

import numpy as np
import pytest

from p2pftl.simulation.lookahead import (
    IndexedHeap,
    LookaheadGraph,
    Reachability,
    SafeTimeTracker,
    compute_reachability,
)
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.links import Link, LinkOverride
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.topologies import Clusters, Complete, Epidemic, OnePeerExponential, Ring, Star
from tests.support.cases import keep_fast

Said = dict[str, tuple[float, float]]


def spelt_out(ways: Reachability) -> dict[str, list[tuple[str, float]]]:
    """Whom each participant can send to, one by one."""
    if ways.crowd_latency is None:
        links = {name: list(ways.links[name]) for name in ways.twins}
    else:
        links = {
            name: [(peer, ways.crowd_latency) for peer in ways.twins if peer != name]
            for name in ways.twins
        }
    if ways.cloud_latency is not None:
        for name in ways.twins:
            links[name].append((CLOUD, ways.cloud_latency))
        links[CLOUD] = [(name, ways.cloud_latency) for name in ways.twins]
    return links


def oracle(ways: Reachability, said: Said) -> dict[str, float]:
    """Safe times from scratch."""
    links = spelt_out(ways)
    safe = dict.fromkeys(links, math.inf)
    could = {name: said[name][0] for name in links}
    heap = [(t, name) for name, t in could.items() if t < math.inf]
    heapq.heapify(heap)
    while heap:
        t, name = heapq.heappop(heap)
        if t > could[name]:
            continue
        for receiver, latency in links[name]:
            arrival = t + latency
            if arrival < safe[receiver]:
                safe[receiver] = arrival
                if arrival + said[receiver][1] < could[receiver]:
                    could[receiver] = arrival + said[receiver][1]
                    heapq.heappush(heap, (could[receiver], receiver))
    return safe


def some_ways(chance: np.random.Generator) -> Reachability:
    """A random graph, a crowd, or a crowd by chance of size one; with and without a cloud."""
    names = tuple(f"ct-{i:02d}" for i in range(int(chance.integers(1, 14))))
    cloud = float(chance.choice([1e-6, 0.1, 3.0])) if chance.random() < 0.5 else None
    if chance.random() < 0.4:
        return Reachability(names, {}, float(chance.choice([1e-6, 0.5, 2.0])), cloud)
    links: dict[str, list[tuple[str, float]]] = {name: [] for name in names}
    density = chance.random()
    for i, a in enumerate(names):
        for b in names[:i]:
            if chance.random() < density:
                links[a].append((b, float(chance.choice([1e-6, 0.25, 1.0, chance.random()]))))
                links[b].append((a, float(chance.choice([1e-6, 0.25, 1.0, chance.random()]))))
    return Reachability(names, links, None, cloud)


def something(chance: np.random.Generator, now: float) -> tuple[float, float]:
    """What a participant may say: mostly later sends, sometimes earlier ones (a revival), at times
    gone or deaf.
    """
    sends = float(
        chance.choice(
            [now + chance.random(), now + chance.integers(4), math.inf, max(0.0, now - 2.0)],
            p=[0.5, 0.3, 0.1, 0.1],
        )
    )
    return sends, float(
        chance.choice([math.inf, 0.0, 0.5, chance.random()], p=[0.3, 0.2, 0.3, 0.2])
    )


@pytest.mark.parametrize("seed", keep_fast(range(60), *range(15)))
def test_incremental_lookahead_matches_dijkstra_after_random_updates(seed: int) -> None:
    chance = np.random.default_rng(seed)
    ways = some_ways(chance)
    horizon, everybody = (
        SafeTimeTracker(ways),
        [*ways.twins, *([CLOUD] if ways.cloud_latency is not None else [])],
    )
    said: Said = dict.fromkeys(everybody, (math.inf, math.inf))
    for step in range(60):
        for name in chance.choice(everybody, int(chance.integers(1, 4))).tolist():
            said[name] = something(chance, step / 4)
            horizon.update_send_times(name, *said[name])
        horizon.pop_unblocked()
        assert {name: horizon.safe_time(name) for name in everybody} == oracle(ways, said)


@pytest.mark.parametrize("seed", keep_fast(range(60), *range(15)))
def test_lookahead_wakes_waiting_twin_exactly_when_safe_to_advance(seed: int) -> None:
    chance = np.random.default_rng(1000 + seed)
    ways = some_ways(chance)
    horizon, everybody = (
        SafeTimeTracker(ways),
        [*ways.twins, *([CLOUD] if ways.cloud_latency is not None else [])],
    )
    said: Said = dict.fromkeys(everybody, (0.0, 1.0))
    for name in everybody:
        horizon.update_send_times(name, *said[name])
    horizon.pop_unblocked()
    waiting: dict[str, float] = {}
    for step in range(80):
        safe = oracle(ways, said)
        for name in everybody:
            if safe[name] < math.inf and name not in waiting and chance.random() < 0.5:
                waiting[name] = safe[name] + float(chance.choice([0.0, chance.random(), 5.0]))
                horizon.register_waiting(name, waiting[name])
        for name in chance.choice(everybody, int(chance.integers(1, 4))).tolist():
            said[name] = something(chance, step / 4)
            horizon.update_send_times(name, *said[name])
        safe = oracle(ways, said)
        passed = horizon.pop_unblocked()
        assert sorted(passed) == sorted(name for name, t in waiting.items() if safe[name] > t)
        for name in passed:
            del waiting[name]


def test_lookahead_update_on_large_ring_affects_only_neighbours() -> None:
    count = 1000
    web = LookaheadGraph([[((i - 1) % count, 0.1), ((i + 1) % count, 0.1)] for i in range(count)])
    for i in range(count):
        web.update_send_times(i, 1.0 + i % 7, math.inf)
    assert len(web.recompute_time_bounds()) == count
    for t in (20.0, 3.0, math.inf):
        web.update_send_times(500, t, math.inf)
        assert set(web.recompute_time_bounds()) <= {499, 501}
    assert web.recompute_time_bounds() == []


def test_lookahead_update_is_idempotent() -> None:
    web = LookaheadGraph([[(1, 0.5)], [(0, 0.5)]])
    web.update_send_times(0, 1.0, 0.5)
    assert web.recompute_time_bounds() == [1]
    web.update_send_times(0, 1.0, 0.5)
    assert web.recompute_time_bounds() == []
    assert (web.safe_times, web.earliest_sends) == ([math.inf, 1.5], [1.0, math.inf])


@pytest.mark.parametrize("seed", range(10))
def test_indexed_heap_returns_minimum_after_random_updates(seed: int) -> None:
    chance, least, values = np.random.default_rng(seed), IndexedHeap(), dict[str, float]()
    for _ in range(400):
        name, value = (
            f"ct-{chance.integers(6)}",
            float(chance.choice([math.inf, chance.integers(5), chance.random()])),
        )
        values[name] = value
        least.set(name, value)
        assert least.peek()[0] == min(values.values())
        assert least.peek()[1] == "" or values[least.peek()[1]] == least.peek()[0]
        assert least.min_excluding("ct-3") == min(
            (value for name, value in values.items() if name != "ct-3"), default=math.inf
        )
    assert len(least._heap) < 200


@pytest.mark.parametrize(
    "policy",
    [Ring(7), Star(6), Complete(5), Epidemic(2, 9), OnePeerExponential(8), Clusters(3, 3)],
    ids=lambda p: type(p).__name__,
)
@pytest.mark.parametrize("cloud", [False, True])
def test_reachability_matches_topology_and_link_latencies(policy: Any, cloud: bool) -> None:
    topology = policy.build(1)
    simulated_network = SimulatedNetwork(
        topology, Link(latency=0.3), cloud_link=Link(latency=0.7) if cloud else None
    )
    names = (*topology.names, CLOUD) if cloud else topology.names
    links = spelt_out(compute_reachability(simulated_network, names))
    assert links.keys() == set(names)
    for name in names:
        peers = (
            set(names) - {CLOUD}
            if name == CLOUD
            else {*topology.union_graph()[name], *([CLOUD] if cloud else [])}
        )
        assert dict(links[name]) == {
            peer: simulated_network.min_latency(name, peer) for peer in peers
        }
        assert sorted(compute_reachability(simulated_network, names).senders(name)) == sorted(
            other for other in names if name in dict(links[other])
        )


def test_reachability_keeps_per_link_latency_when_complete_graph_has_slow_link() -> None:
    topology = Complete(4).build(1)
    topology.links["ct-01", "ct-02"] = LinkOverride(latency=9.0)  # type: ignore[index]
    ways = compute_reachability(SimulatedNetwork(topology, Link(latency=0.3)), topology.names)
    assert ways.crowd_latency is None
    assert dict(ways.links["ct-01"]) == {"ct-02": 9.0, "ct-03": 0.3, "ct-04": 0.3}
