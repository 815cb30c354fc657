"""Test that a model at chance level is never deployed."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import UsageError
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.hospital.pacs.models import get_serving_model, pin_model, roll_back_model
from p2pftl.reporting.results import chance
from tests.support.cases import slow
from tests.support.hospital.answering import (
    TWIN,
    LoggedStore,
    Trained,
    logged_store,
    trained,
    write_images,
)
from tests.support.hospital.pacs_results import answer_all

__all__ = ["logged_store", "trained"]


@pytest.mark.parametrize(
    ("truth", "named", "verdict"),
    [
        ("00011", "00011", "better"),
        ("0011", "0011", "unproven"),
        ("0000", "0000", "unproven"),
        ("0" * 95 + "1" * 5, "0" * 100, "chance"),
        ("000111", "111000", "chance"),
        ("0" * 100 + "1" * 100, "0" * 52 + "1" * 100 + "0" * 48, "chance"),
        ("0" * 100 + "1" * 100, "0" * 60 + "1" * 100 + "0" * 40, "better"),
        ("000111222", "000111222", "better"),
        ("000111222", "012012012", "chance"),
    ],
    ids=range(9),
)
def test_chance_level_check_gives_expected_verdict_for_class_predictions(
    truth: str, named: str, verdict: str
) -> None:
    columns = (np.array([*text], np.int64) for text in (truth, named))
    assert chance.compare_classifier_to_chance(*columns, np.arange(len(truth))).verdict == verdict


def test_chance_level_check_is_inconclusive_for_many_studies_of_few_patients() -> None:
    patients = np.repeat(np.arange(4), 50)
    values = (patients % 2).astype(np.float64)
    for numbers, verdict in ((patients, "unproven"), (np.arange(200), "better")):
        assert (
            chance.compare_classifier_to_chance(patients % 2, patients % 2, numbers).verdict
            == verdict
        )
        assert (
            chance.compare_multilabel_to_chance(values[:, None], values[:, None], numbers).verdict
            == verdict
        )
        assert chance.compare_regression_to_chance(values, values, numbers).verdict == verdict


def test_chance_level_check_passes_at_most_5_percent_of_random_classifiers() -> None:
    rng, patients = np.random.default_rng(0), np.arange(120)
    trials = rng.integers(3, size=(300, 2, 120))
    assert (
        sum(
            chance.compare_classifier_to_chance(*one, patients).verdict == "better"
            for one in trials
        )
        <= 15
    )


def test_accurate_regression_beats_chance_when_most_values_are_zero() -> None:
    rng = np.random.default_rng(0)
    values = np.concatenate((np.zeros(45), rng.uniform(100, 400, 15)))
    estimates = values + rng.normal(0, 5, 60)
    patients = np.arange(60)
    assert chance.compare_regression_to_chance(values, estimates, patients).verdict == "better"
    shuffled = rng.permutation(estimates)
    assert chance.compare_regression_to_chance(values, shuffled, patients).verdict == "chance"


def test_constant_or_biased_predictions_are_rated_chance_level() -> None:
    values, patients = np.arange(12.0), np.arange(12)
    for estimates in (np.full(12, 5.5), values + 10):
        assert chance.compare_regression_to_chance(values, estimates, patients).verdict == "chance"
    labels = np.column_stack([values % 2, np.full(12, np.nan)])
    assert (
        chance.compare_multilabel_to_chance(labels, np.full((12, 2), 0.3), patients).verdict
        == "chance"
    )


@pytest.mark.parametrize(("dice", "verdict"), [(0.0, "chance"), (0.4, "chance"), (0.6, "better")])
def test_segmentation_must_beat_whole_body_mask_to_be_rated_above_chance(
    dice: float, verdict: str
) -> None:
    hu, mask = np.full((1, 1, 40), -1000, np.int16), np.zeros((1, 1, 40), np.uint8)
    hu[..., :4], mask[..., 0] = 0, 1  # the body has a Dice of 0.4
    cohort = VolumeCohort([hu] * 6, [mask] * 6, np.ones((6, 1), bool), (1, 1, 1), (0, 1), ("a",))
    own, trivial = chance.tabulate_dice({"a": [dice] * 6}, cohort)
    assert chance.compare_dice_to_chance(own[:, 0], trivial[:, 0], np.arange(6)).verdict == verdict


@pytest.fixture
def perfect(trained: Callable[[str], Trained], tmp_path: Path) -> Trained:
    """Return the classifier with a threshold that is right for all its eight patients."""
    model = trained("classifier")
    rows = predict_files(load_model(model.file), [model.file.parents[2] / "d"], tmp_path, "series")
    value = float(np.median([row["p(lesion)"] for row in rows.rows]))
    return model.change(tmp_path / "a", threshold={"value": value, "positive": 1, "rule": "fixed"})


def test_operator_can_pin_unvalidated_model_but_not_chance_level_model(
    logged_store: LoggedStore, perfect: Trained, tmp_path: Path
) -> None:
    always = perfect.change(tmp_path, threshold={"value": 0, "positive": 1, "rule": "fixed"})
    assert not logged_store.offer(always)
    assert not logged_store.offer(
        replace(always, samples=())
    )  # which does not undo the measurement
    with pytest.raises(UsageError, match="not better than chance"):
        pin_model(logged_store.store, TWIN, always.hash)
    assert not logged_store.offer(replace(perfect, samples=perfect.samples[:24]))
    assert ["site pin" in line for line in logged_store.lines] == [False, True]
    assert pin_model(logged_store.store, TWIN, perfect.hash) == perfect.hash


def test_model_is_reevaluated_for_deployment_with_more_validation_patients(
    logged_store: LoggedStore, perfect: Trained
) -> None:
    assert not logged_store.offer(replace(perfect, samples=perfect.samples[:24]))
    assert logged_store.offer(perfect)


@pytest.mark.slow
@pytest.mark.parametrize("is_offered_again", [True, slow(False)])
def test_pinned_model_stops_serving_when_validation_shows_chance_level(
    logged_store: LoggedStore, perfect: Trained, tmp_path: Path, is_offered_again: bool
) -> None:
    always = perfect.change(tmp_path, threshold={"value": 0, "positive": 1, "rule": "fixed"})
    for model in (always, perfect, always):  # so that it has also answered before
        logged_store.offer(replace(model, samples=()))
        pin_model(logged_store.store, TWIN, model.hash)
    logged_store.receive("1", write_images(tmp_path / "s"))
    assert len(answer_all(logged_store)) == 1
    logged_store.offer(always if is_offered_again else perfect)
    assert any("stops answering" in line for line in logged_store.lines)
    assert get_serving_model(logged_store.store, TWIN) == (
        "" if is_offered_again else perfect.hash,
        False,
    )
    assert (logged_store.list_states(), [*logged_store.store.outgoing.iterdir()]) == (["void"], [])
    assert roll_back_model(logged_store.store, TWIN) == perfect.hash
    with pytest.raises(UsageError, match="at chance"):
        roll_back_model(logged_store.store, TWIN)
