"""Validate the metadata of an untrusted model file."""

from pydantic import TypeAdapter, ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.learning.model_card import ModelCard
from p2pftl.learning.tasks.interfaces import TaskPolicy

_CARD_VALIDATOR = TypeAdapter(ModelCard)


def validate_model_card(card: ModelCard, where: str) -> None:
    """Validate the field types of a model card.

    Raises:
        CheckpointError: E502
    """
    try:
        _CARD_VALIDATOR.validate_python(card)
    except ValidationError as error:
        raise make_card_error(".".join(map(str, error.errors()[0]["loc"])), where) from None
    if (familiar := card.get("familiar")) and len(familiar["mean"]) != len(familiar["std"]):
        raise make_card_error("familiar", where)


def validate_model_card_for_task(card: ModelCard, task: TaskPolicy, where: str) -> None:
    """Check that a model card has every field that its task needs for prediction.

    Raises:
        CheckpointError: E502
    """
    images = card["input"]
    masks = "masks" in task.data_kinds
    volumes = masks or images["slices"]
    needed = {
        "size": not (masks or "shape" in images),
        "range": images.get("shape"),
        "window": volumes or images["unit"] == "HU",
        "spacing": volumes,
    }
    for key, is_needed in needed.items():
        if is_needed and images.get(key) is None:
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
        or not {*pooling.get("averaged", ())} < {*range(len(card["classes"]))}
    ):
        raise make_card_error("pooling", where)
    if task.describe_outputs((0.0, 1.0)).keys() - card["outputs"].keys():
        raise make_card_error("outputs", where)


def make_card_error(key: str, where: str) -> CheckpointError:
    """Return the error for a missing or invalid field of a model card."""
    problem = f"the model card has no usable {key}"
    fix = "copy the model file again"
    return CheckpointError(codes.DAMAGED_STATE, problem, where=where, fix=fix)
