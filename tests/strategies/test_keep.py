"""Aggregators that do not average with the own model."""

from __future__ import annotations

import numpy as np
import pytest

from p2pftl.protocol.interfaces import SharedModel, WeightedUpdate
from p2pftl.strategies.keep import KeepOwn, ReplaceOwn

OWN = SharedModel(np.zeros(3, np.float32), age=2.0)


def make_aged_update(sender: str, value: float, weight: float, age: float = 5.0) -> WeightedUpdate:
    return WeightedUpdate(
        sender, 0, SharedModel(np.full(3, value, np.float32), age), weight, 10, 0.0
    )


def test_keep_own_changes_nothing_and_says_that_nobody_had_influence() -> None:
    merged, weights = KeepOwn().merge(
        OWN, [make_aged_update("b", 4, 0.5), make_aged_update("a", 1, 0.2)]
    )
    assert merged is OWN
    assert weights == {"a": 0.0, "b": 0.0}


def test_adopt_is_what_came_and_the_own_model_without() -> None:
    assert ReplaceOwn().merge(OWN, []) == (OWN, {})
    merged, weights = ReplaceOwn().merge(OWN, [make_aged_update("b", 4, 0.25)])
    assert (merged.vector == 4).all()
    assert (merged.age, weights) == (5.0, {"b": 1.0})


def test_adopt_averages_several_by_weight_whatever_their_order() -> None:
    some = [
        make_aged_update("b", 4, 0.3),
        make_aged_update("a", 1, 0.1),
        make_aged_update("c", -2, 0.2, age=9.0),
    ]
    (one, weights), (other, _) = ReplaceOwn().merge(OWN, some), ReplaceOwn().merge(OWN, some[::-1])
    assert one.vector.tobytes() == other.vector.tobytes()
    assert one.vector[0] == pytest.approx((4 * 0.3 + 0.1 - 2 * 0.2) / 0.6)
    assert sum(weights.values()) == pytest.approx(1)
    assert one.age == 9.0
