"""Self-supervised training of an encoder by masked image modelling."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.learning.augmentation import augment_images
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import Batch, CurrentData, RoundWorkload
from p2pftl.learning.tasks.encoder.config import ENCODER_STRIDE, Masking
from p2pftl.learning.tasks.encoder.linear_probe import EncoderProbe
from p2pftl.learning.tasks.encoder.model import UniversalModel
from p2pftl.learning.tasks.local_task import LocalTask
from p2pftl.learning.training_loop import Objective, RowIndices, TrainingKey

SCORING_BATCH_SIZE = 64
Images = npt.NDArray[np.float32]


@dataclass(frozen=True)
class MaskedImageTask(LocalTask):
    """Trains an encoder to restore masked images of a twin, without their labels.

    Attributes:
        receive_only: whether the twin only receives updates and does not train
        classes: number of classes of the twin, for a linear probe on its test images; 0: no probe
    """

    model: UniversalModel
    masking: Masking = field(default_factory=Masking)
    receive_only: bool = False
    classes: int = 0

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        workload = super().workload(round, data)
        if self.receive_only:
            return replace(workload, available_samples=0, receive_only=True)
        return workload

    def make_objective(
        self, cohort: Cohort, recipe: TrainingConfig, key: TrainingKey
    ) -> MaskedImageObjective:
        """Return the objective.

        Its batches raise DataError: E315, if masks do not fit the images.
        """
        return MaskedImageObjective(self.model, cohort, recipe, key, self.masking)

    def score(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> Mapping[str, object]:
        """Return how well `vector` restores masked pixels; empty if the split has no images.

        The masks are the same in every round.

        Returns:
            "loss": mean absolute error over masked pixels, grey levels in [0, 1]. "gain": 1 - loss
            / the loss of predicting the mean of the visible pixels. On "test" also the result of
            `EncoderProbe`; only this uses labels.
        """
        cohort = self.cohort(split, data)
        if not len(cohort):
            return {}
        self.model.load(vector)
        self.model.freeze()
        generator = make_generator(self.seed, "mask", self.name, split)
        masks = draw_masks(len(cohort), cohort.pixels.shape[1], self.masking, generator)
        loss, mean_loss = 0.0, 0.0
        with torch.no_grad():
            for start in range(0, len(cohort), SCORING_BATCH_SIZE):
                rows = slice(start, start + SCORING_BATCH_SIZE)
                images, mask = torch.from_numpy(cohort.images(rows)), torch.from_numpy(masks[rows])
                predicted = _compute_visible_mean(images, mask)
                loss += float(compute_masked_loss(self.model, images, mask)) * len(images)
                mean_loss += float(_compute_masked_error(predicted, images, mask)) * len(images)
        metrics = {
            "loss": _round_to_float32(loss / len(cohort)),
            "gain": _round_to_float32(1 - loss / mean_loss) if mean_loss else None,
        }
        if split == "test" and self.classes:
            return metrics | self._encoder_probe(vector, split)
        return metrics

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the features of images that a linear probe gets, in 32 bits."""
        self.model.load(vector)
        self.model.freeze()
        with self.model.use_32_bits():
            return [self.model.compute_pooled_features(images)]

    @cached_property
    def _encoder_probe(self) -> EncoderProbe:
        return EncoderProbe(self.model, self.start, self.cohorts, self.classes)


def draw_masks(n: int, side: int, masking: Masking, generator: np.random.Generator) -> Images:
    """Draw masks for images, [n, 1, side, side] float32; 1 where a pixel is masked.

    Every image has the same number of masked squares.

    Args:
        side: side of the images in pixels

    Raises:
        DataError: E315, if the images cannot be divided into whole squares
    """
    if side % ENCODER_STRIDE or side % masking.unit:
        fix = f"choose a size that both {ENCODER_STRIDE} and masking.unit = {masking.unit} divide"
        raise DataError(
            codes.INVALID_IMAGE_SIZE,
            f"images {side} pixels wide cannot be masked in whole squares",
            fix=fix,
        )
    across = side // masking.unit
    hidden = max(1, round(masking.ratio * across**2))
    # which ranks are low is random, and every image has `hidden` of them
    squares = np.argsort(generator.random((n, across**2)), axis=1) < hidden
    pixels = squares.reshape(n, 1, across, across).repeat(masking.unit, 2).repeat(masking.unit, 3)
    return pixels.astype(np.float32)


def compute_masked_loss(model: UniversalModel, images: Tensor, mask: Tensor) -> Tensor:
    """Return the mean absolute error over masked pixels (SimMIM, Xie et al. 2022).

    Args:
        images: grey images in [0, 1], [B, 1, H, W]
        mask: 1 where a pixel is masked, else 0, [B, 1, H, W]
    """
    images, mask = images.to(model.device), mask.to(model.device)
    return _compute_masked_error(model.restore_images(images, mask), images, mask)


def _compute_masked_error(predicted: Tensor, images: Tensor, mask: Tensor) -> Tensor:
    return ((predicted - images).abs() * mask).sum() / mask.sum()


def _compute_visible_mean(images: Tensor, mask: Tensor) -> Tensor:
    """Return the mean of the visible pixels of each image, [B, 1, 1, 1]."""
    visible = 1 - mask
    count = visible.sum((1, 2, 3), keepdim=True).clamp(min=1)
    return (images * visible).sum((1, 2, 3), keepdim=True) / count


def _round_to_float32(value: float) -> float:
    """Round a metric to the precision of float32."""
    return round(value, 7)


@dataclass(frozen=True)
class MaskedImageObjective(Objective):
    """Batches of images with random masks, and the error of the restored pixels.

    Attributes:
        key: seed, twin and round
    """

    model: UniversalModel
    cohort: Cohort
    recipe: TrainingConfig
    key: TrainingKey
    masking: Masking

    def __len__(self) -> int:
        return len(self.cohort)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        """Return images and their masks, both [B, 1, H, W]."""
        seed, twin, round = self.key
        generator = make_generator(seed, "augment", twin, round, step)
        images = augment_images(self.cohort.images(rows), self.recipe, generator)
        generator = make_generator(seed, "mask", twin, round, step)
        mask = draw_masks(len(images), images.shape[-1], self.masking, generator)
        inputs, masks = (torch.from_numpy(part).to(self.model.device) for part in (images, mask))
        return Batch(inputs, (inputs, masks))

    def compute_outputs(self, batch: Batch) -> Tensor:
        return self.model.restore_images(*batch.targets)

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        return _compute_masked_error(outputs, *targets)
