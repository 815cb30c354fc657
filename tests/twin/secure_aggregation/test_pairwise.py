"""Test that pairwise pads cancel exactly in the sum of a whole view, and in nothing less."""

from __future__ import annotations

import math
from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest

from p2pftl.core.errors import MessageError
from p2pftl.twin.secure_aggregation.pairwise import (
    MAX_MAGNITUDE,
    STREAM_CHUNK,
    SecureAggregation,
    View,
    ViewMember,
    Words,
    decode_sum,
    encode_fixed_point,
    fits_fixed_point,
    pack_members,
    pad_values,
    unpack_members,
)
from p2pftl.twin.security.keys import KeyStore

NAMES = ("a", "b", "c", "d")
KEYS = KeyStore.generate(NAMES)
MEMBERS = tuple(
    map(ViewMember, NAMES, (bytes([k]) * 16 for k in range(4)), (0.1, 0.2, 1 / 3, 0.25))
)
VIEW = View("receiver", 3, ((0, 5),), MEMBERS)
VALUES = np.random.default_rng(1).standard_normal((4, 2 * STREAM_CHUNK + 7)).astype(np.float32)


def pad(member: int, view: View = VIEW) -> Words:
    return pad_values(VALUES[member], view, KEYS.get_keys(NAMES[member]))


def test_the_padded_sum_is_the_fixed_point_sum_bit_for_bit() -> None:
    total = np.sum([pad(k) for k in range(4)], axis=0)
    plain = [encode_fixed_point(v, m.weight) for v, m in zip(VALUES, MEMBERS, strict=True)]
    assert np.array_equal(total, np.sum(plain, axis=0))
    decoded = decode_sum(total)
    assert decoded is not None
    for k in (0, 1, -1):
        exact = sum(
            Fraction(m.weight) * Fraction(float(v[k])) for v, m in zip(VALUES, MEMBERS, strict=True)
        )
        assert abs(decoded[k] - exact) <= 4 * 2.0**-33


def test_every_word_is_padded_and_no_stream_repeats() -> None:
    stream = pad(0) - encode_fixed_point(VALUES[0], MEMBERS[0].weight)
    assert len(np.unique(stream)) == len(stream)
    assert abs(np.unpackbits(stream.view(np.uint8)).mean() - 0.5) < 0.005
    assert abs(np.corrcoef(pad(0)[:-1].view(np.int64), VALUES[0])[0, 1]) < 0.04  # 7 sigma


@pytest.mark.parametrize(
    "other",
    [
        replace(VIEW, round=4),
        replace(VIEW, receiver="another"),
        replace(VIEW, ranges=((1, 6),)),
        replace(VIEW, members=(*MEMBERS[:3], replace(MEMBERS[3], weight=0.26))),
        replace(VIEW, members=(*MEMBERS[:3], replace(MEMBERS[3], nonce=bytes(16)))),
    ],
)
def test_pads_of_another_view_are_unrelated(other: View) -> None:
    assert not (pad(0) == pad(0, other)).any()
    assert decode_sum(np.sum([pad(0, other), pad(1), pad(2), pad(3)], axis=0)) is None


def test_a_sum_without_one_member_stays_padded() -> None:
    assert decode_sum(np.sum([pad(0), pad(1), pad(2)], axis=0)) is None


def test_the_largest_values_do_not_wrap_and_larger_ones_do_not_fit() -> None:
    edge = np.array([MAX_MAGNITUDE, -MAX_MAGNITUDE], np.float32)
    assert fits_fixed_point(edge)
    assert np.array_equal(decode_sum(encode_fixed_point(edge, 0.5) * np.uint64(2)), edge)  # type: ignore[arg-type]
    for value in (2 * MAX_MAGNITUDE, math.nan, -math.inf):
        assert not fits_fixed_point(np.array([0, value], np.float32))


def test_a_neighbour_of_negligible_weight_does_not_count() -> None:
    assert SecureAggregation().find_problem([0.2, 0.2]) == "too few neighbours"
    assert SecureAggregation().find_problem([0.5, 0.4, 0.01, 0.01]) == "unequal weights"
    assert not SecureAggregation().find_problem([0.5, 0.2, 0.05, 1e-9])


@pytest.mark.parametrize(
    "members",
    [
        (),
        MEMBERS[:1] * 3,
        MEMBERS[::-1],
        *(
            (*MEMBERS[:3], replace(MEMBERS[3], weight=w))
            for w in (0, -0.1, 0.9, math.nan, math.inf)
        ),
    ],
)
def test_an_impossible_view_is_refused(members: tuple[ViewMember, ...]) -> None:
    with pytest.raises(MessageError, match="E430"):
        unpack_members(pack_members(members, NAMES), NAMES)


def test_a_view_is_read_as_it_was_written_and_only_whole() -> None:
    packed = pack_members(MEMBERS, NAMES)
    assert unpack_members(packed, NAMES) == MEMBERS
    for payload, names in ((packed[:-1], NAMES), (packed, NAMES[:3])):
        with pytest.raises(MessageError, match="E430"):
            unpack_members(payload, names)
