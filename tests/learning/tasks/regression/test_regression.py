"""Test regression: standardised targets, and metrics in the original unit."""

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from p2pftl.data.cohort import Cohort, measure_target_scale
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.tasks.regression.policy import Regression, compute_errors

TASK = Regression(mean=50.0, deviation=20.0)


def make_cohort(*values: float) -> Cohort:
    pixels, labels = np.zeros((len(values), 8, 8), np.uint8), np.zeros(len(values), np.int64)
    return Cohort(pixels, labels, "grey", targets=np.array([values]).T, target_names=("dose",))


def test_regression_targets_are_standardised() -> None:
    cohort = make_cohort(50, np.nan, 90)
    batch = TASK.make_batch(cohort, np.array([2, 1, 0]), TrainingConfig(), np.random.default_rng(1))
    assert batch.targets[::2].tolist() == [[2], [0]]
    assert batch.targets[1].isnan()


def test_regression_loss_ignores_missing_targets() -> None:
    outputs = torch.tensor([[1.0], [0.0], [9.0]], requires_grad=True)
    targets = torch.tensor([[0.0], [2.0], [torch.nan]], dtype=torch.float64)
    assert float(TASK.compute_loss(outputs, targets).detach()) == (1 + 4) / 2
    linear = Regression(huber=1.0)
    assert float(linear.compute_loss(outputs, targets).detach()) == (0.5 + 1.5) / 2
    nothing = TASK.compute_loss(outputs, torch.full((3, 1), torch.nan))
    nothing.backward()  # type: ignore[no-untyped-call]
    assert float(nothing.detach()) == 0


def test_regression_metrics_are_in_original_units() -> None:
    cohort = make_cohort(50, 70, np.nan, 90)
    scores = TASK.score(lambda images: torch.ones(len(images), 1), cohort)
    assert scores["mae"] == pytest.approx((20 + 0 + 20) / 3)
    assert scores["rmse"] == pytest.approx((800 / 3) ** 0.5)
    assert scores["r2"] == pytest.approx(0)


def test_undefined_regression_metrics_are_none() -> None:
    assert compute_errors(np.zeros(2), np.ones(2)) == {"mae": 1, "rmse": 1, "r2": None}
    assert compute_errors(np.ones(0), np.zeros(0)) == {"mae": None, "rmse": None, "r2": None}


def test_equal_values_with_an_inexact_mean_have_no_r2_and_unit_scale() -> None:
    assert compute_errors(np.full(3, 0.1), np.full(3, 0.2))["r2"] is None
    sample: Any = SimpleNamespace(targets=(0.1,))
    assert measure_target_scale([sample] * 3) == (0.1, 1)
