"""Paired differences of estimates."""

import numpy as np
import pytest

from p2pftl.core.intervals import average_models, compute_log_odds, estimate_proportion


def test_paired_difference_between_model_and_its_copies_is_zero() -> None:
    one = estimate_proportion(1.0 * (np.arange(70) % 7 > 1), np.ones(70), np.arange(70) // 3)
    copies = average_models([one] * 6)
    assert one is not None
    assert copies is not None
    assert (copies - one).interval == (0, None, None)


@pytest.mark.parametrize("classes", [2, 3, 100])
@pytest.mark.parametrize("scale", [1, 2000])
def test_log_odds_of_all_classes_equal_those_of_each_class_alone(classes, scale):
    logits = scale * np.random.default_rng(0).normal(size=(2, 50, classes))
    logits[0, :5, 1] = logits[0, :5].max(-1)  # two classes lead
    alone = [
        logits[..., k] - np.logaddexp.reduce(np.delete(logits, k, -1), -1) for k in range(classes)
    ]
    np.testing.assert_allclose(compute_log_odds(logits), np.stack(alone, -1), atol=1e-9)


def test_log_odds_stay_tied_for_shifted_and_reordered_logits():
    odds = compute_log_odds(np.array([[0.5, 3, 1, -2], [8.5, 6, 11, 9], [0.5, 1, -2, 3]]))
    assert len({*odds[:, 0]}) == 1
    assert compute_log_odds(np.array([[0, -np.inf], [np.nan, 1]])).tolist() == [
        [np.inf, -np.inf],
        [0, 0],
    ]
