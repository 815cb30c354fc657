"""Read and write the model files of a run: safetensors, with a card as their metadata.

A twin's file holds what it trained. Frozen layers of some size are in one file for all twins, which
the card names by its digest. This module imports no torch.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
from safetensors import SafetensorError, safe_open

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector

if TYPE_CHECKING:
    from p2pftl.learning.model_card import ModelCard


CARD_KEY = "p2pftl"  # one entry, because safetensors writes several in random order
CARD_FORMAT = 1
BACKBONE_FOLDER = "backbone"
LORA_SCALE = "lora_scale"
"""Name of the buffer of a layer with LoRA that holds alpha / rank."""
_READ_ERRORS = (OSError, SafetensorError, TypeError, ValueError, RecursionError)


def encode_card(card: Mapping[str, object], tensors: Mapping[str, Vector]) -> dict[str, str]:
    """Return the metadata of a safetensors file that holds `tensors`."""
    return {CARD_KEY: json.dumps({**card, "digest": hash_tensors(tensors)})}


def hash_tensors(tensors: Mapping[str, Vector]) -> str:
    """Return the SHA-256 of names and values, in the order of the names."""
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(name.encode())
        digest.update(np.ascontiguousarray(tensors[name]).data)
    return digest.hexdigest()


def name_backbone_file(digest: str) -> str:
    """Return the name of the file with the frozen layers that have a digest."""
    return f"backbone-{digest[:12]}.safetensors"


def read_card(path: Path) -> ModelCard | None:
    """Return the card of a model file, None for any other file."""
    with suppress(*_READ_ERRORS), safe_open(path, "np") as file:
        card = json.loads((file.metadata() or {}).get(CARD_KEY, "null"))
        return cast("ModelCard", card) if isinstance(card, dict) else None
    return None


def read_model_file(path: Path) -> tuple[ModelCard, dict[str, Vector]]:
    """Return the card of a model file, and its tensors with the frozen ones, and LoRA merged.

    Raises:
        CheckpointError: E501 if it is no model file or its frozen layers are missing, E502 if it is
            damaged, E505 if it is of another version
    """
    card = read_card(path) if path.is_file() else None
    if card is None:
        fix = "give a file such as RUN/models/ct-01.safetensors"
        raise CheckpointError(
            codes.RUN_NOT_FOUND, "is no model file of p2pftl", where=str(path), fix=fix
        )
    if card.get("format") != CARD_FORMAT:
        fix = f"read it with p2pftl {card.get('version')}"
        raise CheckpointError(
            codes.INCOMPATIBLE_VERSION, "is of another version", where=str(path), fix=fix
        )
    tensors = _read_checked(path, card.get("digest"))
    if digest := card.get("backbone"):
        tensors |= _read_checked(find_backbone(path, str(digest)), digest)
    try:
        return card, merge_lora(tensors)
    except (LookupError, ValueError):
        problem = "does not hold all parameters of its network"
        fix = "run with models: all"
        raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(path), fix=fix) from None


def merge_lora(tensors: Mapping[str, Vector]) -> dict[str, Vector]:
    """Return the tensors of the network without LoRA that answers alike: W + scale B A.

    Raises:
        KeyError: if a part of an adapted layer is missing
    """
    merged = dict(tensors)
    for path in {name.partition(".lora_A.")[0] for name in tensors if ".lora_A." in name}:
        down, up = (merged.pop(f"{path}.lora_{part}.default.weight") for part in "AB")
        weight = merged.pop(f"{path}.base_layer.weight")
        scale = merged.pop(f"{path}.{LORA_SCALE}")
        update = up.reshape(len(up), -1).astype(np.float64) @ down.reshape(len(down), -1)
        merged[f"{path}.weight"] = (weight + scale * update.reshape(weight.shape)).astype(
            np.float32
        )
        if f"{path}.base_layer.bias" in merged:
            merged[f"{path}.bias"] = merged.pop(f"{path}.base_layer.bias")
    return merged


def _read_checked(path: Path, digest: object) -> dict[str, Vector]:
    with suppress(*_READ_ERRORS), safe_open(path, "np") as file:
        tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (no mapping)
        if hash_tensors(tensors) == digest:
            return tensors
    problem = "its parameters do not have the digest that the model names"
    raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(path), fix="copy it again")


def find_backbone(path: Path, digest: str) -> Path:
    """Return the file with the frozen layers: beside the model, or in the models of its run."""
    name = name_backbone_file("".join(filter(str.isalnum, digest)))
    folder = path.absolute().parent
    # A best model and one of the local-only baseline lie up to three folders below their run.
    runs = [folder, *folder.parents[:3]]
    places = [folder, *(run / part / BACKBONE_FOLDER for run in runs for part in ("", "models"))]
    if found := next((place / name for place in places if (place / name).is_file()), None):
        return found
    raise CheckpointError(
        codes.RUN_NOT_FOUND,
        f"holds only the trained layers, and the frozen ones are missing ({name})",
        where=str(path),
        fix=f"copy RUN/models/{BACKBONE_FOLDER}/{name} beside it, or make one complete file:"
        " p2pftl export RUN --format safetensors",
    )
