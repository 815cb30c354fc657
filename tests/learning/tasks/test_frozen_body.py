"""Test the feature cache of tasks other than classification."""

from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn

from p2pftl.learning.config import (
    Backbone,
    ComputeSettings,
    FeatureCache,
    ModelSpec,
    TrainingConfig,
)
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.tasks.network_learner import NetworkLearner, list_learner_fields
from p2pftl.learning.tasks.regression.policy import Regression
from p2pftl.learning.transfer import Head
from tests.support.cases import slow
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import flatten_module

NOW = CurrentData()


def build_regression(backbone: Backbone, settings: FeatureCache) -> NetworkLearner:
    cohort = blobs(10)
    cohort = replace(cohort, targets=cohort.labels[:, None] * 1.0, target_names=("size",))
    setup = TwinSetup(
        name="ct-01",
        data=DataShape(("size",), cohort.pixels.shape[1], ModelSpec(backbone)),
        cohorts={"train": cohort},
        training_config=TrainingConfig(lr=0.001, batch=4, epochs=2),
        transfer=Head(),
        seed=1,
        compute=ComputeSettings(device="cpu"),
        last_round=9,
        preview_path=None,
        make_once=lambda _, make: make(),
        feature_cache=settings,
    )
    return NetworkLearner(**list_learner_fields(Regression(0.0, 1.0), setup))


@pytest.mark.parametrize(
    "backbone", ["compact", slow("squeezenet1_1_linear"), slow("mobilenet_v3_small")]
)
def test_regression_feature_cache_computes_images_once_with_identical_results(
    backbone: Backbone,
) -> None:
    task = build_regression(backbone, FeatureCache())
    vector = task.train_locally(task.start, 0, NOW, None).vector
    scores = task.score(vector, "train", NOW, 0)
    assert task.cache.stats.computed == 10
    uncached = build_regression(backbone, FeatureCache(cache=False))
    assert uncached.train_locally(task.start, 0, NOW, None).vector.tobytes() == vector.tobytes()
    assert uncached.score(vector, "train", NOW, 0) == scores


def test_feature_cache_is_not_reused_after_backbone_weights_change() -> None:
    task = build_regression("compact", FeatureCache())
    task.score(task.start, "train", NOW, 0)
    expected = replace(task, features=None).score(2 * task.start, "train", NOW, 0)
    assert task.score(2 * task.start, "train", NOW, 0) == pytest.approx(expected, rel=1e-4)


class Ending(nn.Module):
    def __init__(self, end: Callable[[Ending, Tensor], Tensor]) -> None:
        super().__init__()
        self.body, self.head, self.end = nn.Linear(4, 4), nn.Linear(4, 4), end

    def forward(self, inputs: Tensor) -> Tensor:
        return self.end(self, self.body(inputs))


@pytest.mark.parametrize(
    ("end", "splits"),
    [
        (lambda net, x: net.head(x), True),
        (lambda net, x: net.head(x).clamp(-99, 99), False),
        (lambda net, x: net.head(x).clamp_(-99, 99), False),
        (lambda net, x: net.head(x - x.mean(0)), False),
        (lambda net, x: net.head(x).add_(x), False),
        (lambda net, x: net.head(net.head(x)), False),
        (lambda net, x: net.head(nn.functional.dropout(x, 0.5, net.training)), False),
    ],
)
def test_network_is_split_for_feature_caching_only_if_ending_in_plain_head(
    end: Callable[[Ending, Tensor], Tensor], splits: bool
) -> None:
    example = torch.zeros(2, 4)
    network = flatten_module(Ending(end), example)
    assert [network.round_to_layer_boundary(depth) for depth in (0, 1)] == [0, splits]
