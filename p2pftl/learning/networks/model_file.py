"""Read and write model files: safetensors files with a model card as metadata.

A twin's file holds the parameters that the twin trained. Large frozen layers are stored once for
all twins, in a backbone file that the model card identifies by digest. This module imports no
torch.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.formats.runs import MODEL_CARD, find_card_number
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import write_atomically

if TYPE_CHECKING:
    from p2pftl.learning.model_card import ModelCard


CARD_KEY = "p2pftl"  # one entry, because safetensors writes several in random order
CARD_FORMAT = MODEL_CARD.number
BACKBONE_FOLDER = "backbone"
LORA_SCALE = "lora_scale"
"""Name of the buffer of a layer with LoRA that holds alpha / rank."""
CAVEAT_BYTES = 2048  # a multiple of 8, which keeps the tensors aligned
_LENGTH_BYTES = 8
_READ_ERRORS = (OSError, SafetensorError, TypeError, ValueError, RecursionError)


def encode_card(card: Mapping[str, object], tensors: Mapping[str, Vector]) -> dict[str, str]:
    """Encode a model card and the digest of `tensors` as safetensors metadata."""
    return {CARD_KEY: json.dumps({**card, "digest": hash_tensors(tensors)})}


def hash_tensors(tensors: Mapping[str, Vector]) -> str:
    """Return the SHA-256 of the tensors' names and values, sorted by name."""
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(name.encode())
        digest.update(np.ascontiguousarray(tensors[name]).data)
    return digest.hexdigest()


def name_backbone_file(digest: str) -> str:
    """Return the file name of the frozen backbone with the given digest."""
    return f"backbone-{digest[:12]}.safetensors"


def read_card(path: Path) -> ModelCard | None:
    """Return the model card in a file, or None if it is not a readable p2pftl model file."""
    with suppress(*_READ_ERRORS), safe_open(path, "np") as file:
        card = json.loads((file.metadata() or {}).get(CARD_KEY, "null"))
        return cast("ModelCard", card) if isinstance(card, dict) else None
    return None


def write_model_file(path: Path, tensors: dict[str, Vector], card: Mapping[str, object]) -> None:
    """Write tensors and their card atomically, with room in the header for `add_caveats`."""
    content = memoryview(save(tensors, metadata=encode_card(card, tensors)))
    end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    header = bytes(content[_LENGTH_BYTES:end])
    write_atomically(path, [_pad_header(header, len(header) + CAVEAT_BYTES), content[end:]])


def add_caveats(path: Path, caveats: Sequence[str]) -> None:
    """Add the caveats that a model file's card lacks. Do nothing if there is no such file.

    The tensors are written again only if the header has no room.
    """
    card = read_card(path)
    if not (card and (new := [text for text in caveats if text not in card["caveats"]])):
        return
    extended = {**card, "caveats": card["caveats"] + new}
    with path.open("r+b") as file:
        room = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        entries = json.loads(file.read(room)) | {"__metadata__": {CARD_KEY: json.dumps(extended)}}
        header = json.dumps(entries, separators=(",", ":")).encode()
        if len(header) <= room:
            file.seek(0)
            file.write(_pad_header(header, room))
            return
    write_model_file(path, _read_checked(path, card["digest"]), extended)


def _pad_header(header: bytes, length: int) -> bytes:
    """Return the start of a safetensors file, whose JSON header may end with spaces.

    See https://github.com/huggingface/safetensors#format.
    """
    return length.to_bytes(_LENGTH_BYTES, "little") + header.ljust(length)


def read_model_file(path: Path) -> tuple[ModelCard, dict[str, Vector]]:
    """Return a file's model card and tensors, with frozen layers added and LoRA merged.

    Raises:
        CheckpointError: E501 if the path is not a model file or the frozen layers are missing, E502
            if the file is damaged, E505 if it has another format version
    """
    card = read_card(path) if path.is_file() else None
    if card is None:
        fix = "give a file such as RUN/models/ct-01.safetensors"
        raise CheckpointError(
            codes.RUN_NOT_FOUND, "the path is not a p2pftl model file", where=str(path), fix=fix
        )
    card = MODEL_CARD.convert(card, find_card_number(card), path)
    tensors = _read_checked(path, card.get("digest"))
    if digest := card.get("backbone"):
        tensors |= _read_checked(find_backbone(path, str(digest)), digest)
    try:
        return card, merge_lora(tensors)
    except LookupError, ValueError:
        problem = "the model file does not hold all parameters of its network"
        fix = "run with models: all"
        raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(path), fix=fix) from None


def merge_lora(tensors: Mapping[str, Vector]) -> dict[str, Vector]:
    """Return the tensors with each LoRA update merged into its weight: W + scale * B @ A.

    Only the layers of `transfer: lora` have a scale. Adapters of the user's own network stay.

    Raises:
        KeyError: if a part of an adapted layer is missing
    """
    merged = dict(tensors)
    suffix = f".{LORA_SCALE}"
    for path in [name.removesuffix(suffix) for name in tensors if name.endswith(suffix)]:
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
    problem = "the file's parameters do not match the digest in the model card"
    raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(path), fix="copy the file again")


def find_backbone(path: Path, digest: str) -> Path:
    """Find the frozen backbone file next to a model file or in the run's model folder."""
    name = name_backbone_file("".join(filter(str.isalnum, digest)))
    folder = path.absolute().parent
    # A best model and one of the local-only baseline lie up to three folders below their run.
    runs = [folder, *folder.parents[:3]]
    places = [folder, *(run / part / BACKBONE_FOLDER for run in runs for part in ("", "models"))]
    if found := next((place / name for place in places if (place / name).is_file()), None):
        return found
    raise CheckpointError(
        codes.RUN_NOT_FOUND,
        f"the model file holds only the trained layers, and the frozen ones are missing ({name})",
        where=str(path),
        fix=f"copy RUN/models/{BACKBONE_FOLDER}/{name} beside it, or make one complete file:"
        " p2pftl export RUN --format safetensors",
    )
