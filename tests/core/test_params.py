"""Test gathering and scattering of a model's flat parameter vector."""

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core.params import (
    ParameterLayout,
    count_elements,
    gather_ranges,
    merge_ranges,
    move_towards,
    ranges_cover_whole_vector,
    scatter_ranges,
    weighted_sum,
)

KINDS = ("weight", "norm", "statistic")


@st.composite
def layouts(draw: st.DrawFn) -> ParameterLayout:
    shapes = draw(st.lists(st.lists(st.integers(0, 3), max_size=3).map(tuple), max_size=8))
    names = tuple(f"layer{k}.weight" for k in range(len(shapes)))
    return ParameterLayout(
        names,
        tuple(shapes),
        tuple(draw(st.sampled_from(KINDS)) for _ in shapes),
        tuple(sorted(draw(st.integers(0, 3)) for _ in shapes)),
    )


@st.composite
def chosen(draw: st.DrawFn) -> tuple[ParameterLayout, list[str]]:
    layout = draw(layouts())
    return layout, draw(st.permutations([name for name in layout.names if draw(st.booleans())]))


@given(layouts())
def test_parameter_spans_cover_flat_vector_without_gaps(layout: ParameterLayout) -> None:
    at = 0
    for (start, stop), shape in zip(layout.spans, layout.shapes, strict=True):
        assert start == at
        assert stop - start == np.prod(shape, dtype=int)
        at = stop
    assert layout.size == at


@pytest.mark.slow
@given(chosen())
def test_parameter_ranges_are_sorted_disjoint_and_independent_of_name_order(
    case: tuple[ParameterLayout, list[str]],
) -> None:
    layout, names = case
    ranges = layout.ranges(names)
    assert ranges == layout.ranges(sorted(names))
    inside = {element for start, stop in ranges for element in range(start, stop)}
    assert inside == {
        e
        for name, span in zip(layout.names, layout.spans, strict=True)
        if name in names
        for e in range(*span)
    }
    assert count_elements(ranges) == len(inside)
    assert all(a < b < c < d for (a, b), (c, d) in itertools.pairwise(ranges))


@pytest.mark.slow
@given(chosen(), st.integers(0, 2**32 - 1))
def test_parameter_scatter_and_gather_round_trip_without_mutating_input(
    case: tuple[ParameterLayout, list[str]], seed: int
) -> None:
    layout, names = case
    ranges = layout.ranges(names)
    vector, part = (
        np.random.default_rng(seed + k).normal(size=n).astype(np.float32)
        for k, n in enumerate((layout.size, count_elements(ranges)))
    )
    before = vector.tobytes()
    whole = scatter_ranges(vector, ranges, part)
    assert gather_ranges(whole, ranges).tobytes() == part.tobytes()
    assert (
        scatter_ranges(whole, ranges, gather_ranges(vector, ranges)).tobytes()
        == vector.tobytes()
        == before
    )
    if not ranges_cover_whole_vector(ranges, layout.size):
        taken = gather_ranges(vector, ranges)
        taken += 1
        assert vector.tobytes() == before


def test_gather_and_scatter_of_full_vector_do_not_copy() -> None:
    vector, other = np.ones(3, np.float32), np.zeros(3, np.float32)
    assert gather_ranges(vector, ((0, 3),)) is vector
    assert scatter_ranges(vector, ((0, 3),), other) is other


@given(st.lists(st.sets(st.integers(0, 12)), max_size=3))
def test_merge_ranges_returns_sorted_disjoint_union(sets: list[set[int]]) -> None:
    united = merge_ranges(
        *(tuple((element, element + 1) for element in sorted(elements)) for elements in sets)
    )
    assert [element for start, stop in united for element in range(start, stop)] == sorted(
        set().union(*sets)
    )
    assert all(stop < later for (_, stop), (later, _) in itertools.pairwise(united))


@given(layouts(), st.integers(0, 3), st.none() | st.integers(0, 3))
def test_parameter_layout_selects_names_by_layer_group_range(
    layout: ParameterLayout, first: int, last: int | None
) -> None:
    if not layout.names:
        return
    expected = [
        name
        for name, group in zip(layout.names, layout.groups, strict=True)
        if first <= group and (last is None or group <= last)
    ]
    assert list(layout.names_in_groups(first, last)) == expected


def test_parameter_layout_digest_depends_only_on_names_and_shapes() -> None:
    one = ParameterLayout(("a", "b"), ((2, 3), (1,)), ("weight", "weight"), (0, 1))
    assert (
        one.digest == ParameterLayout(("a", "b"), ((2, 3), (1,)), ("norm", "weight"), (0, 0)).digest
    )
    others = [
        (("a", "c"), ((2, 3), (1,))),
        (("a", "b"), ((3, 2), (1,))),
        (("b", "a"), ((1,), (2, 3))),
        (("a", "b"), ((23,), (1,))),
    ]
    assert (
        len(
            {
                one.digest,
                *(
                    ParameterLayout(names, shapes, one.kinds, one.groups).digest
                    for names, shapes in others
                ),
            }
        )
        == 5
    )


def test_weighted_sum_accumulates_in_float64_and_returns_float32() -> None:
    tiny = np.full(1, 2.0**-30, np.float32)
    total = weighted_sum([np.ones(1, np.float32), *[tiny] * 128], [1.0] * 129)
    assert total.dtype == np.float32
    assert total[0] == 1 + 2.0**-23
    assert weighted_sum([tiny, tiny], [2.0, -2.0])[0] == 0
    with pytest.raises(ValueError, match="zip"):
        weighted_sum([tiny], [1.0, 2.0])


@pytest.mark.parametrize("size", [0, 1, 32_767, 32_768, 32_769, 70_001])
def test_chunked_weighted_sum_is_bit_identical_to_naive_formula(size: int) -> None:
    own, *others = (np.random.default_rng(k).normal(size=size).astype(np.float32) for k in range(4))
    weights = [0.1, 0.3, 1 / 7]
    plain, around = np.zeros(size), own.astype(np.float64)
    for vector, weight in zip(others, weights, strict=True):
        plain += weight * vector.astype(np.float64)
        around += weight * (vector.astype(np.float64) - own)
    assert weighted_sum(others, weights).tobytes() == plain.astype(np.float32).tobytes()
    # Six roundings of terms below 4.
    np.testing.assert_allclose(move_towards(own, others, weights), around, rtol=0, atol=2e-6)


def test_moving_towards_nearby_models_rounds_only_once() -> None:
    generator = np.random.default_rng(1)
    own = generator.uniform(1, 1.9, 1000).astype(np.float32)
    others = [own + generator.normal(0, 1e-3, 1000).astype(np.float32) for _ in range(7)]
    exact = own + sum((other.astype(np.float64) - own) / 9 for other in others)
    assert np.abs(move_towards(own, others, [1 / 9] * 7) - exact).max() < 1.01 * 2.0**-24
    assert move_towards(own, [own] * 7, [1 / 9] * 7).tobytes() == own.tobytes()
