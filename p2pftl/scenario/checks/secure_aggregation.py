"""Reject settings that are incompatible with secure aggregation."""

from __future__ import annotations

from collections.abc import Iterator

from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.protocol.secure_aggregation.pairwise import MAX_MEMBERS
from p2pftl.protocol.settings import ProtocolSettings
from p2pftl.scenario.parsing.dataclass_forms import find_registered_name
from p2pftl.scenario.parsing.yaml_text import KeyPath
from p2pftl.scenario.rank_audit import iterate_senders
from p2pftl.scenario.schema import Scenario
from p2pftl.strategies.codecs import Dense
from p2pftl.strategies.partners import NoPartners
from p2pftl.world.topology import Topology

CHECKED_ROUNDS = 16  # of a graph or partners that change
MAX_NAMED_TWINS = 8


def find_secure_aggregation_conflicts(scenario: Scenario) -> Iterator[tuple[KeyPath, str, str]]:
    """Yield key, problem and fix of each setting that needs or gives away single models."""
    if scenario.secure_aggregation is None or scenario.pooled:
        return
    if scenario.cloud is not None:
        yield ("cloud",), "the cloud would get every single model", _fix("cloud: null")
    if isinstance(scenario.partners, NoPartners):
        return
    if not vars(type(scenario.aggregator)).get("linear"):
        name = find_registered_name("aggregator", scenario.aggregator) or "this aggregator"
        problem = f"{name} needs each neighbour's model, but only their sum is revealed"
        yield ("aggregator",), problem, _fix("aggregator: weighted_mean")
    if scenario.gate is not None:
        problem = "a gate scores each neighbour's model, but only their sum is revealed"
        yield ("gate",), problem, _fix("gate: null")
    if scenario.knowledge is not None and not has_extra_parameters(scenario.knowledge):
        problem = "distillation learns from each neighbour's model, but only their sum is revealed"
        yield ("knowledge",), problem, _fix("knowledge: null, proxy or prototypes")
    if not isinstance(scenario.codec, Dense):
        problem = (
            "secure aggregation needs every value in 64 bits, so this codec would have no effect"
        )
        yield ("codec",), problem, _fix("codec: dense")
    if not scenario.pace.lockstep:
        problem = (
            "a secure sum needs neighbours that answer in one round, but this pace never waits"
        )
        yield ("pace",), problem, _fix("pace: synchronous")
    if scenario.attacks:
        yield ("attacks",), "scripted attackers do not use secure aggregation", _fix("attacks: []")


def find_small_neighbourhoods(scenario: Scenario, topology: Topology) -> Iterator[tuple[str, str]]:
    """Yield problem and fix if some twins have too few or too many senders for a secure sum."""
    secure_aggregation = scenario.secure_aggregation
    if secure_aggregation is None or scenario.pooled or isinstance(scenario.partners, NoPartners):
        return
    rounds = min(scenario.rounds, CHECKED_ROUNDS)
    settings = ProtocolSettings(
        "", scenario.seed, rounds, topology.names, scenario.aggregator, scenario.codec,
        scenario.mixing, scenario.pace, scenario.partners,
    )  # fmt: skip
    most = dict.fromkeys(topology.names, 0)
    for senders, _ in iterate_senders(settings, topology):
        most = {name: max(count, len(senders[name])) for name, count in most.items()}
    if few := {name: count for name, count in most.items() if count < secure_aggregation.k}:
        fix = "give them more neighbours or partners, as topology: exponential does"
        if min(few.values()) >= 2:
            fix += f", or set secure_aggregation.k: {min(few.values())}"
        yield f"a sum needs {secure_aggregation.k} neighbours, but {_list_twins(few)}", fix
    if many := {name: count for name, count in most.items() if count > MAX_MEMBERS}:
        problem = f"a sum can have {MAX_MEMBERS} neighbours, but {_list_twins(many)}"
        yield problem, "use fewer, such as partners: {use: random, k: 4}"


def _fix(setting: str) -> str:
    return f"use {setting}, or leave secure_aggregation out"


def _list_twins(counts: dict[str, int]) -> str:
    named = [f"{name} has {count}" for name, count in list(counts.items())[:MAX_NAMED_TWINS]]
    rest = len(counts) - len(named)
    return ", ".join(named) + (f", and {rest} more twins likewise" if rest else "")
