"""Aggregators that do not average with the own model."""

import numpy as np

from p2pftl.policies.aggregators import KeepOwn
from p2pftl.twin.interfaces import SharedModel, WeightedUpdate

OWN = SharedModel(np.zeros(3, np.float32))


def make_update(sender: str, value: float, weight: float) -> WeightedUpdate:
    return WeightedUpdate(sender, 0, SharedModel(np.full(3, value, np.float32)), weight, 10, 0.0)


def test_no_op_aggregator_keeps_local_model_and_gives_peers_zero_weight() -> None:
    merged, weights = KeepOwn().merge(OWN, [make_update("b", 4, 0.5), make_update("a", 1, 0.2)])
    assert merged is OWN
    assert weights == {"a": 0.0, "b": 0.0}
