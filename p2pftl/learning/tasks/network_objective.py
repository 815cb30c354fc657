"""Batches and loss of a task's network, with cached outputs of frozen layers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.learning.augmentation import ShiftsAndFlips, call_augmentation, rescan_at_random
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.feature_cache import AugmentedView, CachedFeatures
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.metrics import compute_log_priors
from p2pftl.learning.networks.covariates import attach_covariates
from p2pftl.learning.networks.deep_supervision import compute_mean_loss
from p2pftl.learning.tasks.interfaces import NetworkPolicy
from p2pftl.learning.training_loop import Objective, RowIndices, TrainingKey
from p2pftl.learning.transfer import Phase


@dataclass
class NetworkObjective(Objective):
    """Batches and loss of a task, for local training.

    Attributes:
        features: the network, and the cache for the output of its frozen layers
        key: seed, twin and round
    """

    features: CachedFeatures
    policy: NetworkPolicy
    cohort: Any
    training_config: TrainingConfig
    key: TrainingKey

    def __post_init__(self) -> None:
        self.network = self.features.network
        self.max_gradient_norm = self.policy.max_gradient_norm
        config = self.training_config
        self._draws_items = isinstance(self.cohort, DatasetCohort) and self.cohort.is_random
        self._augments = bool(config.shift or config.flip or config.augment or self._draws_items)
        self._takes_images = type(self.policy).make_batch is NetworkPolicy.make_batch
        self._layers = self.features.wrap_frozen_layers(0)
        self._view: AugmentedView | None = None
        self._rescanned: AugmentedView | None = None

    def __len__(self) -> int:
        return len(self.cohort)

    def begin_phase(self, phase: Phase, frozen: int) -> None:
        self._layers = self.features.wrap_frozen_layers(frozen if self.policy.repeats_inputs else 0)
        self._view = None

    def begin_epoch(self, epoch: int) -> None:
        training_config = self.training_config
        (seed, twin, round) = self.key
        # Features can be precomputed only if the images have fixed augmentations or none.
        if self._augments and training_config.views is not None:
            number = (round + epoch) % training_config.views
            generator = make_generator(seed, "view", twin, number)
            moves = ShiftsAndFlips.draw(len(self.cohort), training_config, generator)
            self._view = AugmentedView(
                self.cohort,
                moves,
                (seed, twin, number, training_config.shift, training_config.flip),
            )
        elif self._takes_images and not self._augments and self._view is None:
            self._view = AugmentedView(self.cohort)
        else:
            return
        self._layers.prefetch(self._view)
        if training_config.rescan:
            self._rescanned = self.features.rescan_view(self._view)
            self._layers.prefetch(self._rescanned)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        layers = self._layers
        (seed, twin, round) = self.key
        if self._view is not None:
            inputs = layers.read_features(self._view, rows)
            if self._rescanned and (chosen := self._choose_rescans(len(rows), step)):
                inputs[chosen] = layers.read_features(self._rescanned, rows[chosen])
            targets = self.policy.get_targets(self.cohort, rows)
        else:
            generator = make_generator(seed, "augment", twin, round, step)
            batch = self._read_batch(rows, generator)
            inputs = batch.inputs
            targets = batch.targets
            if chosen := self._choose_rescans(len(inputs), step):
                scanners = [generator.bytes(8) for _ in chosen]
                inputs = inputs.clone()  # a task's targets may be the same tensor
                inputs[chosen] = torch.from_numpy(
                    rescan_at_random(inputs[chosen].numpy(), scanners)
                )
            if (augment := self.training_config.augment) is not None:
                inputs, targets = call_augmentation(augment, inputs, targets, self.key, step)
            if self.network.covariates:
                inputs = attach_covariates(inputs, self.cohort.covariates[rows])
            inputs = (
                layers.compute_features(inputs)
                if self._augments or self.training_config.rescan
                else layers.get_or_compute_features(inputs)
            )
        return Batch(inputs, move_tensors(targets, self.network.device), layers.depth)

    def _read_batch(self, rows: RowIndices, generator: np.random.Generator) -> Batch:
        if self._draws_items:
            return Batch(*self.cohort.draw_batch(rows, int(generator.integers(2**62))))
        return self.policy.make_batch(self.cohort, rows, self.training_config, generator)

    def _choose_rescans(self, count: int, step: int) -> list[int]:
        """Choose the positions in a batch of `count` images that show a rescan instead."""
        weight = self.training_config.rescan
        if not weight:
            return []
        (seed, twin, round) = self.key
        draws = make_generator(seed, "choose rescans", twin, round, step).random(count)
        return [k for k in range(count) if draws[k] < weight / (1 + weight)]

    def compute_outputs(self, batch: Batch) -> Any:
        # With batch size 1, batch statistics would normalise away the image's brightness.
        if len(batch.inputs) == 1 and self._takes_images:
            self.network.freeze_norm_statistics()
        try:
            return self.network.forward_from(batch.inputs, batch.depth)
        except ValueError:
            if len(batch.inputs) > 1:
                raise
            self.network.freeze_norm_statistics()  # a single value has no variance
            return self.network.forward_from(batch.inputs, batch.depth)

    def list_sampled_labels(self) -> npt.NDArray[np.int64]:
        """Return labels whose class frequencies match those of the training batches."""
        labels: npt.NDArray[np.int64] = self.cohort.labels
        return labels

    def compute_loss(self, outputs: Tensor, targets: object) -> Tensor:
        loss = self.training_config.loss
        # Balanced softmax (Ren et al. 2020, https://arxiv.org/abs/2007.10740).
        if loss == "balanced":
            log_priors = compute_log_priors(self.list_sampled_labels(), outputs.shape[1])
            outputs = outputs + torch.from_numpy(log_priors).to(outputs)
        compute = (
            loss.import_function() if isinstance(loss, UserFunction) else self.policy.compute_loss
        )
        return compute_mean_loss(compute, outputs, targets)


def move_tensors(value: Any, device: torch.device) -> Any:
    """Move all tensors in a nested sequence, mapping or dataclass to `device`."""
    if isinstance(value, Tensor):
        return value.to(device)
    if isinstance(value, Mapping):
        return {key: move_tensors(part, device) for key, part in value.items()}
    if type(value) in (tuple, list):
        return type(value)(move_tensors(part, device) for part in value)
    if is_dataclass(value) and not isinstance(value, type):
        parts = {item.name: getattr(value, item.name) for item in fields(value) if item.init}
        return replace(value, **move_tensors(parts, device))
    return value
