"""Parse a scenario's `model` section: a built-in, pretrained or custom network."""

import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, get_args

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler, ValidationError, ValidationInfo
from pydantic_core import CoreSchema, core_schema

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError, suggest_name
from p2pftl.core.plugins.given_objects import GivenObject
from p2pftl.core.plugins.policy_files import REFERENCE_PATTERN, NetworkFile, find_user_function
from p2pftl.core.plugins.trust import check_installed_network
from p2pftl.core.utils.optional import format_install_command
from p2pftl.learning.config import (
    Backbone,
    CustomModelSpec,
    ModelSpec,
    PretrainedSpec,
)
from p2pftl.learning.model_card import ModelCard
from p2pftl.learning.networks.pretrained.hub import (
    CONFIG,
    LOCAL_OWNER,
    WEIGHTS,
    list_torchvision_classifiers,
)
from p2pftl.learning.tasks.interfaces import TaskPolicy
from p2pftl.scenario.parsing.error_messages import explain_validation_error
from p2pftl.scenario.parsing.validation import (
    PolicyField,
    SectionField,
    build_validator,
    get_base_folder,
    list_allowed_keys,
    make_validation_error,
    parse_dataclass,
    parse_section,
    resolve_path,
)
from p2pftl.scenario.parsing.yaml_text import Document

_REFERENCE = rf"{REFERENCE_PATTERN}|[A-Za-z_]\w*(\.\w+)+:[A-Za-z_]\w*"  # or MODULE:NAME
_HUB_NAME = r"\w[\w.-]*/\w[\w.-]*|\w+"  # a name without an owner is a torchvision model
_WEIGHTS_SUFFIXES = (".safetensors", ".pt", ".pth", ".bin", ".ckpt")
_EXAMPLE = '"my_file:MyNet" or "torchvision.models:densenet121"'


@dataclass(frozen=True)
class ModelSection(SectionField):
    """Pydantic annotation that parses the `model` field of a scenario.

    `use` is the name of a built-in or torchvision network, OWNER/NAME on the Hugging Face Hub, or
    the path of a saved model. It can also name a class or function: FILE:NAME for a Python file
    beside the scenario, or MODULE:NAME for an installed package. Keys that p2pftl does not know are
    then passed to that class or function as arguments.
    """

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        return core_schema.with_info_plain_validator_function(
            partial(_read_model, source), metadata={"section": source}
        )

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, object]:
        built_in = super().__get_pydantic_json_schema__(schema, handler)
        reference = {"type": "string", "pattern": f"^({_REFERENCE})$"}
        built_in_keys, pretrained_keys, custom_keys = (
            build_validator(spec).json_schema()["properties"]
            for spec in (ModelSpec, PretrainedSpec, CustomModelSpec)
        )
        named = {
            "type": "string",
            "pattern": "^[^:]+$",
            "examples": [*get_args(Backbone), "timm/resnet18.a1_in1k", "facebook/dinov2-small"],
            "description": "a built-in network, a torchvision model name, OWNER/NAME on the Hugging"
            " Face Hub, or the folder of a saved model",
        }
        reference["description"] = (
            "a class or function: FILE:NAME for a Python file beside the scenario, or MODULE:NAME"
            " for an installed package"
        )
        sections = [
            {
                "type": "object",
                "properties": {**keys, key: name},
                "required": [key],
                "additionalProperties": name is reference,
            }
            for name, keys in ((named, built_in_keys | pretrained_keys), (reference, custom_keys))
            for key in ("use", "backbone")
        ]
        return {"anyOf": [built_in, *sections, named, reference]}


def _read_model(spec_class: type, value: object, info: ValidationInfo) -> object:
    """Parse the `model` section into a built-in, pretrained or custom model specification."""
    if isinstance(value, str):
        value = {"use": value}
    if not isinstance(value, dict):
        return parse_section(spec_class, value, info)
    if {"use", "backbone"} <= value.keys() and ":" not in str(value["use"]):
        raise make_validation_error(
            codes.CONFLICTING_SETTINGS,
            "`backbone` means the same as `use`, and both are set",
            "keep one of them",
            at=("backbone",),
            key=True,
        )
    key = "use" if "use" in value else "backbone"
    names = get_args(Backbone)
    reference = value.get(key)
    if key not in value:
        return parse_section(spec_class, value, info)
    settings = {name: part for name, part in value.items() if name != key}
    if reference in names:
        return parse_section(spec_class, {"backbone": reference, **settings}, info)
    if isinstance(reference, str) and reference and ":" not in reference:
        return _read_pretrained(reference, settings, get_base_folder(info), key)
    if not isinstance(reference, str) or not re.fullmatch(_REFERENCE, reference):
        raise _make_unknown_model_error(str(reference), key)
    # A custom network. Keys that `CustomModelSpec` does not define become its arguments.
    folder = get_base_folder(info)
    own_keys = list_allowed_keys(CustomModelSpec)
    spec = parse_dataclass(
        CustomModelSpec, {key: settings[key] for key in settings if key in own_keys}, folder
    )
    arguments = {key: settings[key] for key in settings if key not in own_keys}
    file = _find_file(reference, folder or Path(), key)
    if file is None:
        try:
            check_installed_network(reference, arguments)
        except P2pftlError as error:
            raise make_validation_error(
                error.code, error.problem, error.fix, at=(key,), show_value=False
            ) from None
    backbone = reference.partition("@")[0]
    return replace(spec, backbone=backbone, arguments=json.dumps(arguments), file=file)


def _read_pretrained(
    reference: str, settings: dict[str, object], folder: Path | None, key: str
) -> PretrainedSpec:
    """Parse a torchvision name, Hugging Face name or local path into a `PretrainedSpec`."""
    path = resolve_path(Path(reference), folder)
    is_name = re.fullmatch(_HUB_NAME, reference) and not reference.endswith(_WEIGHTS_SUFFIXES)
    # As in transformers, a local folder takes precedence over a Hub model of the same name.
    if not is_name or (not reference.isidentifier() and os.path.isfile(path / CONFIG)):
        weights = path if reference.endswith(".safetensors") else path / WEIGHTS
        for file in (weights, weights.with_name(CONFIG)):
            if not os.path.isfile(file):
                fix = (
                    "give a folder that save_pretrained() or timm's save_for_hf() wrote, or"
                    " {use: NAME, weights: FILE.safetensors}; write a Hub model as OWNER/NAME,"
                    " such as timm/resnet18.a1_in1k"
                )
                raise make_validation_error(
                    codes.INVALID_WEIGHTS, f"the saved model has no file {file}", fix, at=(key,)
                )
        name = re.sub(r"[^\w.-]", "_", weights.parent.name)
        reference = f"{LOCAL_OWNER}/{name}"
        settings = {
            "weights": str(weights),
            "config_file": str(weights.with_name(CONFIG)),
            **settings,
        }
    elif "/" not in reference and reference not in (names := list_torchvision_classifiers()):
        raise _make_unknown_model_error(reference, key, names)
    spec: PretrainedSpec = parse_dataclass(PretrainedSpec, settings, folder)
    return replace(spec, backbone=reference)


def _make_unknown_model_error(reference: str, key: str, more: Sequence[str] = ()) -> Exception:
    names = get_args(Backbone)
    return make_validation_error(
        codes.UNKNOWN_POLICY,
        f"the model must be one of {', '.join(names)}, a torchvision model name, OWNER/NAME on the"
        f" Hugging Face Hub, a folder, or MODULE:NAME such as {_EXAMPLE}",
        suggest_name(reference, list(dict.fromkeys((*names, *more)))),
        at=(key,),
    )


def _find_file(reference: str, folder: Path, key: str) -> NetworkFile | GivenObject | None:
    """Return the Python file or object that defines a network, or None for an installed package.

    Args:
        reference: FILE:NAME or MODULE:NAME
    """
    module = reference.partition(":")[0]
    package = module.partition(".")[0]
    command = "" if package in sys.stdlib_module_names else format_install_command(package)
    # A dotted name must be a package. A simple name is tried as a file first.
    if "." in module.removesuffix(".py"):
        if _is_installed(package):
            return None
        fix = command or "name a Python file beside the scenario"
        problem = f"no package {package} is installed"
        raise make_validation_error(codes.USER_CODE_NOT_LOADED, problem, fix, at=(key,))
    try:
        return find_user_function(reference, folder).file
    except P2pftlError as error:
        fix = error.fix
        if module == package and "@" not in reference:
            if _is_installed(package):
                return None
            if command and error.problem.startswith("no file") and not fix.startswith("did"):
                fix = f"{fix}, or if it is a package: {command}"
        raise make_validation_error(error.code, error.problem, fix, at=(key,)) from None


def _is_installed(package: str) -> bool:
    """Return whether a package is installed and is not part of the standard library."""
    return package not in sys.stdlib_module_names and find_spec(package) is not None


def describe_named_model(spec: CustomModelSpec | PretrainedSpec) -> dict[str, object]:
    """Return a network's `use` key and arguments as they are written in a scenario."""
    if isinstance(spec, PretrainedSpec):
        return {"use": spec.backbone}
    use = spec.backbone if spec.file is None else f"{spec.backbone}@sha256:{spec.file.sha256}"
    arguments: Mapping[str, object] = json.loads(spec.arguments)
    return {"use": use, **arguments}


@dataclass(frozen=True)
class _Architecture:
    task: Annotated[TaskPolicy, PolicyField("task")]
    model: Annotated[ModelSpec, ModelSection()]


def read_architecture(
    card: ModelCard, size: int, slices: int, folder: Path
) -> tuple[TaskPolicy, ModelSpec]:
    """Validate the `task` and `model` sections of a model card, and return both.

    Args:
        card: the model card, with the keys task, model and input
        size: side length of the images, in pixels
        slices: number of slices per input volume, or 0 for 2D images
        folder: the folder with custom Python files, either directly or in its subfolder `code`

    Raises:
        ScenarioError: E1xx
    """
    value = {key: card.get(key) for key in ("task", "model")}
    try:
        found: _Architecture = parse_dataclass(_Architecture, value, folder)
    except ValidationError as error:
        raise explain_validation_error(error, Document(value, {(): "model file"}, {})) from None
    channels = card["input"].get("channels", 1)
    model = replace(found.model, volume_slices=slices, image_size=size, image_channels=channels)
    if "shape" in card["input"]:
        model = replace(model, item_shape=tuple(card["input"]["shape"]))
    return found.task, _detach_from_weights(model, card)


def _detach_from_weights(model: ModelSpec, card: ModelCard) -> ModelSpec:
    """Adapt a model specification so that loading a saved model downloads no weights."""
    model = replace(model, weights=None, head=False)
    if isinstance(model, PretrainedSpec):
        if not (model.size and model.mean and model.std):
            problem = "the model card lacks the size, mean or std of the backbone"
            raise ScenarioError(codes.DAMAGED_STATE, problem, fix="copy the model file again")
        return replace(model, architecture=json.dumps(card.get("architecture") or {}))
    if isinstance(model, CustomModelSpec):
        # Without pretrained weights, a timm network may report a different normalisation.
        mean = tuple(card["input"].get("mean") or ()) or None
        std = tuple(card["input"].get("std") or ()) or None
        return replace(model, is_saved=True, mean=mean, std=std)
    return model
