"""Detection of findings in images, with one twin's studies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import torch
from torch import Tensor

from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.boxes import BoxCohort
from p2pftl.learning.augmentation import ImageMoves
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import Batch, CurrentData
from p2pftl.learning.tasks.detection.cascade import MAX_DETECTIONS, Detections
from p2pftl.learning.tasks.detection.geometry import GroundTruth, compute_box_areas
from p2pftl.learning.tasks.detection.metrics import compute_detection_metrics
from p2pftl.learning.tasks.detection.model import Detector
from p2pftl.learning.tasks.local_task import LocalTask
from p2pftl.learning.training_loop import Objective, RowIndices, TrainingKey

SCORING_BATCH_SIZE = 8
PREVIEW_IMAGES = 3  # images in the preview


@dataclass(frozen=True)
class DetectionTask(LocalTask):
    """Trains and scores a detector on a twin's own training and validation studies.

    All twins are tested on the same test cohort.

    Attributes:
        preview_path: file for a picture of detections in test images; None: no picture
    """

    model: Detector
    preview_path: Path | None = None
    last_round: int = 0

    def make_objective(
        self, cohort: BoxCohort, recipe: TrainingConfig, key: TrainingKey
    ) -> DetectionObjective:
        return DetectionObjective(self.model, cohort, recipe, key)

    def score(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> Mapping[str, object]:
        """Return the metrics of `compute_detection_metrics`; empty if the split has no images."""
        cohort = self.cohort(split, data)
        if not len(cohort):
            return {}
        detections = self.detect(vector, cohort)
        if self.preview_path is not None and split == "test" and round == self.last_round:
            self._draw_preview(cohort, detections, self.preview_path)
        truth = [get_ground_truth(cohort, row) for row in range(len(cohort))]
        return compute_detection_metrics(detections, truth, self.model.classes)

    def detect(self, vector: Vector, cohort: BoxCohort) -> list[Detections]:
        """Return the detections of the detector `vector` in each image of `cohort`."""
        self.model.load(vector)
        detections: list[Detections] = []
        for start in range(0, len(cohort), SCORING_BATCH_SIZE):
            images = cohort.images(slice(start, start + SCORING_BATCH_SIZE))
            detections += self.model.detect(torch.from_numpy(images))
        return detections

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the detections of `vector` as `SavedDetector` does, [B, MAX_DETECTIONS, 6]."""
        self.model.load(vector)
        network, table = self.model.network, torch.zeros(len(images), MAX_DETECTIONS, 6)
        # however low they score: a good detector finds nothing in an image without findings
        detections = network.cascade.detect(*network.propose_regions(images), images.shape[-1], 0)
        for rows, found in zip(table, detections, strict=True):
            rows[: len(found.boxes)] = torch.column_stack((found.boxes, found.scores, found.kinds))
        return [table]

    def with_last_round(self, round: int) -> Self:
        return replace(self, last_round=round)

    def _draw_preview(
        self, cohort: BoxCohort, detections: Sequence[Detections], path: Path
    ) -> None:
        """Draw the first images with findings, and in each as many of the best detections."""
        from p2pftl.data.previews import write_detections  # imports Pillow

        rows = [row for row, kinds in enumerate(cohort.kinds) if len(kinds)][:PREVIEW_IMAGES]
        if rows:
            boxes = [detections[row].boxes[: len(cohort.kinds[row])].numpy() for row in rows]
            write_detections(cohort, rows, boxes, path)


def get_ground_truth(cohort: BoxCohort, row: int) -> GroundTruth:
    """Return the findings of one image."""
    return GroundTruth(torch.from_numpy(cohort.boxes[row]), torch.from_numpy(cohort.kinds[row]))


@dataclass(frozen=True)
class DetectionObjective(Objective):
    """Batches of images with boxes, and the detector's own loss.

    Attributes:
        key: seed, twin and round
    """

    # Otherwise local training may diverge when an image without a finding follows many with
    # findings.
    max_gradient_norm = 10.0
    random_purpose = "detection"

    model: Detector
    cohort: BoxCohort
    recipe: TrainingConfig
    key: TrainingKey

    def __len__(self) -> int:
        return len(self.cohort)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        """Return images [B, 1, n, n] and their findings, shifted and mirrored by the recipe."""
        seed, twin, round = self.key
        generator = make_generator(seed, "augment", twin, round, step)
        moves = ImageMoves.draw(len(rows), self.recipe, generator)
        images, truth = [], []
        for row, pixels, (down, right), mirrored in zip(
            rows, self.cohort.images(rows), moves.offsets.tolist(), moves.mirrored, strict=True
        ):
            findings = get_ground_truth(self.cohort, int(row))
            image, findings = shift_image(torch.from_numpy(pixels), findings, down, right)
            if mirrored:
                image, findings = flip_image(image, findings)
            images.append(image)
            truth.append(findings)
        return Batch(torch.stack(images), truth)

    def compute_outputs(self, batch: Batch) -> Tensor:
        """Return the losses of the detector's stages, [losses]."""
        return torch.stack([*self.model.losses(batch.inputs, batch.targets).values()])

    def compute_loss(self, outputs: Tensor, targets: object) -> Tensor:
        return outputs.sum()


def shift_image(
    image: Tensor, truth: GroundTruth, down: int, right: int
) -> tuple[Tensor, GroundTruth]:
    """Shift an image and its findings; the border of the image is repeated.

    A finding with less than half of its area left is dropped.

    Args:
        image: image, [1, n, n]
        down: pixels to shift down
        right: pixels to shift to the right
    """
    size = image.shape[-1]
    rows = (torch.arange(size) - down).clamp(0, size - 1)
    columns = (torch.arange(size) - right).clamp(0, size - 1)
    boxes = truth.boxes + truth.boxes.new_tensor((right, down, right, down))
    clipped = boxes.clamp(0, size)
    areas = compute_box_areas(clipped)
    kept = (areas > 0) & (areas >= compute_box_areas(boxes) / 2)
    return image[:, rows][:, :, columns], GroundTruth(clipped[kept], truth.kinds[kept])


def flip_image(image: Tensor, truth: GroundTruth) -> tuple[Tensor, GroundTruth]:
    """Mirror an image [1, n, n] and its findings left to right."""
    left, top, right, bottom = truth.boxes.unbind(1)
    size = image.shape[-1]
    boxes = torch.stack((size - right, top, size - left, bottom), 1)
    return image.flip(2), GroundTruth(boxes, truth.kinds)
