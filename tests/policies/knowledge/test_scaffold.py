"""Test SCAFFOLD's control variates."""

from __future__ import annotations

import numpy as np
import pytest

from p2pftl.core.params import Vector
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.distillation.extension import extend_layout
from p2pftl.learning.interfaces import CurrentData
from p2pftl.policies.knowledge.scaffold import Scaffold, ScaffoldLearner, sum_step_lengths
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import build_classifier
from tests.support.learning.unfreezing import FrozenStatistics
from tests.support.policies.lda_model import COHORTS, MODEL, SPEC, START

SIZE, NOW = len(START), CurrentData()


def scaffold(name: str = "ct-01", **training_config: float) -> ScaffoldLearner:
    cohorts = {**COHORTS, "train": blobs(24, seed=int(name[-1]))}
    settings = TrainingConfig(batch=24, **{"lr": 0.01, "momentum": 0.0, **training_config})  # type: ignore[arg-type]
    task = build_classifier(name, MODEL, START, cohorts, settings, FrozenStatistics(), 1, 3)
    return ScaffoldLearner(task, Scaffold(), extend_layout(MODEL.layout, SPEC, Scaffold()))


def parts(vector: Vector) -> tuple[Vector, Vector, Vector]:
    return vector[:SIZE], vector[SIZE : 2 * SIZE], vector[2 * SIZE :]


def test_scaffold_first_round_is_plain_sgd_and_sends_mean_gradient() -> None:
    task = scaffold(epochs=4)
    result = task.train_locally(task.initial_parameters(), 0, NOW, None)
    model, own, sent = parts(result.vector)
    np.testing.assert_array_equal(model, task.base.train_locally(START, 0, NOW, None).vector)
    np.testing.assert_allclose(own, (START - model) / (4 * 0.01), rtol=1e-5)
    assert sent.tobytes() == own.tobytes()
    assert len(task.workload(0, NOW).shared) == 2 * len(task.base.workload(0, NOW).shared)


def test_scaffold_step_applies_and_updates_control_variates() -> None:
    """With one step from x option II gives back the gradient at x, whatever c and c_i are."""
    task = scaffold()
    gradient = (START - task.base.train_locally(START, 0, NOW, None).vector) / 0.01
    rng = np.random.default_rng(1)
    is_trained = np.concatenate(
        [
            np.full(stop - start, kind != "statistic")
            for kind, (start, stop) in zip(MODEL.layout.kinds, MODEL.layout.spans, strict=True)
        ]
    )
    own, mean = (rng.normal(size=SIZE).astype(np.float32) * is_trained for _ in range(2))
    model, new, _ = parts(
        task.train_locally(np.concatenate((START, own, mean)), 0, NOW, None).vector
    )
    np.testing.assert_allclose(model, START - 0.01 * (gradient - own + mean), atol=1e-5)
    np.testing.assert_allclose(new, gradient, atol=2e-3)


def test_scaffold_effective_step_size_accounts_for_momentum() -> None:
    training_config = TrainingConfig(lr=0.1, momentum=0.5)
    assert sum_step_lengths(training_config, 3) == pytest.approx(0.1 * (1 + 1.5 + 1.75))


def test_scaffold_control_variates_reduce_client_drift() -> None:
    tasks = [scaffold(name, epochs=5, lr=0.05) for name in ("ct-01", "ct-02")]
    first = [task.train_locally(task.initial_parameters(), 0, NOW, None).vector for task in tasks]
    mean = np.mean(first, axis=0, dtype=np.float64).astype(np.float32)

    def measure_distance(controlled: bool) -> float:
        ends = []
        for task, vector in zip(tasks, first, strict=True):
            own = parts(vector)[1]
            start = np.concatenate((mean[:SIZE], own, mean[2 * SIZE :] if controlled else own))
            ends.append(parts(task.train_locally(start, 1, NOW, None).vector)[0])
        return float(np.linalg.norm(ends[0] - ends[1]))

    assert measure_distance(controlled=True) < 0.8 * measure_distance(controlled=False)
