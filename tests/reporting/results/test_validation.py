"""Test the verdict on validation scores that collapse or stay at chance."""

from typing import Any

import pytest

from p2pftl.core.metrics import Metric
from p2pftl.reporting.results.chance import (
    compare_score_to_chance,
    estimate_adjusted_balanced_accuracy,
    judge_score,
)
from p2pftl.reporting.results.validation import diagnose_validation_scores

GOOD, CONSTANT = [[19, 1], [1, 19]], [[20, 0], [20, 0]]
DICE, AUROC = Metric("x", chance=0.0), Metric("x", chance=0.5)
ERROR = Metric("x", higher_is_better=False, is_share=False)
FINE, NOTE, CHANCE, COLLAPSE = "fine", "note", "chance", "collapse"


def judge(rounds: dict[int, list[Any]], metric: Metric | None = None, samples: int = 20) -> str:
    key = "x" if metric else "confusion"
    history = {r: {str(k): {key: v} for k, v in enumerate(twins)} for r, twins in rounds.items()}
    problem, degrades = diagnose_validation_scores(
        history, metric or Metric("accuracy"), {"0": samples}
    )
    if not degrades:
        return NOTE if problem else FINE
    return COLLAPSE if "collapsed" in problem else CHANCE


@pytest.mark.parametrize(
    ("rounds", "verdict"),
    [
        ({}, FINE),
        ({9: [GOOD, GOOD]}, FINE),
        ({9: [CONSTANT, CONSTANT]}, CHANCE),
        ({8: [CONSTANT, CONSTANT]}, NOTE),
        ({0: [CONSTANT], 9: [GOOD]}, FINE),
        ({0: [GOOD], 1: [CONSTANT]}, COLLAPSE),
        ({0: [GOOD], 1: [CONSTANT], 2: [GOOD]}, FINE),
        ({9: [[[3, 0], [3, 0]]]}, NOTE),  # too few images
        ({0: [[[3, 0], [0, 3]]], 9: [[[3, 0], [3, 0]]]}, NOTE),
        # 90 % are right, and each twin only answers its own commonest class
        ({9: [[[90, 0], [10, 0]], [[0, 10], [0, 90]]]}, CHANCE),
        # twins with one class each: right answers, and one constant answer of all
        ({9: [[[20, 0], [0, 0]], [[0, 0], [0, 20]]]}, FINE),
        ({9: [[[20, 0], [0, 0]], [[0, 0], [20, 0]]]}, CHANCE),
        ({9: [[[20, 0], [0, 0]]]}, FINE),
        # label skew: the only twin with two classes is at chance, but the others are right
        ({9: [[[23, 2, 14], [0] * 3, [18, 2, 17]], [[0] * 3, [3, 23, 7], [0] * 3]]}, NOTE),
        ({9: [[[20, 20], [20, 20]], [[30, 0], [0, 0]], [[0, 0], [0, 30]]]}, NOTE),
        ({9: [[[40, 0], [40, 0]], [[30, 0], [0, 0]], [[0, 0], [30, 0]]]}, CHANCE),
        # accuracy falls from 90 to 75 % as the twins stop answering their commonest class
        (
            {
                0: [[[180, 0], [20, 0]], [[0, 20], [0, 180]]],
                9: [[[135, 45], [5, 15]], [[15, 5], [45, 135]]],
            },
            FINE,
        ),
        ({9: [CONSTANT, [[9, 0, 0]] * 3]}, CHANCE),  # twins with classes of their own
    ],
)
def test_validation_check_flags_collapsed_or_chance_level_classifier(
    rounds: dict[int, list[Any]], verdict: str
) -> None:
    assert judge(rounds) == verdict


@pytest.mark.parametrize(
    ("auroc", "patients", "verdict", "degrades"),
    [
        (0.89, 52, "rank", False),
        (0.65, 52, "not judged", False),
        (0.5, 6, "not judged", False),
        (0.5, 52, "no better", True),
    ],
)
def test_constant_predictions_degrade_run_only_if_auroc_of_enough_patients_agrees(
    auroc: float, patients: int, verdict: str, degrades: bool
) -> None:
    history = {9: {"a": {"confusion": [[37, 1], [13, 1]], "auroc": auroc}}}
    found = diagnose_validation_scores(history, Metric("accuracy"), {}, patients=patients)
    assert verdict in found[0]
    assert found[1] is degrades


def test_low_auroc_of_two_rare_patients_is_not_judged() -> None:
    history = {9: {"a": {"confusion": [[20, 20], [2, 0]], "auroc": 0.2}}}
    problem, degrades = diagnose_validation_scores(history, Metric("accuracy"), {})
    assert "not judged" in problem
    assert not degrades


def test_skill_score_rescales_balanced_accuracy_between_chance_and_perfect() -> None:
    assert estimate_adjusted_balanced_accuracy([[[75, 25], [5, 20]]]) == pytest.approx(
        (0.55, 0.0125**0.5)
    )


@pytest.mark.parametrize(
    ("metric", "first", "last", "verdict"),
    [
        (DICE, 0.0, 0.0, CHANCE),
        (DICE, 0.1, 0.05, FINE),
        (DICE, 0.8, 0.6, FINE),
        (DICE, 0.8, 0.4, COLLAPSE),
        (AUROC, 0.5, 0.49, CHANCE),
        (AUROC, 0.9, 0.65, COLLAPSE),
        (Metric("x"), 0.0, 0.0, FINE),
        (ERROR, 5.0, 9.0, FINE),
        (ERROR, 5.0, 16.0, COLLAPSE),
        (ERROR, 5.0, None, COLLAPSE),
        (ERROR, None, None, FINE),
    ],
)
def test_validation_check_flags_collapse_or_chance_in_dice_auroc_and_error_metrics(
    metric: Metric, first: float, last: float, verdict: str
) -> None:
    assert judge({0: [first], 9: [last]}, metric) == verdict
    assert judge({0: [first], 9: [last]}, metric, samples=9) == FINE


def test_validation_check_reports_no_collapse_when_best_twin_drops_out() -> None:
    assert judge({0: [0.2, 0.9], 9: [0.2]}, DICE) == FINE


@pytest.mark.parametrize(("score", "is_at_chance"), [(0.4, True), (0.505, True), (0.52, False)])
def test_run_and_model_check_agree_on_scores_at_chance(score: float, is_at_chance: bool) -> None:
    assert (judge_score(AUROC, score, 100) == "chance") == is_at_chance
    assert (compare_score_to_chance(AUROC, score).verdict == "chance") == is_at_chance
