"""Test metrics and confidence intervals from recorded predictions, per image and per patient."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy import stats

from p2pftl.core import events as fact
from p2pftl.core.events import Event, RunPlanned, Scored, fits_prediction_limit
from p2pftl.core.events.learning import MAX_PREDICTION_BYTES
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.predictions import (
    decode_logits,
    read_predictions,
    tabulate_own_sites,
)
from p2pftl.experiments.comparison.analysis.run_results import (
    PATIENT_METRICS,
    RunResult,
    TwinSelection,
    collect_run_result,
)
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.experiments.comparison.analysis.table import estimate_variant_means

# pytest takes a `PredictionsRecorded` in reach for a class of tests
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.learning.metrics import compute_classification_metrics, encode_predictions
from p2pftl.reporting.results.evaluation.prediction_set import (
    HeldOutSet,
    RunPredictionSet,
    TwinPredictions,
)
from p2pftl.reporting.results.evaluation.predictions import PREDICTION_METRICS
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.experiments.compared_predictions import (
    cell,
    joined,
    make_predictions_event,
)
from tests.support.experiments.comparison_results import make_record

RNG = make_generator(21, "answers")
RESULT = cell(1, np.ones(2, bool), np.arange(2))


# ------------------------------------------------------------------ answers and measures


@pytest.mark.parametrize("classes", [2, 3, 5])
def test_metrics_from_recorded_predictions_match_direct_computation(classes: int) -> None:
    for _ in range(5):
        truth = RNG.integers(0, classes - (classes > 2), 30)
        logits = torch.from_numpy(RNG.normal(size=(30, classes)))
        expected = dict(compute_classification_metrics(logits, torch.from_numpy(truth)))
        found = joined(logits.softmax(1).tolist(), np.arange(30) // 2, truth)
        for name in (*PREDICTION_METRICS, "auroc"):
            assert found.estimate_metric(name).value == pytest.approx(expected[name], abs=1e-6)


def test_recorded_logits_keep_ranking_when_saturated_and_replace_nan_with_zero() -> None:
    assert joined([[1e-12, 1.0], [1e-14, 1.0]], [0, 1], [0, 1]).estimate_metric("auroc").value == 1
    assert set(encode_predictions(torch.full((2, 2), float("nan")))["logits"]) == {0}


@pytest.mark.parametrize("metric", [*PREDICTION_METRICS, "auroc"])
@pytest.mark.slow
def test_metric_standard_error_matches_leave_one_patient_out_jackknife(metric: str) -> None:
    patients = np.arange(120) // 2
    truth, chances = patients % 3, RNG.dirichlet([1, 1, 1], 120)
    values = [
        joined(chances[rows].tolist(), patients[rows], truth[rows]).estimate_metric(metric).value
        for rows in (patients != patient for patient in range(60))
    ]
    found = joined(chances.tolist(), patients, truth).estimate_metric(metric)
    assert found.standard_error == pytest.approx(np.std(values) * np.sqrt(59), rel=0.1)


@pytest.mark.parametrize("metric", ["auroc", "recall"])
def test_interval_of_patients_with_several_classes_ignores_their_numbering(metric: str) -> None:
    patients = np.arange(12) // 3
    truth = np.arange(12) % 3
    chances = (0.1 + 0.7 * np.eye(3)[truth]).tolist()
    first = joined(chances, patients, truth).estimate_metric(metric)
    later = joined(chances, patients + 100, truth).estimate_metric(metric)
    assert later.interval == first.interval


def test_patient_level_prediction_averages_image_outputs() -> None:
    # two of three images of patient 0 say 1, the mean says 0
    chances = [[0.45, 0.55], [0.45, 0.55], [0.95, 0.05], [0.2, 0.8]]
    found = replace(RESULT, predictions=joined(chances, [0, 0, 0, 1], [0, 0, 0, 1]))
    assert found.estimate_metric("accuracy").value == 0.5
    assert found.estimate_metric("patient_accuracy").value == 1.0
    apart = replace(RESULT, predictions=joined(chances, [0, 1, 2, 3], [0, 0, 0, 1]))
    assert apart.estimate_metric("patient_accuracy") is None


def test_patient_level_accuracy_excludes_patients_with_mixed_labels() -> None:
    found = joined([[0.9, 0.1], [0.2, 0.8], [0.3, 0.7]], [0, 0, 1], [0, 1, 1])
    assert found.mixed_label_patient_count == 1
    assert replace(RESULT, predictions=found).estimate_metric("patient_accuracy").patients == 1


def test_recorded_logits_are_refused_if_they_contradict_the_last_score() -> None:
    labels = np.arange(2)
    one = make_predictions_event([[0.9, 0.1], [0.1, 0.9]])
    fits = [[1, 0], [0, 1]]
    assert decode_logits(one, labels, fits) is not None
    assert decode_logits(one, labels, [[0, 1], [0, 1]]) is None  # of another model
    assert decode_logits(replace(one, classes=b"\0"), labels, fits) is None


def test_recorded_prediction_keeps_its_class_if_its_logit_overflowed() -> None:
    assert (
        joined([[1.0, np.inf], [0.0, 0.5]], [0, 1], [1, 1]).estimate_metric("accuracy").value == 1
    )


def test_prediction_recording_size_limit_excludes_large_runs() -> None:
    one: Any = encode_predictions(torch.zeros(1000, 2))
    assert fits_prediction_limit(one, 1000)
    assert not fits_prediction_limit(one, MAX_PREDICTION_BYTES // 9000 + 1)


def test_run_result_aggregates_only_selected_twins() -> None:
    chances = {"ct-01": [[0.9, 0.1]] * 4, "ct-02": [[0.9, 0.1], [0.9, 0.1], [0.1, 0.9], [0.1, 0.9]]}
    facts = {
        "data": {"test_patients": [0, 0, 1, 1], "test_labels": [0, 0, 1, 1], "test_sites": [0] * 4}
    }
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
        assert len(one.predictions.logits) == 1
    old = collect_run_result(
        "base",
        1,
        make_record(document, [e for e in events if not isinstance(e, fact.PredictionsRecorded)]),
    )
    assert old.predictions is None
    assert read_predictions(make_record(document, events), {}) is None
    unlabelled = make_record(document, [replace(events[0], facts={}), *events[1:]])
    assert collect_run_result("base", 1, unlabelled).predictions is None
    assert {old.values[metric] for metric in PATIENT_METRICS} == {None}


def test_twin_selection_formats_as_readable_text() -> None:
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


def test_plan_records_test_patients_as_anonymous_indices(tmp_path: Path) -> None:
    file = tmp_path / "x.yaml"
    file.write_text(
        "rounds: 2\nseed: 1\ntopology: {use: ring, twins: 4}\ndata: {use: synthetic_ct, patients:"
        " 40}\n",
        encoding="utf-8",
    )
    plan = compile_plan(load_scenario(file))
    test, data = next(iter(plan.shards.values())).test, plan.to_plan_info()["data"]
    assert data["test_labels"] == [sample.label for sample in test]
    assert [a == b for a, b in pairwise(data["test_patients"])] == [
        a.patient == b.patient for a, b in pairwise(test)
    ]
    assert list(dict.fromkeys(data["test_patients"])) == list(
        range(len({sample.patient for sample in test}))
    )
    pooled = compile_plan(load_scenario(file, ["pooled=true"]))
    assert pooled.to_plan_info()["data"]["test_patients"] == data["test_patients"]


# ------------------------------------------------------------------ intervals


def estimate(*runs: RunResult) -> SeedEstimate:
    return estimate_variant_means("accuracy", [runs])[0]


def test_single_seed_accuracy_interval_equals_wilson_interval() -> None:
    right = RNG.random(60) < 0.7
    wilson = stats.binomtest(right.sum(), 60).proportion_ci(method="wilson")
    assert estimate(cell(1, right, np.arange(60))).interval == pytest.approx(wilson, abs=1e-6)


def test_confidence_interval_widens_when_images_are_clustered_by_patient() -> None:
    right = np.repeat(RNG.random(20) < 0.6, 5)
    together, apart = (
        estimate(cell(1, right, patients)).compute_half_width()
        for patients in (np.repeat(np.arange(20), 5), np.arange(100))
    )
    assert together > 1.8 * apart


def test_pairing_by_patient_narrows_confidence_interval_of_difference() -> None:
    right = RNG.random(40) < 0.5
    better = right.copy()
    better[np.flatnonzero(~right)[:4]] = True
    runs = [
        [cell(seed, which, np.arange(40), name) for seed in (1, 2)]
        for name, which in (("a", right), ("b", better))
    ]
    first, second = estimate_variant_means("accuracy", runs)
    assert 0.08 < (second - first).compute_half_width() < 0.11 < first.compute_half_width()


def test_identical_results_across_seeds_do_not_narrow_patient_level_interval() -> None:
    right = RNG.random(50) < 0.7
    runs = [cell(seed, right, np.arange(50)) for seed in range(6)]
    assert estimate(*runs).compute_half_width() == pytest.approx(
        estimate(runs[0]).compute_half_width()
    )


def test_patient_level_interval_requires_predictions_on_shared_test_set() -> None:
    one, two = (cell(seed, np.arange(8) < 5, np.arange(8) // seed) for seed in (1, 2))
    assert estimate(one).by_patient
    assert not estimate(one, two).by_patient
    assert not estimate(replace(one, predictions=None)).by_patient


def test_local_accuracy_scores_each_twin_on_patients_of_its_site() -> None:
    labels = np.array([0, 1, 1])
    said = {"a": [0, 0, 0], "b": [1, 1, 0]}
    twins = {name: TwinPredictions(np.eye(2)[own], labels, None) for name, own in said.items()}
    run = RunPredictionSet(HeldOutSet({}, np.arange(3), {}, sites=[*"abb"]), twins)
    found = replace(
        RESULT, site_predictions=tabulate_own_sites(run, {}, twins), has_site_models=True
    )
    assert found.estimate_metric("own_accuracy").value == (1.0 + 0.5) / 2
    assert found.estimate_metric("site_accuracy").value == 2 / 3
