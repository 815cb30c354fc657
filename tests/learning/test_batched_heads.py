from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from p2pftl.learning.batched_heads import MIN_BATCHED_TWINS, can_batch_heads
from p2pftl.learning.config import Backbone, FeatureCache, Recipe
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    PendingTraining,
    TrainingDiverged,
)
from p2pftl.learning.networks.models import CPU_FP32, Model, ModelSpec, prepare_torch
from p2pftl.learning.transfer import FedProx, Full, GradualUnfreezing, Head, Transfer
from p2pftl.params import Vector
from p2pftl.tasks.classification.task import ClassificationTask
from tests.learning.blobs import blobs

prepare_torch()


@pytest.fixture(scope="module")
def model() -> Model:
    return Model(ModelSpec(), 2, 0, replace(CPU_FP32, batch_heads=True))


def crew(
    model: Model,
    recipe: Recipe,
    transfer: Transfer,
    twins: int = MIN_BATCHED_TWINS,
    images: tuple[int, ...] = (18, 20),
) -> list[ClassificationTask]:
    """Twins with 18 or 20 images, so with last batches of unequal size."""
    features, start = CachedFeatures(model, FeatureCache()), model.to_vector()
    cohorts = [blobs(images[twin % len(images)], seed=twin) for twin in range(twins)]
    return [
        ClassificationTask(
            f"ct-{twin:02d}", model, start, {"train": own}, recipe, transfer, 7, 2, features
        )
        for twin, own in enumerate(cohorts)
    ]


def coming(
    tasks: list[ClassificationTask], vectors: list[Vector], round: int = 0
) -> list[PendingTraining]:
    """Every third twin has acquired other studies since."""
    scenes = [
        CurrentData(1, {"train": blobs(tasks[twin].samples, seed=99 + twin)})
        if twin % 3
        else CurrentData()
        for twin in range(len(tasks))
    ]
    return [
        PendingTraining(task, vector, round, scene)
        for task, vector, scene in zip(tasks, vectors, scenes, strict=True)
    ]


def fit_batched(fits: list[PendingTraining]) -> list[LocalTrainingResult]:
    return [one.task.train_locally(one.vector, one.round, one.data, None) for one in fits]


@pytest.mark.parametrize(
    ("recipe", "transfer"),
    [
        (Recipe(lr=0.1, batch=8, weight_decay=0.01, epochs=2), Head()),
        (Recipe("adam", lr=0.01, batch=8), Head()),
        (Recipe(lr=0.1, batch=8, shift=2, flip=True, views=2, steps=4), GradualUnfreezing(every=9)),
    ],
    ids=["sgd", "adam", "views"],
)
def test_heads_fitted_together_equal_heads_fitted_one_by_one(
    model: Model, recipe: Recipe, transfer: Transfer
) -> None:
    tasks = crew(model, recipe, transfer)
    together = alone = [task.initial_parameters() for task in tasks]
    body = model.layout.ranges(model.layout.names_in_groups(model.layout.depth - 1))[0][0]
    for round in range(3):
        expected = fit_batched(coming(tasks, alone, round))
        assert tasks[0].precompute_fits(coming(tasks, together, round)) == {
            task.name for task in tasks
        }
        found = fit_batched(coming(tasks, together, round))
        assert [(one.samples, one.steps, one.trained_fraction) for one in found] == [
            (one.samples, one.steps, one.trained_fraction) for one in expected
        ]
        np.testing.assert_allclose(
            [one.loss for one in found], [one.loss for one in expected], rtol=1e-4
        )
        together, alone = [one.vector for one in found], [one.vector for one in expected]
    for own, other, task in zip(together, alone, tasks, strict=True):
        assert own[:body].tobytes() == task.initial_parameters()[:body].tobytes()
        assert not np.array_equal(own[body:], task.initial_parameters()[body:])
        np.testing.assert_allclose(own, other, rtol=1e-4, atol=1e-6)


def test_a_fit_that_is_not_the_one_foreseen_is_computed_as_ever(model: Model) -> None:
    tasks = crew(model, Recipe(batch=8), Head())
    fits = coming(tasks, [task.initial_parameters() for task in tasks])
    others = [replace(one, vector=one.vector + np.float32(0.01)) for one in fits]
    expected = fit_batched(others)
    tasks[0].precompute_fits(fits)
    assert [one.vector.tobytes() for one in fit_batched(others)] == [
        one.vector.tobytes() for one in expected
    ]


def test_studies_that_came_since_a_fit_was_foreseen_are_learnt_from(model: Model) -> None:
    tasks = crew(model, Recipe(batch=8), Head())
    fits = coming(tasks, [task.initial_parameters() for task in tasks])
    later = [replace(one, data=CurrentData(2, {"train": blobs(20, seed=7)})) for one in fits]
    expected = fit_batched(later)
    assert tasks[0].precompute_fits(fits) == {task.name for task in tasks}
    assert [one.vector.tobytes() for one in fit_batched(later)] == [
        one.vector.tobytes() for one in expected
    ]


def test_who_diverges_is_told_so_and_does_no_harm_to_the_others(model: Model) -> None:
    tasks = crew(model, Recipe(batch=8), Head(), twins=MIN_BATCHED_TWINS + 1)
    vectors = [task.initial_parameters().copy() for task in tasks]
    vectors[3][-1] = np.inf
    fits = coming(tasks, vectors)
    assert tasks[0].precompute_fits(fits) == {task.name for task in tasks} - {"ct-03"}
    with pytest.raises(TrainingDiverged):
        fit_batched(fits[3:4])
    assert all(np.isfinite(one.vector).all() for one in fit_batched(fits[:3] + fits[4:]))


@pytest.mark.parametrize(
    ("recipe", "transfer", "twins", "images"),
    [
        (Recipe(batch=8), Head(), MIN_BATCHED_TWINS - 1, (20,)),
        (Recipe(batch=8), Head(), MIN_BATCHED_TWINS, (8, 20)),
        (Recipe(batch=8), Full(), MIN_BATCHED_TWINS, (20,)),
        (Recipe(batch=8), FedProx(), MIN_BATCHED_TWINS, (20,)),
        (Recipe(batch=8, reset_optimizer=False), Head(), MIN_BATCHED_TWINS, (20,)),
        (Recipe(batch=8, flip=True), Head(), MIN_BATCHED_TWINS, (20,)),
    ],
    ids=[
        "few",
        "unequal numbers of steps",
        "all layers",
        "another loss",
        "kept memory",
        "moving images",
    ],
)
def test_what_would_not_be_equal_or_faster_is_left_alone(
    model: Model, recipe: Recipe, transfer: Transfer, twins: int, images: tuple[int, ...]
) -> None:
    tasks = crew(model, recipe, transfer, twins, images)
    assert not tasks[0].precompute_fits(
        coming(tasks, [task.initial_parameters() for task in tasks])
    )


@pytest.mark.parametrize(
    ("backbone", "can"), [("compact", True), ("resnet18", True), ("squeezenet1_1_linear", False)]
)
def test_heads_with_draws_of_their_own_are_not_stacked(backbone: Backbone, can: bool) -> None:
    assert can_batch_heads(Model(ModelSpec(backbone), 2, 0)) == can
