"""Test the properties of all registered aggregators: order independence, bounded results.

Each then equals its publication.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.params import Vector
from p2pftl.core.plugins.registry import find_policy, get_policy_name, list_policies
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.robust import RobustAggregator
from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate

calm = settings(deadline=None, max_examples=20)
SIZE = 4
REGISTERED = [find_policy("aggregator", name)() for name in sorted(list_policies("aggregator"))]
EVERY_POLICY = [  # test_robust.py has quick tests of the same for the robust ones
    pytest.param(policy, marks=[pytest.mark.slow] * isinstance(policy, RobustAggregator))
    for policy in REGISTERED
]
every = pytest.mark.parametrize("policy", EVERY_POLICY, ids=get_policy_name)
vectors = st.lists(st.floats(-(2.0**100), 2.0**100, width=32), min_size=SIZE, max_size=SIZE).map(
    lambda values: np.array(values, np.float32)
)


@st.composite
def copies(draw: st.DrawFn) -> SharedModel:
    return SharedModel(draw(vectors), mass=draw(st.sampled_from([1.0, 0.25, 3.0, 1e-9])))


@st.composite
def scenes(draw: st.DrawFn) -> tuple[SharedModel, list[WeightedUpdate]]:
    """An own copy and what was received, with weights that leave the twin a share.

    One sender may have updates of several rounds.
    """
    keys = draw(
        st.lists(
            st.tuples(
                st.sampled_from("abcdef"), st.integers(0, 3), st.sampled_from([0.0, 0.5, 2.0])
            ),
            unique=True,
            max_size=8,
        )
    )
    weights = [draw(st.floats(0, 1)) / (len(keys) + 1) for _ in keys]
    received = [
        WeightedUpdate(sender, round, draw(copies()), weight, draw(st.integers(1, 99)), staleness)
        for (sender, round, staleness), weight in zip(keys, weights, strict=True)
    ]
    return draw(copies()), received


def make_updates(*others: SharedModel, weight: float = 0.25) -> list[WeightedUpdate]:
    return [WeightedUpdate(f"t{i}", 0, copy, weight, 10, 0.0) for i, copy in enumerate(others)]


def vector(*values: float) -> Vector:
    return np.array(values, np.float32)


@pytest.mark.quick_cases(1)
@every
@calm
@given(scene=scenes(), data=st.data())
def test_aggregation_is_independent_of_update_order(
    policy: Aggregator, scene: tuple[SharedModel, list[WeightedUpdate]], data: st.DataObject
) -> None:
    own, updates = scene
    shuffled = data.draw(st.permutations(updates))
    (first, weights), (second, again) = policy.merge(own, updates), policy.merge(own, shuffled)
    assert first.vector.tobytes() == second.vector.tobytes()
    assert (first.mass, weights) == (second.mass, again)
    assert list(weights) == list(again) == sorted({update.sender for update in updates})


@pytest.mark.quick_cases(1)
@every
@calm
@given(scene=scenes())
def test_aggregation_stays_within_input_range_and_does_not_mutate_inputs(
    policy: Aggregator, scene: tuple[SharedModel, list[WeightedUpdate]]
) -> None:
    own, updates = scene
    given_ = [own.vector, *(update.model.vector for update in updates)]
    before = [values.copy() for values in given_]
    merged, weights = policy.merge(own, updates)
    assert all((now == then).all() for now, then in zip(given_, before, strict=True))
    assert merged.vector.dtype == np.float32
    slack = 1e-6 * np.abs(np.stack(given_)).max()
    assert (merged.vector >= np.min(given_, axis=0) - slack).all()
    assert (merged.vector <= np.max(given_, axis=0) + slack).all()
    assert all(0 <= weight <= 1 for weight in weights.values())


@every
@calm
@given(own=copies())
def test_aggregation_without_updates_leaves_model_unchanged(
    policy: Aggregator, own: SharedModel
) -> None:
    merged, weights = policy.merge(own, [])
    assert (merged.vector == own.vector).all()
    assert (merged.mass, weights) == (own.mass, {})


@every
def test_aggregation_does_not_overflow_at_float32_maximum(policy: Aggregator) -> None:
    largest = SharedModel(np.full(SIZE, np.finfo(np.float32).max), mass=2.0)
    merged, _ = policy.merge(largest, make_updates(*[largest] * 6, weight=1 / 7))
    assert np.isfinite(merged.vector).all()


@every
@calm
@given(own=copies(), fanout=st.integers(1, 9), data=st.data())
def test_sending_model_conserves_total_push_sum_weight(
    policy: Aggregator, own: SharedModel, fanout: int, data: st.DataObject
) -> None:
    failed = data.draw(st.integers(0, fanout))
    sent, kept = policy.share(own, fanout, failed)
    assert sent.vector.tobytes() == kept.vector.tobytes() == own.vector.tobytes()
    if policy.requires_every_update:
        assert kept.mass + (fanout - failed) * sent.mass == pytest.approx(own.mass, rel=1e-12)
    else:
        assert (sent, kept) == (own, own)


@calm
@given(scene=scenes())
def test_weighted_mean_equals_mixing_matrix_row_times_models(
    scene: tuple[SharedModel, list[WeightedUpdate]],
) -> None:
    own, updates = scene
    merged, weights = WeightedMean().merge(
        own, [replace(update, sender=f"s{i}") for i, update in enumerate(updates)]
    )
    row = np.array([1 - math.fsum(weights.values()), *(update.weight for update in updates)])
    models = np.stack([own.vector, *(update.model.vector for update in updates)]).astype(np.float64)
    assert np.allclose(merged.vector, row @ models, rtol=1e-6, atol=1e-6 * np.abs(models).max())


def test_push_sum_merge_matches_published_formula() -> None:
    """x = w z and w are summed, z = x / w (Assran 2019, algorithm 1)."""
    own, others = (
        SharedModel(vector(2.0, 4.0), mass=0.5),
        [SharedModel(vector(8.0, 0.0), mass=0.25), SharedModel(vector(-1.0, 1.0), mass=1.25)],
    )
    merged, weights = PushSum().merge(own, make_updates(*others))
    x = 0.5 * vector(2, 4) + 0.25 * vector(8, 0) + 1.25 * vector(-1, 1)
    assert merged.mass == 2.0
    assert np.allclose(merged.vector, x / 2.0)
    assert weights == {"t0": 0.125, "t1": 0.625}


def test_push_sum_adds_weights_of_two_updates_from_same_sender() -> None:
    twice = [
        WeightedUpdate("a", round, SharedModel(vector(1.0), mass=0.5), 0.0, 1, 0.0)
        for round in (1, 2)
    ]
    _, weights = PushSum().merge(SharedModel(vector(0.0), mass=1.0), twice)
    assert weights == {"a": 0.5}


@calm
@given(st.integers(1, 400), st.integers(1, 8))
def test_push_sum_model_does_not_underflow_when_twin_only_sends(rounds: int, fanout: int) -> None:
    """Its weight becomes tiny.

    What it stands for must not (as w z it would underflow float32 after some eighty rounds).
    """
    policy: Sequence[SharedModel] = [SharedModel(vector(1.25, -3.5))]
    for _ in range(rounds):
        policy = [PushSum().merge(PushSum().share(policy[0], fanout, 0)[1], [])[0]]
    assert policy[0].vector.tobytes() == vector(1.25, -3.5).tobytes()
    merged, _ = PushSum().merge(policy[0], make_updates(SharedModel(vector(7.0, 7.0), mass=0.5)))
    assert np.isfinite(merged.vector).all()
