"""Train and score a classifier outside a run."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import CustomModelSpec, FeatureCache, TrainingConfig
from p2pftl.learning.distillation.interfaces import Student
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.metrics import ClassificationScores, iterate_logits, score_logits
from p2pftl.learning.networks.build import NetworkBuilder
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.classification.task import ClassificationLearner
from p2pftl.learning.tasks.network_objective import NetworkObjective
from p2pftl.learning.training_loop import TrainingKey, TrainingResult, train_network
from p2pftl.learning.transfer import Full, TrainingPlan, Transfer


def build_classifier(*fields: Any, **more: Any) -> ClassificationLearner:
    """Return the learner; `features`, `knowledge` and `peer_model` may follow `classes`."""
    more |= dict(zip(("features", "knowledge", "peer_model"), fields[8:], strict=False))
    return ClassificationLearner(*fields[:8], policy=Classification(), is_plain=True, **more)


def flatten_module(module: nn.Module, example: Tensor, layers: Sequence[str] = ()) -> FlatModule:
    return NetworkBuilder(CustomModelSpec(layers=tuple(layers)), example).wrap_as_flat_module(
        module
    )


def build_task_network(spec: CustomModelSpec, example: Tensor, answer: Tensor) -> FlatModule:
    return NetworkBuilder(spec, example).build_for_task(answer)


def uncached(model: FlatModule) -> CachedFeatures:
    return CachedFeatures(model, FeatureCache(cache=False))


def make_objective(
    model: FlatModule,
    cohort: Cohort,
    training_config: TrainingConfig,
    key: TrainingKey,
    features: CachedFeatures | None = None,
) -> NetworkObjective:
    return NetworkObjective(
        features or uncached(model), Classification(), cohort, training_config, key
    )


def build_student(
    model: FlatModule,
    peer: FlatModule,
    vector: Vector,
    cohort: Cohort,
    training_config: TrainingConfig,
    key: TrainingKey,
    features: CachedFeatures | None = None,
) -> Student:
    seed, twin, round = key
    task = build_classifier(
        twin, model, vector, {"train": cohort}, training_config, Full(), seed, 0
    )
    return replace(task, features=features).make_student(vector, round, CurrentData(), peer)


def fit_model(
    model: FlatModule,
    start: Vector,
    cohort: Cohort,
    training_config: TrainingConfig,
    plan: TrainingPlan,
    transfer: Transfer,
    *,
    seed: int,
    twin: str,
    round: int,
    features: CachedFeatures | None = None,
    **more: Any,
) -> TrainingResult:
    key = seed, twin, round
    objective = make_objective(model, cohort, training_config, key, features)
    return train_network(model, start, objective, training_config, plan, transfer, key, **more)


def score_model(
    model: FlatModule,
    vector: Vector,
    cohort: Cohort,
    classes: int,
    *,
    features: CachedFeatures | None = None,
    depth: int = 0,
    with_predictions: bool = False,
) -> ClassificationScores:
    parts = list(iterate_logits(features or uncached(model), vector, cohort, depth))
    logits = torch.cat(parts) if parts else torch.empty(0, classes)
    return score_logits(logits, cohort, with_predictions=with_predictions)
