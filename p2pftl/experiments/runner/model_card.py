"""Build model cards, the metadata on a model's architecture, classes and preprocessing."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path
from typing import Any

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level
from p2pftl.data.bags import Pooling
from p2pftl.data.cohort import Cohort, DataSource, Sample
from p2pftl.data.sources.domains import Domains
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.experiments.runner.final_models import BEST_FOLDER
from p2pftl.experiments.runner.run_folder import PUBLIC_MODEL_FILE
from p2pftl.learning.config import CustomModelSpec, ModelSpec, PretrainedSpec
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.learning.networks.model_file import CARD_FORMAT, add_caveats
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.privacy import describe_collusion_assumption, describe_guarantee
from p2pftl.reporting.results.public_scores import summarize_public_scores
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.plan import Plan
from p2pftl.scenario.serialize import dump_sections
from p2pftl.simulation.checkpoint_store import translate_disk_errors

# Do not reword STAYS_AT_SITE: it is stored in model files and compared in a privacy check.
STAYS_AT_SITE = "it holds its site's own head, without noise: it must not leave that site"
BEST_STAYS_AT_SITE = (
    "the file in models/best may hold its site's earlier own head: it must not leave that site"
)
PUBLIC_CAVEATS = (
    "the probabilities are not calibrated, and assume that all classes are equally frequent",
    "if the labels were of whole series or studies, predict with --by series or --by study",
    "epsilon does not cover the data on which the backbone was trained",
)
SEEDED_NOISE = "the noise comes from the seed and can be removed: do not publish this model"
_INTRODUCTIONS = {Level.PROBLEM: "its run was degraded: ", Level.WARNING: "its run warned: "}


def describe_models(plan: Plan) -> dict[str, dict[str, object]]:
    """Return each twin's model card, with the entries that are known before training.

    The cards contain no paths, and nothing that changes when a run is resumed.

    Raises:
        DataError: E3xx if the first training image cannot be read
    """
    scenario = plan.scenario
    restrictions = [STAYS_AT_SITE] if scenario.releases_private_statistics else []
    is_seeded = scenario.privacy is not None and scenario.privacy.randomness == "seed"
    if is_seeded and scenario.uses_dp_sgd and not plan.catalogue.synthetic:
        restrictions = [SEEDED_NOISE]
    common = _describe_scenario(plan)
    inputs = _describe_inputs(plan, plan.catalogue.input_facts)
    # One patient with a labelled study would change the unit, so a private model states none.
    unit = None if scenario.uses_dp_sgd else plan.label_unit
    cards = {}
    for twin in plan.shards:
        classes = plan.catalogue.classes_by_twin.get(twin, plan.catalogue.classes)
        classes = classes[:: -1 if twin in scenario.data.permuted_labels else 1]
        card = {**common, "caveats": restrictions, "input": inputs[twin]}
        if twin in plan.own_networks:
            own = plan.for_twin(twin)
            card = {
                **_describe_scenario(own),
                "caveats": restrictions,
                "input": _describe_inputs(own, plan.catalogue.input_facts)[twin],
            }
        cards[twin] = {**card, "twin": twin, "classes": classes}
        if pooling := scenario.choose_pooling(classes, has_bags=unit != "image"):
            cards[twin]["pooling"] = {"unit": unit, **asdict(pooling)}
    return cards


def add_privacy_and_caveats_to_cards(
    cards: Mapping[str, Mapping[str, Any]], state: RunState, findings: Sequence[Finding]
) -> dict[str, dict[str, Any]]:
    """Add the run's current privacy guarantee and findings to the model cards."""
    guarantee = describe_guarantee(state)
    doubts = _list_caveats(state, findings)
    caveats = {twin: card["caveats"] + doubts for twin, card in cards.items()}
    for twin, own in caveats.items():
        if twin in state.records.personalised and STAYS_AT_SITE not in own:
            is_shared = not state.records.peer_weights[twin].is_personalised
            own.append(BEST_STAYS_AT_SITE if is_shared else STAYS_AT_SITE)
    return {twin: {**card, **guarantee, "caveats": caveats[twin]} for twin, card in cards.items()}


def complete_cards(folder: Path, state: RunState, findings: Sequence[Finding]) -> None:
    """Add the findings of the test to the cards of the twins' last and best models in `folder`.

    The models are saved before the test, because the baselines then replace the twins.

    Raises:
        CheckpointError: E509 if a file cannot be written
    """
    caveats = _list_caveats(state, findings)
    with translate_disk_errors("the model cards"):
        for place, twin in product((folder, folder / BEST_FOLDER), state.rows):
            add_caveats(place / f"{twin}.safetensors", caveats)


def _list_caveats(state: RunState, findings: Sequence[Finding]) -> list[str]:
    """Return the findings that a card states.

    A card may leave its site. Problems and warnings can depend on single patients, so only the
    cards of a simulation without privacy state all of them.
    """
    is_open = not (state.facts.privacy or state.is_live)
    grave = [one for one in findings if is_open and one.is_grave and not one.in_card]
    lasting = [one.text for one in findings if one.in_card]
    return [_INTRODUCTIONS[one.level] + one.text for one in grave] + lasting


def describe_public_model(plan: Plan, state: RunState, twin: str) -> dict[str, object]:
    """Return the model card of the public model, fitted to the noisy statistics that `twin` holds.

    Every entry must follow from the scenario and the noisy totals. The card therefore has no
    threshold, reference statistics, run digest or unit of the labels.
    """
    privacy = plan.scenario.privacy
    assert privacy is not None
    assert state.facts.privacy is not None
    assert plan.projection is not None
    attacks = [one.text for one in assess(Evidence(state)) if one.code == codes.SCRIPTED_ATTACK]
    caveats = [*PUBLIC_CAVEATS, *attacks]
    unit = state.facts.privacy["unit"]
    if plan.scenario.runs_at_live_site:  # the sites' files may name patients in different ways
        unit = privacy.unit
        caveats.append("where a site's data name no patients, epsilon applies to images or studies")
    members = state.records.totals[twin].members
    return {
        **_describe_scenario(plan),
        "caveats": caveats,
        "input": _describe_inputs(plan, {})[twin],
        "twin": PUBLIC_MODEL_FILE.stem,
        "classes": plan.catalogue.classes,
        "pooling": {"unit": None, **asdict(Pooling())},
        "privacy": {
            "epsilon": privacy.plan_release()[1],
            "delta": privacy.delta,
            "unit": unit,
            "randomness": privacy.randomness,
            "public_images": plan.projection.describe_origin(),
            "assumption": describe_collusion_assumption(state.facts.privacy),
            "members": members,
        },
        "evaluation": summarize_public_scores(state, twin),
    }


def _describe_scenario(plan: Plan) -> dict[str, object]:
    """Return the card entries on the network and the task."""
    scenario = plan.scenario
    layout = strip_extra_layout(plan.layout)
    sections = dump_sections(scenario, ("task", "model"))
    for section in sections.values():
        section.pop("weights", None)
        section.pop("config_file", None)
    return {
        "format": CARD_FORMAT,
        "version": __version__,
        "run": scenario.name,
        "seed": scenario.seed,
        "synthetic": plan.catalogue.synthetic,
        "network": scenario.network_description,
        **sections,
        **_describe_architecture(scenario.model),
        "torchvision": _name_torchvision_call(plan),
        "outputs": dict(scenario.task.describe_outputs(plan.target_scale)),
        "head_tensors": layout.names_in_groups(layout.depth - 1),
    }


def _describe_architecture(model: ModelSpec) -> dict[str, object]:
    """Return the configuration of a pretrained backbone, so that loading needs no hub."""
    if not isinstance(model, PretrainedSpec):
        return {}
    return {"architecture": json.loads(model.architecture)}


def _describe_inputs(plan: Plan, facts: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """Return the image preprocessing of each twin, with the `facts` found in its files."""
    source = plan.scenario.data.source
    if not isinstance(source, Domains):
        sample = next(shard.train[0] for shard in plan.shards.values() if shard.train)
        return dict.fromkeys(plan.topology.names, _describe_images(plan, source, sample, facts))
    inputs = {}
    for twin, shard in plan.shards.items():
        domain_source, sample = source.find_sample_source(shard.train[0])
        images = _describe_images(plan, domain_source, sample, facts)
        if domain_source.image_channels != source.image_channels:
            images["read_channels"] = domain_source.image_channels
        inputs[twin] = images | {"size": source.size, "read_size": images["size"]}
    return inputs


def _describe_images(
    plan: Plan, source: DataSource, sample: Sample, facts: Mapping[str, object]
) -> dict[str, object]:
    """Describe a data source's preprocessing.

    One sample is read to find the unit, window and spacing.
    """
    cohort: Cohort | VolumeCohort = source.read([sample])
    unit = cohort.unit
    channels = plan.scenario.model.image_channels
    return {
        "unit": unit,
        "window": cohort.window if unit == "HU" or source.has_masks else None,
        "size": source.size or None,
        "slices": plan.scenario.model.volume_slices or None,
        "spacing": cohort.spacing_mm if isinstance(cohort, VolumeCohort) else None,
        "stretch": unit == "grey" and not source.has_masks,
        "deep_range": None,
        **({"channels": channels} if channels > 1 else {}),
        **source.describe_preprocessing(),
        **facts,
        **plan.normalisation,
    }


def _name_torchvision_call(plan: Plan) -> dict[str, object] | None:
    """Return name and arguments for `torchvision.models.get_model`, None for another network."""
    model = plan.scenario.model
    arguments = {"num_classes": len(plan.catalogue.classes)}
    task = plan.scenario.task
    has_other_layers = task.describe_network() or task.output_names != ("outputs",)
    if has_other_layers or model.windows or model.crop < 1 or model.blur:
        return None
    if isinstance(model, CustomModelSpec):
        package, _, name = model.backbone.partition(":")
        is_theirs = package.startswith("torchvision.models") and name.islower()
        return {"name": name, **arguments, **json.loads(model.arguments)} if is_theirs else None
    plain = ModelSpec(model.backbone, image_channels=model.image_channels)
    is_plain = replace(model, weights=None, head=False, sha256=None) == plain
    is_theirs = is_plain and model.backbone == model.base_architecture != "compact"
    return {"name": model.backbone, **arguments} if is_theirs else None
