"""Codecs that send parameters as float32, float16 or block-wise quantised int8.

The int8 codec gives each block of parameters its own scale, so an outlier costs precision only in
its block. For example, the block (0.5, -1.27, 0.004) has the scale 1.27 / 127 = 0.01 and is sent as
(50, -127, 0).

Reference for block-wise quantisation: Dettmers et al. 2022, https://arxiv.org/abs/2110.02861
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.twin.interfaces import Bytes, Codec, DecodedPayload

INT8_BLOCK = 256  # elements that share a scale
_MAX_INT8_MAGNITUDE = np.float32(3.4e38)
"""Largest magnitude for which 127 steps of 1/127 of it do not overflow float32."""


@dataclass(frozen=True)
class Dense(Codec):
    """Send every element as little-endian float32: exact, 4 bytes each."""

    exact: ClassVar[bool] = True

    def encode(self, vector: Vector) -> Bytes:
        return _encode_floats(vector, "<f4")

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        return DecodedPayload(_decode_floats(payload, size, "<f4").astype(np.float32, copy=False))


@dataclass(frozen=True)
class Half(Codec):
    """Send every element as little-endian float16: 2 bytes each, relative error at most 2^-11.

    Magnitudes above 65504, the largest float16, are sent as 65504.
    """

    def encode(self, vector: Vector) -> Bytes:
        return _encode_floats(np.clip(vector, -65504.0, 65504.0), "<f2")

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        return DecodedPayload(_decode_floats(payload, size, "<f2").astype(np.float32))


@dataclass(frozen=True)
class Int8(Codec):
    """Send each element as a signed byte, with a float32 scale per block of 256 elements.

    Block-wise quantization (Dettmers et al. 2022), rounded to the nearest step. The scale of a
    block is its largest magnitude / 127, so no element is off by more than that magnitude / 254
    (and rounding in float32). Blocks that hold nothing above 2^-119 are sent as zeros. A value that
    is not finite makes the scale of its block not finite, and the receiver refuses the message
    (E415).
    """

    def encode(self, vector: Vector) -> Bytes:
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
        blocks = math.ceil(size / INT8_BLOCK)
        _check_size(payload, 4 * blocks + size)
        scales = np.frombuffer(payload, "<f4", blocks).astype(np.float32)
        if (scales < 0).any():
            raise MessageError(codes.INVALID_PAYLOAD, "the int8 payload contains a negative scale")
        with np.errstate(invalid="ignore", over="ignore"):
            values = self._split_blocks(np.frombuffer(payload, np.int8, size, 4 * blocks))
            np.multiply(values, scales[:, None], out=values)
        return DecodedPayload(values.reshape(-1)[:size])

    def _split_blocks(self, vector: npt.NDArray[np.float32 | np.int8]) -> npt.NDArray[np.float32]:
        """Return a float32 copy of shape [blocks, block]; the last block is padded with zeros."""
        padded = np.zeros((math.ceil(len(vector) / INT8_BLOCK), INT8_BLOCK), np.float32)
        padded.reshape(-1)[: len(vector)] = vector
        return padded


def _encode_floats(vector: npt.NDArray[np.float32], dtype: str) -> Bytes:
    return np.ascontiguousarray(vector, dtype=dtype).view(np.uint8)


def _decode_floats(payload: memoryview, size: int, dtype: str) -> npt.NDArray[np.floating]:
    _check_size(payload, size * np.dtype(dtype).itemsize)
    return np.frombuffer(payload, dtype)


def _check_size(payload: memoryview, expected: int) -> None:
    if payload.nbytes != expected:
        raise MessageError(
            codes.INVALID_PAYLOAD,
            f"the message payload has {payload.nbytes} bytes, expected {expected}",
        )
