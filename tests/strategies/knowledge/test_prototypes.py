"""Test FedProto: class prototypes, their merge and the prototype loss."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec, Recipe
from p2pftl.learning.distillation.extension import extend_layout, strip_extra_layout
from p2pftl.learning.distillation.losses import EmbeddingHook, compute_embeddings
from p2pftl.learning.interfaces import Batch, CurrentData
from p2pftl.learning.networks.backbones import BACKBONES
from p2pftl.learning.networks.build import build_model, get_model_layout
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import FedPer, Full, Transfer
from p2pftl.params import Vector, count_elements
from p2pftl.protocol.interfaces import SharedModel, WeightedUpdate
from p2pftl.strategies.aggregators import WeightedMean
from p2pftl.strategies.knowledge.prototypes import (
    PrototypeLoss,
    Prototypes,
    PrototypeTask,
    compute_prototypes,
    sum_class_embeddings,
)
from tests.learning.blobs import blobs
from tests.learning.classifiers import build_classifier, uncached

prepare_torch()
SPEC = ModelSpec()
MODEL = build_model(SPEC, 3, 1)
START = MODEL.to_vector()
WIDTH = 192
COHORTS = {"train": blobs(24), "validation": blobs(0), "test": blobs(12, seed=9)}
RECIPE = Recipe(lr=0.05, batch=8, epochs=2)


def prototyped(
    policy: Prototypes = Prototypes(),
    transfer: Transfer = Full(),
    cohort: Cohort = COHORTS["train"],
) -> PrototypeTask:
    """Three classes, of which the blobs are two."""
    task = build_classifier(
        "ct-01", MODEL, START, {**COHORTS, "train": cohort}, RECIPE, transfer, 1, 3
    )
    return PrototypeTask(task, policy, extend_layout(MODEL.layout, SPEC, policy))


def embedded(vector: Vector, cohort: Cohort) -> np.ndarray:
    MODEL.load(vector)
    MODEL.freeze()
    tap = EmbeddingHook(MODEL)
    with torch.no_grad():
        MODEL(torch.from_numpy(cohort.images()))
    tap.close()
    return tap.embeddings.numpy()


def split_statistics(vector: Vector) -> tuple[np.ndarray, np.ndarray]:
    behind = vector[MODEL.layout.size :]
    return behind[:-3].reshape(3, WIDTH), behind[-3:]


# ---------------------------------------------------------------------- what is told


def test_after_local_training_the_vector_holds_sum_and_count_of_the_embeddings_of_each_class() -> (
    None
):
    task = prototyped()
    vector = task.train_locally(task.initial_parameters(), 0, CurrentData(), None).vector
    sums, counts = split_statistics(vector)
    seen = embedded(vector[: MODEL.layout.size], COHORTS["train"])
    assert counts.tolist() == [12, 12, 0]
    for label in (0, 1):
        assert np.allclose(sums[label], seen[COHORTS["train"].labels == label].sum(0), rtol=1e-5)
    assert not sums[2].any()


def test_a_class_with_too_few_images_is_not_told_of() -> None:
    few = Cohort(COHORTS["train"].pixels[:9], COHORTS["train"].labels[:9], "grey")  # five and four
    sums, counts = split_statistics(
        np.concatenate(
            (
                START,
                sum_class_embeddings(
                    compute_embeddings(uncached(MODEL), START, few), few.labels, 3, min_images=5
                ),
            )
        )
    )
    assert counts.tolist() == [5, 0, 0]
    assert sums[0].any()
    assert not sums[1:].any()


def test_a_message_is_classes_times_width_and_a_count_each() -> None:
    alone, beside = prototyped(), prototyped(Prototypes(share_model=True))
    assert alone.workload(0, CurrentData()).shared == ("prototypes.sum", "prototypes.count")
    assert (
        count_elements(alone.layout.ranges(alone.workload(0, CurrentData()).shared))
        == 3 * WIDTH + 3
    )
    assert beside.workload(0, CurrentData()).shared == (
        *MODEL.layout.names,
        "prototypes.sum",
        "prototypes.count",
    )
    private = prototyped(Prototypes(share_model=True), FedPer()).workload(0, CurrentData()).shared
    assert not any(name.startswith("head") for name in private)
    assert strip_extra_layout(alone.layout) == MODEL.layout


@pytest.mark.parametrize("backbone", BACKBONES)
def test_the_layout_has_room_for_the_embeddings_of_every_backbone(backbone: str) -> None:
    spec = ModelSpec(backbone)  # type: ignore[arg-type]
    policy, model = Prototypes(), build_model(spec, 4, 1)
    layout = policy.extra_layout(spec, get_model_layout(spec, 4))
    tap = EmbeddingHook(model)
    with torch.no_grad():
        model(torch.zeros(2, 1, 64, 64))
    tap.close()
    assert layout.shapes == ((4, tap.embeddings.shape[1]), (4,))


# ---------------------------------------------------------------------- the merge


def test_merged_sums_and_counts_give_the_count_weighted_mean_of_the_neighbourhood() -> None:
    rng = np.random.default_rng(1)
    counts = np.array([[5.0, 0, 2], [1, 0, 40], [9, 0, 0]])
    centres = rng.normal(size=(3, 3, WIDTH))
    parts = [
        np.concatenate(((mean * count[:, None]).ravel(), count)).astype(np.float32)
        for mean, count in zip(centres, counts, strict=True)
    ]
    heard = [
        WeightedUpdate(name, 0, SharedModel(part), 1 / 3, 10, 0.0)
        for name, part in zip("bc", parts[1:], strict=True)
    ]
    merged, _ = WeightedMean().merge(SharedModel(parts[0]), heard)
    found, there = compute_prototypes(merged.vector, 3)
    assert there.tolist() == [True, False, True]
    for label in (0, 2):
        assert np.allclose(
            found[label], np.average(centres[:, label], axis=0, weights=counts[:, label]), atol=1e-5
        )
    assert not found[1].any()


# ---------------------------------------------------------------------- the loss


def pull(known: Vector, labels: list[int], weight: float = 0.7) -> tuple[float, float]:
    """Loss without and with prototypes, of three images under the first model."""
    company = PrototypeLoss(MODEL, START, known, weight)
    MODEL.load(START)
    MODEL.freeze()
    images, said = torch.from_numpy(COHORTS["train"].images([0, 1, 2])), torch.tensor(labels)
    logits = MODEL(images)
    plain = cross_entropy(logits, said)
    both = float(plain), float(company.loss(plain, logits, Batch(images, said)))
    company.close()
    return both


def test_the_pull_is_the_mean_squared_error_to_the_prototype_and_0_for_an_absent_class() -> None:
    centres = np.random.default_rng(2).normal(size=(3, WIDTH)).astype(np.float32)
    counts = np.array([4, 2, 0], np.float32)
    known = np.concatenate(((centres * counts[:, None]).ravel(), counts))
    seen = embedded(START, COHORTS["train"])[:3]
    plain, pulled = pull(known, [0, 1, 2])
    apart = np.square(seen[:2] - centres[:2]).sum() / (3 * WIDTH)
    assert pulled == pytest.approx(plain + 0.7 * apart, rel=1e-4)
    absent = pull(known, [2, 2, 2])
    assert absent[0] == absent[1]
    nothing = pull(np.zeros_like(known), [0, 1, 2])
    assert nothing[0] == nothing[1]


def test_a_prototype_where_the_embedding_already_is_pulls_at_nothing() -> None:
    seen = embedded(START, COHORTS["train"])[0]
    known = np.concatenate((np.stack([seen, seen, seen]).ravel(), np.ones(3, np.float32))).astype(
        np.float32
    )
    company = PrototypeLoss(MODEL, START, known, 1.0)
    MODEL.load(START)
    MODEL.freeze()
    images, labels = torch.from_numpy(COHORTS["train"].images([0])), torch.tensor([0])
    logits = MODEL(images)
    assert float(company.loss(torch.zeros(()), logits, Batch(images, labels))) == pytest.approx(
        0, abs=1e-10
    )
    company.close()
    assert not any(layer._forward_pre_hooks for layer in MODEL.leaf_modules(0))


def test_the_first_training_is_a_plain_one_bit_for_bit_and_so_is_one_without_weight() -> None:
    task = prototyped()
    first = task.train_locally(task.initial_parameters(), 0, CurrentData(), None)
    assert (
        first.vector[: MODEL.layout.size].tobytes()
        == task.task.train_locally(START, 0, CurrentData(), None).vector.tobytes()
    )
    light = replace(task, policy=Prototypes(weight=0))
    second = light.train_locally(first.vector, 1, CurrentData(), None).vector[: MODEL.layout.size]
    assert np.allclose(
        second,
        task.task.train_locally(first.vector[: MODEL.layout.size], 1, CurrentData(), None).vector,
    )


def test_a_pulled_fit_ends_nearer_to_the_prototypes_than_a_plain_one() -> None:
    goal = np.concatenate((np.full((3, WIDTH), 0.3), np.ones((3, 1))), 1).astype(np.float32)
    known = np.concatenate((goal[:, :-1].ravel(), goal[:, -1]))

    def apart(weight: float) -> float:
        task = prototyped(Prototypes(weight=weight))
        learnt = task.train_locally(np.concatenate((START, known)), 0, CurrentData(), None).vector
        return float(
            np.square(embedded(learnt[: MODEL.layout.size], COHORTS["train"]) - 0.3).mean()
        )

    assert apart(300.0) < 0.7 * apart(0.0)


def test_what_is_scored_is_the_model_and_a_look_at_the_own_images_takes_a_third_of_an_epoch() -> (
    None
):
    task = prototyped()
    assert task.score(task.initial_parameters(), "test", CurrentData(), 0) == task.task.score(
        START, "test", CurrentData(), 0
    )
    assert task.workload(0, CurrentData()).samples == 2 * 24 + 8


def test_a_twin_that_adapts_keeps_what_it_knew() -> None:
    task = prototyped()
    before = task.train_locally(task.initial_parameters(), 0, CurrentData(), None).vector
    after = task.train_locally(before, 1, CurrentData(adapt=True), None).vector
    assert [part.tolist() for part in split_statistics(after)] == [
        part.tolist() for part in split_statistics(before)
    ]
    assert (after[: MODEL.layout.size] != before[: MODEL.layout.size]).any()
