"""Test that the update filter rejects anomalous updates, and only those."""

import itertools
from typing import Any

import numpy as np
import pytest

from p2pftl.core.params import Vector, gather_ranges
from p2pftl.twin.security.update_filter import (
    INVERTED,
    OPPOSED,
    OUTLYING,
    TOO_LARGE,
    filter_models,
)
from tests.support.twin.filtered_model import ALL, HONEST, INITIAL, LAYOUT, OWN, draw


def update_filter(*models: Vector, **options: Any) -> list[str]:
    defaults = {"own": OWN, "initial": INITIAL, "is_strict": True}
    return filter_models(models, LAYOUT, ALL, **{**defaults, **options})


def scale_tensor(name: str, factor: float) -> Vector:
    model = HONEST[0].copy()
    model[slice(*LAYOUT.ranges([name])[0])] *= factor
    return model


@pytest.mark.parametrize("own", [OWN, None])
@pytest.mark.parametrize(
    "forged",
    [-OWN, draw(9), 0 * OWN, 30 * OWN, 1e37 * OWN, scale_tensor("variance", 1e4)],
    ids=["inverted", "noise", "zero", "large", "overflowing", "statistics"],
)
def test_update_filter_rejects_two_attackers_of_six_at_twin_and_cloud(
    forged: Vector, own: Vector | None
) -> None:
    reasons = update_filter(*HONEST, forged, forged, own=own, initial=None)
    assert [bool(reason) for reason in reasons] == [False] * 4 + [True] * 2


def test_update_filter_gives_attack_specific_reason_regardless_of_order() -> None:
    expected = {0: INVERTED, 1: OUTLYING, 2: TOO_LARGE}
    models = [-OWN, draw(9), 30 * OWN, *HONEST]
    for order in itertools.islice(itertools.permutations(range(7)), 0, None, 211):
        assert update_filter(*(models[index] for index in order)) == [
            expected.get(i, "") for i in order
        ]


def test_update_filter_rejects_sign_flipped_or_huge_model_without_honest_peers() -> None:
    assert update_filter(-OWN) == [INVERTED]
    assert update_filter(-OWN, -OWN, -OWN) == [INVERTED] * 3
    assert update_filter(1e6 * OWN) == [TOO_LARGE]


def test_update_filter_of_late_joiner_accepts_distant_trained_models() -> None:
    trained = draw(7, 50.0)
    others = [trained + draw(seed) for seed in range(10, 14)]
    assert update_filter(*others, own=INITIAL) == [""] * 4
    assert update_filter(others[0], own=INITIAL) == [""]
    assert update_filter(*others, own=0 * INITIAL, initial=0 * INITIAL) == [""] * 4


def test_update_filter_accepts_moderately_larger_weights_and_large_counts() -> None:
    assert update_filter(*HONEST, 5 * OWN, scale_tensor("counts", 1e6)) == [""] * 6


def test_update_filter_flags_no_outlier_without_clear_majority() -> None:
    other = draw(8)
    assert update_filter(HONEST[0], other) == ["", ""]
    assert update_filter(*HONEST[:2], other, other) == [""] * 4


@pytest.mark.parametrize("own", [OWN, None])
def test_plain_filter_rejects_only_inverted_and_absurdly_large_models(own: Vector | None) -> None:
    forged = [-OWN, draw(9), 0 * OWN, 30 * OWN, 1e5 * OWN, 1e37 * OWN]
    reasons = update_filter(*HONEST, *forged, own=own, is_strict=False)
    assert reasons == [""] * 4 + [INVERTED] + [""] * 3 + [TOO_LARGE] * 2
    assert update_filter(1e5 * OWN, own=own, is_strict=False) == [TOO_LARGE]


@pytest.mark.parametrize(
    "initial",
    [0 * INITIAL + 0.1, INITIAL * (np.arange(LAYOUT.size) < 18), 0 * INITIAL],
    ids=["constant", "few", "zero"],
)
def test_plain_filter_accepts_an_inversion_that_training_can_give(initial: Vector) -> None:
    assert update_filter(-5 * initial, own=initial, initial=initial, is_strict=False) == [""]


def test_plain_filter_accepts_opposite_steps_of_sites_with_one_class_each() -> None:
    for seed in range(10, 210):
        step = draw(seed, 2.0)
        assert update_filter(INITIAL - 25 * step, own=INITIAL + step, is_strict=False) == [""]


def test_plain_filter_accepts_a_large_site_among_sites_that_hardly_left_zero() -> None:
    small = [1e-6 * model for model in HONEST]
    assert update_filter(*small, OWN, own=None, is_strict=False) == [""] * 5


@pytest.mark.parametrize("own", [OWN, None])
def test_plain_filter_accepts_statistics_of_inputs_in_hounsfield_units(own: Vector | None) -> None:
    assert update_filter(scale_tensor("variance", 1e6), own=own, is_strict=False) == [""]


def test_update_filter_distinguishes_tensor_kinds_in_partially_shared_model() -> None:
    ranges = LAYOUT.ranges(["gain", "head", "counts"])
    models = [*HONEST, scale_tensor("counts", -1e6), scale_tensor("head", -1)]
    shared = [gather_ranges(model, ranges) for model in models]
    reasons = filter_models(shared, LAYOUT, ranges, own=gather_ranges(OWN, ranges), is_strict=True)
    assert reasons == [""] * 5 + [OPPOSED]
