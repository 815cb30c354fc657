"""Adapt a scenario's data settings to its pretrained model, and pin the model's weights."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import suggest_name
from p2pftl.core.events.facts import PlannedModelInfo
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.cache_folder import get_cache_folder
from p2pftl.data.cohort import SiteSource
from p2pftl.data.sources.domains import Domains
from p2pftl.data.sources.medmnist import MedMnist
from p2pftl.learning.config import CustomModelSpec, ModelSpec, PretrainedSpec, find_feature_folder
from p2pftl.learning.networks.bundled_weights import BUNDLED_WEIGHTS
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.learning.standardisation import find_standardised_head
from p2pftl.learning.transfer import PartialTransfer
from p2pftl.scenario.schema import Scenario

EXAMPLE_MODEL = "timm/resnet18.a1_in1k"
MAX_DATA_SIZE = 1024  # pixels; the limit of the data sources
_TORCHVISION_WEIGHTS = (
    "DEFAULT",
    "IMAGENET1K_V1",
    "IMAGENET1K_V2",
    "IMAGENET1K_SWAG_E2E_V1",
    "IMAGENET1K_SWAG_LINEAR_V1",
)


def adapt_data_settings_to_model(scenario: Scenario, given: Mapping[str, Any]) -> Scenario:
    """Return the scenario with its default image size and CT window adapted to the model.

    Args:
        given: the `data` section as the user wrote it. Its keys are never overridden.
    """
    model = scenario.model
    # A volume's size is its field of view, and phantoms come in only a few sizes.
    has_free_size = isinstance(scenario.data.source, SiteSource) and not model.volume_slices
    has_free_size &= not scenario.builds_on_backbone
    if isinstance(model, PretrainedSpec) and "size" not in given and has_free_size:
        scenario = replace(scenario, model=replace(model, sets_data_size=True))
    if model.windows and "window" not in given and scenario.data.source.has_ct_window:
        scenario = _change_source(scenario, window=model.covering_window)
    return scenario


def choose_default_embeddings(scenario: Scenario, given: Mapping[str, Any]) -> Scenario:
    """Give each built-in backbone with ImageNet weights the embedding of other pretrained models.

    Args:
        given: the scenario as the user wrote it
    """
    common = _choose_embedding(scenario, scenario.model, given.get("model"))
    return replace(scenario, model=common).map_own_models(
        lambda name, model: _choose_embedding(scenario, model, given["twins"][name]["model"])
    )


def _choose_embedding(scenario: Scenario, model: ModelSpec, given: object) -> ModelSpec:
    if not isinstance(given, dict) or "embedding" in given or type(model) is not ModelSpec:
        return model
    is_possible = not (model.head or "model.embedding" in scenario.task.unsupported)
    if model.weights in _TORCHVISION_WEIGHTS and is_possible:
        return replace(model, embedding="stages")
    return model


def find_window_conflicts(scenario: Scenario) -> Iterator[Conflict]:
    """Yield conflicts between the CT windows in `model.windows` and the data source."""
    model = scenario.model
    if not model.windows:
        return
    if not scenario.data.source.has_ct_window or scenario.data.source.is_normalised:
        problem = "CT windows need Hounsfield units, but these data are grey values"
        yield Conflict("model.windows", problem, "leave them out, or use CT in DICOM or NIfTI")
    elif tuple(vars(scenario.data.source)["window"]) != model.covering_window:
        problem = "data.window conflicts with model.windows, which already sets the CT windows"
        fix = f"set data.window to {list(model.covering_window)}, which covers them"
        yield Conflict("data.window", problem, fix)


def find_weights_conflicts(scenario: Scenario) -> Iterator[Conflict]:
    """Yield conflicts for initial weights that are missing, unsafe or unfit for the model."""
    model = scenario.model
    weights = scenario.weights
    refuse = partial(Conflict, scenario.weights_key, code=codes.INVALID_WEIGHTS)
    name = model.backbone.removeprefix("torchvision.models:")
    is_torchvision = model.backbone != "compact" and name.isidentifier()
    if model.weights in _TORCHVISION_WEIGHTS and not is_torchvision:
        problem = f"torchvision has weights for its own networks only, not for {model.backbone}"
        fix = "use null, a .safetensors file, or SYNTHETIC_CT_V2 for the compact backbone"
        yield Conflict("model.weights", problem, fix, codes.INVALID_WEIGHTS)
    if model.head and model.weights is None:
        problem = "the head is taken from model.weights, which is not set"
        yield Conflict("model.head", problem, "set model.weights, or leave `head` out")
    is_hub_model = isinstance(model, PretrainedSpec) and model.is_pretrained
    if scenario.transfer_baseline and not (weights or scenario.source or is_hub_model):
        problem = "the scenario has no pretrained weights or source task for a baseline to omit"
        fix = "set model.weights or source, or set transfer_baseline: false"
        yield Conflict("transfer_baseline", problem, fix)
    if weights is None or weights in _TORCHVISION_WEIGHTS:
        return
    if weights in BUNDLED_WEIGHTS:
        yield from _find_bundled_weights_conflicts(scenario, weights)
    elif weights.endswith((".pt", ".pth", ".bin", ".pkl", ".ckpt")):
        yield refuse("pickled weights are never loaded", "save them as .safetensors")
    elif not weights.endswith(".safetensors"):
        problem = "the weights must be null, a .safetensors file or the name of known weights"
        yield refuse(problem, suggest_name(weights, (*_TORCHVISION_WEIGHTS, *BUNDLED_WEIGHTS)))
    elif not Path(weights).is_file():
        yield refuse("no such file", _suggest_weights_file(Path(weights)))


def _find_bundled_weights_conflicts(scenario: Scenario, name: str) -> Iterator[Conflict]:
    model = scenario.model
    backbone = BUNDLED_WEIGHTS[name].backbone
    if model.backbone != backbone or model.volume_slices or scenario.task.has_own_weights:
        problem = f"these weights fit only the {backbone} backbone for 2D images"
        fix = "use null, or weights of this network"
        yield Conflict(scenario.weights_key, problem, fix, codes.INVALID_WEIGHTS)
    elif model.head:
        problem = f"the weights {name} have no head"
        yield Conflict("model.head", problem, "leave `head` out", codes.INVALID_WEIGHTS)


def _suggest_weights_file(file: Path) -> str:
    try:
        names = [item.name for item in file.parent.iterdir() if item.suffix == ".safetensors"]
    except OSError:
        return "the folder does not exist either"
    return suggest_name(file.name, names) if names else "the folder contains no .safetensors file"


def pin_pretrained_model(scenario: Scenario) -> Scenario:
    """Fetch the pretrained models if needed, and pin their versions in the returned scenario."""
    model = pin_model(scenario.model)
    scenario = replace(scenario, model=model).map_own_models(lambda _, own: pin_model(own))
    if isinstance(model, PretrainedSpec) and model.sets_data_size:
        return _change_source(scenario, size=min(model.size or 0, MAX_DATA_SIZE))
    return scenario


def make_no_transfer_scenario(scenario: Scenario) -> Scenario:
    """Return the scenario of the baseline without transfer.

    Args:
        scenario: a pinned scenario, to which the weights of a source task have not been added
    """
    # Save no models: with `privacy` they would be a second release of the same patients.
    scenario = replace(scenario, models="none")
    if scenario.source is not None:
        return scenario
    if scenario.task.has_own_weights:
        scenario = replace(scenario, task=replace(scenario.task, weights=None))  # type: ignore[type-var]
    model = replace(scenario.model, weights=None, head=False, sha256=None)
    if isinstance(model, PretrainedSpec):
        model = replace(model, hub_files=(), revision=None)
    # Removing a pretrained head must not enable the standardisation of features.
    transfer = scenario.transfer.pin_standardisation()
    return replace(scenario, model=model, transfer=transfer)


def measure_backbone_bytes(scenario: Scenario) -> int:
    """Return the total size of the weight files of the pretrained backbones, in bytes."""
    models = {scenario.model, *scenario.own_models.values()}
    files = [Path(model.checkpoint or "") for model in models if isinstance(model, PretrainedSpec)]
    return sum(
        one.stat().st_size for one in files if one.suffix == ".safetensors" and one.is_file()
    )


def describe_pretraining(scenario: Scenario, layout: ParameterLayout) -> PlannedModelInfo:
    """Describe where the initial weights come from, with any warnings about the model."""
    model = scenario.model
    weights = scenario.weights and Path(scenario.weights).name
    if isinstance(model, CustomModelSpec) and scenario.source is None:
        weights = weights or "as the network is built"
    if isinstance(model, PretrainedSpec) and model.revision:
        weights = weights or f"of revision {model.revision[:7]}"
    notes = list(_list_notes(scenario, layout))
    return {"weights": weights, "notes": notes} if notes else {"weights": weights}


def describe_cache(scenario: Scenario, layout: ParameterLayout) -> str:
    """Describe which patient data the run caches and where, or return "" if it caches none."""
    source = scenario.data.source
    sources = (
        [d.source for d in source.domains.values()] if isinstance(source, Domains) else [source]
    )
    kept = []
    if any(isinstance(one, SiteSource | MedMnist) for one in sources):
        kept.append("decoded images")
    trained = set(scenario.transfer.plan(0, layout).phase.trained)
    head = {*layout.names_in_groups(layout.depth - 1)}
    # A network of one layer, such as a linear model, has no backbone to compute features.
    freezes_backbone = layout.depth > 1 and trained <= head
    reuses_features = freezes_backbone and "feature_cache.memory" not in scenario.task.unsupported
    if reuses_features and find_feature_folder(scenario.model, scenario.feature_cache):
        kept.append("features")
    place = f"are kept in {get_cache_folder()} (patient data; see p2pftl cache)"
    return f"{' and '.join(kept)} {place}" if kept else ""


def _list_notes(scenario: Scenario, layout: ParameterLayout) -> Iterator[str]:
    """Yield warnings about random weights, unstandardised features and enlarged images."""
    model = scenario.model
    size = scenario.data.source.size
    is_random = not (model.is_pretrained or scenario.weights or scenario.source)
    if is_random:
        if isinstance(model, PretrainedSpec):
            yield f"{model.backbone} starts from random weights; model.weights: DEFAULT is ImageNet"
        elif isinstance(scenario.transfer, PartialTransfer) and layout.frozen:
            yield f"the frozen layers are random; for pretrained ones use model: {EXAMPLE_MODEL}"
    if scenario.transfer.is_standardised and not find_standardised_head(layout):
        yield "the features are not standardised, because the head is not one plain linear layer"
    if scenario.data.source.reads_colour:
        yield from _list_colour_notes(scenario)
    is_resized = not scenario.builds_on_backbone
    if isinstance(model, PretrainedSpec) and is_resized and (model.size or 0) > size:
        yield (
            f"images are enlarged from data.size {size} to the model's {model.size} pixels;"
            f" model.size: {size} is faster"
        )


def _list_colour_notes(scenario: Scenario) -> Iterator[str]:
    """Yield warnings about the parts of a colour run that were made from grey images."""
    if scenario.weights in BUNDLED_WEIGHTS:
        yield f"{scenario.weights} was trained on grey CT; for colour try model: {EXAMPLE_MODEL}"
    if scenario.privacy and scenario.releases_private_statistics and not scenario.privacy.public:
        yield "the projection is fitted on grey synthetic CT; name colour images in privacy.public"


def _change_source(scenario: Scenario, **changes: object) -> Scenario:
    source = replace(scenario.data.source, **changes)  # type: ignore[type-var]
    return replace(scenario, data=replace(scenario.data, source=source))
