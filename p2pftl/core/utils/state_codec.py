"""Serialise states without pickle: plain values, numpy arrays and listed dataclasses.

Format: magic, CRC-32 of everything after it (u32), schema (u8), length of the header (u32), header
(msgpack), raw arrays. An array that occurs several times is stored once, and so are equal views of
the same memory.
"""

import struct
import zlib
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import IntEnum
from functools import partial, reduce
from typing import Any

import msgpack
import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.formats.runs import CHECKPOINT, find_state_number

STATE_MAGIC = b"P2TS"
STATE_SCHEMA = CHECKPOINT.number
STATE_PREFIX = struct.Struct(">4sIBI")
ZERO_SCAN_CHUNK = 65_536
VERSION_HINT = "use the version of p2pftl that wrote it"


class _ExtensionCode(IntEnum):
    TUPLE = 1
    SET = 2
    FROZENSET = 3
    ARRAY = 4
    DATACLASS = 5


def pack_state(value: Any) -> list[bytes | memoryview]:
    """Serialise a value to byte chunks that, written in order, form a state file.

    Args:
        value: numbers, texts, bytes, tuples, lists, sets, mappings, numpy arrays and dataclasses,
            in any combination; its arrays must not change until the pieces are written

    Raises:
        TypeError: `value` contains an unsupported type
    """
    arrays = _ArrayWriter()
    head = _pack(value, arrays)
    size = len(head)
    empty_prefix = STATE_PREFIX.pack(STATE_MAGIC, 0, STATE_SCHEMA, size)
    crc = _compute_checksum(empty_prefix, head, *arrays.pieces)
    return [STATE_PREFIX.pack(STATE_MAGIC, crc, STATE_SCHEMA, size), head, *arrays.pieces]


def unpack_state(
    data: bytes | memoryview,
    types: Iterable[type] = (),
    keys: Iterable[str] | None = None,
    raw: Iterable[str] = (),
) -> Any:
    """Return the value that `pack_state` serialized.

    Args:
        types: dataclasses that it may contain
        keys: for a mapping of dataclasses, the entries to read; `types` need not cover the others
        raw: names of the dataclasses to return as (name, fields), for the caller to convert

    Raises:
        CheckpointError: E502 if it is damaged, E505 if it has another schema
    """
    data = memoryview(data)
    schema = check_state_file(data)
    size = STATE_PREFIX.unpack_from(data)[3]
    body = data[STATE_PREFIX.size :]
    known: dict[str, type | None] = dict.fromkeys(raw) | {cls.__name__: cls for cls in types}
    try:
        head = body[:size]
        if keys is not None:
            entries = msgpack.unpackb(head)  # leaves each dataclass packed
            head = msgpack.packb({key: entries[key] for key in keys})
        return _unpack(head, _ArrayReader(body[size:]), known, schema)
    except (KeyError, TypeError, ValueError, msgpack.exceptions.UnpackException) as error:
        raise CheckpointError(
            codes.INCOMPATIBLE_VERSION,
            "a saved state has fields that are not known to this version of p2pftl",
            fix=VERSION_HINT,
        ) from error


def check_state_file(data: memoryview) -> int:
    """Check the checksum and the schema of a state file, and return the schema.

    Raises:
        CheckpointError: E502 if it is damaged, E505 if it has another schema
    """
    if len(data) >= STATE_PREFIX.size:
        magic, crc, schema, size = STATE_PREFIX.unpack_from(data)
        prefix_without_crc = STATE_PREFIX.pack(STATE_MAGIC, 0, schema, size)
        if magic == STATE_MAGIC and crc == _compute_checksum(
            prefix_without_crc, data[STATE_PREFIX.size :]
        ):
            CHECKPOINT.check(find_state_number(schema, bytes(data[STATE_PREFIX.size :][:size])))
            return int(schema)
    raise CheckpointError(
        codes.DAMAGED_STATE, "a saved state is damaged", fix="run the scenario again"
    )


def join_byte_chunks(pieces: Sequence[bytes | memoryview]) -> memoryview:
    """Concatenate byte chunks into one buffer, using NumPy for faster allocation."""
    joined = np.empty(sum(map(len, pieces)), np.uint8)
    offset = 0
    for piece in pieces:
        joined[offset : offset + len(piece)] = np.frombuffer(piece, np.uint8)
        offset += len(piece)
    return joined.data


def _compute_checksum(*pieces: bytes | memoryview) -> int:
    """Return the CRC-32 of all pieces.

    It detects damage, not manipulation. SHA-256 would take longer than everything else here.
    """
    return reduce(lambda crc, piece: zlib.crc32(piece, crc), pieces, 0)


def _pack(value: Any, arrays: _ArrayWriter) -> bytes:
    # With strict_types msgpack passes tuples on too, which it would turn into lists.
    packed: bytes = msgpack.packb(value, default=partial(_encode, arrays=arrays), strict_types=True)
    return packed


def _encode(value: Any, arrays: _ArrayWriter) -> Any:
    if isinstance(value, tuple):
        return msgpack.ExtType(_ExtensionCode.TUPLE, _pack(list(value), arrays))
    if isinstance(value, np.ndarray | np.generic):
        return msgpack.ExtType(_ExtensionCode.ARRAY, _pack(arrays.store_array(value), arrays))
    if is_dataclass(value):
        content = {field.name: getattr(value, field.name) for field in fields(value)}
        return msgpack.ExtType(
            _ExtensionCode.DATACLASS, _pack([type(value).__name__, content], arrays)
        )
    if isinstance(value, set | frozenset):
        code = _ExtensionCode.SET if isinstance(value, set) else _ExtensionCode.FROZENSET
        return msgpack.ExtType(code, _pack(sorted(value), arrays))
    if isinstance(value, Mapping):
        return dict(value)
    for plain in (int, float, str):
        if isinstance(value, plain):
            return plain(value)
    raise TypeError(f"a saved state cannot hold a {type(value).__name__}")


def _unpack(
    head: bytes | memoryview, arrays: _ArrayReader, types: Mapping[str, type | None], schema: int
) -> Any:
    def decode_extension_type(code: int, packed: bytes) -> Any:
        content = _unpack(packed, arrays, types, schema)
        match code:
            case _ExtensionCode.TUPLE:
                return tuple(content)
            case _ExtensionCode.SET:
                return set(content)
            case _ExtensionCode.FROZENSET:
                return frozenset(content)
            case _ExtensionCode.ARRAY:
                return arrays.restore_array(content)
            case _ExtensionCode.DATACLASS:
                name, values = content
                kind = types[name]
                values = CHECKPOINT.convert(values, schema, "", name, types)
                return kind(**values) if kind else (name, values)
        raise ValueError(f"unknown msgpack extension code {code}")

    return msgpack.unpackb(head, ext_hook=decode_extension_type, strict_map_key=False)


class _ArrayWriter:
    """Collects the raw bytes of arrays.

    Zeros at both ends of an array are not stored: an optimizer's state has many, one for each
    frozen parameter.
    """

    def __init__(self) -> None:
        self.pieces: list[memoryview] = []
        self._size = 0
        # Keep each array alive, so that no other array can reuse its address as a key.
        self._stored: dict[Hashable, tuple[Any, dict[str, Any]]] = {}

    def store_array(self, array: npt.NDArray[Any] | np.generic) -> dict[str, Any]:
        """Store an array's bytes once, and return its offset, shape and type for the header."""
        key: Hashable = id(array)
        if isinstance(array, np.ndarray):  # the twins of a process each have a view of a message
            key = array.ctypes.data, array.shape, array.strides, array.dtype
        if key not in self._stored:
            raw = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
            first, stop = _find_nonzero_bytes(raw)
            place = {
                "dtype": array.dtype.str,
                "shape": list(array.shape),
                "scalar": isinstance(array, np.generic),
                "first": first,
                "at": self._size,
                "bytes": stop - first,
            }
            self._stored[key] = (array, place)
            self.pieces.append(raw[first:stop].data)
            self._size += stop - first
        return self._stored[key][1]


class _ArrayReader:
    """Restores arrays from raw bytes. Arrays that were stored once share one object again."""

    def __init__(self, data: memoryview) -> None:
        self._data = data
        self._arrays: dict[tuple[Any, ...], Any] = {}

    def restore_array(self, place: Mapping[str, Any]) -> Any:
        """Restore an array, given its offset, shape and type in the serialised data."""
        key = (place["at"], place["bytes"], place["first"], place["dtype"], *place["shape"])
        if place["scalar"] or not place["bytes"]:
            return self._load(place)
        if key not in self._arrays:
            self._arrays[key] = self._load(place)
        return self._arrays[key]

    def _load(self, place: Mapping[str, Any]) -> Any:
        array = np.zeros(place["shape"], np.dtype(place["dtype"]))
        first = place["first"]
        size = place["bytes"]
        if size:
            stored = np.frombuffer(self._data, np.uint8, size, place["at"])
            array.reshape(-1).view(np.uint8)[first : first + size] = stored
        return array[()] if place["scalar"] else array


def _find_nonzero_bytes(raw: npt.NDArray[np.uint8]) -> tuple[int, int]:
    """Return the start and stop of a byte array with leading and trailing zeros trimmed."""
    chunks = range(0, len(raw), ZERO_SCAN_CHUNK)
    first = next((start for start in chunks if raw[start : start + ZERO_SCAN_CHUNK].any()), None)
    if first is None:
        return 0, 0
    last = next(start for start in reversed(chunks) if raw[start : start + ZERO_SCAN_CHUNK].any())
    nonzero_in_first = np.flatnonzero(raw[first : first + ZERO_SCAN_CHUNK])
    nonzero_in_last = np.flatnonzero(raw[last : last + ZERO_SCAN_CHUNK])
    return first + int(nonzero_in_first[0]), last + int(nonzero_in_last[-1]) + 1
