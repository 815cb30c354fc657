"""The sequential test stops few honest models and most failing ones, in simulated label streams."""

import math
from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from p2pftl.hospital.pacs.answer_scores import LabelledAnswer, score_answers
from p2pftl.hospital.pacs.e_process import summarize_validation, weigh_evidence
from tests.support.cases import slow, sweep
from tests.support.hospital.label_streams import (
    FAILING,
    GOOD,
    HONEST,
    RARE,
    REGRESSION,
    Stream,
    classify,
    find_stop,
    is_failing,
    rank,
)

MISSED_DISEASE = "5 % ill, sensitivity 0.3 from label 300, {} ill validation patients"
HARD = {MISSED_DISEASE.format(10): 0.7, MISSED_DISEASE.format(0): 0.5}
"""The share of stops that is required with few ill validation patients. Otherwise it is 90 %."""
ABOVE_LEVEL = {"one weak class, 20 validation patients": 0.07}  # as the guide reports


def share_stopped(stream: Stream, streams: int) -> float:
    delays = stream.measure_delays(streams)
    return float(np.mean(np.isfinite(delays) & (delays > 0)))


# Of 20 streams at a true share of 5 %, more than four stop in one case of 400.
@pytest.mark.parametrize(("streams", "margin"), [slow(20, 0.15), sweep(500, 0.0)])
@pytest.mark.parametrize("name", HONEST)
def test_at_most_5_percent_of_honest_models_are_stopped(
    name: str, streams: int, margin: float
) -> None:
    assert share_stopped(HONEST[name], streams) <= ABOVE_LEVEL.get(name, 0.05) + margin


@pytest.mark.parametrize(("streams", "margin"), [slow(20, 0.2), sweep(500, 0.0)])
@pytest.mark.parametrize("name", FAILING)
def test_failing_models_are_stopped(name: str, streams: int, margin: float) -> None:
    assert share_stopped(FAILING[name], streams) >= HARD.get(name, 0.9) - margin


@pytest.mark.slow
def test_missed_disease_is_noticed_in_90_percent_of_streams() -> None:
    assert share_stopped(FAILING[MISSED_DISEASE.format(100)], 50) >= 0.9


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize("name", [name for name in FAILING if "ill validation" not in name])
def test_failure_of_each_task_is_noticed_after_it_begins(name: str) -> None:
    assert share_stopped(FAILING[name], 3) > 0.5


@pytest.mark.slow
def test_mean_wealth_is_at_most_one_for_model_that_keeps_its_validation_score() -> None:
    """Ville's inequality needs this. All 1,024 outcomes of ten patients are weighed exactly."""
    validations = {"model": {"recall of 'ill'": (7e5, 1e6)}}
    mean = 0.0
    for names in product(("ill", "healthy"), repeat=10):
        answers = [LabelledAnswer(f"{k}", "model", k, "class", names[k], "ill") for k in range(10)]
        (evidence,) = weigh_evidence(answers, validations)
        hits = names.count("ill")
        mean += 0.7**hits * 0.3 ** (10 - hits) * math.exp(evidence.log_wealth[-1])
    assert mean == pytest.approx(10 / 510, rel=1e-3)  # the rest is kept for later starts


def test_simulated_stop_equals_that_of_a_look_after_every_label() -> None:
    answers, validations = replace(FAILING["guesses"], change=50, labels=200).draw(0)
    first = next(end for end in range(200) if is_failing(answers[:end], validations))
    assert find_stop(answers, validations) == first


@pytest.mark.parametrize("classes", [2, 5])
def test_biased_guess_scores_one_half_in_pairs(classes: int) -> None:
    random = np.random.default_rng(0)
    shares = np.arange(1, classes + 1) / sum(range(classes + 1))
    given, truth = random.choice(classes, (2, 20_000), p=shares).astype(str)
    answers = [LabelledAnswer(f"{k}", "", k, "class", given[k], truth[k]) for k in range(20_000)]
    pairs = score_answers(answers)["pairwise balanced accuracy"]
    assert pairs.values.mean() == pytest.approx(0.5, abs=0.015)


def test_unknown_labels_are_in_no_pair() -> None:
    rows = [([0.9, 0.1], [1, np.nan]), ([0.5, 0.5], [np.nan] * 2), ([0.2, 0.9], [0, 0])]
    answers = [
        LabelledAnswer(f"{k}", "", k, "labels", *row, ("a", "b")) for k, row in enumerate(rows)
    ]
    assert summarize_validation(answers) == {"AUROC": (1, 1), "AUROC of 'a'": (1, 1)}


@pytest.mark.parametrize("shares", [RARE, (0.5, 0.5), (1, 0)])
def test_good_classifier_survives_batches_of_one_class(shares: tuple[float, float]) -> None:
    answers, validations = replace(GOOD, before=classify((0.9, 0.9), shares)).draw(0)
    assert find_stop(sorted(answers, key=lambda one: one.truth), validations) == math.inf


def test_good_regression_survives_batch_of_similar_patients() -> None:
    answers, validations = REGRESSION.draw(0)
    assert find_stop([one for one in answers if abs(one.truth) < 3], validations) == math.inf


def test_labels_that_arrive_in_any_order_stop_no_good_model() -> None:
    answers, validations = Stream("labels", rank((1.4, 0.7)), 20, labels=300).draw(0)
    arrivals = np.random.default_rng(0).permutation(300)
    for count in range(0, 300, 3):
        assert not is_failing([answers[k] for k in sorted(arrivals[:count])], validations)


def test_model_that_misses_everybody_stops_although_labels_have_one_class() -> None:
    assert is_failing(*Stream("class", classify((1, 0), (0, 1)), 0, labels=50).draw(0))


def test_guesser_stops_although_its_few_validation_patients_promised_nothing() -> None:
    answers, _ = FAILING["guesses"].draw(0)
    titles = "pairwise balanced accuracy", "recall of '0'", "recall of '1'"
    assert find_stop(answers, {"model": dict.fromkeys(titles, (0, 1))}) < math.inf


def test_many_wrong_answers_for_one_patient_count_once() -> None:
    answers, validations = replace(FAILING["always wrong"], labels=60).draw(0)
    assert is_failing(answers, validations)
    assert not is_failing([one._replace(patient="same") for one in answers], validations)


def test_each_answer_is_held_to_validation_of_its_own_model() -> None:
    good, strong = replace(GOOD, labels=300).draw(0)
    weak, modest = Stream("class", classify((0.62, 0.62)), 100).draw(0)
    answers = good + [one._replace(patient=f"w{one.patient}", model="weak") for one in weak]
    assert not is_failing(answers, strong | {"weak": modest["model"]})
    assert is_failing(answers, strong | {"weak": strong["model"]})
