"""Test that named random streams are reproducible and independent."""

import subprocess
import sys

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core.utils.rng import derive_seed, make_generator

parts = st.text(max_size=6) | st.integers(-(2**64), 2**64) | st.floats(allow_nan=False)
keys = st.lists(parts, max_size=4)


def identity(key: list[str | int | float]) -> list[tuple[type, str]]:
    return [(type(part), repr(part)) for part in key]


@pytest.mark.slow
@given(seed=st.integers(-(2**63), 2**63), first=keys, second=keys)
def test_derived_seeds_are_equal_only_for_same_base_seed_and_key(
    seed: int, first: list[str], second: list[str]
) -> None:
    assert (derive_seed(seed, *first) == derive_seed(seed, *second)) == (
        identity(first) == identity(second)
    )
    assert derive_seed(seed, *first) != derive_seed(seed + 1, *first)


@pytest.mark.parametrize(
    ("one", "other"),
    [(("ab", "c"), ("a", "bc")), (("1",), (1,)), ((1,), (1.0,)), (("a",), ("a", "")), ((), ("",))],
)
def test_derive_seed_distinguishes_keys_with_same_concatenation(
    one: tuple[str, ...], other: tuple[str, ...]
) -> None:
    assert derive_seed(1, *one) != derive_seed(1, *other)


@given(st.integers(0, 2**40), st.sampled_from([8, 32, 63, 64, 128]))
def test_derived_seed_fits_requested_bit_width(seed: int, bits: int) -> None:
    assert 0 <= derive_seed(seed, "x", bits=bits) < 2**bits


def test_derived_seeds_use_all_63_bits() -> None:
    seen = np.bitwise_or.reduce([derive_seed(1, k) for k in range(100)])
    assert int(seen) == 2**63 - 1


def test_random_stream_is_unaffected_by_draws_from_other_streams() -> None:
    alone = make_generator(7, "link", "ct-01", "ct-02", 3).random(5)
    make_generator(7, "link", "ct-01", "ct-09", 3).random(1000)
    assert (make_generator(7, "link", "ct-01", "ct-02", 3).random(5) == alone).all()


def test_random_streams_of_consecutive_rounds_are_unbiased_and_uncorrelated() -> None:
    values = np.array(
        [make_generator(1, "link", "a", "b", round, 1).random() for round in range(4000)]
    )
    assert abs(values.mean() - 0.5) < 0.02
    assert abs(np.corrcoef(values[1:], values[:-1])[0, 1]) < 0.06


def test_random_stream_is_reproducible_across_processes() -> None:
    program = (
        "from p2pftl.core.utils.rng import make_generator; print(make_generator(7, 'x', 3,"
        " 0.5).integers(10**15))"
    )
    found = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert int(found.stdout) == make_generator(7, "x", 3, 0.5).integers(10**15)
