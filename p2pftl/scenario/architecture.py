"""Parse the `task` and `model` sections stored in a model file."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

from pydantic import ValidationError

from p2pftl import codes
from p2pftl.errors import ScenarioError
from p2pftl.learning.config import CustomModelSpec, ModelSpec, PretrainedSpec
from p2pftl.scenario.model_section import ModelSection
from p2pftl.scenario.parsing.dataclass_forms import Policy, fill_form
from p2pftl.scenario.parsing.error_messages import explain_validation_error
from p2pftl.scenario.parsing.yaml_text import Document
from p2pftl.tasks.interfaces import TaskPolicy


@dataclass(frozen=True)
class _Architecture:
    task: Annotated[TaskPolicy, Policy("task")]
    model: Annotated[ModelSpec, ModelSection()]


def read_architecture(
    sections: Mapping[str, Any], size: int, slices: int, folder: Path
) -> tuple[TaskPolicy, ModelSpec]:
    """Check the two sections as those of a scenario are checked, and return task and model.

    Args:
        sections: the card, with the keys task, model and input
        size: side of the images in pixels
        slices: slices of an input if it is a volume, else 0
        folder: where Python files of one's own are, itself or its folder `code`

    Raises:
        ScenarioError: E1xx
    """
    value = {key: sections.get(key) for key in ("task", "model")}
    try:
        found: _Architecture = fill_form(_Architecture, value, folder)
    except ValidationError as error:
        raise explain_validation_error(error, Document(value, {(): "model file"}, {})) from None
    model = replace(found.model, volume_slices=slices, image_size=size)
    return found.task, _detach_from_weights(model, sections)


def _detach_from_weights(model: ModelSpec, card: Mapping[str, Any]) -> ModelSpec:
    """Return the model as it is built for a file that holds its weights: nothing is fetched."""
    model = replace(model, weights=None, head=False)
    if isinstance(model, PretrainedSpec):
        if not (model.size and model.mean and model.std):
            problem = "its card has no size, mean or std of its backbone"
            raise ScenarioError(codes.DAMAGED_STATE, problem, fix="copy it again")
        return replace(model, architecture=json.dumps(card.get("architecture") or {}))
    if isinstance(model, CustomModelSpec):
        # Without its weights a network of timm may name another normalisation.
        mean, std = (tuple(card["input"].get(key) or ()) or None for key in ("mean", "std"))
        return replace(model, is_saved=True, mean=mean, std=std)
    return model
