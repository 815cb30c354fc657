"""Test the comparison of each site's final model with its local model."""

from typing import Any

import numpy as np
import pytest

from p2pftl.core.intervals import Estimate
from p2pftl.core.metrics import Metric
from p2pftl.reporting.results.evaluation.benefit import summarize_federation_benefit
from p2pftl.reporting.results.evaluation.prediction_set import HeldOutSet, RunPredictionSet


def score_site(values: list[float]) -> RunPredictionSet:
    """Return the results of one site, whose patients have these scores."""
    count = len(values)
    test = HeldOutSet({}, np.arange(count), {}, sites=["north"] * count)
    mean = float(np.mean(values))
    estimate = Estimate(mean, (np.array(values) - mean) / count, count)
    return RunPredictionSet(test, at_sites={"north": estimate})


@pytest.mark.parametrize(
    ("metric", "highest"),
    [(Metric("dice"), 1.0), (Metric("mae", higher_is_better=False, is_share=False), 1.396)],
    ids=["dice", "mae"],
)
def test_interval_of_a_small_site_stays_within_the_range_of_its_metric(
    metric: Metric, highest: float
) -> None:
    shared = score_site([0.1, 0.6, 0.8])
    local = score_site([0.8, 0.6, 0.1])
    benefit: Any = summarize_federation_benefit(shared, local, metric, {})
    site = benefit["sites"]["north"]
    # Student's interval is 0.5 +- 4.303 * 0.361 / sqrt(3). A difference can be negative.
    assert site["used"] == site["own"] == pytest.approx((0.5, 0.0, highest), abs=1e-3)
    assert site["difference"] == pytest.approx((0.0, -1.739, 1.739), abs=1e-3)
