"""Test the Byzantine-robust rules: their definitions and their robustness."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pftl.core.params import Vector
from p2pftl.core.plugins.registry import find_policy
from p2pftl.policies import robust
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.cloud.robust import RobustCloud
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate
from tests.support.toys import LAYOUT

SYMMETRIC = ("median", "trimmed_mean", "krum", "geometric_median", "nnm")
NAMES = SYMMETRIC
every = pytest.mark.parametrize("name", NAMES)
CLOUD = np.random.default_rng(0).standard_normal((7, 30)).astype(np.float32)


def make_rule(name: str, attackers: int = 2, **keys: Any) -> Any:
    return find_policy("aggregator", name)(attackers, **keys)


def make_updates(rows: Any) -> list[WeightedUpdate]:
    weight = 1 / (len(rows) + 1)
    return [
        WeightedUpdate(f"t{k}", 0, SharedModel(np.array(row, np.float32, ndmin=1)), weight, 9, 0.0)
        for k, row in enumerate(rows, 1)
    ]


def merge(rule: Aggregator, rows: Any) -> tuple[Vector, list[float]]:
    """Merge `rows`, of which the first is the own model."""
    own = SharedModel(np.array(rows[0], np.float32, ndmin=1))
    merged, given = rule.merge(own, make_updates(rows[1:]))
    return merged.vector, list(given.values())


@pytest.mark.parametrize(
    ("rule", "value", "weights"),
    [
        (make_rule("median", 1), 3, [0, 1, 0, 0]),
        (make_rule("trimmed_mean", 1), 11 / 3, [1 / 3, 1 / 3, 1 / 3, 0]),
        (make_rule("krum", 1), 1, [1, 0, 0, 0]),  # scores 10, 5, 13, 52, 18058
        (make_rule("nnm", 1), 11 / 4, [1 / 4, 1 / 4, 1 / 4, 0]),
        (make_rule("nnm", 2), 4 / 3, [1 / 3, 1 / 3, 0, 0]),  # means 4/3, 4/3, 4/3, 11/3, 110/3
    ],
)
def test_robust_aggregators_match_hand_computed_values(
    rule: Any, value: float, weights: Any
) -> None:
    merged, given = merge(rule, [0, 1, 3, 7, 100])
    assert merged == pytest.approx([value])
    assert given == pytest.approx(weights)


def test_coordinate_median_of_even_model_count_matches_numpy(monkeypatch: Any) -> None:
    monkeypatch.setattr(robust, "COLUMNS_AT_ONCE", 7)
    assert merge(make_rule("median"), CLOUD[:6])[0] == pytest.approx(np.median(CLOUD[:6], axis=0))


def test_nearest_neighbour_mixing_uses_all_models_when_there_is_no_outlier() -> None:
    merged, given = merge(make_rule("nnm", 1), [0, 1, 3, 4])  # means 4/3, 4/3, 8/3, 8/3
    assert (merged, given) == (pytest.approx([2]), pytest.approx([1 / 3, 1 / 3, 1 / 6]))


def test_geometric_median_satisfies_optimality_condition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pftl.policies.robust.WEISZFELD_ITERATIONS", 50)
    offsets = CLOUD - merge(make_rule("geometric_median"), CLOUD)[0]
    pull = (offsets / np.linalg.norm(offsets, axis=1, keepdims=True)).sum(axis=0)
    assert np.linalg.norm(pull) < 1e-4


@pytest.mark.parametrize("name", ["trimmed_mean", "nnm"])
def test_trimmed_mean_and_neighbour_mixing_equal_mean_with_zero_attackers(name: str) -> None:
    mean = merge(WeightedMean(), CLOUD)[0]
    assert merge(make_rule(name, 0), CLOUD)[0] == pytest.approx(mean, abs=1e-6)


@every
def test_robust_aggregation_is_order_independent_even_with_ties(name: str) -> None:
    own, updates = SharedModel(CLOUD[0]), make_updates([*CLOUD[1:5], -CLOUD[1], CLOUD[1]])
    first, weights = make_rule(name).merge(own, updates)
    for seed in range(5):
        shuffled = [updates[k] for k in np.random.default_rng(seed).permutation(6)]
        second, again = make_rule(name).merge(own, shuffled)
        assert (second.vector.tobytes(), again) == (first.vector.tobytes(), weights)


@every
def test_robust_aggregation_is_translation_equivariant(name: str) -> None:
    rule = make_rule(name)
    assert merge(rule, CLOUD + 5)[0] == pytest.approx(merge(rule, CLOUD)[0] + 5, abs=1e-4)


@every
@pytest.mark.parametrize("forged", [1e9, 3e38])
def test_robust_aggregation_stays_near_honest_mean_despite_two_huge_outliers(
    name: str, forged: float
) -> None:
    rows, honest = CLOUD.copy(), CLOUD[:5]
    rows[5:] = forged
    merged, weights = merge(make_rule(name), rows)
    spread = np.linalg.norm(honest - honest.mean(axis=0), axis=1).max()
    assert np.linalg.norm(merged - honest.mean(axis=0)) < spread
    assert max(weights[4:]) < 1e-8


@every
def test_robust_aggregation_keeps_local_model_with_too_few_updates(name: str) -> None:
    rule = make_rule(name)
    needed = 6 if name == "krum" else 4
    assert (rule.count_possible_attackers(needed - 1), rule.count_possible_attackers(needed)) == (
        1,
        2,
    )
    merged, weights = merge(rule, CLOUD[:needed])
    assert (merged.tobytes(), weights) == (CLOUD[0].tobytes(), [0.0] * (needed - 1))
    assert any(merge(rule, CLOUD[needed::-1])[1])


@pytest.mark.parametrize("name", SYMMETRIC)
def test_robust_server_tolerates_one_byzantine_upload(name: str) -> None:
    rows = np.random.default_rng(1).standard_normal((6, LAYOUT.size)).astype(np.float32)
    uploads = {f"t{k}": Upload(row, ((0, LAYOUT.size),), 10) for k, row in enumerate(rows)}
    uploads["t0"] = replace(uploads["t0"], values=rows[0] + 1e6, samples=10**9)
    assert abs(FedAvg().aggregate(uploads, LAYOUT, {}).models["t1"]).min() > 1e5
    cloud = RobustCloud(make_rule(name, 1))
    reply = cloud.aggregate(uploads, LAYOUT, {})
    assert abs(reply.models["t1"]).max() <= abs(rows).max()
    assert reply.metrics is not None
    assert reply.metrics["weight_t0"] < 1e-5
    uploads["t0"] = Upload(rows[0, :1], ((0, 1),), 10)
    assert list(cloud.aggregate(uploads, LAYOUT, {}).models) == ["t1", "t2", "t3", "t4", "t5"]
    assert not cloud.aggregate({key: uploads[key] for key in ("t1", "t2")}, LAYOUT, {}).models
