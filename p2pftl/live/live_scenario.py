"""Adapt a scenario to live mode: refuse what needs a central process, drop what is scripted."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import count_elements
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.standardisation import DISCLOSURE, find_standardised_head
from p2pftl.live.membership.consent import LOCAL_KEYS
from p2pftl.live.membership.descriptions import describe_data, describe_network, is_body_shared
from p2pftl.live.membership.federation_file import ENDLESS_ROUNDS, Outline
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.participant_factory import ParticipantFactory
from p2pftl.scenario.plan import Plan
from p2pftl.scenario.pretraining import pin_scenario
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario, dump_yaml
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.links import Link
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.security.keys import KeyStore

SIMULATED_KEYS = ("incidents", "attacks", "links", "device", "arrivals", "local_baseline")
ASYNCHRONOUS_DEADLINE = 60.0  # s; nobody waits, so it only says when a site counts as absent
ROUND_TRIPS_PER_DEADLINE = 6
OUTLINED_ROUNDS = 1000


def make_live_values(scenario: Scenario) -> tuple[dict[str, Any], list[str]]:
    """Return the plain values of a scenario as it runs live, and notes on what was changed.

    Raises:
        ScenarioError: E645 if it cannot run live
    """
    for key, problem, fix in _find_obstacles(scenario):
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=key, fix=fix)
    scenario = pin_scenario(scenario)
    values = parse_yaml(dump_scenario(scenario), scenario.name).value
    ignored = [
        key for key in SIMULATED_KEYS if getattr(scenario, key) not in (None, (), False, Link())
    ]
    ignored = [key for key in ignored if key != "local_baseline"]  # each site has one anyway
    notes = [f"{', '.join(ignored)}: ignored, because only the simulator has them"] * bool(ignored)
    if scenario.privacy and scenario.privacy.randomness == "seed":
        notes.append("privacy.randomness: set to system, because every member knows the seed")
    for key in {*SIMULATED_KEYS, *LOCAL_KEYS}:
        del values[key]
    model = scenario.model
    if isinstance(model, PretrainedSpec) and model.hub_files:  # no site asks the hub
        config_file = model.config_file or model.hub_files[0]
        values["model"] |= {"config_file": config_file, "weights": model.checkpoint}
    force_safe_settings(values)
    return values, notes


def force_safe_settings(values: dict[str, Any]) -> None:
    """Set the keys that no terms may choose, in the plain values of a scenario."""
    if isinstance(values.get("privacy"), dict):
        values["privacy"]["randomness"] = "system"
    values["checkpoint"] = {"every": 1}


def load_values(values: Mapping[str, object], path: Path) -> Scenario:
    """Load plain values as if they stood in the file `path`, which runs the Python files there.

    Raises:
        ScenarioError: E645 if the scenario cannot run live, and the errors of `load_scenario`
    """
    _check_model_files(values.get("model"))
    document = parse_yaml(dump_yaml(values), path.name, fixed_place=path.name)
    scenario = load_scenario(path, document=document)
    for key, problem, fix in _find_obstacles(scenario):
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=key, fix=fix)
    return pin_scenario(scenario)


def outline_plan(plan: Plan) -> Outline:
    """Return the facts of a plan that sites need before they load its scenario."""
    scenario = plan.scenario
    settings = plan.settings
    names = plan.topology.names
    receivers: dict[str, set[str]] = {name: set() for name in names}
    total = ENDLESS_ROUNDS if scenario.live.new_studies else scenario.rounds
    for name in names:
        for round in range(min(total, OUTLINED_ROUNDS)):
            receivers[name].update(find_round_partners(plan.topology, settings, name, round)[0])
        if total > OUTLINED_ROUNDS and scenario.gossips:
            receivers[name] |= (
                {*names} - {name}
                if not plan.topology.static
                else {*plan.topology.neighbours(name, 0)}
            )
    if scenario.cloud:
        receivers = {name: others | {CLOUD} for name, others in receivers.items()} | {
            CLOUD: {*names}
        }
    rounds = {*range(min(total, OUTLINED_ROUNDS)), total - 1}
    shared = {plan.transfer.plan(round, plan.layout).shared for round in rounds}
    deadline = settings.pace.closing_time(0.0, all_received=False) or ASYNCHRONOUS_DEADLINE
    if scenario.cloud and not scenario.gossips:
        deadline = scenario.cloud.deadline
    secure = scenario.secure_aggregation
    return Outline(
        rounds=scenario.rounds,
        receivers={name: tuple(sorted(others)) for name, others in receivers.items()},
        shared=max(count_elements(plan.layout.ranges(tensors)) for tensors in shared),
        deadline=float(deadline),
        start_with=scenario.live.start_with,
        task=get_policy_name(scenario.task),
        data=describe_data(plan),
        network=describe_network(plan),
        shares_body=any(is_body_shared(plan, tensors) for tensors in shared),
        messages=tuple(sorted(settings.codecs)),
        has_private_statistics=scenario.releases_private_statistics,
        knowledge=get_policy_name(scenario.knowledge) if scenario.knowledge else "",
        disclosure=_describe_disclosure(plan),
        secure_sum=secure.k if secure else None,
        new_studies=scenario.live.new_studies,
    )


def _describe_disclosure(plan: Plan) -> tuple[str, ...]:
    """Return what the policies say that they reveal, for the operator's consent."""
    scenario = plan.scenario
    is_plain = not (scenario.secure_aggregation or scenario.privacy)
    policies = scenario.knowledge, scenario.exchange if is_plain else None
    texts = [policy.disclosure for policy in policies if policy and policy.disclosure]
    return (*texts, DISCLOSURE) if find_standardised_head(plan.layout) else tuple(texts)


def make_live_factory(
    plan: Plan,
    keys: KeyStore,
    outline: Outline,
    previews: Path | None = None,
    site: Path | None = None,
    min_patients: int = 1,
) -> ParticipantFactory:
    """Return the factory of a plan's participants, whose messages are always encrypted.

    Args:
        site: folder of the site, which then holds the cached features
        min_patients: the site's own limit for statistics, see `SiteLimits`
    """
    knowledge: Any = plan.settings.knowledge
    if knowledge and knowledge.min_patients is not None and knowledge.min_patients < min_patients:
        knowledge = replace(knowledge, min_patients=min_patients)
    transfer: Any = plan.scenario.transfer
    if transfer.is_standardised:
        transfer = replace(transfer, min_patients=min_patients)
    factory = plan.make_participant_factory(previews, keys)
    cache = "" if site is None else str(site.absolute() / SITE_CACHE)
    feature_cache = replace(factory.scenario.feature_cache, site_folder=cache)
    settings = replace(factory.settings, encrypt=True, knowledge=knowledge)
    return replace(
        factory,
        scenario=replace(factory.scenario, feature_cache=feature_cache, transfer=transfer),
        settings=replace(settings, rounds=outline.max_rounds, cycle=outline.cycle),
        round_trip=outline.deadline / ROUND_TRIPS_PER_DEADLINE,
    )


def _check_model_files(model: object) -> None:
    """Raise E645 if loading would fetch a model from the hub, or take one from the site's disk."""
    section = model if isinstance(model, Mapping) else {"use": model or "compact"}
    name = str(section.get("use", section.get("backbone", "compact")))
    is_named = ":" in name or name.isidentifier()
    if not (is_named or (section.get("weights") and section.get("config_file"))):
        problem = "the federation does not hold its files"
        fix = "make it with p2pftl federate"
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=f"model = {name}", fix=fix)


def _find_obstacles(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    """Yield key, problem and fix of each setting that live mode cannot have."""
    lockstep = scenario.pace.lockstep
    unsure = "needs a sender that knows the fate of each message, and no real one does"
    if scenario.pooled:
        yield "pooled", "one process would read all sites' images", "choose another method"
    if scenario.stop:
        yield "stop", "no process sees all sites' scores in live mode", "set stop: null"
    if scenario.source:
        problem = "a rehearsal has no earlier experiment to start from"
        yield "source", problem, "rehearse with --set source=null"
    if scenario.releases_private_statistics and not scenario.exchanges:
        yield "privacy", "without partners there is no release to protect", "choose partners"
    if scenario.aggregator.requires_every_update:
        yield "aggregator", f"it {unsure}", "use weighted_mean"
    if lockstep and not scenario.pace.catch_up:
        yield "pace.catch_up", f"false {unsure}", "leave it out"
    if not lockstep and not scenario.live.round_seconds:
        problem = "this pace never waits, so a fast site would end before the others begin"
        yield "pace", problem, "set live.round_seconds to about the slowest site's round"
    for key, is_used, reason in (
        ("privacy", scenario.uses_dp_sgd, "DP-SGD plans its budget for fixed data and rounds"),
        ("fine_tune", scenario.fine_tune, "there are no last rounds to fine-tune in"),
        ("pace", not lockstep, "twins must begin and end each cycle together"),
    ):
        if is_used and scenario.live.new_studies:
            yield key, f"not with live.new_studies: {reason}", "leave one of them out"
