"""Interpret and hash the items of a user's dataset."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from xxhash import xxh3_128

MAX_CLASSES = 1000
MAX_DEPTH = 6  # of containers and objects, which may refer to each other
MIN_COPY_VALUES = 256  # smaller inputs can be equal by chance, unless they hold fractions
_COMMON_TYPES = frozenset({torch.float32, torch.float64, torch.int64, torch.uint8})


class ItemFacts(NamedTuple):
    """Facts about one item. Only the hashes are known unless the item is an input with a target.

    Attributes:
        digest: hash of the whole item
        copy_key: hash of the input, or else of all the item's arrays. Empty
            if other inputs may equal it by chance
        label: the target if it is a class index, else None
        patient: the third value of the item, or its entry "patient"
        shape: shape of the input
        low, high: smallest and largest value of the input
        named_patient: the entry "patient", which has that meaning in any task
    """

    digest: bytes
    copy_key: bytes = b""
    label: int | None = None
    patient: str = ""
    shape: tuple[int, ...] = ()
    low: float = 0.0
    high: float = 0.0
    named_patient: str = ""


def split_batch(batch: object) -> tuple[Tensor, Tensor] | None:
    """Return the float32 inputs [B, ...] and the targets [B, ...] of a collated batch.

    They are the first two values of a tuple, or the entries "image" and "label" of a dictionary, as
    in MONAI. The result is None for any other batch.
    """
    match batch:
        case [Tensor() as inputs, Tensor() as targets, *_]:
            pass
        case {"image": Tensor() as inputs, "label": Tensor() as targets}:
            pass
        case _:
            return None
    if type(inputs) is not Tensor or inputs.requires_grad:
        inputs = inputs.as_subclass(Tensor).detach()
    return inputs.float(), targets if type(targets) is Tensor else targets.as_subclass(Tensor)


def inspect_item(item: object, batch: object) -> ItemFacts:
    """Return the facts about an item, given the batch that holds only this item."""
    pair = split_batch(batch)
    named_patient = _find_patient(item) if isinstance(item, Mapping) else ""
    if pair is None or not pair[0].numel():
        copy_key = _make_copy_key([*_find_arrays(batch)])
        return ItemFacts(hash_content(batch), copy_key, named_patient=named_patient)
    inputs, targets = pair
    low, high = inputs.aminmax()
    return ItemFacts(
        hash_content(batch),
        _make_copy_key([inputs]),
        _find_label(item, targets),
        _find_patient(item),
        tuple(inputs.shape[1:]),
        float(low),
        float(high),
        named_patient,
    )


def _find_arrays(value: object, depth: int = 0) -> Iterator[Tensor]:
    """Yield the arrays in a nested value, but no single numbers, which may be IDs or labels."""
    if isinstance(value, Tensor):
        if value.numel() > 1:
            yield value.as_subclass(Tensor).detach().to_dense()
    elif hasattr(value, "__array_interface__"):  # also a PIL image
        array = np.asarray(value)
        if array.dtype.kind in "biuf":
            yield from _find_arrays(torch.from_numpy(array.astype(np.float64)))
    elif depth < MAX_DEPTH:
        parts = (
            value if isinstance(value, Mapping | tuple | list) else getattr(value, "__dict__", ())
        )
        if isinstance(parts, Mapping):
            parts = [parts[key] for key in sorted(parts, key=str)]
        for part in parts:
            yield from _find_arrays(part, depth + 1)


def _make_copy_key(arrays: Sequence[Tensor]) -> bytes:
    """Return a hash of the arrays, or b"" if those of another item may equal them by chance."""
    is_large = sum(array.numel() for array in arrays) >= MIN_COPY_VALUES
    fractions = (array.frac().count_nonzero() for array in arrays if array.is_floating_point())
    return hash_content([*arrays]) if is_large or sum(fractions) >= 3 else b""


def _find_label(item: object, targets: Tensor) -> int | None:
    """Return the class index of a collated item, or its own if `collate_fn` has made it one-hot."""
    label: Any = targets
    match item:
        case [_, own, *_] | {"label": own} if targets.numel() > 1:
            label = own
    is_single = math.prod(getattr(label, "shape", ())) == 1
    value = label.item() if is_single and hasattr(label, "item") else label
    return int(value) if isinstance(value, int | float) and value in range(MAX_CLASSES) else None


def _find_patient(item: object) -> str:
    match item:
        case [_, _, patient] | {"patient": patient}:
            is_single = math.prod(getattr(patient, "shape", ())) == 1
            if is_single and not isinstance(patient, Mapping | list | tuple):
                return format_id(patient)
    return ""


def format_id(value: Any) -> str:
    """Convert a number, text or one-element array to text. None and NaN become ""."""
    plain = value.item() if hasattr(value, "item") else value
    return "" if plain is None or plain != plain else str(plain)


def hash_content(value: object) -> bytes:
    """Return a hash of the tensors, arrays, numbers and texts in a nested value."""
    digest = xxh3_128()
    _add_to_hash(digest, value)
    return digest.digest()


def _view_bytes(tensor: Tensor) -> Any:
    """Return the values of a tensor as a contiguous array."""
    if type(tensor) is Tensor and tensor.layout is torch.strided and tensor.dtype in _COMMON_TYPES:
        return np.ascontiguousarray(tensor.numpy(force=True))  # the same bytes, but faster
    plain = tensor.as_subclass(Tensor).detach().to_dense().cpu()
    return plain.reshape(-1).contiguous().view(torch.uint8).numpy()


def _add_to_hash(digest: xxh3_128, value: object) -> None:
    if isinstance(value, tuple | list):
        for part in value:
            _add_to_hash(digest, part)
    elif isinstance(value, Tensor):
        digest.update(repr(value.shape).encode())
        digest.update(_view_bytes(value))
    elif isinstance(value, np.ndarray | np.generic) and value.dtype != object:
        digest.update(value.tobytes())
    elif isinstance(value, str | bytes | int | float):
        digest.update(repr(value).encode(errors="replace"))
    elif isinstance(value, Mapping):
        _add_to_hash(digest, [value[key] for key in sorted(value, key=str)])
