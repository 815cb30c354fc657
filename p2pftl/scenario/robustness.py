"""Compare the scripted attackers with the number that the aggregation rules tolerate."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

import networkx as nx

from p2pftl import codes
from p2pftl.attacks.interfaces import list_attackers
from p2pftl.attacks.protocol import FalseRound, Silence
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.registry import get_policy_name
from p2pftl.scenario.schema import Scenario
from p2pftl.strategies.pace import Synchronous
from p2pftl.strategies.partners import NoPartners
from p2pftl.strategies.robust import RobustAggregator
from p2pftl.strategies.server.robust import RobustCloud
from p2pftl.tasks.interfaces import join_names
from p2pftl.terminal_text import format_count
from p2pftl.world.topology import CLOUD, Topology

Mistake = tuple[str, tuple[str | int, ...], str, str]
"""Code of the error, path of the key, what is wrong, and how to fix it."""
CHECKED_ROUNDS = 16
Senders = Mapping[str, Set[str]]
"""The twins whose updates each twin receives in one round."""


def find_rule_mistakes(scenario: Scenario, topology: Topology) -> Iterator[Mistake]:
    """Yield E130 for a robust rule that could never merge, E128 for one that does not fit."""
    rule, cloud_rule = _get_gossip_rule(scenario), _get_cloud_rule(scenario)
    if rule:
        rounds = _list_senders(scenario, topology)
        most = {name: max(len(senders[name]) for senders in rounds) for name in topology.names}
        needed = rule.count_needed_neighbours(rule.attackers)
        if too_few := [name for name, count in most.items() if count < needed]:
            fewest = min(most.values())
            problem = f"{_describe_shortage(rule, fewest, 0)} ({join_names(too_few)})"
            fix = f"give every twin {needed} neighbours or more, or use fewer `attackers`"
            yield codes.TOO_FEW_NEIGHBOURS, ("aggregator",), problem, fix
    others = len(topology.names) - 1
    if cloud_rule and others < (needed := cloud_rule.count_needed_neighbours(cloud_rule.attackers)):
        fix = f"use {needed + 1} twins or more, or fewer `attackers`"
        yield codes.TOO_FEW_NEIGHBOURS, ("cloud",), _describe_shortage(cloud_rule, others, 1), fix
    name = get_policy_name(scenario.knowledge)
    if (rule or cloud_rule) and has_extra_parameters(scenario.knowledge) and name != "proxy":
        problem = f"{name} needs the mean of what twins send, and a robust rule gives none"
        yield (
            codes.CONFLICTING_SETTINGS,
            ("knowledge",),
            problem,
            "leave it out, or merge by a mean",
        )


def describe_robustness(scenario: Scenario, topology: Topology) -> dict[str, Any]:
    """Return the fact `robustness` of a plan, none without attacks and robust rules.

    It has the sentences `tolerates`, on the tolerated attackers, and `warnings`, where that is too
    little.
    """
    rule, cloud_rule = _get_gossip_rule(scenario), _get_cloud_rule(scenario)
    if not (rule or cloud_rule or scenario.attacks):
        return {}
    rounds, twins = _list_senders(scenario, topology), topology.names
    tolerated, warnings = (
        [],
        [*_warn_of_attackers(scenario, rounds), *_warn_of_cut(scenario, rounds)],
    )
    if rule:
        fewest = {name: min(len(senders[name]) for senders in rounds) for name in twins}
        for count in sorted(set(fewest.values())):
            names = [name for name in twins if fewest[name] == count]
            who = "every twin" if len(names) == len(twins) else join_names(names)
            tolerated.append(f"{_describe_tolerance(rule, count, 0)} ({who})")
        warnings += _warn_of_absences(scenario, rule, rounds)
        if scenario.knowledge:
            warnings.append(
                f"{codes.NOT_ROBUST} `knowledge` learns from received models that the rule leaves"
                " out"
            )
    if cloud_rule:
        tolerated.append(f"{_describe_tolerance(cloud_rule, len(twins) - 1, 1)} (cloud)")
    warnings += _warn_of_cloud(scenario, len(twins))
    warnings += _warn_of_false_rounds(scenario)
    return {"robustness": {"tolerates": tolerated, "warnings": warnings}}


def _get_gossip_rule(scenario: Scenario) -> RobustAggregator | None:
    rule, gossips = scenario.aggregator, not isinstance(scenario.partners, NoPartners)
    return rule if gossips and not scenario.pooled and isinstance(rule, RobustAggregator) else None


def _get_cloud_rule(scenario: Scenario) -> RobustAggregator | None:
    coordinator: object = scenario.cloud and scenario.cloud.coordinator
    rule = coordinator.rule if isinstance(coordinator, RobustCloud) else None
    return rule if isinstance(rule, RobustAggregator) else None


def _list_senders(scenario: Scenario, topology: Topology) -> list[Senders]:
    """Return who receives from whom in each of the first rounds, as `find_round_partners` does."""
    partners, names = scenario.partners, topology.names
    both_ways = scenario.pace.lockstep and not (partners.directed or topology.directed)
    rounds: list[Senders] = []
    for round in range(min(scenario.rounds, CHECKED_ROUNDS)):
        senders: dict[str, set[str]] = {name: set() for name in names}
        for name in names:
            neighbours = topology.neighbours(name, round)
            for peer in partners.choose(name, neighbours, names, round, scenario.seed):
                senders[peer].add(name)
                if both_ways:
                    senders[name].add(peer)
        rounds.append(senders)
    return rounds


def _list_colluding(scenario: Scenario, *, silent: bool) -> list[frozenset[str]]:
    """Return the twins that are silent, or else that attack, at the start of each such attack."""
    attacks = [item for item in scenario.attacks if isinstance(item.attack, Silence) == silent]
    return [
        list_attackers(item for item in attacks if item.is_active(first.at)) for first in attacks
    ]


def _describe_inputs(neighbours: int, uploads: int) -> str:
    """Say "5 neighbours", or with `uploads` 1 "6 uploads": the cloud has no model of its own."""
    return format_count(neighbours + uploads, "upload" if uploads else "neighbour")


def _describe_tolerance(rule: object, neighbours: int, uploads: int) -> str:
    attackers = _count_tolerated(rule, neighbours)
    count = format_count(attackers, "attacker") if attackers else "no attacker"
    return f"{get_policy_name(rule)} tolerates {count} of {_describe_inputs(neighbours, uploads)}"


def _describe_shortage(rule: RobustAggregator, neighbours: int, uploads: int) -> str:
    if rule.count_possible_attackers(neighbours) < 0:
        return f"{get_policy_name(rule)} does not work with {_describe_inputs(neighbours, uploads)}"
    return f"{_describe_tolerance(rule, neighbours, uploads)}, not {rule.attackers}"


def _count_tolerated(rule: object, neighbours: int) -> int:
    return rule.count_tolerated_attackers(neighbours) if isinstance(rule, RobustAggregator) else 0


def _warn_of_attackers(scenario: Scenario, rounds: Iterable[Senders]) -> Iterator[str]:
    """Yield a warning for honest twins with more attackers than their aggregator tolerates."""
    rule, all_attackers = scenario.aggregator, list_attackers(scenario.attacks)
    groups = _list_colluding(scenario, silent=False)
    worst: dict[str, tuple[int, int]] = {}  # attackers, neighbours
    for senders in rounds:
        for name in senders.keys() - all_attackers:
            count = max((len(senders[name] & group) for group in groups), default=0)
            if count > _count_tolerated(rule, len(senders[name])):
                worst[name] = max(worst.get(name, (0, 0)), (count, len(senders[name])))
    for count, neighbours in sorted(set(worst.values()), reverse=True):
        names = sorted(name for name in worst if worst[name] == (count, neighbours))
        claim = f"{_describe_tolerance(rule, neighbours, 0)}, not {count}"
        if not isinstance(rule, RobustAggregator):
            heard = f"{count} of {_describe_inputs(neighbours, 0)}"
            there = f"there {'is' if count == 1 else 'are'} {heard}"
            claim = f"{get_policy_name(rule)} is not known to tolerate attackers, and {there}"
        yield f"{codes.NOT_ROBUST} {claim}: the attacks may ruin {join_names(names)}"


def _warn_of_absences(
    scenario: Scenario, rule: RobustAggregator, rounds: Sequence[Senders]
) -> Iterator[str]:
    needed = rule.count_needed_neighbours(rule.attackers)
    names = {
        name
        for silent in _list_colluding(scenario, silent=True) or [frozenset()]
        for senders in rounds
        for name in senders.keys() - silent
        if len(senders[name] - silent) < needed
    }
    if names:
        yield (
            f"{codes.NOT_ROBUST} {get_policy_name(rule)} needs {format_count(needed, 'update')},"
            " and merges"
            f" nothing in rounds with fewer: {join_names(sorted(names))}"
        )


def _warn_of_cloud(scenario: Scenario, twins: int) -> Iterator[str]:
    if scenario.cloud is None:
        return
    rule = _get_cloud_rule(scenario)
    attackers = max(map(len, _list_colluding(scenario, silent=False)), default=0)
    if rule and attackers > rule.count_tolerated_attackers(twins - 1):
        claim = _describe_tolerance(rule, twins - 1, 1)
        yield (
            f"{codes.NOT_ROBUST} the cloud's {claim}, not {attackers}: the attacks may ruin every"
            " twin"
        )
    elif not rule and (attackers or _get_gossip_rule(scenario)):
        yield (
            f"{codes.NOT_ROBUST} the cloud's {get_policy_name(scenario.cloud.coordinator)} is not"
            " known to tolerate"
            " attackers, and its answer replaces every model: use cloud: robust"
        )


def _warn_of_false_rounds(scenario: Scenario) -> Iterator[str]:
    attackers = list_attackers(
        item for item in scenario.attacks if isinstance(item.attack, FalseRound)
    )
    if isinstance(scenario.pace, Synchronous) and len(attackers) > scenario.pace.witnesses:
        yield (
            f"{codes.NOT_ROBUST} {len(attackers)} twins claim a false round, and can make others"
            " skip"
            " theirs: set"
            f" pace.witnesses to {len(attackers)}"
        )


def _warn_of_cut(scenario: Scenario, rounds: Sequence[Senders]) -> Iterator[str]:
    """Yield a warning if some honest twins reach each other only through attackers."""
    graph: nx.Graph[str] = nx.Graph()
    for senders in rounds:
        graph.add_nodes_from(senders)
        graph.add_edges_from((name, peer) for name in senders for peer in senders[name])
    if scenario.cloud:
        graph.add_edges_from((CLOUD, name) for name in rounds[0])
    before = nx.number_connected_components(graph)
    graph.remove_nodes_from(list_attackers(scenario.attacks))
    parts = sorted(sorted(part) for part in nx.connected_components(graph))
    if len(parts) > before:
        listed = " | ".join(join_names(part) for part in parts[:5]) + " | ..." * (len(parts) > 5)
        yield (
            f"{codes.HONEST_TWINS_DISCONNECTED} the attackers cut the honest twins into"
            f" {len(parts)} groups: {listed}"
        )
