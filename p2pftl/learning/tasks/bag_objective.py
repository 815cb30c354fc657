"""Multiple-instance learning, where one label belongs to a bag of slices, such as a series."""

from concurrent.futures import Executor
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.data.bags import Bags, Floats, Rows
from p2pftl.learning.device_memory import upload
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.metrics import iterate_outputs, join_batches
from p2pftl.learning.networks.deep_supervision import DeepSupervisionOutputs
from p2pftl.learning.tasks.network_objective import NetworkObjective
from p2pftl.learning.training_loop import RowIndices
from p2pftl.learning.transfer import Phase

SLICES_PER_BAG = 4  # maximum per draw of a bag, so that a batch holds several bags


@dataclass
class BagObjective(NetworkObjective):
    """A multiple-instance loss on the mean output of each bag's top-scoring (key) slices.

    The key slices are selected again in each epoch. A batch has as many images as it would without
    bags. These images depend only on the model and on the sampled bags, so DP-SGD's guarantee for a
    patient still holds.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self._bags: Bags = self.cohort.bags
        self._key_rows = [self._bags.rows]  # one entry per output that has separate key slices
        self._trained: tuple[str, ...] = ()
        self._target_shape: tuple[int, ...] = ()
        # Each image's position within its bag, which unlike its row is independent of other bags.
        self._positions = np.zeros(len(self.cohort), np.int64)
        for rows in self._bags.rows:
            self._positions[rows] = np.arange(len(rows))

    def begin_phase(self, phase: Phase, frozen: int) -> None:
        super().begin_phase(phase, frozen)
        self._trained = phase.trained

    def begin_epoch(self, epoch: int) -> None:
        super().begin_epoch(epoch)
        is_first = not (epoch or self.key[2])  # an untrained head would select slices at random
        if is_first or self._bags.pooling.share == 1:
            return
        self.network.freeze()
        outputs = self._compute_image_outputs()
        self.network.set_trainable(self._trained)
        scores = self._bags.pooling.rank_images(outputs)
        self._key_rows = [self._bags.find_top_scoring_rows(own) for own in scores.T]

    def _compute_image_outputs(self) -> Floats:
        """Return per-image outputs [N, K], running each bag separately.

        A layer may mix the images of a batch.
        """
        size = self.cohort.inference_batch
        bags = self._bags.rows
        parts = [part for rows in bags for part in np.split(rows, range(size, len(rows), size))]
        outputs = join_batches(iterate_outputs(self._layers, self.cohort, parts), len(self.cohort))
        return np.asarray(outputs.cpu().double().numpy()[np.concatenate(bags).argsort()])

    def _choose_key_slices(self, rows: RowIndices) -> RowIndices:
        """Return the row, the pooling group and the label column of each slice, [3, B]."""
        # For each row, take evenly spaced key slices of its bag until the batch is full.
        chosen: list[tuple[int, int, int]] = []
        for group, row in enumerate(rows):
            first, column = divmod(self._positions[row], len(self._key_rows))
            keys = self._key_rows[column][self._bags.bag_indices[row]]
            count = min(len(keys), SLICES_PER_BAG, len(rows) - len(chosen))
            places = first + np.arange(count) * len(keys) // max(count, 1)
            chosen += [(key, group, column) for key in keys[places % len(keys)]]
        return np.array(chosen).T

    def prefetch(self, reader: Executor, rows: RowIndices, step: int) -> None:
        super().prefetch(reader, self._choose_key_slices(rows)[0], step)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        """Build a training batch from the top-scoring slices of each sampled series or study.

        An extra target column marks the slices to pool together.
        """
        key_rows, groups, columns = self._choose_key_slices(rows)
        batch = super().make_batch(key_rows, step)
        if not isinstance(batch.targets, Tensor) or len(batch.targets) != len(rows):
            problem = "with bag labels, the augmentation must return one target for each image"
            fix = "return as many images as were given, and one tensor of targets"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where="training.augment", fix=fix)
        self._target_shape = batch.targets.shape[1:]  # an augmentation may return soft labels
        targets = batch.targets.reshape(len(rows), -1)
        if len(self._key_rows) > 1:  # the slices say nothing about the other labels
            is_other = columns[:, None] != np.arange(targets.shape[1])
            targets = targets.masked_fill(upload(is_other, targets.device), torch.nan)
        marks = upload(groups[:, None], targets.device).to(targets)
        return replace(batch, targets=torch.cat((targets, marks), 1))

    def list_sampled_labels(self) -> Rows:
        """Return labels whose class frequencies match those of the training batches."""
        counts = np.minimum([*map(len, self._key_rows[0])], SLICES_PER_BAG)
        return np.repeat(self.cohort.labels, counts[self._bags.bag_indices])

    def compute_loss(self, outputs: Any, targets: Any) -> Tensor:
        is_together = targets[:, -1:] == targets[:, -1]

        def pool(values: Tensor) -> Tensor:
            weights: Tensor = is_together.to(values)
            return weights @ values / weights.sum(1, keepdim=True)

        is_several = isinstance(outputs, DeepSupervisionOutputs)
        pooled: Any = DeepSupervisionOutputs(map(pool, outputs)) if is_several else pool(outputs)
        return super().compute_loss(pooled, targets[:, :-1].reshape(-1, *self._target_shape))
