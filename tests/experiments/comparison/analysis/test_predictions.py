"""Single answers: joined with whose images they are, judged by image and by patient, and drawn
again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from p2pftl.core import events as fact
from p2pftl.core.events import Event, RunPlanned, Scored, fits_prediction_limit
from p2pftl.core.events.learning import MAX_PREDICTION_BYTES
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.predictions import (
    PREDICTION_METRICS,
    LabelledPredictions,
    RunPredictions,
    compute_confusion_metrics,
    join_predictions,
)
from p2pftl.experiments.comparison.analysis.resampling import Estimator, draw_patient_weights
from p2pftl.experiments.comparison.analysis.run_results import (
    PATIENT_METRICS,
    RunResult,
    TwinSelection,
    collect_run_result,
)
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate

# pytest takes a `PredictionsRecorded` in reach for a class of tests
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.learning.metrics import compute_classification_metrics, encode_predictions
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.experiments.comparison.analysis.test_table import make_record

RNG = make_generator(21, "answers")


def make_predictions_event(
    chances: Sequence[Sequence[float]], twin: str = "a"
) -> fact.PredictionsRecorded:
    """Of a model with these probabilities."""
    return fact.PredictionsRecorded(
        t=1.0, twin=twin, round=0, **encode_predictions(torch.log(torch.tensor(chances)))
    )


def joined(
    chances: Sequence[Sequence[float]], patients: Sequence[int], truth: Sequence[int]
) -> RunPredictions:
    classes = len(chances[0])
    one = make_predictions_event(chances)
    confusion = np.zeros((classes, classes), int)
    np.add.at(confusion, (truth, list(one.classes)), 1)
    found = join_predictions(
        {"test_patients": list(patients), "test_labels": list(truth)},
        classes,
        {"a": one},
        {"a": confusion.tolist()},
    )
    assert found is not None
    return found


def judged(right: np.ndarray, patients: np.ndarray) -> LabelledPredictions:
    """One twin, two classes in turn by patient; right [K]: whether each is taken for what it is."""
    truth = patients % 2
    return LabelledPredictions(
        patients, truth, np.where(right, truth, 1 - truth)[None], int(patients.max()) + 1, 2
    )


def cell(
    seed: int, right: np.ndarray, patients: np.ndarray, test: bytes = b"", variant: str = "base"
) -> RunResult:
    images = judged(right, patients)
    single = RunPredictions(
        images,
        images,
        0,
        test or f"{seed}".encode(),
        (0,) * images.patient_count,
        (None,) * len(images.predicted_classes),
    )
    return RunResult(
        variant,
        seed,
        {"accuracy": right.mean(), "auroc": 0.5},
        {},
        (),
        (),
        True,
        "done",
        len(right),
        CLASSIFICATION_METRICS,
        single,
    )


# ------------------------------------------------------------------ answers and measures


@pytest.mark.parametrize("classes", [2, 3, 5])
def test_the_measures_are_those_that_the_score_gives(classes: int) -> None:
    for _ in range(5):
        truth = RNG.integers(0, classes - (classes > 2), 30)
        logits = torch.from_numpy(RNG.normal(size=(30, classes)))
        expected, found = (
            compute_classification_metrics(logits, torch.from_numpy(truth)),
            encode_predictions(logits),
        )
        said = np.frombuffer(found["classes"], np.uint8).astype(np.int64)
        mine = LabelledPredictions(
            np.arange(30) // 2, truth, said[None], 15, classes
        ).compute_metrics()
        assert {name: mine[name][0] for name in PREDICTION_METRICS} == pytest.approx(
            {name: dict(expected)[name] for name in PREDICTION_METRICS}, abs=1e-6
        )


def test_probabilities_are_kept_to_a_255th_and_broken_ones_are_zero() -> None:
    probabilities = RNG.dirichlet([1, 1, 1], 40)
    found = encode_predictions(torch.log(torch.from_numpy(probabilities)))
    assert (
        np.abs(
            np.frombuffer(found["probabilities"], np.uint8).reshape(40, 3) / 255 - probabilities
        ).max()
        <= 0.5 / 255 + 1e-9
    )
    assert set(encode_predictions(torch.full((2, 2), float("nan")))["probabilities"]) == {0}


def test_weights_count_a_patient_so_many_times() -> None:
    patients, truth, said = (RNG.integers(0, high, 24) for high in (6, 3, 3))
    one = LabelledPredictions(patients, truth, np.array([said, truth]), 6, 3)
    times = np.array([[2, 0, 1, 3, 0, 1]], float)
    rows = np.repeat(np.arange(24), times[0][patients].astype(int))
    again = LabelledPredictions(
        patients[rows], truth[rows], np.array([said[rows], truth[rows]]), 6, 3
    )
    assert one.compute_metrics(times)["accuracy"] == pytest.approx(
        again.compute_metrics()["accuracy"]
    )
    if set(truth[rows]) == set(truth):
        assert one.compute_metrics(times)["f1"] == pytest.approx(again.compute_metrics()["f1"])


def test_a_class_that_a_resample_lacks_is_left_out_and_one_never_tested_counts_as_zero() -> None:
    counts = np.array([[[4.0, 0, 0], [0, 0, 0], [0, 0, 0]]])
    found = compute_confusion_metrics(counts, np.array([True, True, False]))
    assert (
        found["balanced_accuracy"][0],
        found["recall"][0],
        found["precision"][0],
        found["f1"][0],
    ) == (1.0, 0.5, 0.5, 0.5)
    assert np.isnan(
        compute_confusion_metrics(np.zeros((1, 2, 2)), np.array([True, True]))["accuracy"]
    ).all()


def test_a_patient_is_what_its_images_say_on_the_mean() -> None:
    # two of three images of patient 0 say 1, the mean says 0
    chances = [[0.45, 0.55], [0.45, 0.55], [0.95, 0.05], [0.2, 0.8]]
    found = joined(chances, [0, 0, 0, 1], [0, 0, 0, 1])
    assert found.by_patient.predicted_classes.tolist() == [[0, 1]]
    assert found.by_image.compute_metrics()["accuracy"][0] == pytest.approx(0.5)
    assert found.by_patient.compute_metrics()["accuracy"][0] == 1.0
    assert found.has_patient_metrics
    assert not joined(chances, [0, 1, 2, 3], [0, 0, 0, 1]).has_patient_metrics


def test_a_patient_with_images_of_several_classes_is_left_out() -> None:
    found = joined([[0.9, 0.1], [0.2, 0.8], [0.3, 0.7]], [0, 0, 1], [0, 1, 1])
    assert (
        found.mixed_patients,
        found.by_patient.true_classes.tolist(),
        found.by_patient.patient_index.tolist(),
    ) == (1, [1], [1])


def test_one_image_a_patient_makes_both_levels_the_same_however_near_the_chances() -> None:
    chances = RNG.dirichlet([90, 90, 90], 200)
    found = joined(chances.tolist(), range(200), RNG.integers(0, 3, 200).tolist())
    assert (found.by_patient.predicted_classes == found.by_image.predicted_classes).all()


def test_answers_that_do_not_fit_the_scores_are_none() -> None:
    data: dict[str, Any] = {"test_patients": [0, 1], "test_labels": [0, 1]}
    one = make_predictions_event([[0.9, 0.1], [0.1, 0.9]])
    fits = [[1, 0], [0, 1]]
    assert join_predictions(data, 2, {"a": one}, {"a": fits}) is not None
    assert join_predictions({}, 2, {"a": one}, {"a": fits}) is None  # an older run
    assert join_predictions(data, 2, {}, {"a": fits}) is None  # a twin that left
    # of another model
    assert join_predictions(data, 2, {"a": one}, {"a": [[0, 1], [0, 1]]}) is None
    assert join_predictions(data, 2, {"a": replace(one, classes=b"\0")}, {"a": fits}) is None
    assert join_predictions(data, 2, {"a": one}, {}) is None


def test_a_run_too_large_tells_no_answers() -> None:
    one: Any = encode_predictions(torch.zeros(1000, 2))
    assert fits_prediction_limit(one, 1000)
    assert not fits_prediction_limit(one, MAX_PREDICTION_BYTES // 3000 + 1)


def test_a_course_counts_the_chosen_twins_only() -> None:
    chances = {"ct-01": [[0.9, 0.1]] * 4, "ct-02": [[0.9, 0.1], [0.9, 0.1], [0.1, 0.9], [0.1, 0.9]]}
    facts = {"data": {"test_patients": [0, 0, 1, 1], "test_labels": [0, 0, 1, 1], "test": 4}}
    events: list[Event] = [
        RunPlanned(
            t=0.0,
            name="n",
            seed=1,
            rounds=1,
            classes=("x", "y"),
            synthetic=True,
            facts=facts,
            metrics=tuple(CLASSIFICATION_METRICS.to_list()),
        )
    ]
    for name, rows in chances.items():
        metrics = compute_classification_metrics(
            torch.log(torch.tensor(rows)), torch.tensor([0, 0, 1, 1])
        )
        events += [
            Scored(t=1.0, twin=name, round=0, split="test", metrics=metrics),
            make_predictions_event(rows, name),
        ]
    whole = RunSummary()
    for event in events:
        whole(event)
    document = whole.to_dict(digest="", executor="local", wall_seconds=0.0)
    everybody = collect_run_result("base", 1, make_record(document, events))
    assert (
        everybody.values["accuracy"],
        everybody.values["patient_accuracy"],
        len(everybody.test_scores),
    ) == (0.75, 0.75, 2)
    for chosen in (TwinSelection(("ct-01",), exclude=True), TwinSelection(("ct-02",))):
        one = collect_run_result("base", 1, make_record(document, events), chosen)
        assert (
            one.values["accuracy"],
            one.values["worst_accuracy"],
            one.values["patient_f1"],
            len(one.test_scores),
        ) == (1.0, 1.0, 1.0, 1)
        assert one.evaluations["accuracy"][-1].value == 1.0
        assert one.predictions is not None
        assert len(one.predictions.by_image.predicted_classes) == 1
    old = collect_run_result(
        "base",
        1,
        make_record(document, [e for e in events if not isinstance(e, fact.PredictionsRecorded)]),
    )
    assert old.predictions is None
    assert {old.values[metric] for metric in PATIENT_METRICS} == {None}


def test_choosing_twins_is_said_in_words() -> None:
    assert [
        str(TwinSelection()),
        str(TwinSelection(("a", "b"))),
        str(TwinSelection(("a",), exclude=True)),
    ] == [
        "all twins",
        "a, b",
        "all twins except a",
    ]
    assert "pool" in TwinSelection(("a",))


def test_the_plan_tells_whose_the_images_are_by_numbers_alone(tmp_path: Path) -> None:
    file = tmp_path / "x.yaml"
    file.write_text(
        "rounds: 2\nseed: 1\ntopology: {use: ring, twins: 4}\ndata: {use: synthetic_ct, patients:"
        " 40}\n",
        encoding="utf-8",
    )
    plan = compile_plan(load_scenario(file))
    test, data = next(iter(plan.shards.values())).test, plan.facts()["data"]
    assert data["test_labels"] == [sample.label for sample in test]
    assert [a == b for a, b in pairwise(data["test_patients"])] == [
        a.patient == b.patient for a, b in pairwise(test)
    ]
    assert list(dict.fromkeys(data["test_patients"])) == list(
        range(len({sample.patient for sample in test}))
    )
    pooled = compile_plan(load_scenario(file, ["pooled=true"]))
    assert pooled.facts()["data"]["test_patients"] == data["test_patients"]


# ------------------------------------------------------------------ drawing again


def estimate(*runs: RunResult) -> SeedEstimate:
    return Estimator().estimate("accuracy", [runs])[0]


def test_the_interval_of_one_seed_is_that_of_its_patients() -> None:
    right = RNG.random(60) < 0.7
    half = 2.0 * right.std(ddof=1) / np.sqrt(60)
    found = estimate(cell(1, right, np.arange(60)))
    assert found.interval == pytest.approx((right.mean() - half, right.mean() + half), abs=0.01)


def test_images_of_a_patient_are_drawn_together() -> None:
    right = np.repeat(RNG.random(20) < 0.6, 5)
    together, apart = (
        estimate(cell(1, right, patients)).compute_half_width()
        for patients in (np.repeat(np.arange(20), 5), np.arange(100))
    )
    assert together > 1.8 * apart


def test_a_difference_is_taken_on_the_same_patients() -> None:
    right = RNG.random(40) < 0.5
    better = right.copy()
    better[np.flatnonzero(~right)[:4]] = True
    runs = [
        [cell(seed, which, np.arange(40), b"same", name) for seed in (1, 2)]
        for name, which in (("a", right), ("b", better))
    ]
    first, second = Estimator().estimate("accuracy", runs)
    assert 0.08 < (second - first).compute_half_width() < 0.11 < first.compute_half_width()


def test_more_seeds_do_not_make_their_shared_patients_more() -> None:
    right = RNG.random(50) < 0.7
    runs = [cell(seed, right, np.arange(50), b"same") for seed in range(6)]
    assert estimate(*runs).interval == pytest.approx(estimate(runs[0]).interval)


def test_patients_are_not_drawn_where_answers_lack_or_images_differ() -> None:
    one, two = (cell(seed, np.arange(8) < 5, np.arange(8)) for seed in (1, 2))
    assert estimate(one).resamples is not None
    assert estimate(one, two).resamples is None
    assert estimate(replace(one, predictions=None)).resamples is None
    assert Estimator().estimate("auroc", [[one]])[0].resamples is None


def test_patients_are_drawn_within_their_site() -> None:
    drawn = draw_patient_weights((0, 1, 0, 1, 1))
    assert (drawn[:, [0, 2]].sum(1) == 2).all()
    assert (drawn[:, [1, 3, 4]].sum(1) == 3).all()


def test_a_twin_is_judged_on_the_patients_of_its_own_site() -> None:
    images = LabelledPredictions(
        np.arange(4), np.array([0, 0, 1, 1]), np.array([[0, 0, 0, 0], [0, 0, 1, 0]]), 4, 2
    )
    found = RunPredictions(images, images, 0, b"", (0, 0, 1, 1), (0, 1))
    assert found.compute_own_metrics(np.ones((1, 4)))["accuracy"] == [(1.0 + 0.5) / 2]
