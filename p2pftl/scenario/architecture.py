"""Parse the `task` and `model` sections stored in a model file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

from pydantic import ValidationError

from p2pftl.learning.config import ModelSpec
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
        sections: has the keys task and model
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
    return found.task, replace(found.model, volume_slices=slices, image_size=size)
