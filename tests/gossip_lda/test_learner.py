"""Test the closed-form head (LDA) and its additive class statistics."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import MEMBER_COUNT, Vector
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.averaged import MEAN_RECORD
from p2pftl.gossip_lda.learner import LdaLearner, get_tensor
from p2pftl.gossip_lda.policy import LdaHead
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import (
    compute_class_statistics,
    get_class_counts,
)
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.learning.networks.backbones import BACKBONES
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.embedding_hook import EmbeddingHook
from p2pftl.learning.tasks.model_info import check_embeddings
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Head
from tests.support.cases import keep_fast
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import build_classifier, uncached
from tests.support.policies.lda_model import COHORTS, MODEL, START, number
from tests.support.policies.lda_sites import build_lda_learner

prepare_torch()


TRAINING_CONFIG = TrainingConfig(lr=0.05, batch=8, epochs=2)


def points(
    n: int = 400, width: int = 5, classes: int = 3, seed: int = 1
) -> tuple[np.ndarray, np.ndarray]:
    """Gaussians of one covariance around a centre for each class, one class four times as frequent
    as the others.
    """
    rng = np.random.default_rng(seed)
    centres, mix = 2 * rng.normal(size=(classes, width)), rng.normal(size=(width, width))
    labels = rng.choice(classes, n, p=[4 / (classes + 3)] + [1 / (classes + 3)] * (classes - 1))
    return centres[labels] + rng.normal(size=(n, width)) @ mix, labels.astype(np.int64)


def closed(policy: LdaHead = LdaHead(0.1), model: Any = MODEL, start: Vector = START) -> Any:
    """Three classes, of which the blobs are two. The statistics are averaged, as at a server."""
    task = build_classifier("ct-01", model, start, COHORTS, TRAINING_CONFIG, Head(), 1, 3)
    return build_lda_learner(task, policy)


def get_statistics(task: LdaLearner, vector: Vector) -> Vector:
    return get_tensor(vector, task.layout, MEAN_RECORD)


def with_statistics(task: LdaLearner, statistics: Vector) -> Vector:
    return np.concatenate(
        (task.initial_parameters()[: -len(statistics) - 1], np.ones(1, np.float32), statistics)
    )


def fit_model(task: Any, vector: Vector) -> Vector:
    """Return the model that a twin without images of its own has after a merge."""
    data = CurrentData(1, {"train": blobs(0)})
    return task.split_vector(task.finish_round(vector, 0, data, is_last=True).vector)[0]


# ---------------------------------------------------------------------- moments


def test_class_statistics_of_shards_sum_to_those_of_full_dataset() -> None:
    found, labels = points()
    parts = [
        compute_class_statistics(found[some], labels[some], 3)
        for some in (slice(0, 90), slice(90, 100), slice(100, 400))
    ]
    assert np.allclose(sum(parts), compute_class_statistics(found, labels, 3), rtol=1e-5, atol=1e-3)


# ---------------------------------------------------------------------- the LDA head


def test_lda_weights_match_textbook_formula() -> None:
    """By numpy's own covariance, class by class."""
    found, labels = points()
    weight, bias = fit_linear_discriminant(compute_class_statistics(found, labels, 3), 3, 0.2)
    means = np.stack([found[labels == label].mean(0) for label in range(3)])
    within = (
        sum(
            np.cov(found[labels == label].T, bias=True) * (labels == label).sum()
            for label in range(3)
        )
        / 400
    )
    within = 0.8 * within + 0.2 * np.trace(within) / 5 * np.eye(5)
    inverse = np.linalg.inv(within)
    biases = np.array([-mean @ inverse @ mean / 2 for mean in means])
    # Without what all classes share, which changes no probability.
    assert np.allclose(weight, (means - means.mean(0)) @ inverse, rtol=2e-3, atol=2e-3)
    assert np.allclose(bias, biases - biases.mean(), rtol=2e-3, atol=2e-3)


def test_lda_with_diagonal_shrinkage_is_invariant_to_feature_scaling() -> None:
    found, labels = points()
    units = np.array([10.0, 1.0, 0.5, 2.0, 5.0])
    for towards, alike in (("diagonal", True), ("identity", False)):
        logits = []
        for scale in (np.ones(5), units):
            weight, bias = fit_linear_discriminant(
                compute_class_statistics(found * scale, labels, 3), 3, 0.5, towards
            )  # type: ignore[arg-type]
            logits.append(found * scale @ weight.T + bias)
        assert np.allclose(*logits, rtol=1e-2, atol=1e-2) == alike


def test_lda_uses_uniform_class_priors_and_ignores_total_sample_count() -> None:
    found, labels = points(4000)
    known = compute_class_statistics(found, labels, 3)
    weight, bias = fit_linear_discriminant(known, 3, 1e-3)
    right = (found @ weight.T + bias).argmax(1) == labels
    rates = [right[labels == label].mean() for label in range(3)]
    assert min(rates) > 0.85
    assert max(rates) - min(rates) < 0.12
    assert all(
        np.allclose(*pair, rtol=1e-3, atol=1e-3)
        for pair in zip((weight, bias), fit_linear_discriminant(known / 64, 3, 1e-3), strict=True)
    )


def test_lda_never_predicts_class_without_samples() -> None:
    found, labels = points()
    weight, bias = fit_linear_discriminant(
        compute_class_statistics(found, np.minimum(labels, 1), 3), 3, 0.1
    )
    assert 2 not in (1000 * found @ weight.T + bias).argmax(1)


def test_lda_handles_zero_within_class_variance() -> None:
    found = np.repeat([[1.0, 0.0, 3.0], [0.0, 2.0, 3.0]], 4, 0)
    labels = np.repeat([0, 1], 4)
    weight, bias = fit_linear_discriminant(compute_class_statistics(found, labels, 2), 2, 0.1)
    assert np.isfinite(weight).all()
    assert (found @ weight.T + bias).argmax(1).tolist() == labels.tolist()


def test_lda_rejects_network_with_relu_after_head() -> None:
    with pytest.raises(ScenarioError, match=r"E128.*use squeezenet1_1_linear"):
        check_embeddings(MODEL, ModelSpec("squeezenet1_1"))


@pytest.mark.parametrize(
    "backbone", keep_fast([name for name in BACKBONES if name != "squeezenet1_1"], "compact")
)
def test_lda_head_outputs_discriminant_scores_on_supported_backbones(backbone: str) -> None:
    spec = ModelSpec(backbone)  # type: ignore[arg-type]
    model = build_model(spec, 3, 1)
    start = model.to_vector()
    rng = np.random.default_rng(1)
    task = closed(LdaHead(0.5), model, start)
    width = task.record_format.width
    labels = np.arange(30) % 3
    known = compute_class_statistics(rng.normal(size=(30, width)) + labels[:, None], labels, 3)
    with_head = fit_model(task, with_statistics(task, known))
    first = model.layout.spans[-2][0]
    assert with_head[:first].tobytes() == start[:first].tobytes()
    model.load(with_head)
    model.freeze()
    tap = EmbeddingHook(model)
    with torch.no_grad():
        logits = model(torch.rand(2, 1, 64, 64)).numpy()
    tap.close()
    weight, bias = fit_linear_discriminant(known, 3, 0.5, "diagonal")
    assert np.allclose(logits, tap.embeddings.numpy() @ weight.T + bias, rtol=1e-3, atol=1e-3)


def test_empty_lda_statistics_leave_initial_head_unchanged() -> None:
    task = closed()
    assert fit_model(task, task.initial_parameters()).tobytes() == START.tobytes()
    assert task.score(task.initial_parameters(), "test", CurrentData(), 0) == task.base.score(
        START, "test", CurrentData(), 0
    )


# ---------------------------------------------------------------------- the task


def fitted(task: LdaLearner, vector: Vector | None = None, round: int = 0) -> Vector:
    return task.train_locally(
        task.initial_parameters() if vector is None else vector, round, CurrentData(), None
    ).vector


def test_lda_task_shares_class_statistics_of_its_embeddings() -> None:
    task = closed()
    cohort = COHORTS["train"]
    embeddings = compute_embeddings(uncached(MODEL), START, cohort)
    expected = compute_class_statistics(embeddings, cohort.labels, 3)
    np.testing.assert_allclose(get_statistics(task, fitted(task)), expected, atol=1e-6)


def test_lda_statistics_of_frozen_backbone_are_recomputed_only_for_new_data() -> None:
    task = closed()
    first = task.train_locally(task.initial_parameters(), 0, CurrentData(), None)
    assert task.split_vector(first.vector)[0].tobytes() == START.tobytes()
    assert task.workload(0, CurrentData()).shared == (MEMBER_COUNT, MEAN_RECORD)
    merged = with_statistics(task, 2 * get_statistics(task, first.vector))
    merged, _ = task.finish_round(merged, 0, CurrentData(), is_last=False)
    again = task.train_locally(merged, 1, CurrentData(), first.optimizer_state)
    assert np.array_equal(fit_model(task, again.vector), task.split_vector(merged)[0])
    data = CurrentData(1, {"train": number(blobs(30))})
    changed = task.train_locally(merged, 1, data, first.optimizer_state)
    assert get_class_counts(changed.vector, 3).sum() == 30


@pytest.mark.parametrize(
    ("policy", "counts"),
    [
        (LdaHead(), [20, 4, 0]),
        (LdaHead(min_images_per_class=5), [20, 0, 0]),
        (LdaHead(min_patients=2), [20, 4, 0]),
        (LdaHead(min_patients=10), [20, 0, 0]),  # the second class has two patients
        (LdaHead(min_patients=11), [0, 0, 0]),
        (LdaHead(min_patients=11, min_images_per_class=5), [0, 0, 0]),
    ],
)
def test_lda_statistics_omit_classes_and_sites_below_minimum_size(
    policy: LdaHead, counts: list[int]
) -> None:
    task, labels = closed(policy), (np.arange(24) >= 20).astype(np.int64)
    data = CurrentData(1, {"train": replace(COHORTS["train"], labels=labels)})
    statistics = task.get_estimator(data).statistics.record.values
    assert get_class_counts(statistics, 3).tolist() == counts
    assert statistics.any() == any(counts)


def test_lda_task_evaluates_model_with_closed_form_head() -> None:
    config = replace(TRAINING_CONFIG, epochs=6)
    pretraining = build_classifier("ct-01", MODEL, START, COHORTS, config, Full(), 1, 3)
    task = closed(start=pretraining.train_locally(START, 0, CurrentData(), None).vector)
    vector = fitted(task)
    assert task.score(vector, "test", CurrentData(), 0) == task.base.score(
        fit_model(task, vector),
        "test",
        CurrentData(),
        0,
    )
    assert task.score(vector, "test", CurrentData(), 0)["accuracy"] >= 0.8
    assert task.workload(0, CurrentData()).samples == 24 // 3


def test_single_class_twin_learns_second_class_from_peer_lda_statistics() -> None:
    task, cohort = closed(), blobs(120)
    bright, dark = (np.flatnonzero(cohort.labels == label) for label in (1, 0))
    own = number(Cohort(cohort.pixels[bright], cohort.labels[bright], "grey"))
    one = replace(task, base=replace(task.base, transfer=Head(), cohorts={**COHORTS, "train": own}))
    heard = compute_class_statistics(
        compute_embeddings(uncached(MODEL), START, cohort)[dark], cohort.labels[dark], 3
    )
    alone = fitted(one)
    wiser = with_statistics(one, get_statistics(one, alone) + heard)
    assert one.score(alone, "test", CurrentData(), 0)["accuracy"] == 0.5
    assert one.score(wiser, "test", CurrentData(), 0)["accuracy"] > 0.6
