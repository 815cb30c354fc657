"""Batches and loss of a task's network, with cached outputs of frozen layers."""

from collections.abc import Hashable, Mapping
from concurrent.futures import Executor, Future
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
from p2pftl.learning.device_images import StoredBatch, keep_images
from p2pftl.learning.device_memory import CPU, upload
from p2pftl.learning.feature_cache import AugmentedView, CachedFeatures
from p2pftl.learning.interfaces import Batch, PendingBatch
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
        self._prefetched: dict[Hashable, Future[PendingBatch]] = {}
        self._is_built_in = not isinstance(self.cohort, DatasetCohort) and all(
            type(part).__module__.startswith("p2pftl.") for part in (self.policy, self.cohort)
        )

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

    def prefetch(self, reader: Executor, rows: RowIndices, step: int) -> None:
        # Cached features need the network. A user's code may draw from global generators, whose
        # numbers would then depend on the timing of the threads. The training thread reads such
        # batches itself, while the GPU computes the previous step.
        if not self._is_built_in or (self._view is not None and self._layers.depth):
            return
        if not self._is_read_on_device():
            read = self._read_random_batch if self._view is None else self._read_view
            self._prefetched = {self._name_batch(rows, step): reader.submit(read, rows, step)}

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        read = self._read_random_batch if self._view is None else self._read_view
        future = self._prefetched.pop(self._name_batch(rows, step), None)
        batch = (future.result() if future else read(rows, step)).finish(self.network.device)
        if self._view is None:
            batch = self._compute_inputs(batch, rows, step)
        elif not self._layers.depth:
            batch = replace(batch, inputs=self._attach_covariates(batch.inputs, rows))
        inputs, targets = move_tensors((batch.inputs, batch.targets), self.network.device)
        return Batch(inputs, targets, self._layers.depth)

    def _is_read_on_device(self) -> bool:
        """Return whether a GPU has the images, and the CPU has nothing to do for a batch."""
        config = self.training_config
        if config.rescan or config.augment or not self._takes_images:
            return False
        return keep_images(self.cohort, self.network.device) is not None

    def _name_batch(self, rows: RowIndices, step: int) -> Hashable:
        """Return all that a batch depends on. A new epoch may change its rows or its view."""
        return rows.tobytes(), step, None if self._view is None else self._view.name

    def _read_view(self, rows: RowIndices, step: int) -> PendingBatch:
        """Return the features of images that have fixed augmentations or none."""
        assert self._view is not None
        targets = self.policy.get_targets(self.cohort, rows)
        if not (self._layers.depth or self._rescanned):
            return self._view.read_batch(rows, self.network.device, targets)
        # Rescans are computed on the CPU.
        read = self._layers.read_features if self._layers.depth else AugmentedView.read_images
        inputs = read(self._view, rows)
        if self._rescanned and (chosen := self._choose_rescans(len(rows), step)):
            positions = upload(np.array(chosen), inputs.device)
            inputs[positions] = read(self._rescanned, rows[chosen])
        return Batch(inputs, targets)

    def _read_random_batch(self, rows: RowIndices, step: int) -> PendingBatch:
        """Return the task's batch with the built-in augmentations of this step."""
        (seed, twin, round) = self.key
        generator = make_generator(seed, "augment", twin, round, step)
        pending: PendingBatch
        if self._draws_items:
            pending = Batch(*self.cohort.draw_batch(rows, int(generator.integers(2**62))))
        elif self._takes_images:
            config = self.training_config
            moves = ShiftsAndFlips.draw(len(rows), config, generator)
            device = CPU if config.rescan or config.augment else self.network.device
            targets = self.policy.get_targets(self.cohort, rows)
            pending = StoredBatch.read(self.cohort, rows, device, moves, targets)
            pending = pending.finish(CPU) if device == CPU else pending
        else:
            read = self.policy.read_batch if self._is_built_in else self.policy.make_batch
            pending = read(self.cohort, rows, self.training_config, generator)
        if not self.training_config.rescan:
            return pending
        batch = pending.finish(CPU)
        inputs = batch.inputs.clone()  # a task's targets may be the same tensor
        if chosen := self._choose_rescans(len(inputs), step):
            scanners = [generator.bytes(8) for _ in chosen]
            inputs[chosen] = torch.from_numpy(rescan_at_random(inputs[chosen].numpy(), scanners))
        return Batch(inputs, batch.targets)

    def _compute_inputs(self, batch: Batch, rows: RowIndices, step: int) -> Batch:
        """Apply the user's augmentation, which gets tensors on the CPU, and the frozen layers."""
        inputs = batch.inputs
        targets = batch.targets
        if (augment := self.training_config.augment) is not None:
            if inputs.is_cuda:
                inputs, targets = move_tensors((inputs, targets), CPU)
            inputs, targets = call_augmentation(augment, inputs, targets, self.key, step)
        inputs = self._attach_covariates(inputs, rows)
        if self._augments or self.training_config.rescan:
            return Batch(self._layers.compute_features(inputs), targets)
        return Batch(self._layers.get_or_compute_features(inputs), targets)

    def _attach_covariates(self, inputs: Tensor, rows: RowIndices) -> Tensor:
        if not self.network.covariates:
            return inputs
        return attach_covariates(inputs, self.cohort.covariates[rows])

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
            outputs = outputs + upload(torch.from_numpy(log_priors), outputs.device).to(outputs)
        compute = (
            loss.import_function() if isinstance(loss, UserFunction) else self.policy.compute_loss
        )
        return compute_mean_loss(compute, outputs, targets)


def move_tensors(value: Any, device: torch.device) -> Any:
    """Move all tensors in a nested sequence, mapping or dataclass to `device`."""
    if isinstance(value, Tensor):
        return upload(value, device)
    if isinstance(value, Mapping):
        return {key: move_tensors(part, device) for key, part in value.items()}
    if type(value) in (tuple, list):
        return type(value)(move_tensors(part, device) for part in value)
    if is_dataclass(value) and not isinstance(value, type):
        parts = {item.name: getattr(value, item.name) for item in fields(value) if item.init}
        return replace(value, **move_tensors(parts, device))
    return value
