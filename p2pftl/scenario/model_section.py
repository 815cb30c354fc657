"""Read the section `model`: a built-in network, or any other that `use` names."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationInfo
from pydantic_core import CoreSchema, core_schema

from p2pftl import codes
from p2pftl.errors import P2pftlError, suggest_name
from p2pftl.learning.config import Backbone, CustomModelSpec
from p2pftl.optional import format_install_command
from p2pftl.policy_files import REFERENCE_PATTERN, NetworkFile, find_policy_file
from p2pftl.scenario.parsing.dataclass_forms import (
    Section,
    build_form,
    fill_form,
    fill_section,
    get_base_folder,
    list_form_keys,
    make_validation_error,
)

_REFERENCE = rf"{REFERENCE_PATTERN}|[A-Za-z_]\w*(\.\w+)+:[A-Za-z_]\w*"  # or MODULE:NAME
_EXAMPLE = '"my_file:MyNet" or "torchvision.models:densenet121"'


@dataclass(frozen=True)
class ModelSection(Section):
    """Annotation of the field with the network.

    `use` is the name of a built-in network, FILE:NAME for a class or function in a Python file
    beside the scenario, or MODULE:NAME for one of an installed package. The keys that are not ours
    are its arguments.
    """

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> CoreSchema:
        return core_schema.with_info_plain_validator_function(
            partial(_read_model, source), metadata={"section": source}
        )

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: Any) -> dict[str, Any]:
        built_in = super().__get_pydantic_json_schema__(schema, handler)
        reference = {"type": "string", "pattern": f"^({_REFERENCE})$"}
        use = {
            "anyOf": [{"enum": [*get_args(Backbone)]}, reference],
            "description": "built-in network, FILE:NAME of a class or function in a Python file"
            " beside the scenario, or MODULE:NAME of one in an installed package",
        }
        keys = build_form(CustomModelSpec).model_json_schema()["properties"]
        backbone = {**reference, "description": "the same as `use`"}
        custom = {
            "type": "object",
            "properties": {"use": use, **keys},
            "anyOf": [
                {"required": ["use"]},
                {"required": ["backbone"], "properties": {"backbone": backbone}},
            ],
        }
        return {"anyOf": [built_in, custom, use]}


def _read_model(spec_class: type, value: Any, info: ValidationInfo) -> Any:
    if isinstance(value, str):
        value = {"use": value}
    if not isinstance(value, dict):
        return fill_section(spec_class, value, info)
    if {"use", "backbone"} <= value.keys() and ":" not in str(value["use"]):
        raise make_validation_error(
            codes.CONFLICTING_SETTINGS,
            "means the same as `use`",
            "keep one of them",
            at=("backbone",),
            key=True,
        )
    key, names = "use" if "use" in value else "backbone", get_args(Backbone)
    reference = value.get(key)
    if key == "backbone" and ":" not in str(reference):
        return fill_section(spec_class, value, info)
    settings = {name: part for name, part in value.items() if name != key}
    if reference in names:
        return fill_section(spec_class, {"backbone": reference, **settings}, info)
    if not isinstance(reference, str) or not re.fullmatch(_REFERENCE, reference):
        raise make_validation_error(
            codes.UNKNOWN_POLICY,
            f"must be one of {', '.join(names)}, or MODULE:NAME such as {_EXAMPLE}",
            suggest_name(str(reference), names),
            at=(key,),
        )
    folder = get_base_folder(info)
    own_keys = list_form_keys(CustomModelSpec)
    spec = fill_form(
        CustomModelSpec, {key: settings[key] for key in settings if key in own_keys}, folder
    )
    arguments = {key: settings[key] for key in settings if key not in own_keys}
    return replace(
        spec,
        backbone=reference.partition("@")[0],
        arguments=json.dumps(arguments),
        file=_find_file(reference, folder or Path(), key),
    )


def _find_file(reference: str, folder: Path, key: str) -> NetworkFile | None:
    """Return the Python file of a network, None for one of an installed package.

    Args:
        reference: FILE:NAME or MODULE:NAME
        folder: folder of the scenario
        key: key of the reference, for errors
    """
    module = reference.partition(":")[0]
    package = module.partition(".")[0]
    command = "" if package in sys.stdlib_module_names else format_install_command(package)
    if "." in module.removesuffix(".py"):
        if _is_installed(package):
            return None
        fix = command or "name a Python file beside the scenario"
        problem = f"no package {package} is installed"
        raise make_validation_error(codes.USER_CODE_NOT_LOADED, problem, fix, at=(key,))
    try:
        file, _ = find_policy_file(reference, folder)
    except P2pftlError as error:
        fix = error.fix
        if module == package and "@" not in reference:
            if _is_installed(package):
                return None
            if command and error.problem.startswith("no file") and not fix.startswith("did"):
                fix = f"{fix}, or if it is a package: {command}"
        raise make_validation_error(error.code, error.problem, fix, at=(key,)) from None
    return NetworkFile(file.path, file.source)


def _is_installed(package: str) -> bool:
    """Return whether there is such a package; Python's own have no networks."""
    return package not in sys.stdlib_module_names and find_spec(package) is not None


def describe_custom_model(spec: CustomModelSpec) -> dict[str, Any]:
    """Return `use` and the arguments of a network as a scenario has them."""
    use = spec.backbone if spec.file is None else f"{spec.backbone}@sha256:{spec.file.sha256}"
    arguments: Mapping[str, Any] = json.loads(spec.arguments)
    return {"use": use, **arguments}
