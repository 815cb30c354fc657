"""The organiser's tasks: create a federation file, propose experiments and change members."""

import hashlib
import os
import re
from collections.abc import Collection, Sequence
from dataclasses import MISSING, fields, replace
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import safetensors.numpy

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.plugins.policy_files import CODE_FOLDER, find_policy_files
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.core.score_histogram import MAX_USEFUL_MARGIN, count_needed_test_patients
from p2pftl.experiments.runner.model_card import STAYS_AT_SITE
from p2pftl.hospital.live_scenario import make_live_settings, make_scenario_summary
from p2pftl.hospital.membership.cards import MemberList, Members, SiteCard, check_cards
from p2pftl.hospital.membership.consent import ConsentStore, find_paths
from p2pftl.hospital.membership.federation_file import (
    SCENARIO_ENTRY,
    SOURCE_WEIGHTS,
    FederationFile,
    FollowUpExperimentInfo,
    ScenarioSummary,
    SourceModel,
    Terms,
    read_federation,
    write_federation,
)
from p2pftl.hospital.membership.model_inputs import list_approval_notes
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.records import FORMAT_VERSION, Signed, format_fingerprint
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.membership.source_model import choose_source_model
from p2pftl.hospital.privacy.public_images import check_public_images_at_organiser
from p2pftl.hospital.site_plan import (
    DATA_KEYS,
    SIMULATED_DATA_KEYS,
    build_site_federation,
    load_site_scenario,
)
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.learning.networks.bundled_weights import BUNDLED_WEIGHTS
from p2pftl.learning.networks.model_file import read_card, read_model_file
from p2pftl.reporting.results.privacy import count_needed_patients
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.overrides import apply_overrides
from p2pftl.scenario.parsing.yaml_text import read_document
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_yaml
from p2pftl.scenario.source_task import SourceTask, find_source_conflicts
from p2pftl.topology.edge_list import describe_graphs
from p2pftl.topology.graph import CLOUD

PROJECTION_ENTRY = "files/public-projection.safetensors"


def load_scenario_without_data(path: Path, overrides: Sequence[str]) -> Scenario:
    """Load a scenario like `load_scenario`, but allow the data paths to be missing."""
    document = apply_overrides(read_document(path), overrides)
    data = document.value.get("data")
    if isinstance(data, dict) and str(data.get("use")) in list_policies("data"):
        for item in fields(find_policy("data", data["use"])):
            if item.name in DATA_KEYS and item.default is MISSING:
                data.setdefault(item.name, os.devnull)
    return load_scenario(path, document=document, skip_source_task=True)


def create_federation(
    scenario: Scenario,
    path: Path,
    cards: Sequence[SiteCard],
    site: Site,
    out: Path,
    days: int,
    sequel: FollowUpExperimentInfo | None = None,
) -> tuple[FederationFile, list[str]]:
    """Write a federation file. The site's images are read only to check `privacy.public`.

    Args:
        path: path of the scenario file
        site: the organiser's site, whose key signs the member list
        days: number of days for which the federation lasts

    Returns:
        The file, and notes on settings that live mode ignores or that sites must approve.

    Raises:
        P2pftlError: if the scenario cannot run live, or the site cards do not match it
    """
    scenario, source, source_notes = _resolve_source(scenario, site)
    values, notes = make_live_settings(scenario)
    notes += source_notes + _remove_local_data_settings(values)
    topology = scenario.topology.build(scenario.seed)
    if topology.static:  # then no site calls a generator or parses a graph file
        # The organiser's policy has already decided whether the graph may be disconnected.
        edges = describe_graphs([topology.graph()], weighted=topology.weighted)
        values["topology"] = edges | {"disconnected": True}
    # Plan the run as a site would, but without data. Each site checks the outline later.
    plan = build_plan_from_federation(build_site_federation(load_site_scenario(values, path)))
    outline = make_scenario_summary(plan)
    check_cards(cards, outline.receivers)
    _check_enough_sites(cards, outline)
    check_public_images_at_organiser(site, plan.scenario)
    notes += _note_needed_patients(plan)
    values["compute"]["precision"] = plan.compute.precision  # must be identical at all sites
    if plan.projection:  # ship the computed projection instead of the public images
        values["privacy"]["public"] = None
    if source:
        values[scenario.weights_key[0]]["weights"] = SOURCE_WEIGHTS
    files = _bundle_files(values, plan)
    if plan.projection:
        values["privacy"]["public"] = PROJECTION_ENTRY
        files[PROJECTION_ENTRY] = plan.projection.to_bytes()
    files[SCENARIO_ENTRY] = dump_yaml(values).encode()
    # The terms contain the hash of each bundled file, so the fingerprint covers the files too.
    terms = Terms(
        name=scenario.name,
        release=FORMAT_VERSION,
        organiser=site.keys.derive_public_keys().signing,
        ends=get_today() + timedelta(days),
        salt=os.urandom(32),
        outline=outline,
        cards=tuple(card.fingerprint for card in cards),
        files={entry: hashlib.sha256(content).hexdigest() for entry, content in files.items()},
        sequel=sequel,
        source=source,
    )
    listed = MemberList(version=1, cards=tuple(cards))
    write_federation(out, terms, files, Signed.sign(listed, site.keys.signing, terms.fingerprint))
    file = read_federation(out)
    return file, notes + list_approval_notes(file)


def propose_experiment(
    scenario: Scenario, path: Path, present: FederationFile, site: Site, out: Path, days: int
) -> tuple[FederationFile, list[str]]:
    """Create a follow-up federation for the current members and publish it as a proposal.

    The organiser's node distributes the proposal. See `create_federation` for the other arguments
    and the return value.

    Raises:
        P2pftlError: E642 if the site is not the organiser, or any error of `create_federation`
    """
    terms = present.terms
    members = present.list_members()
    find_organiser_key(site, terms)
    ConsentStore(site, terms).reload_members(members)  # the file may be an old copy
    if site.make_card() not in members.listed.cards:
        problem = f"the current site card of {site.config.name} is not listed in {terms.name}"
        fix = f"first run p2pftl federate --update {present.path} --add {site.config.name}.card"
        raise UsageError(codes.NOT_A_MEMBER, problem, fix=fix)
    store = ProposalStore(site.folder, terms)
    number = store.choose_next_number()
    sequel = FollowUpExperimentInfo(consortium=terms.consortium_fingerprint, number=number)
    file, notes = create_federation(scenario, path, members.listed.cards, site, out, days, sequel)
    store.publish(number, out.read_bytes(), site.read_signing_keys().values())
    return file, notes


def change_members(
    file: FederationFile, site: Site, added: Sequence[SiteCard], removed: Sequence[str]
) -> Members:
    """Add or remove members, and sign the new version of the member list.

    The list is written to the federation file and to the site folder, from which the node
    distributes it. An added site card replaces any existing card of the same site, and sums wait
    for that site again.

    Raises:
        UsageError: E642 if the site is not the organiser, E641 if the site cards are inconsistent
    """
    terms = file.terms
    members = file.list_members()
    find_organiser_key(site, terms)
    store = ConsentStore(site, terms)
    store.reload_members(members)  # the file may be an old copy
    cards = {card.site: card for card in members.listed.cards}
    for name in removed:
        if cards.pop(name, None) is None:
            raise UsageError(
                codes.NOT_A_MEMBER,
                f"{name} is not a member of the federation",
                fix=suggest_name(name, cards),
            )
    cards |= {card.site: card for card in added}
    excused = set(members.listed.excused) - {card.site for card in added} - set(removed)
    sign_member_list(
        file, site, members, cards=tuple(cards.values()), excused=tuple(sorted(excused))
    )
    if store.is_given:
        store.update_confirmed_cards(card.fingerprint for card in added)
    store.reload_members(members)
    return members


def sign_member_list(file: FederationFile, site: Site, members: Members, **changes: object) -> None:
    """Sign the next version of a `MemberList` with changed fields, into `members` and the file."""
    terms = file.terms
    listed = members.listed.model_copy(update={"version": members.listed.version + 1, **changes})
    check_cards(listed.cards, terms.outline.receivers)
    members.adopt_if_newer(Signed.sign(listed, find_organiser_key(site, terms), terms.fingerprint))
    file.replace_members(members.signed)


def find_organiser_key(site: Site, terms: Terms) -> bytes:
    """Return the private key with which the organiser's site created a federation.

    Raises:
        UsageError: E642 if the site is not the federation's organiser
    """
    key = site.read_signing_keys().get(terms.organiser)
    if key is None:
        problem = "only the site that made a federation can change it"
        raise UsageError(codes.NOT_A_MEMBER, problem, fix="name that site with --site")
    return key


def get_today() -> date:
    """Return today's date in UTC, for setting and checking a federation's end date."""
    return datetime.now(UTC).date()


def _resolve_source(
    scenario: Scenario, site: Site
) -> tuple[Scenario, SourceModel | None, list[str]]:
    """Replace the scenario's `source` section by the weights of that earlier experiment.

    Returns:
        The new scenario, the source model (None without `source`), and notes for the organiser.

    Raises:
        P2pftlError: E128 if the two scenarios conflict, E165 if `source.head` is set, or any error
            of `choose_source_model`
    """
    if (task := scenario.source) is None:
        return scenario, None, []
    if task.head:
        problem = "live mode transfers only the backbone, because a head may be private to one site"
        raise UsageError(codes.PRIVACY_LEAK, problem, where="source.head", fix="remove source.head")
    first = replace(
        load_scenario_without_data(Path(task.scenario), ()), source=None
    )  # it has run already
    for key, problem, fix in find_source_conflicts(first, scenario):
        raise UsageError(codes.CONFLICTING_SETTINGS, problem, where=".".join(key), fix=fix)
    source, weights = choose_source_model(site, first.name)
    notes = [
        f"source: each site starts from its own model of {source.name}"
        f" ({format_fingerprint(source.federation)}); the file holds only its hash"
    ]
    if task != SourceTask(task.scenario):
        notes.append("source: all keys but scenario are ignored, because they steer the simulator")
    return replace(scenario.with_weights(str(weights), head=False), source=None), source, notes


def _check_enough_sites(cards: Sequence[SiteCard], outline: ScenarioSummary) -> None:
    """Raise E131 if the federation has too few sites for secure aggregation.

    Each twin that no site runs yet counts as one additional site.
    """
    owners = {seat: card.site for card in cards for seat in card.seats}
    sites = len({owners.get(name, (name,)) for name in outline.receivers if name != CLOUD})
    if outline.secure_sum and sites < outline.secure_sum:
        problem = f"a secure sum needs {outline.secure_sum} sites, but the twins belong to {sites}"
        fix = "add a site; the twins of one site count once"
        raise UsageError(codes.INVALID_SECURE_GROUP, problem, where="secure_aggregation", fix=fix)


def _note_needed_patients(plan: Plan) -> list[str]:
    """Return a note on how many patients differentially private statistics need to be useful.

    The number cannot be checked automatically, because no site knows the total.
    """
    if not plan.scenario.releases_private_statistics:
        return []
    facts = plan.to_plan_info()["privacy"]
    when = " in each batch" if plan.scenario.live.new_studies else ""
    notes = [
        f"privacy: the sites together need about {count_needed_patients(facts):,} training"
        f" {facts['unit']}s{when}; with fewer, joining may be worse than training alone"
    ]
    if plan.scenario.releases_test_scores:
        noise = facts["release"]["total_noise"]
        notes.append(
            f"privacy.evaluate: for an AUROC within {MAX_USEFUL_MARGIN:g}, the sites with"
            f" limits.share_scores need about {count_needed_test_patients(noise):,} test patients,"
            f" or {count_needed_test_patients(noise, 0.1):,} if one class has only 10 % of them"
        )
    return notes


def _remove_local_data_settings(values: dict[str, Any]) -> list[str]:
    """Remove the organiser's data paths and simulated splits, and return a note listing them."""
    data = values["data"]
    always_set = ("split", "fold")
    keys = [key for key in (*DATA_KEYS, *SIMULATED_DATA_KEYS) if key not in always_set]
    ignored = [f"data.{key}" for key in keys if data.get(key) and data[key] != os.devnull]
    values["data"] = {
        key: None if key in DATA_KEYS else part
        for key, part in data.items()
        if key not in SIMULATED_DATA_KEYS
    }
    values["evaluate"]["lead"] = "all"
    if not ignored:
        return []
    return [f"{', '.join(ignored)}: ignored, because each site has its own data"]


def _bundle_files(values: dict[str, Any], plan: Plan) -> dict[str, bytes]:
    """Return the contents of the files that a scenario refers to, keyed by zip entry name.

    The paths in `values` are replaced by the entry names, in place.
    """
    scenario = plan.scenario
    layout = strip_extra_layout(plan.layout)
    takes_head = scenario.model.head or scenario.task.has_own_weights
    unused = () if takes_head else layout.names_in_groups(layout.depth - 1)
    files = {f"{CODE_FOLDER}/{file.stem}.py": file.source for file in find_policy_files(scenario)}
    for number, (path, text) in enumerate(list(find_paths(values))):
        if text == SOURCE_WEIGHTS:
            continue
        if text in BUNDLED_WEIGHTS:
            name = f"{text}.safetensors"
            content = BUNDLED_WEIGHTS[text].file.read_bytes()
        elif os.path.isfile(text):
            name = re.sub(r"[^\w.-]", "_", Path(text).name)[-100:]
            content = _read_file(Path(text), unused)
        else:
            name = f"{text}.safetensors"
            content = _download_weights(scenario)
        if path == ("model", "weights"):
            values["model"]["sha256"] = hashlib.sha256(content).hexdigest()
        entry = f"files/{name}" if f"files/{name}" not in files else f"files/{number}-{name}"
        files[entry] = content
        # Replace the path in the nested settings by the entry name.
        holder: Any = values
        for key in path[:-1]:
            holder = holder[key]
        holder[path[-1]] = entry
    return files


def _read_file(path: Path, unused: Collection[str]) -> bytes:
    """Read a file for bundling, removing private information if it is a saved twin model.

    A twin's model is completed with the frozen layers stored next to it. The `unused` head tensors
    are removed, and so is the model card, which contains statistics of the site's patients.

    Raises:
        UsageError: E165 if the model contains a site's private head, or its head cannot be
            identified
    """
    card = read_card(path)
    if not card:
        return path.read_bytes()
    if STAYS_AT_SITE in card.get("caveats", ()):
        problem = STAYS_AT_SITE
        fix = "use the initial weights of the run that trained this model"
        raise UsageError(codes.PRIVACY_LEAK, problem, where=str(path), fix=fix)
    tensors = read_model_file(path)[1]
    if unused and "head_tensors" in card:  # the head of another task has other names
        unused = card["head_tensors"]
    elif unused and tensors.keys().isdisjoint(unused):
        problem = "the model file does not list its head tensors, so they would reach all members"
        fix = "train the model again with this version, or use the initial weights of its run"
        raise UsageError(codes.PRIVACY_LEAK, problem, where=str(path), fix=fix)
    return safetensors.numpy.save({n: t for n, t in tensors.items() if n not in unused})


def _download_weights(scenario: Scenario) -> bytes:
    """Download a scenario's torchvision weights for bundling, so that sites need no download."""
    from p2pftl.learning.networks.weights import pack_torchvision_weights

    if scenario.weights_key != ("model", "weights") or scenario.weights is None:
        problem = "a federation needs the initial weights of this task as a file"
        raise UsageError(codes.NOT_FOR_LIVE_MODE, problem, fix="give a .safetensors file")
    return pack_torchvision_weights(scenario.model)
