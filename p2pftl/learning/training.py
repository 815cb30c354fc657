"""Training of classifiers: batches of labelled images, with cached outputs of frozen layers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pftl.data.cohort import Cohort
from p2pftl.learning.augmentation import ImageMoves, Images, augment_images, call_augmentation
from p2pftl.learning.config import FeatureCache, Recipe
from p2pftl.learning.feature_cache import CachedFeatures, FeatureRequest, Rows
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.networks.models import Model
from p2pftl.learning.phase_optimizer import FlatOptimizerState
from p2pftl.learning.training_loop import (
    Objective,
    RowIndices,
    TrainingKey,
    TrainingResult,
    train_network,
)
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer
from p2pftl.params import Vector
from p2pftl.policy_files import OwnFunction
from p2pftl.rng import make_generator

if TYPE_CHECKING:
    from p2pftl.learning.interfaces import DistillationLoss


def fit_model(
    model: Model,
    start: Vector,
    cohort: Cohort,
    recipe: Recipe,
    plan: TrainingPlan,
    transfer: Transfer,
    *,
    seed: int,
    twin: str,
    round: int,
    optimizer_state: FlatOptimizerState | None = None,
    features: CachedFeatures | None = None,
    distillation: DistillationLoss | None = None,
) -> TrainingResult:
    """Train a classifier from `start` to `cohort`, see `train_network`.

    Args:
        model: network to compute with; its parameters are overwritten
        start: parameters that training starts with
        plan: which parameters are trained, phase by phase
        transfer: policy that may add a term to the loss
        optimizer_state: optimizer state after the last round
        features: cache for the output of frozen layers; it does not change the result
        distillation: loss for learning from other models

    Raises:
        TrainingDiverged: E340 if the loss or the parameters are not finite
        DataError: E304 if the cohort is empty
    """
    key = seed, twin, round
    objective = ClassificationObjective(model, cohort, recipe, key, features)
    return train_network(
        model, start, objective, recipe, plan, transfer, key, optimizer_state, distillation
    )


def compute_log_priors(labels: npt.NDArray[np.int64], classes: int) -> npt.NDArray[np.float64]:
    """Return the log of each class's share of `labels`, [classes].

    Every class is counted once more than it occurs, so that none has probability 0.
    """
    counts = np.bincount(labels, minlength=classes) + 1.0
    shares: npt.NDArray[np.float64] = np.log(counts / counts.sum())
    return shares


def compute_class_loss(logits: Tensor, labels: Tensor, cohort: Cohort, recipe: Recipe) -> Tensor:
    """Return the cross-entropy as the recipe wants it.

    Args:
        logits: output of the network, [B, classes]
        labels: true classes, [B]
        cohort: all training images of the twin
        recipe: `loss` says whether its classes are balanced
    """
    if isinstance(recipe.loss, OwnFunction):
        return recipe.loss.load()(logits, labels)  # type: ignore[no-any-return]
    if recipe.loss == "balanced":
        log_priors = compute_log_priors(cohort.labels, logits.shape[1])
        logits = logits + torch.from_numpy(log_priors).to(logits)
    return cross_entropy(logits, labels)


@dataclass
class ClassificationObjective(Objective):
    """Batches of labelled images; what frozen layers make of them is computed once.

    Attributes:
        key: seed, twin and round
        features: cache for the output of frozen layers, None for no cache
    """

    model: Model
    cohort: Cohort
    recipe: Recipe
    key: TrainingKey
    features: CachedFeatures | None = None

    def __post_init__(self) -> None:
        self._features = self.features or CachedFeatures(self.model, FeatureCache(cache=False))
        self._read_inputs: Callable[[RowIndices, int], Tensor] | None = None

    def __len__(self) -> int:
        return len(self.cohort)

    def begin_phase(self, phase: Phase, frozen: int) -> None:
        self._depth = self.model.nearest_cut(frozen)
        self._trained = self._trained_now = frozenset(phase.trained)
        self._trained_without_statistics = self._trained - self.model.statistics
        self._read_inputs = None

    def begin_epoch(self, epoch: int) -> None:
        if self._read_inputs is None or self.recipe.views is not None:
            self._read_inputs = self._make_reader(epoch)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        assert self._read_inputs is not None
        labels, device = torch.from_numpy(self.cohort.labels[rows]), self.model.device
        if self.recipe.augment is None:
            return Batch(self._read_inputs(rows, step), labels.to(device), self._depth)
        images = torch.from_numpy(self._augment_rows(rows, step))
        images, labels = call_augmentation(self.recipe.augment, images, labels, self.key, step)
        inputs = self._features.compute(images.numpy(), self._depth) if self._depth else images
        return Batch(inputs, labels.to(device), self._depth)

    def compute_outputs(self, batch: Batch) -> Tensor:
        # a single image has no batch statistics
        wanted = self._trained if len(batch.targets) > 1 else self._trained_without_statistics
        if wanted != self._trained_now:
            self.model.set_trainable(wanted)
            self._trained_now = wanted
        return compute_logits(self.model, batch)

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        return compute_class_loss(outputs, targets, self.cohort, self.recipe)

    def _make_reader(self, epoch: int) -> Callable[[RowIndices, int], Tensor]:
        """Return a function that gives the inputs for some rows and a step, from this epoch on.

        Frozen layers are run only where their output is not cached.
        """
        depth, recipe, features = self._depth, self.recipe, self._features
        augments = recipe.shift > 0 or recipe.flip or recipe.augment is not None
        if augments and recipe.views is None:
            if depth:
                return lambda rows, step: features.compute(self._augment_rows(rows, step), depth)
            return lambda rows, step: torch.from_numpy(self._augment_rows(rows, step))
        request = FeatureRequest(self.cohort, depth)
        if augments and recipe.views is not None:
            request = self._fixed_view((self.key[2] + epoch) % recipe.views, request)
        if not depth:
            return lambda rows, step: torch.from_numpy(request.images(rows))
        read = features.row_reader(request, self.model.view_vector())
        return lambda rows, step: read(rows)

    def _augment_rows(self, rows: RowIndices, step: int) -> Images:
        seed, twin, round = self.key
        generator = make_generator(seed, "augment", twin, round, step)
        return augment_images(self.cohort.images(rows), self.recipe, generator)

    def _fixed_view(self, number: int, request: FeatureRequest) -> FeatureRequest:
        """Return the request with fixed augmentation `number`, the same in all rounds."""
        recipe, (seed, twin, _) = self.recipe, self.key
        generator = make_generator(seed, "view", twin, number)
        moves = ImageMoves.draw(len(self.cohort), recipe, generator)

        def read(rows: Rows) -> Images:
            return moves.select(rows).apply(request.cohort.images(rows))

        return replace(request, read=read, view=(seed, twin, number, recipe.shift, recipe.flip))


def compute_logits(model: Model, batch: Batch) -> Tensor:
    """Return the logits [B, classes] of a batch of images, or of their features."""
    depth = batch.depth
    return model.forward_from(batch.inputs, depth) if depth else model(batch.inputs)
