"""Compression of updates: float32, float16, int8 quantisation and top-k sparsification."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Gt, Interval, Le

from p2pftl import codes
from p2pftl.errors import MessageError
from p2pftl.params import Vector
from p2pftl.protocol.interfaces import Bytes, DecodedPayload

_MAX_INT8_MAGNITUDE = np.float32(3.4e38)
"""Largest magnitude for which 127 steps of 1/127 of it do not overflow float32."""

Positions = npt.NDArray[np.int64]


@dataclass(frozen=True)
class Dense:
    """Send every element as little-endian float32: exact, 4 bytes each."""

    partial: ClassVar[bool] = False
    exact: ClassVar[bool] = True

    def encode(self, vector: Vector, last_sent: Vector | None = None) -> Bytes:
        return _encode_floats(vector, "<f4")

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        return DecodedPayload(_decode_floats(payload, size, "<f4").astype(np.float32, copy=False))


@dataclass(frozen=True)
class Half:
    """Send every element as little-endian float16: 2 bytes each, relative error at most 2^-11.

    Magnitudes above 65504, the largest float16, are sent as 65504.
    """

    partial: ClassVar[bool] = False

    def encode(self, vector: Vector, last_sent: Vector | None = None) -> Bytes:
        return _encode_floats(np.clip(vector, -65504.0, 65504.0), "<f2")

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        return DecodedPayload(_decode_floats(payload, size, "<f2").astype(np.float32))


@dataclass(frozen=True)
class Int8:
    """Send each element as a signed byte, with a float32 scale per block: 1 + 4/block bytes each.

    Block-wise quantization (Dettmers et al. 2022), rounded to the nearest step. The scale of a
    block is its largest magnitude / 127, so no element is off by more than that magnitude / 254
    (and rounding in float32). Blocks that hold nothing above 2^-119 are sent as zeros. A value that
    is not finite makes the scale of its block not finite, and the receiver refuses the message
    (E415).

    Attributes:
        block: number of elements that share a scale
    """

    block: Annotated[int, Interval(ge=1, le=1_000_000)] = 256
    partial: ClassVar[bool] = False

    def encode(self, vector: Vector, last_sent: Vector | None = None) -> Bytes:
        blocks = self._split_blocks(vector)
        peaks = np.maximum(blocks.max(axis=1), -blocks.min(axis=1))
        np.minimum(peaks, _MAX_INT8_MAGNITUDE, out=peaks, where=peaks < np.inf)
        scales = peaks / np.float32(127)
        scales[scales < np.finfo(np.float32).tiny] = 0.0
        with np.errstate(invalid="ignore"):  # the scale shows a value that is not finite
            np.divide(blocks, np.where(scales > 0, scales, np.float32(1))[:, None], out=blocks)
            levels = np.rint(blocks, out=blocks).clip(-127, 127, out=blocks).astype(np.int8)
        return np.concatenate(
            [_encode_floats(scales, "<f4"), levels.reshape(-1)[: len(vector)].view(np.uint8)]
        )

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        blocks = math.ceil(size / self.block)
        _check_size(payload, 4 * blocks + size)
        scales = np.frombuffer(payload, "<f4", blocks).astype(np.float32)
        if (scales < 0).any():
            raise MessageError(codes.INVALID_PAYLOAD, "a scale below zero")
        with np.errstate(invalid="ignore", over="ignore"):
            values = self._split_blocks(np.frombuffer(payload, np.int8, size, 4 * blocks))
            np.multiply(values, scales[:, None], out=values)
        return DecodedPayload(values.reshape(-1)[:size])

    def _split_blocks(self, vector: npt.NDArray[np.float32 | np.int8]) -> npt.NDArray[np.float32]:
        """Return a float32 copy of shape [blocks, block]; the last block is padded with zeros."""
        padded = np.zeros((math.ceil(len(vector) / self.block), self.block), np.float32)
        padded.reshape(-1)[: len(vector)] = vector
        return padded


@dataclass(frozen=True)
class TopK:
    """Send only the `share` of elements that changed most: exact, 4 to 5 bytes for each of them.

    With a synchronous pace and partners that send both ways this is CHOCO-SGD (Koloskova, Stich,
    Jaggi 2019): changes count against what the neighbour was told so far (at first the initial
    model, which all twins share), so a small change adds up until it is sent. Both ends of an edge
    keep what they told each other, and move towards each other by the difference times the mixing
    weight times sqrt(share). So the mean over the twins is conserved, and they agree on it, while
    no twin is missing, or with `catch_up: false`.

    Otherwise it is partial sharing (Dhasade et al. 2023): the receiver fills the gaps with its own
    values. Then every merged element stays between values that some twin has, but the mean moves
    where only one end of an edge sent an element. The mass of push-sum belongs to whole vectors, so
    the two cannot be combined (E128).

    Of equal changes the one at the lower position is sent first. A payload holds the values,
    float32, then their positions in the shorter of two forms, which its length tells apart: one bit
    per element, or the gaps between them as bytes (255 means: add 255 and read on).

    Attributes:
        share: fraction of the elements that is sent
    """

    share: Annotated[float, Gt(0), Le(1)] = 0.1
    partial: ClassVar[bool] = True

    def encode(self, vector: Vector, last_sent: Vector | None = None) -> Bytes:
        change = vector if last_sent is None else _subtract_vectors(vector, last_sent)
        positions = _find_largest_changes(change, self.count_sent(len(vector)))
        is_sent = np.zeros(len(vector), np.bool_)
        is_sent[positions] = True
        gaps, bits = _encode_positions(positions), np.packbits(is_sent)
        shorter = gaps if len(gaps) < len(bits) else bits
        return np.concatenate([_encode_floats(vector[positions], "<f4"), shorter])

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        count, bitmap_bytes = self.count_sent(size), math.ceil(size / 8)
        position_bytes = payload.nbytes - 4 * count
        least, most = min(count, bitmap_bytes), bitmap_bytes
        if not least <= position_bytes <= most:
            problem = (
                f"payload of {payload.nbytes} bytes, expected {4 * count + least} to"
                f" {4 * count + most}"
            )
            raise MessageError(codes.INVALID_PAYLOAD, problem)
        coded = np.frombuffer(payload, np.uint8, position_bytes, 4 * count)
        if position_bytes == bitmap_bytes:
            positions = np.flatnonzero(np.unpackbits(coded))
        else:
            positions = _decode_positions(coded)
        unfinished = 0 < position_bytes < bitmap_bytes and coded[-1] == 255
        if len(positions) != count or (count and positions[-1] >= size) or unfinished:
            raise MessageError(codes.INVALID_PAYLOAD, "positions that do not fit the model")
        values = np.frombuffer(payload, "<f4", count).astype(np.float32, copy=False)
        return DecodedPayload(values, positions)

    def count_sent(self, size: int) -> int:
        """Return how many of `size` elements a payload holds."""
        return min(size, math.ceil(self.share * size))


def _subtract_vectors(vector: Vector, last_sent: Vector) -> Vector:
    with np.errstate(invalid="ignore", over="ignore"):
        return np.subtract(vector, last_sent)


def _find_largest_changes(change: Vector, count: int) -> Positions:
    """Return the positions, ascending, of the `count` largest magnitudes.

    NaN counts as infinite. Of equal magnitudes the first ones are taken.
    """
    size = np.abs(change)
    np.copyto(size, np.inf, where=np.isnan(size))
    if count == len(size):
        return np.arange(count)
    threshold = np.partition(size, len(size) - count)[len(size) - count]
    chosen = size > threshold
    ties = np.flatnonzero(size == threshold)
    chosen[ties[: count - np.count_nonzero(chosen)]] = True
    return np.flatnonzero(chosen)


def _encode_positions(positions: Positions) -> Bytes:
    """Return the gap before each position as bytes: 255 as often as it fits, then the rest."""
    gaps = np.diff(positions, prepend=-1) - 1
    ends = np.cumsum(gaps // 255 + 1)
    coded = np.full(ends[-1] if len(ends) else 0, 255, np.uint8)
    coded[ends - 1] = gaps % 255
    return coded


def _decode_positions(coded: Bytes) -> Positions:
    """Return the positions that `_encode_positions` encoded; ascending whatever the bytes are."""
    ends = np.flatnonzero(coded < 255)
    positions: Positions = np.cumsum(coded, dtype=np.int64)[ends] + np.arange(len(ends))
    return positions


def _encode_floats(vector: npt.NDArray[np.float32], dtype: str) -> Bytes:
    return np.ascontiguousarray(vector, dtype=dtype).view(np.uint8)


def _decode_floats(payload: memoryview, size: int, dtype: str) -> npt.NDArray[np.floating]:
    _check_size(payload, size * np.dtype(dtype).itemsize)
    return np.frombuffer(payload, dtype)


def _check_size(payload: memoryview, expected: int) -> None:
    if payload.nbytes != expected:
        raise MessageError(
            codes.INVALID_PAYLOAD, f"payload of {payload.nbytes} bytes, expected {expected}"
        )
