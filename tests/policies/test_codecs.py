"""Test every registered codec: round trip within its stated error, wrong lengths refused."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.codecs import Dense, Half, Int8
from p2pftl.twin.interfaces import Codec

calm = settings(deadline=None, max_examples=30)
REGISTERED = [find_policy("codec", name)() for name in sorted(list_policies("codec"))]
every = pytest.mark.parametrize("codec", REGISTERED, ids=lambda codec: type(codec).__name__)
numbers = st.lists(st.floats(-60_000, 60_000, width=32), max_size=40).map(
    lambda values: np.array(values, np.float32)
)


def of_blocks(values: Vector) -> Vector:
    """What Int8 may be off by: 1/254 of the largest magnitude of an element's block, and
    rounding.
    """
    largest = [
        float(np.abs(values[at // 256 * 256 : at // 256 * 256 + 256]).max())
        for at in range(len(values))
    ]
    return np.array(largest) * (1 + 1e-5) / 254 + 2.0**-118


BOUNDS = {
    "Dense": lambda values: 0.0,
    "Half": lambda values: 2.0**-11 * np.abs(values) + 2.0**-25,
    "Int8": of_blocks,
}
"""Error a codec may make.

One of which nothing is known here must stay within a hundredth of the largest.
"""


def within(codec: Codec, came: Vector, values: Vector) -> bool:
    bound = BOUNDS.get(type(codec).__name__, lambda values: 0.01 * np.abs(values).max(initial=0.0))(
        values.astype(np.float64)
    )
    return bool((np.abs(came.astype(np.float64) - values) <= bound).all())


def there_and_back(codec: Codec, values: Vector) -> Vector:
    return codec.decode(codec.encode(values).data, len(values)).values


@every
@calm
@given(values=numbers)
def test_codec_round_trip_stays_within_error_bound(codec: Codec, values: Vector) -> None:
    part = codec.decode(codec.encode(values).data, len(values))
    assert part.values.dtype == np.float32
    assert within(codec, part.values, values)


@every
@calm
@given(values=numbers)
def test_codec_encoding_is_deterministic_and_does_not_mutate_input(
    codec: Codec, values: Vector
) -> None:
    before = values.tobytes()
    payload = codec.encode(values)
    assert payload.dtype == np.uint8
    assert payload.ndim == 1
    assert payload.tobytes() == codec.encode(values).tobytes()
    assert values.tobytes() == before


@every
@calm
@given(size=st.integers(0, 30), wrong=st.integers(0, 200))
def test_codec_rejects_payload_of_wrong_length(codec: Codec, size: int, wrong: int) -> None:
    payload = codec.encode(np.ones(size, np.float32))
    if wrong == payload.nbytes:
        return
    with pytest.raises(MessageError) as caught:
        codec.decode(memoryview(bytes(wrong)), size)
    assert caught.value.code == "E414"


@every
@calm
@given(size=st.integers(0, 70), payload=st.binary(max_size=80))
def test_codec_decodes_random_bytes_to_expected_length_or_rejects_them(
    codec: Codec, size: int, payload: bytes
) -> None:
    try:
        part = codec.decode(memoryview(payload), size)
    except MessageError:
        return
    assert len(part.values) == size


@every
def test_codec_encodes_non_contiguous_arrays(codec: Codec) -> None:
    strided = np.arange(10, dtype=np.float32)[::2]
    assert codec.encode(strided).tobytes() == codec.encode(strided.copy()).tobytes()


@calm
@given(st.lists(st.floats(width=32), max_size=40).map(lambda values: np.array(values, np.float32)))
def test_dense_codec_is_lossless_for_float32(values: Vector) -> None:
    assert there_and_back(Dense(), values).tobytes() == values.tobytes()


def test_float16_codec_clamps_overflow_and_halves_payload() -> None:
    assert there_and_back(Half(), np.array([1e30, -70_000, 65_504], np.float32)).tolist() == [
        65_504,
        -65_504,
        65_504,
    ]
    assert (
        Half().encode(np.ones(7, np.float32)).nbytes * 2
        == Dense().encode(np.ones(7, np.float32)).nbytes
    )


@every
def test_codec_round_trip_preserves_nan(codec: Codec) -> None:
    """Byzantine values must still be there to be refused (E415)."""
    assert np.isnan(there_and_back(codec, np.array([np.nan, 1.0], np.float32))[0])


# ---------------------------------------------------------------------- int8


def test_int8_codec_uses_one_byte_per_element_and_one_scale_per_block() -> None:
    assert Int8().encode(np.ones(600, np.float32)).nbytes == 600 + 3 * 4


def test_int8_codec_scales_blocks_independently_without_overflow() -> None:
    values = np.array([1000, -254, 0.5, 0.001, 3e-45, 0, np.finfo(np.float32).max, 1], np.float32)
    back = there_and_back(Int8(), values.repeat(128))[::128]  # two values in each block
    assert np.isfinite(back).all()
    assert (
        np.abs(back - [1000, -254, 0.5, 0.001, 0, 0, 0, 0])[[0, 1, 2, 3, 4, 5, 7]].max()
        <= 1000 / 254
    )
    assert back[2:4].tolist() == [pytest.approx(0.5), pytest.approx(0.001, abs=0.5 / 254)]
    assert back[6] == pytest.approx(3.4e38)


def test_int8_codec_rejects_negative_scale_and_propagates_non_finite_scale() -> None:
    payload = Int8().encode(np.ones(3, np.float32))
    for scale, outcome in ((-1.0, None), (np.inf, False), (np.nan, False)):
        payload[:4] = np.array([scale], "<f4").view(np.uint8)
        if outcome is None:
            with pytest.raises(MessageError, match="E414"):
                Int8().decode(payload.data, 3)
        else:
            assert not np.isfinite(Int8().decode(payload.data, 3).values).any()


# ---------------------------------------------------------------------- top-k
