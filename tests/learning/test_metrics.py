import json

import numpy as np
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from p2pftl.core.intervals import compute_auroc
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.metrics import (
    compute_classification_metrics,
    encode_predictions,
)
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import score_model

prepare_torch()


def logits(guesses: list[int], classes: int) -> torch.Tensor:
    return torch.nn.functional.one_hot(torch.tensor(guesses), classes).float() * 4


def test_classification_metrics_match_hand_computed_example() -> None:
    found = compute_classification_metrics(
        logits([0, 0, 1, 1, 1, 1], 2), torch.tensor([0, 0, 0, 1, 1, 0])
    )
    assert found["confusion"] == [[2, 2], [0, 2]]
    assert found["accuracy"] == pytest.approx(4 / 6)
    assert found["balanced_accuracy"] == pytest.approx((2 / 4 + 2 / 2) / 2)
    assert found["precision"] == pytest.approx((1 + 2 / 4) / 2)
    assert found["recall"] == pytest.approx(0.75)
    assert found["f1"] == pytest.approx((2 * 2 / (4 + 2) + 2 * 2 / (2 + 4)) / 2)
    assert found["auroc"] == pytest.approx((4 * 1 + 4 * 0.5) / 8)  # four pairs in order, four ties
    wrong, right = np.log(1 + np.exp(4)), np.log(1 + np.exp(-4))
    assert found["loss"] == pytest.approx((4 * right + 2 * wrong) / 6)


def test_absent_classes_lower_macro_metrics_but_not_balanced_accuracy() -> None:
    found = compute_classification_metrics(logits([0, 0, 1, 1], 4), torch.tensor([0, 0, 1, 1]))
    assert found["accuracy"] == found["balanced_accuracy"] == 1
    assert found["precision"] == found["recall"] == found["f1"] == 0.5
    assert found["auroc"] == 1  # over the two classes that occur


def test_auroc_is_none_when_only_one_class_is_present() -> None:
    assert compute_classification_metrics(logits([0, 1], 2), torch.tensor([1, 1]))["auroc"] is None
    assert compute_classification_metrics(logits([0, 1], 3), torch.tensor([2, 2]))["auroc"] is None


def test_classification_metrics_are_none_for_empty_dataset() -> None:
    found = compute_classification_metrics(torch.empty(0, 3), torch.empty(0, dtype=torch.int64))
    assert found.pop("confusion") == [[0] * 3] * 3
    assert set(found.values()) == {None}


def test_loss_and_auroc_are_none_for_nan_logits() -> None:
    found = compute_classification_metrics(
        torch.full((4, 2), float("nan")), torch.tensor([0, 1, 0, 1])
    )
    assert found["loss"] is None
    assert found["auroc"] is None
    json.dumps(found, allow_nan=False)


@st.composite
def answers(draw: st.DrawFn) -> tuple[torch.Tensor, torch.Tensor]:
    classes, n = draw(st.integers(2, 4)), draw(st.integers(1, 12))
    labels = draw(st.lists(st.integers(0, classes - 1), min_size=n, max_size=n))
    values = draw(
        st.lists(
            st.lists(st.integers(-3, 3), min_size=classes, max_size=classes), min_size=n, max_size=n
        )
    )
    return torch.tensor(values, dtype=torch.float32), torch.tensor(labels)


@pytest.mark.slow
@given(answers())
@example((torch.tensor([[0.0, -2.0, 1.0], [-1.0, 0.0, -3.0]]), torch.tensor([0, 1])))  # a tie
def test_classification_metrics_match_reference_formulas(
    case: tuple[torch.Tensor, torch.Tensor],
) -> None:
    given_logits, labels = case
    found = compute_classification_metrics(given_logits, labels)
    classes, guessed = given_logits.shape[1], given_logits.argmax(1)
    table = np.array(
        [
            [int(((labels == t) & (guessed == p)).sum()) for p in range(classes)]
            for t in range(classes)
        ]
    )
    hits, true, said = np.diag(table).astype(float), table.sum(1), table.sum(0)
    recall = np.divide(hits, true, out=np.zeros(classes), where=true > 0)
    precision = np.divide(hits, said, out=np.zeros(classes), where=said > 0)
    assert found["confusion"] == table.tolist()
    assert found["accuracy"] == pytest.approx(hits.sum() / len(labels))
    assert found["recall"] == pytest.approx(recall.mean())
    assert found["balanced_accuracy"] == pytest.approx(recall[true > 0].mean())
    assert found["precision"] == pytest.approx(precision.mean())
    assert found["f1"] == pytest.approx(
        np.divide(2 * hits, true + said, out=np.zeros(classes), where=true + said > 0).mean()
    )
    assert found["auroc"] == (
        None if len(labels.unique()) < 2 else pytest.approx(pairwise_area(given_logits, labels))
    )


def pairwise_area(given_logits: torch.Tensor, labels: torch.Tensor) -> float:
    """Chance that a positive outranks a negative, ties counting half: AUROC by its meaning."""
    chances = torch.softmax(given_logits.double(), 1)
    areas = []
    for c in [1] if given_logits.shape[1] == 2 else labels.unique().tolist():
        gap = chances[labels == c, c][:, None] - chances[labels != c, c][None]
        gap = gap.round(decimals=12)  # softmax can split an exact tie in the last bit
        areas.append(float(((gap > 0).double() + 0.5 * (gap == 0).double()).mean()))
    return sum(areas) / len(areas)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("levels", [3, 10, 1000])
def test_auroc_matches_torchmetrics(levels: int) -> None:
    from torchmetrics.functional.classification import binary_auroc

    rng = np.random.default_rng(levels)
    for _ in range(100):
        scores = torch.from_numpy(rng.integers(0, levels + 1, 30) / levels)
        positive = torch.from_numpy(np.append(rng.random(28) < 0.3, [True, False]))
        expected = binary_auroc(scores, positive.long())
        found = compute_auroc(scores[positive].numpy(), scores[~positive].numpy())
        assert found == pytest.approx(expected.item(), abs=2e-7)  # torchmetrics uses float32


def test_evaluation_is_independent_of_batch_size_and_leaves_model_unchanged() -> None:
    model, cohort = build_model(ModelSpec(), 2, 3), blobs(10)
    vector = model.to_vector()
    whole = score_model(model, vector, cohort, 2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(cohort), "inference_batch", 3)
        parts = score_model(model, vector, cohort, 2)
    assert np.array_equal(model.to_vector(), vector)
    assert parts.pop("confusion") == whole.pop("confusion")
    assert parts == pytest.approx(whole, rel=1e-5)


@pytest.mark.parametrize("classes", [2, 7])
def test_recorded_predictions_match_confusion_matrix(classes: int) -> None:
    rng = np.random.default_rng(classes)
    truth, given = rng.integers(0, classes, 50), torch.from_numpy(rng.normal(size=(50, classes)))
    said = np.frombuffer(encode_predictions(given)["classes"], np.uint8)
    matrix = np.zeros((classes, classes), int)
    np.add.at(matrix, (truth, said), 1)
    assert (
        compute_classification_metrics(given, torch.from_numpy(truth))["confusion"]
        == matrix.tolist()
    )
    recorded = np.frombuffer(encode_predictions(given)["logits"], "<f4").reshape(50, classes)
    np.testing.assert_allclose(recorded, given.numpy(), rtol=1e-6)


def test_recording_predictions_does_not_change_metrics() -> None:
    model, cohort = build_model(ModelSpec(), 2, 3), blobs(12)
    vector = model.to_vector()
    plain, told = (
        score_model(model, vector, cohort, 2, with_predictions=single) for single in (False, True)
    )
    assert len(told["answers"]["classes"]) == 12
    assert len(told["answers"]["logits"]) == 96
    assert told == {**plain, "answers": told["answers"]}
