"""Validate the metadata of an untrusted model file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from annotated_types import Interval, Len
from pydantic import BaseModel, ConfigDict, Strict, ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.data.bags import Unit
from p2pftl.data.dicom.series_choice import Phase
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.learning.tasks.interfaces import TaskPolicy

_Count = Annotated[int, Interval(ge=1, le=4096)]
_Length = Annotated[float, Interval(gt=0)]


class _Strict(BaseModel):
    model_config = ConfigDict(strict=True, allow_inf_nan=False)


class _Series(_Strict, extra="forbid"):
    kernel: str | list[str] | None
    thickness: float | str | None
    phase: Phase | None
    plane: Literal["axial", "coronal", "sagittal"] | None
    description: str | None
    body_part: str | list[str] | None
    pick: Literal["all", "thinnest", "best"]


class _Input(_Strict):
    unit: Literal["HU", "grey"]
    window: Annotated[tuple[float, _Length], Strict(False)] | None
    size: _Count | None
    read_size: _Count | None = None
    slices: _Count | None
    spacing: Annotated[tuple[_Length, _Length, _Length], Strict(False)] | None
    stretch: bool
    scale: Literal["HU", "HU without air", "HU + 1024", "other"] = "HU"
    assume_hu: bool = False
    series: _Series | None = None
    kernels: dict[str, BuiltInKernel] = {}
    channel: Annotated[int, Interval(ge=0, le=9999)] | None = None
    nested: dict[str, list[str]] = {}
    mean: list[float] | None = None
    std: list[_Length] | None = None
    deep_range: Annotated[tuple[float, float], Strict(False)] | None
    dataset_range: Annotated[list[Annotated[list[float], Len(2, 2)]], Len(1, 3)] | None = None


class _Threshold(_Strict):
    value: Annotated[float, Interval(ge=0, le=1)]
    positive: Literal[0, 1]
    rule: str


class _Pooling(_Strict):
    unit: Unit
    share: Annotated[float, Interval(gt=0, le=1)]
    negative: Annotated[int, Interval(ge=0)] | None
    offsets: list[float]


class _Familiar(_Strict):
    mean: list[float]
    std: list[_Length]
    limit: _Length


class _Card(_Strict):
    twin: str
    seed: Annotated[int, Interval(ge=0)]
    synthetic: bool
    classes: list[str]
    task: dict[str, Any]
    model: dict[str, Any]
    architecture: dict[str, Any] | None = None
    input: _Input
    outputs: dict[str, float]
    caveats: list[str]
    threshold: _Threshold | None = None
    pooling: _Pooling | None = None
    familiar: _Familiar | None = None
    answers: list[list[float]] | None = None


def check_card(card: Mapping[str, Any], where: str) -> None:
    """Check the types of all that is read from a card.

    Raises:
        CheckpointError: E502
    """
    try:
        _Card.model_validate(card)
    except ValidationError as error:
        raise make_card_error(".".join(map(str, error.errors()[0]["loc"])), where) from None
    if (familiar := card.get("familiar")) and len(familiar["mean"]) != len(familiar["std"]):
        raise make_card_error("familiar", where)


def check_card_for_task(card: Mapping[str, Any], task: TaskPolicy, where: str) -> None:
    """Check that a card has all that its task needs to answer.

    Raises:
        CheckpointError: E502
    """
    images = card["input"]
    masks = "masks" in task.data_kinds
    volumes = masks or images["slices"]
    needed = {"size": not masks, "window": volumes or images["unit"] == "HU", "spacing": volumes}
    for key, is_needed in needed.items():
        if is_needed and images[key] is None:
            raise make_card_error(f"input.{key}", where)
    nested = images.get("nested", {})
    if {*nested}.union(*nested.values()) - {*card["classes"]}:
        raise make_card_error("input.nested", where)
    if not card["classes"]:
        raise make_card_error("classes", where)
    if card.get("threshold") and len(card["classes"]) != 2 and not task.is_detector:
        raise make_card_error("threshold", where)
    if (pooling := card.get("pooling")) and (
        (pooling["negative"] or 0) >= len(card["classes"])
        or len(pooling["offsets"]) not in (0, len(card["classes"]))
    ):
        raise make_card_error("pooling", where)
    if task.describe_outputs((0.0, 1.0)).keys() - card["outputs"].keys():
        raise make_card_error("outputs", where)


def make_card_error(key: str, where: str) -> CheckpointError:
    """Return the error for an entry of a card that is missing or wrong."""
    problem = f"its card has no usable {key}"
    return CheckpointError(codes.DAMAGED_STATE, problem, where=where, fix="copy it again")
