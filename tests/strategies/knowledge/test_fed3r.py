"""Test Fed3R: a closed-form head that is computed once and then trained."""

from __future__ import annotations

import numpy as np
import pytest

from p2pftl.learning.distillation.class_statistics import (
    RIDGE_TEMPERATURE,
    compute_class_statistics,
    fit_ridge_regression,
)
from p2pftl.learning.distillation.extension import extend_layout
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.transfer import Full
from p2pftl.strategies.knowledge.fed3r import Fed3R, Fed3RTask
from tests.learning.classifiers import build_classifier, uncached
from tests.strategies.knowledge.test_lda import COHORTS, MODEL, RECIPE, SPEC, START, points

STATISTICS = ("lda.sum", "lda.product", "lda.count")
NOW = CurrentData()


def test_summed_moments_give_the_ridge_regression_of_all_images() -> None:
    embeddings, labels = points(300)
    parts = (slice(0, 50), slice(50, 180), slice(180, 300))
    merged = sum(compute_class_statistics(embeddings[p], labels[p], 3) for p in parts) / 3
    weight, bias = fit_ridge_regression(merged.astype(np.float32), 3, 0.01)
    centred = embeddings - embeddings.mean(0)
    targets = np.eye(3)[labels]
    penalty = 0.01 * np.square(embeddings).sum() / 5
    expected = np.linalg.solve(centred.T @ centred + penalty * np.eye(5), centred.T @ targets)
    outputs = (embeddings @ weight.T + bias) * RIDGE_TEMPERATURE
    np.testing.assert_allclose(outputs, centred @ expected + targets.mean(0), atol=1e-4)


def closed(policy: Fed3R) -> Fed3RTask:
    task = build_classifier("ct-01", MODEL, START, COHORTS, RECIPE, Full(), 1, 3)
    return Fed3RTask(task, policy, extend_layout(MODEL.layout, SPEC, policy))


@pytest.mark.parametrize("solver", ["ridge", "lda"])
def test_the_first_round_computes_a_head_and_the_next_one_trains_it(solver: str) -> None:
    task = closed(Fed3R(solver))  # type: ignore[arg-type]
    assert task.workload(0, NOW).shared == STATISTICS
    assert task.workload(0, NOW).samples == 8  # a forward pass is a third of a step
    first = task.train_locally(task.initial_parameters(), 0, NOW, None)
    model, statistics = task.split_vector(first.vector)
    assert model.tobytes() == START.tobytes()
    cohort = COHORTS["train"]
    embeddings = compute_embeddings(uncached(MODEL), START, cohort)
    own = compute_class_statistics(embeddings, cohort.labels, 3)
    assert statistics.tobytes() == own.tobytes()
    assert task.score(first.vector, "test", NOW, 0)["accuracy"] > 0.5

    assert task.workload(1, NOW).shared == MODEL.layout.names
    assert task.workload(1, NOW).samples == 48
    trained, left = task.split_vector(task.train_locally(first.vector, 1, NOW, None).vector)
    with_head = task.policy.set_head(START, own, MODEL.layout)
    assert trained.tobytes() == task.task.train_locally(with_head, 1, NOW, None).vector.tobytes()
    assert not left.any()


def test_merged_statistics_stay_while_gossip_carries_them_on() -> None:
    task = closed(Fed3R(rounds=3))
    merged = task.train_locally(task.initial_parameters(), 0, NOW, None).vector
    merged[len(START) :] *= 2
    assert task.train_locally(merged, 1, NOW, None).vector.tobytes() == merged.tobytes()
