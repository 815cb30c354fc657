"""Check a scenario's robust aggregation rules against its graph, attackers and label skew."""

import math
from collections.abc import Iterator, Mapping, Sequence, Set

import networkx as nx
import numpy as np

from p2pftl.core import codes
from p2pftl.core.events.facts import StoredPlanInfo
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.terminal_text import format_count, join_names
from p2pftl.policies.attacks.interfaces import list_attackers
from p2pftl.policies.partners import NoPartners
from p2pftl.policies.robust import RobustAggregator, count_attackers_tolerated_by
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.client_sampling import count_sampled_twins

CHECKED_ROUNDS = 16
NEARLY_ALL = 0.9  # fraction of the training images of a class
SKEWED = 0.25  # mean total variation distance between a twin's and the overall class distribution
Senders = Mapping[str, Set[str]]
"""The twins whose updates each twin receives in one round."""
Labels = Mapping[str, Mapping[str, int]]
"""Number of training images by twin and class."""


def find_aggregator_conflicts(scenario: Scenario, topology: Topology) -> Iterator[Conflict]:
    """Yield E130 for a robust aggregator that would never receive enough updates to merge."""
    rule, cloud_rule = _get_rules(scenario)
    if rule:
        rounds = _list_senders(scenario, topology)
        most = {name: max(len(senders[name]) for senders in rounds) for name in topology.names}
        if too_few := [name for name, count in most.items() if count < rule.needed]:
            problem = f"{_describe_rule(rule, min(most.values()))}, not {rule.attackers}"
            problem += f" ({join_names(too_few)})"
            fix = (
                f"give every twin {rule.needed} neighbours or more, or lower `aggregator.attackers`"
            )
            yield Conflict("aggregator", problem, fix, codes.TOO_FEW_NEIGHBOURS)
    if cloud_rule and (twins := _count_uploads(scenario, topology)) <= cloud_rule.needed:
        problem = f"{_describe_rule(cloud_rule, twins, cloud=True)}, not {cloud_rule.attackers}"
        fix = f"use {cloud_rule.needed + 1} twins or more in each round, or fewer `attackers`"
        yield Conflict("cloud", problem, fix, codes.TOO_FEW_NEIGHBOURS)


def describe_robustness(
    scenario: Scenario,
    topology: Topology,
    labels: Labels | None = None,
    network: SimulatedNetwork | None = None,
) -> StoredPlanInfo:
    """Summarise how many attackers the scenario tolerates, with warnings about weak points.

    The result has one entry, `robustness`, with the sentence lists `tolerates`, `warnings` and any
    `stranded`. It is empty if the scenario has neither attacks nor robust aggregators.

    Args:
        labels: class counts of each twin, or None if they are unknown or the classes differ
        network: has the scripted absences, or None if they are unknown
    """
    rule, cloud_rule = _get_rules(scenario)
    if not (rule or cloud_rule or scenario.attacks):
        return {}
    rounds = _list_senders(scenario, topology)
    twins = topology.names
    uploads = _count_uploads(scenario, topology)
    tolerated = []
    # An exchange policy bypasses the aggregator, and gives its own warning about attacks.
    risks = [] if scenario.exchange else [*_warn_of_attackers(scenario, rounds)]
    if rule:
        fewest = {name: min(len(senders[name]) for senders in rounds) for name in twins}
        for count in sorted(set(fewest.values())):
            names = [name for name in twins if fewest[name] == count]
            who = "every twin" if len(names) == len(twins) else join_names(names)
            tolerated.append(f"{_describe_rule(rule, count)} ({who})")
        risks += _warn_of_absences(rule, rounds)
        if scenario.knowledge:
            risks.append("`knowledge` learns from received models that the robust rule rejects")
    if cloud_rule:
        tolerated.append(f"{_describe_rule(cloud_rule, uploads, cloud=True)} (cloud)")
    if labels and (used := rule or cloud_rule):
        risks += _warn_of_skew(scenario, used, labels)
    risks += _warn_of_cloud(scenario, uploads)
    warnings = [*(f"{codes.NOT_ROBUST} {risk}" for risk in risks), *_warn_of_cut(scenario, rounds)]
    facts = {"tolerates": tolerated, "warnings": warnings}
    if (
        rule
        and network
        and (stranded := [*_warn_of_stranded_twins(scenario, rule, rounds, network)])
    ):
        facts["stranded"] = stranded
    return {"robustness": facts}


def _count_uploads(scenario: Scenario, topology: Topology) -> int:
    """Return the number of models that the cloud aggregates at a time."""
    fraction = scenario.cloud.fraction if scenario.cloud else 1.0
    return count_sampled_twins(fraction, len(topology.names))


def _get_rules(scenario: Scenario) -> list[RobustAggregator | None]:
    """Return the robust aggregators of the twins and of the cloud. Either may be None."""
    gossips = not (isinstance(scenario.partners, NoPartners) or scenario.pooled)
    of_cloud = scenario.cloud.coordinator.robust_rule if scenario.cloud else None
    rules = (scenario.aggregator if gossips else None, of_cloud)
    return [rule if isinstance(rule, RobustAggregator) else None for rule in rules]


def has_mutual_partners(scenario: Scenario, topology: Topology) -> bool:
    """Return whether a neighbour that a twin chooses sends its own model back."""
    return scenario.pace.lockstep and not (scenario.partners.directed or topology.directed)


def _list_senders(scenario: Scenario, topology: Topology) -> list[Senders]:
    """Return who sends updates to each twin in each of the first rounds.

    This must agree with `find_round_partners`.
    """
    partners = scenario.partners
    names = topology.names
    both_ways = has_mutual_partners(scenario, topology)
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


def _list_colluding(scenario: Scenario) -> list[frozenset[str]]:
    """Return, for each attack, all attackers that are active when that attack starts."""
    attacks = scenario.attacks
    return [
        list_attackers(item for item in attacks if item.is_active(first.at)) for first in attacks
    ]


def _describe_rule(rule: object, inputs: int, *, cloud: bool = False) -> str:
    """Describe how many attackers an aggregator tolerates among `inputs` senders."""
    name = get_policy_name(rule)
    among = format_count(inputs, "upload" if cloud else "neighbour")
    if not isinstance(rule, RobustAggregator):
        return f"{name} is not known to tolerate attackers among {among}"
    count = rule.count_tolerated_attackers(inputs - cloud)  # the cloud has no model of its own
    return f"{name} tolerates {format_count(count, 'attacker')} of {among}"


def _warn_of_attackers(scenario: Scenario, rounds: Sequence[Senders]) -> Iterator[str]:
    """Yield a warning for honest twins with more attackers than their aggregator tolerates."""
    rule = scenario.aggregator
    all_attackers = list_attackers(scenario.attacks)
    groups = _list_colluding(scenario)
    worst: dict[str, tuple[int, int]] = {}  # attackers, neighbours
    for senders in rounds:
        for name in senders.keys() - all_attackers:
            count = max((len(senders[name] & group) for group in groups), default=0)
            if count > count_attackers_tolerated_by(rule, len(senders[name])):
                worst[name] = max(worst.get(name, (0, 0)), (count, len(senders[name])))
    for count, neighbours in sorted(set(worst.values()), reverse=True):
        names = join_names(sorted(name for name in worst if worst[name] == (count, neighbours)))
        yield f"{_describe_rule(rule, neighbours)}, and {count} of them may ruin {names}"


def _warn_of_absences(rule: RobustAggregator, rounds: Sequence[Senders]) -> Iterator[str]:
    """Yield a warning if twins receive too few updates to merge in some rounds."""
    names = {name for senders in rounds for name in senders if len(senders[name]) < rule.needed}
    if names:
        yield (
            f"{get_policy_name(rule)} needs {format_count(rule.needed, 'update')}, and merges"
            f" nothing in rounds with fewer: {join_names(sorted(names))}"
        )


def _warn_of_stranded_twins(
    scenario: Scenario, rule: RobustAggregator, rounds: Sequence[Senders], network: SimulatedNetwork
) -> Iterator[str]:
    """Yield a warning if returning twins have too few current neighbours for a robust rule."""
    names = _find_stranded_twins(network.list_absent_rounds(), scenario.rounds, rounds, rule.needed)
    names |= _find_stranded_twins(network.list_absent_seconds(), math.inf, rounds, rule.needed)
    if names and not (scenario.cloud or scenario.exchange):
        yield (
            f"{join_names(sorted(names))} may end behind the others: to catch up after an absence,"
            f" {get_policy_name(rule)} needs {format_count(rule.needed, 'neighbour')} with the"
            " current model. Use a denser graph, such as exponential"
        )


def _find_stranded_twins(
    absences: Mapping[str, Sequence[tuple[float, float]]],
    end: float,
    rounds: Sequence[Senders],
    needed: int,
) -> set[str]:
    """Return the twins that come back before `end`, but never have `needed` current senders."""
    periods = [(name, *period) for name, own in absences.items() for period in own]
    behind: set[str] = set()
    for now in sorted({stop for _, _, stop in periods if stop < end}):
        behind |= {name for name, _, stop in periods if stop == now}
        absent = {name for name, start, stop in periods if start < now < stop}
        # Each twin that catches up may complete the current neighbours of another.
        while caught_up := {
            name
            for name in behind - absent
            if any(len(senders[name] - behind - absent) >= needed for senders in rounds)
        }:
            behind -= caught_up
    return behind


def _warn_of_skew(scenario: Scenario, rule: RobustAggregator, labels: Labels) -> Iterator[str]:
    """Yield warnings if label skew may make honest twins look like attackers to the aggregator."""
    twins = [name for name, counts in labels.items() if any(counts.values())]
    if len(twins) < 2 or not rule.attackers + rule.tolerates_more:
        return
    counts = np.array([list(labels[name].values()) for name in twins])  # [twins, classes]
    totals = counts.sum(axis=0)
    for label, column, total in zip(labels[twins[0]], counts.T, totals, strict=True):
        if column.max() >= NEARLY_ALL * total > 0:
            yield (
                f"{twins[column.argmax()]} holds {column.max() / total:.0%} of class {label}: no"
                " robust rule can tell it from an attacker, so the others may not learn that class"
            )
    gaps = counts / counts.sum(axis=1, keepdims=True) - totals / totals.sum()
    is_skewed = np.abs(gaps).sum(axis=1).mean() / 2 >= SKEWED
    if is_skewed and not rule.tolerates_label_skew(scenario.training):
        yield (
            f"the twins' classes are skewed, and {get_policy_name(rule)} with this training may"
            " leave out honest twins and fall to chance even without an attacker: use method"
            " gossip_robust, with its training.steps and training.loss"
        )


def _warn_of_cloud(scenario: Scenario, twins: int) -> Iterator[str]:
    """Yield a warning if attackers can corrupt every model through the cloud."""
    if scenario.cloud is None:
        return
    gossip_rule, rule = _get_rules(scenario)
    attackers = max(map(len, _list_colluding(scenario)), default=0)
    if attackers > count_attackers_tolerated_by(rule, twins - 1) or (gossip_rule and not rule):
        claim = _describe_rule(rule or scenario.cloud.coordinator, twins, cloud=True)
        fix = f"there are {attackers}" if rule else "use cloud: robust"
        yield f"the cloud's reply replaces every model, and {claim}: {fix}"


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
        listed = " | ".join(join_names(part) for part in parts[:5])
        if len(parts) > 5:
            listed += " | ..."
        yield (
            f"{codes.HONEST_TWINS_DISCONNECTED} the attackers cut the honest twins into"
            f" {len(parts)} groups: {listed}"
        )
