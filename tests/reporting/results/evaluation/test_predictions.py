"""Compare the scores and curves of a classifier with those of scikit-learn."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.stats import binomtest
from sklearn import metrics
from sklearn.calibration import calibration_curve

from p2pftl.learning.thresholds import ThresholdRule, find_positive_class
from p2pftl.reporting.results.evaluation.predictions import PredictionTable


def draw_answers(classes=2, positive=1, threshold=0.4, models=1, digits=9, slices=3):
    generator = np.random.default_rng(classes)
    labels = np.repeat(generator.integers(classes, size=40), slices)
    logits = generator.normal(size=(models, len(labels), classes)) + np.eye(classes)[labels]
    logits = logits.round(digits)  # few digits give ties
    patients = np.repeat(np.arange(40), slices)
    return PredictionTable.from_logits(
        logits, labels, patients, positive if classes == 2 else None, threshold
    )


def get_values(answers):
    return {key: estimate.value for key, estimate in answers.score().items()}


@pytest.mark.parametrize("positive", [0, 1])
@pytest.mark.parametrize("digits", [0, 9])
def test_binary_metrics_and_curves_match_scikit_learn(positive, digits):
    answers = draw_answers(positive=positive, digits=digits)
    true, scores = answers.labels == positive, answers.probabilities[0, :, positive]
    said = scores > 0.4
    assert get_values(answers) == pytest.approx(
        {
            "sensitivity": metrics.recall_score(true, said),
            "specificity": metrics.recall_score(~true, ~said),
            "ppv": metrics.precision_score(true, said),
            "npv": metrics.precision_score(~true, ~said),
            "auroc": metrics.roc_auc_score(true, scores),
            "accuracy": metrics.accuracy_score(true, said),
            "brier": metrics.brier_score_loss(true, scores),
        }
    )
    predicted = np.where(said, positive, 1 - positive)
    assert (answers.count_confusion() == metrics.confusion_matrix(answers.labels, predicted)).all()
    roc = answers.compute_roc(positive)
    assert metrics.auc(*roc) == pytest.approx(metrics.roc_auc_score(true, scores), abs=1e-5)
    if digits:
        theirs = np.transpose(metrics.roc_curve(true, scores, drop_intermediate=False)[:2])
        assert all(np.abs(theirs - point).sum(1).min() < 1e-5 for point in zip(*roc, strict=True))
    precision = metrics.average_precision_score(true, scores)
    assert answers.compute_precisions(positive).mean() == pytest.approx(precision)
    assert metrics.auc(*answers.compute_precision_recall(positive)) == pytest.approx(
        precision, 1e-4
    )
    observed, stated = calibration_curve(true, scores, n_bins=5, strategy="uniform")
    bins = list(answers.compute_calibration())
    assert [one[0] for one in bins] == pytest.approx(stated)
    assert [one[2].value for one in bins] == pytest.approx(observed)
    assert sum(one[1] for one in bins) == 120


def test_multiclass_metrics_match_scikit_learn():
    answers = draw_answers(classes=3)
    true, probabilities = answers.labels, answers.probabilities[0]
    values, said = get_values(answers), probabilities.argmax(1)
    assert values["sensitivity"] == pytest.approx(metrics.balanced_accuracy_score(true, said))
    assert values["ppv"] == pytest.approx(metrics.precision_score(true, said, average="macro"))
    auroc = metrics.roc_auc_score(true, probabilities, multi_class="ovr")
    assert values["auroc"] == pytest.approx(auroc)
    assert values["brier"] == pytest.approx(metrics.brier_score_loss(true, probabilities))


def test_macro_ppv_is_undefined_when_one_class_is_never_predicted():
    answers = draw_answers(classes=3)
    assert replace(answers, logits=answers.logits - (0, 0, 100)).score()["ppv"] is None


def test_patient_pooling_averages_probabilities_and_drops_mixed_label_patients():
    answers = draw_answers()
    labels = answers.labels.copy()
    labels[0] = 1 - labels[0]
    pooled = replace(answers, labels=labels).pool_patients()
    true, scores = answers.labels[3::3], answers.probabilities[0, 3:, 1].reshape(39, 3).mean(1)
    values = get_values(pooled)
    assert values["auroc"] == pytest.approx(metrics.roc_auc_score(true, scores))
    assert values["sensitivity"] == pytest.approx(metrics.recall_score(true, scores > 0.4))


def test_metrics_count_image_once_when_several_twins_predict_it():
    one = draw_answers()
    eight = replace(one, logits=one.logits.repeat(8, 0), thresholds=one.thresholds.repeat(8, 0))
    assert eight.count_confusion().sum() == 120
    for key, estimate in eight.score().items():
        assert estimate.interval == pytest.approx(one.score()[key].interval, abs=2e-6)


def test_auroc_of_several_models_is_mean_of_per_model_aurocs():
    answers = draw_answers(models=3)
    areas = [metrics.roc_auc_score(answers.labels, one[:, 1]) for one in answers.probabilities]
    assert get_values(answers)["auroc"] == pytest.approx(np.mean(areas))
    assert metrics.auc(*answers.compute_roc(1)) == pytest.approx(np.mean(areas), abs=1e-5)


def test_concatenated_folds_are_ranked_apart_and_count_alike_with_unequal_numbers_of_models():
    first = draw_answers(models=2)
    second = draw_answers(models=3)
    second = replace(second, logits=second.logits + np.array([0, 5]), patients=second.patients + 40)
    joined = PredictionTable.concatenate([first, second])
    for metric in ("auroc", "accuracy"):
        by_fold = [fold.estimate_metric(metric).value for fold in (first, second)]
        assert joined.estimate_metric(metric).value == pytest.approx(np.mean(by_fold))


def test_sensitivity_interval_equals_wilson_with_one_image_per_patient():
    answers = draw_answers(slices=1)
    (_, _), (missed, found) = answers.count_confusion().astype(int)
    wilson = binomtest(found, found + missed).proportion_ci(method="wilson")
    assert answers.score()["sensitivity"].interval[1:] == pytest.approx(tuple(wilson), abs=1e-6)


def test_confidence_interval_stays_wide_with_duplicate_images_or_perfect_scores():
    one = draw_answers(slices=1)
    copies = one.select(np.arange(40).repeat(10))
    assert copies.score()["sensitivity"].interval == pytest.approx(
        one.score()["sensitivity"].interval
    )
    perfect = copies.with_model(copies.one_hot_labels).score()
    assert perfect["sensitivity"].interval[1] < 0.9
    assert perfect["auroc"].interval[1] < 0.9


@pytest.mark.parametrize(
    ("patients", "slices", "distance"), [(20, 8, 2.0), (20, 3, 3.0), (60, 1, 2.5)]
)
@pytest.mark.slow
def test_patient_level_confidence_intervals_reach_nominal_coverage(patients, slices, distance):
    from scipy.stats import norm

    generator, hits = np.random.default_rng(0), np.zeros(3)
    labels, owners = (np.repeat(np.arange(patients) % k, slices) for k in (2, patients))
    truths = norm.cdf(distance / 2), norm.cdf(distance / 2**0.5), 0.0
    for _ in range(400):
        shared = (
            np.repeat(generator.normal(size=patients), slices) + distance * (labels - 0.5) * 2**0.5
        )
        logits = (shared + generator.normal(size=(2, len(labels)))) / 2**0.5
        first, second = (
            PredictionTable.from_logits(np.c_[0 * row, row][None], labels, owners, 1).score()
            for row in logits
        )
        estimates = first["sensitivity"], first["auroc"], first["auroc"] - second["auroc"]
        for number, (estimate, truth) in enumerate(zip(estimates, truths, strict=True)):
            _, low, high = estimate.interval
            hits[number] += low is None or low <= truth <= high
    assert (hits / 400 >= 0.93).all()
    assert (hits < 400).any()


@pytest.mark.parametrize("positive", [0, 1])
def test_youden_and_target_sensitivity_thresholds_match_scikit_learn_roc(positive):
    answers = draw_answers(positive=positive)
    probabilities, true = answers.probabilities[0], answers.labels == positive
    scores = probabilities[:, positive]
    false_rates, true_rates, _ = metrics.roc_curve(true, scores, drop_intermediate=False)
    youden = ThresholdRule(positive).choose(probabilities, answers.labels)
    said = scores > youden.value
    assert (youden.rule, youden.positives) == ("youden", true.sum())
    assert said[true].mean() - said[~true].mean() == pytest.approx((true_rates - false_rates).max())
    for target in (0.5, 0.9, 1.0):
        chosen = ThresholdRule(positive, sensitivity=target).choose(probabilities, answers.labels)
        said, first = scores > chosen.value, np.argmax(true_rates >= target)
        assert said[true].mean() == pytest.approx(true_rates[first])
        assert said[~true].mean() == pytest.approx(false_rates[first])


def test_decision_threshold_defaults_to_half_with_few_validation_images():
    probabilities, labels = np.array([[0.9, 0.1], [0.7, 0.3]]), np.array([0, 1])
    assert ThresholdRule(1).choose(probabilities, labels).rule == "default"
    assert ThresholdRule(1, "youden").choose(probabilities, labels).value == pytest.approx(0.2)
    assert ThresholdRule(1, 0.8).choose(probabilities, labels).value == 0.8
    for rule in (ThresholdRule(1, "youden"), ThresholdRule(1, sensitivity=0.9)):
        assert rule.choose(probabilities[:1], labels[:1]).rule == "default"
        assert rule.choose(probabilities[:0], labels[:0]).value == 0.5


@pytest.mark.parametrize(
    ("classes", "named", "expected"),
    [
        (("covid", "normal"), None, (0, False)),
        (("COVID", "non-COVID"), None, (0, False)),
        (("normal", "nodule"), None, (1, False)),
        (("CT_COVID", "CT_NonCOVID"), None, (0, False)),
        (("Malignant cases", "Normal cases"), None, (0, False)),
        (("abnormal", "normal"), None, (0, False)),
        (("0", "1"), None, (1, False)),
        (("soft", "bone"), None, (1, True)),
        (("covid", "normal"), "normal", (1, False)),
    ],
)
def test_positive_class_is_configured_or_inferred_from_class_names(classes, named, expected):
    assert find_positive_class(classes, named) == expected
