"""Test which models and patients the headline of a run covers."""

import numpy as np
import pytest

from p2pftl.core.intervals import estimate_mean
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.reporting.results.evaluation.headline import (
    EvaluatedRun,
    Gain,
    Headline,
    compute_headline_score,
    select_headline_predictions,
)
from p2pftl.reporting.results.evaluation.partial_scores import average_scores_over_twins
from p2pftl.reporting.results.evaluation.prediction_set import (
    HeldOutSet,
    RunPredictionSet,
    TwinPredictions,
)
from p2pftl.reporting.results.run_state import RunState

SITES = np.array(["north", "south"] * 4)
LABELS = np.array([0, 0, 0, 0, 1, 1, 1, 1])


def make_run(twins=("north", "south"), labels=LABELS, lead="auto"):
    """Return a run whose models are always right at their own site, and wrong at the other."""
    test = HeldOutSet({}, np.arange(8), {}, positive=1, sites=SITES.tolist(), lead=lead)
    predictions = RunPredictionSet(test)
    for twin in twins:
        classes = np.where(twin == SITES, labels, 1 - labels)
        predictions.add_twin_predictions(
            twin, TwinPredictions(np.log(0.1 + 0.8 * np.eye(2)[classes]), labels, None)
        )
    state = RunState()
    state.metrics = MetricSet((Metric("accuracy"),))
    return EvaluatedRun(predictions, state)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param({}, ("site_auroc", "own", 1.0), id="site-specific models"),
        pytest.param({"twins": ["south"]}, ("site_auroc", "own", 1.0), id="lost twin"),
        pytest.param({"twins": ["pooled"]}, ("site_auroc", "own", 0.0), id="pooled model"),
        pytest.param({"lead": "all"}, ("auroc", "all", 0.5), id="lead all"),
        pytest.param({"labels": np.arange(8) % 2}, ("auroc", "all", 0.5), id="one class per site"),
        pytest.param({"labels": LABELS * 0}, ("accuracy", "all", 0.5), id="one class"),
    ],
)
def test_main_test_score_is_computed_within_each_site_where_possible(changes, expected):
    headline = compute_headline_score(*select_headline_predictions(make_run(**changes), {}))
    assert (headline.metric.key, headline.scope, headline.value) == expected
    assert headline.is_fallback == ("labels" in changes)


def test_gain_over_baseline_is_undefined_if_baseline_lacks_a_site():
    baselines = {"local": make_run(["north"]), "transfer": make_run()}
    gains = compute_headline_score(*select_headline_predictions(make_run(), baselines)).gains
    assert gains["local"] is None
    assert gains["transfer"].difference[0] == 0


def test_dice_score_of_each_case_comes_from_model_of_its_own_site():
    scores = {
        "north": {"dice_by_patient": {"liver": [0.9, 0.1, 0.1]}},
        "south": {"dice_by_patient": {"liver": [0.2, 0.7, 0.2]}},
    }
    by_case = average_scores_over_twins(scores, sites=["north", "south", "attacker"])
    assert by_case["dice"].estimate().value == pytest.approx(0.8)


@pytest.mark.parametrize("is_share", [True, False])
def test_interval_of_a_mean_ends_at_one_only_for_a_share(is_share):
    run = make_run(twins=())
    run.state.metrics = MetricSet((Metric("dice", is_share=is_share),))
    mean = estimate_mean(np.array([1, 1, 1, 0.5]), np.arange(4), np.ones(4, bool))
    run.predictions.at_sites.update(north=mean, south=mean)
    _, _, high = compute_headline_score(*select_headline_predictions(run, {})).score
    assert high == 1 if is_share else high > 1


def test_false_positive_of_one_twin_counts_in_the_mean_over_twins():
    scores = {
        "north": {"dice_by_patient": {"tumour": [0.9, 0.7, None, None, None]}},
        "south": {"dice_by_patient": {"tumour": [0.9, 0.7, 0.0, 0.0, None]}},
    }
    estimate = average_scores_over_twins(scores)["dice"].estimate()
    assert estimate.value == pytest.approx((0.8 + 0.4) / 2)
    assert estimate.influence == pytest.approx([0.0875, 0.0125, -0.05, -0.05, 0])


@pytest.mark.parametrize(
    ("difference", "is_disputed"),
    [((0.5, 0.4, 0.6), False), ((0.1, -0.1, 0.3), True), ((-0.2, -0.3, -0.1), True)],
)
def test_gain_is_disputed_only_if_other_test_set_gives_another_verdict(difference, is_disputed):
    score = (0.8, 0.7, 0.9)
    other = Headline(Metric("auroc"), "own", score, {"local": Gain(score, difference)})
    gains = {"local": Gain(score, (0.2, 0.1, 0.3)), "transfer": None}
    headline = Headline(Metric("auroc"), "all", score, gains, other=other)
    assert bool(headline.disputed_gains) == is_disputed
