"""Adapt a scenario to live mode.

Settings that need a central process are rejected. Settings that only control the simulator, such as
scripted incidents, are removed.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import count_elements
from p2pftl.core.plugins.policy_files import ignore_origins
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.trust import grant_trust
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.gossip_lda.policy import TREE_FORGETS_STATISTICS
from p2pftl.hospital.membership.consent import LOCAL_KEYS
from p2pftl.hospital.membership.descriptions import (
    describe_data,
    describe_network,
    is_backbone_shared,
)
from p2pftl.hospital.membership.federation_file import ENDLESS_ROUNDS, ScenarioSummary
from p2pftl.hospital.membership.outgoing import PUBLIC_TEST_DISCLOSURE
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.standardisation import DISCLOSURE, find_standardised_head
from p2pftl.policies.robust import GeometricMedian
from p2pftl.scenario.checks import find_conflicts
from p2pftl.scenario.ignored_settings import list_ignored_settings
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.participant_factory import ParticipantFactory
from p2pftl.scenario.plan import Plan
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.rescans import list_given_keys
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario, dump_settings, dump_yaml
from p2pftl.scenario.twin_section import COMPUTE_KEYS
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.links import Link
from p2pftl.topology.uplink import Uplinks
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.selection import Selection

SIMULATED_KEYS = (
    "incidents",
    "attacks",
    "links",
    "uplink",
    "device",
    "arrivals",
    "local_baseline",
    "transfer_baseline",
)
ASYNCHRONOUS_DEADLINE = 60.0  # seconds; twins do not wait, but absent sites must be detected
ROUND_TRIPS_PER_DEADLINE = 6
OUTLINED_ROUNDS = 1000


def make_live_settings(scenario: Scenario) -> tuple[dict[str, Any], list[str]]:
    """Return a scenario's settings for live mode as a dict, with notes on the changes made.

    Raises:
        ScenarioError: E645 if the scenario cannot run live
    """
    for key, problem, fix in _find_unsupported_settings(scenario):
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=key, fix=fix)
    scenario = pin_pretrained_model(scenario)
    notes = []
    if robust := _make_robust(scenario):
        scenario = robust
        notes.append(
            "aggregator: set to geometric_median, so that one faulty site cannot spoil the others'"
            " models; to average, state aggregator: weighted_mean"
        )
    values = parse_yaml(dump_scenario(scenario), scenario.name).value
    ignored = [
        key
        for key in SIMULATED_KEYS
        if getattr(scenario, key) not in (None, (), False, Link(), Uplinks())
    ]
    ignored = [key for key in ignored if key != "local_baseline"]  # sites train a baseline anyway
    if ignored:
        notes.append(f"{', '.join(ignored)}: ignored, because only the simulator has them")
    if scenario.privacy and scenario.privacy.randomness == "seed":
        notes.append("privacy.randomness: set to system, because every member knows the seed")
    for scanner in values["twins"].values():
        scanner["rescan"] = False
    if scenario.data.source.can_rescan and any(map(list_given_keys, scenario.twins.values())):
        notes.append("twins: the scan settings have no effect, because a site never rescans images")
    for key in {*SIMULATED_KEYS, *LOCAL_KEYS}:
        del values[key]
    model = scenario.model
    # Refer to the downloaded files, so that no site needs to contact the Hugging Face Hub.
    if isinstance(model, PretrainedSpec) and model.hub_files:
        config_file = model.config_file or model.hub_files[0]
        values["model"] |= {"config_file": config_file, "weights": model.checkpoint}
    force_safe_settings(values)
    return values, notes


def _make_robust(scenario: Scenario) -> Scenario | None:
    """Return the scenario with a robust rule, or None if the user or the protocol rules one out."""
    is_plain_gossip = scenario.uses_gossip and not (
        scenario.exchange or scenario.cloud or scenario.knowledge
    )
    if not (scenario.has_default_aggregator and is_plain_gossip):
        return None
    topology = scenario.build_topology()
    if all(len(topology.possible_neighbours(name)) < 2 for name in topology.names):
        return None  # two models have no majority
    # With `attackers: 0`, the rule also merges while sites are absent, and refuses no honest site.
    robust = replace(scenario, aggregator=GeometricMedian(attackers=0))
    overrides_settings = list_ignored_settings(robust) != list_ignored_settings(scenario)
    has_conflict = any(find_conflicts(robust, dump_settings(robust)))
    return None if overrides_settings or has_conflict else robust


def force_safe_settings(values: dict[str, Any]) -> None:
    """Enforce system randomness for privacy noise and a checkpoint per round, in place."""
    if isinstance(values.get("privacy"), dict):
        values["privacy"]["randomness"] = "system"
    values["checkpoint"] = {"every": 1}


def load_scenario_from_dict(values: Mapping[str, object], path: Path) -> Scenario:
    """Load a scenario from a dict, as if the dict were the content of the file `path`.

    This allows any code that the scenario names. A site must have passed `check_terms`, and any
    other caller must take the values from a scenario that the user has loaded.

    Raises:
        ScenarioError: E645 if the scenario cannot run live, and the errors of `load_scenario`
    """
    _check_model_files(values.get("model"))
    document = parse_yaml(dump_yaml(values), path.name, fixed_place=path.name)
    with grant_trust(), ignore_origins():
        scenario = load_scenario(path, document=document)
    for key, problem, fix in _find_unsupported_settings(scenario):
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=key, fix=fix)
    return pin_pretrained_model(scenario)


def make_scenario_summary(plan: Plan) -> ScenarioSummary:
    """Summarise a plan for the federation terms, which sites read before loading the scenario."""
    scenario = plan.scenario
    settings = plan.settings
    names = plan.topology.names
    # Find every participant to which each twin may ever send.
    receivers: dict[str, set[str]] = {name: set() for name in names}
    total = ENDLESS_ROUNDS if scenario.live.new_studies else scenario.rounds
    for name in names:
        for round in range(min(total, OUTLINED_ROUNDS)):
            receivers[name].update(find_round_partners(plan.topology, settings, name, round)[0])
        if total > OUTLINED_ROUNDS and scenario.uses_gossip:
            # Later rounds are not enumerated, so assume that any possible partner gets chosen.
            receivers[name] |= (
                {*names} - {name}
                if not plan.topology.static
                else {*plan.topology.neighbours(name, 0)}
            )
    if scenario.cloud:
        receivers = {name: others | {CLOUD} for name, others in receivers.items()} | {
            CLOUD: {*names}
        }
    # The shared tensors can change from round to round. The largest set bounds the message size.
    rounds = {*range(min(total, OUTLINED_ROUNDS)), total - 1}
    shared = {plan.transfer.plan(round, plan.layout).shared for round in rounds}
    deadline = scenario.pace.closing_time(0.0, all_received=False) or ASYNCHRONOUS_DEADLINE
    if scenario.cloud and not scenario.uses_gossip:
        deadline = scenario.cloud.build_settings().deadline
    secure = scenario.secure_aggregation
    values = max(count_elements(plan.layout.ranges(tensors)) for tensors in shared)
    sends = scenario.algorithm.sends if scenario.algorithm else {}
    return ScenarioSummary(
        rounds=scenario.rounds,
        receivers={name: tuple(sorted(others)) for name, others in receivers.items()},
        shared=settings.count_sent_values(values, plan.layout),
        deadline=float(deadline),
        start_with=scenario.live.start_with,
        task=get_policy_name(scenario.task),
        data=describe_data(plan),
        network=describe_network(plan),
        shares_body=any(is_backbone_shared(plan, tensors) for tensors in shared),
        messages=tuple(sorted(settings.codecs)),
        has_private_statistics=scenario.releases_private_statistics,
        knowledge=get_policy_name(scenario.knowledge) if scenario.knowledge else "",
        disclosure=_describe_disclosure(plan),
        algorithm=get_policy_name(scenario.algorithm) if scenario.algorithm else "",
        sent_values=tuple(f"{name}: {value.description}" for name, value in sends.items()),
        secure_sum=secure.k if secure else None,
        new_studies=scenario.live.new_studies,
    )


def _describe_disclosure(plan: Plan) -> tuple[str, ...]:
    """Return the policies' statements of the information they disclose, for the consent form."""
    scenario = plan.scenario
    is_plain = not (scenario.secure_aggregation or scenario.privacy)
    policies = scenario.knowledge, scenario.exchange if is_plain else None
    texts = [policy.disclosure for policy in policies if policy and policy.disclosure]
    if scenario.releases_test_scores:
        texts.append(PUBLIC_TEST_DISCLOSURE)
    return (*texts, DISCLOSURE) if find_standardised_head(plan.layout) else tuple(texts)


def make_live_participant_factory(
    plan: Plan,
    keys: KeyStore,
    outline: ScenarioSummary,
    previews: Path | None = None,
    site: Path | None = None,
    min_patients: int = 1,
) -> ParticipantFactory:
    """Return a factory that builds a plan's twins and cloud with message encryption enabled.

    Args:
        site: the site folder, in which features are cached if it is given
        min_patients: the site's minimum number of patients in shared statistics, see `SiteLimits`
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
    # Deadlines that the plan derived from virtual times say nothing about wall-clock time.
    cloud = plan.scenario.cloud.build_settings() if plan.scenario.cloud else None
    settings = replace(settings, pace=plan.scenario.pace, cloud=cloud, skips_rounds=True)
    settings = replace(settings, cloud_round_time=0.0, peer_round_time=0.0)
    return replace(
        factory,
        scenario=replace(factory.scenario, feature_cache=feature_cache, transfer=transfer),
        settings=replace(settings, rounds=outline.max_rounds, cycle=outline.rounds_per_cycle),
        round_trip=outline.deadline / ROUND_TRIPS_PER_DEADLINE,
    )


def _check_model_files(model: object) -> None:
    """Raise E645 if loading would fetch a model from the hub, or take one from the site's disk."""
    section = model if isinstance(model, Mapping) else {"use": model or "compact"}
    name = str(section.get("use", section.get("backbone", "compact")))
    is_named = ":" in name or name.isidentifier()
    if not (is_named or (section.get("weights") and section.get("config_file"))):
        problem = "the federation file does not contain the model's weights and configuration"
        fix = "create the federation file with p2pftl federate"
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=f"model = {name}", fix=fix)


def _find_unsupported_settings(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    """Yield (key, problem, fix) for each setting that live mode does not support."""
    lockstep = scenario.pace.lockstep
    unsure = "requires senders to know whether each message arrived, which live mode cannot ensure"
    if scenario.pooled:
        problem = "pooled training needs one process to read all sites' images"
        yield "pooled", problem, "choose another method"
    if not scenario.data.validation:
        problem = "a site checks its model on validation data before the model answers"
        yield "data.validation", problem, "hold out some patients"
    if scenario.stop:
        problem = "early stopping needs all sites' scores, which no process sees in live mode"
        yield "stop", problem, "set stop: null"
    if scenario.training.function:
        yield "training.function", "only simulations call your own training loop", "leave it out"
    if isinstance(scenario.partners, Selection) and scenario.partners.uses_patients:
        problem = "the choice of peers depends on a site's patients, and other sites would see it"
        yield "partners", problem, "use a policy without `uses_patients`, such as fastest"
    if scenario.cloud and scenario.cloud.coordinator.is_asynchronous:
        yield "cloud", "an asynchronous server exists only in a simulation", "use method: fedavg"
    if scenario.evaluate.measure:
        problem = "these measurements need all twins' models, which no process sees in live mode"
        yield "evaluate.measure", problem, "leave it out"
    if scenario.duration:
        yield "duration", "live sites share no virtual clock", "set duration: null"
    for name, twin in scenario.twins.items():
        for key in (key for key in COMPUTE_KEYS if getattr(twin, key)):
            problem = "a twin can have its own training settings or network only in a simulation"
            yield f"twins.{name}.{key}", problem, "leave it out"
    if scenario.public_predictions:
        problem = "predictions on public images are exchanged only in a simulation"
        yield "knowledge", problem, "choose another method"
    if scenario.source:
        problem = (
            "a rehearsal (a trial of live mode on one machine) has no earlier experiment to "
            "start from"
        )
        yield "source", problem, "rehearse with --set source=null"
    if scenario.releases_private_statistics and not scenario.exchanges_models:
        problem = "privacy is set, but without partners there is no release to protect"
        yield "privacy", problem, "choose partners"
    if scenario.averages_statistics_in_tree:
        yield "knowledge", *TREE_FORGETS_STATISTICS
    if scenario.aggregator.requires_every_update:
        yield "aggregator", f"the aggregator {unsure}", "use weighted_mean"
    if lockstep and not scenario.pace.catch_up:
        yield "pace.catch_up", f"catch_up: false {unsure}", "remove pace.catch_up"
    if not lockstep and not scenario.live.round_seconds:
        problem = "this pace never waits, so a fast site would end before the others begin"
        yield "pace", problem, "set live.round_seconds to about the slowest site's round"
    for key, is_used, reason in (
        ("privacy", scenario.uses_dp_sgd, "DP-SGD plans its budget for fixed data and rounds"),
        ("fine_tune", scenario.fine_tune, "there are no last rounds to fine-tune in"),
        ("pace", not lockstep, "twins must begin and end each cycle together"),
    ):
        if is_used and scenario.live.new_studies:
            problem = f"this {key} setting cannot be combined with live.new_studies: {reason}"
            yield key, problem, "remove one of the two settings"
