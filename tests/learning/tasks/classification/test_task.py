"""Test classification with arriving and withdrawn studies, and a changed scanner."""

from dataclasses import replace

import pytest

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import FeatureCache, ModelSpec, TrainingConfig
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.tasks.classification.task import ClassificationLearner
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Head, Transfer
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import build_classifier

prepare_torch()
TRAINING_CONFIG = TrainingConfig(lr=0.02, batch=8)
OWN = {"train": blobs(20), "validation": blobs(6, seed=1), "test": blobs(9, seed=2)}


@pytest.fixture(scope="module")
def model() -> FlatModule:
    return build_model(ModelSpec(), 2, 1)


def task(
    model: FlatModule, transfer: Transfer, features: CachedFeatures | None = None, **cohorts: Cohort
) -> ClassificationLearner:
    return build_classifier(
        "ct-01", model, START, {**OWN, **cohorts}, TRAINING_CONFIG, transfer, 7, 2, features
    )


START = build_model(ModelSpec(), 2, 1).to_vector()


@pytest.mark.parametrize("transfer", [Full(), Head()], ids=str)
def test_classification_task_uses_updated_data_in_place_of_initial_data(
    model: FlatModule, transfer: Transfer
) -> None:
    other = {"train": blobs(13, seed=5), "validation": blobs(4, seed=6)}
    scene, moved, own = CurrentData(3, other), task(model, transfer), task(model, transfer, **other)
    assert (
        moved.train_locally(START, 0, scene, None).vector.tobytes()
        == own.train_locally(START, 0, CurrentData(), None).vector.tobytes()
    )
    assert moved.score(START, "validation", scene, 0) == own.score(
        START, "validation", CurrentData(), 0
    )
    assert moved.score(START, "test", scene, 0) == own.score(START, "test", CurrentData(), 0)
    work = moved.workload(0, scene)
    assert work == own.workload(0, CurrentData())
    assert (work.available_samples, work.samples, moved.samples) == (13, 13, 20)


def test_updating_only_training_data_leaves_validation_scores_unchanged(
    model: FlatModule,
) -> None:
    one = task(model, Head())
    assert one.score(START, "validation", CurrentData(1, {"train": blobs(4)}), 0) == one.score(
        START, "validation", CurrentData(), 0
    )


def test_data_snapshots_compare_equal_by_version_number_only() -> None:
    assert CurrentData(1, {"train": blobs(4)}) == CurrentData(1)
    assert CurrentData(1) != CurrentData(2)


def test_feature_cache_computes_new_studies_once_without_changing_training(
    model: FlatModule,
) -> None:
    features = CachedFeatures(model, FeatureCache())
    kept, computed = task(model, Head(), features), task(model, Head())
    for version in range(1, 6):
        scene = CurrentData(version, {"train": blobs(18 + version % 3, seed=version)})
        for round in range(2):
            assert (
                kept.train_locally(START, round, scene, None).vector.tobytes()
                == computed.train_locally(START, round, scene, None).vector.tobytes()
            )
    assert features.stats.computed == sum(18 + version % 3 for version in range(1, 6))


def test_classification_task_trains_with_decayed_learning_rate_of_round(model: FlatModule) -> None:
    falling = build_classifier(
        "ct-01", model, START, OWN, replace(TRAINING_CONFIG, decay=0.5), Full(), 7, 2
    )
    slower = build_classifier(
        "ct-01",
        model,
        START,
        OWN,
        replace(TRAINING_CONFIG, lr=TRAINING_CONFIG.lr / 4),
        Full(),
        7,
        2,
    )
    assert (
        falling.train_locally(START, 2, CurrentData(), None).vector.tobytes()
        == slower.train_locally(START, 2, CurrentData(), None).vector.tobytes()
    )
