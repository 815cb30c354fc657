"""The heads of a Cascade R-CNN; each stage improves the boxes of the one before.

See Cai and Vasconcelos 2018.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, smooth_l1_loss

from p2pftl.learning.tasks.detection.config import CascadeStage, DetectorSpec
from p2pftl.learning.tasks.detection.geometry import (
    GroundTruth,
    SampledProposals,
    decode_boxes,
    encode_boxes,
    sample_proposals,
)

MIN_SCORE = 0.05  # detections with a lower score are dropped
NMS_IOU = 0.5  # detections that overlap a better one by more are dropped
MAX_DETECTIONS = 100  # per image
ROI_SIZE = 7  # RoIAlign pools a region to 7 x 7 cells

FeatureMaps = dict[str, Tensor]


@dataclass(frozen=True)
class Detections:
    """The detections in one image, best score first.

    Attributes:
        boxes: boxes, [k, 4]
        scores: scores, [k]
        kinds: classes, [k] int64, from 1
    """

    boxes: Tensor
    scores: Tensor
    kinds: Tensor


class BoxHead(nn.Module):
    """Predicts the class of a region and, independent of it, the deltas of its box."""

    def __init__(self, channels: int, hidden: int, classes: int) -> None:
        super().__init__()
        self.first = nn.Linear(channels * ROI_SIZE**2, hidden)
        self.second = nn.Linear(hidden, hidden)
        self.kind = nn.Linear(hidden, classes)
        self.delta = nn.Linear(hidden, 4)

    def forward(self, regions: Tensor) -> tuple[Tensor, Tensor]:
        """Return logits [n, classes] and deltas [n, 4] of pooled regions [n, channels, 7, 7]."""
        hidden = torch.relu(self.second(torch.relu(self.first(regions.flatten(1)))))
        return self.kind(hidden), self.delta(hidden)


class Cascade(nn.Module):
    """All stages of a cascade.

    Args:
        classes: number of classes, with the background
        levels: names of the feature maps that regions are pooled from, finest first
    """

    def __init__(self, spec: DetectorSpec, classes: int, levels: Sequence[str]) -> None:
        from torchvision.ops import MultiScaleRoIAlign

        super().__init__()
        self.spec = spec
        # A region is pooled from the level whose anchors have its size: one of 56 pixels from
        # stride 4, for anchors of 8 strides. With a map of stride 2 all use the next finer level.
        scale = 28 * spec.anchor * (2 if spec.fine else 1)
        self.pool = MultiScaleRoIAlign(
            list(levels), ROI_SIZE, 2, canonical_scale=round(scale), canonical_level=4
        )
        self.heads = nn.ModuleList(
            BoxHead(spec.channels, spec.hidden, classes) for _ in spec.cascade
        )

    def losses(
        self,
        features: FeatureMaps,
        proposals: Sequence[Tensor],
        truth: Sequence[GroundTruth],
        size: int,
    ) -> dict[str, Tensor]:
        """Return the weighted losses of all stages by name; uses torch's random state.

        Args:
            proposals: boxes of the region proposal network for each image, [n, 4]
            size: side of the square images in pixels
        """
        losses: dict[str, Tensor] = {}
        for number, (head, stage) in enumerate(zip(self.heads, self.spec.cascade, strict=True), 1):
            samples = [
                sample_proposals(boxes, findings, stage.iou, self.spec.sampled)
                for boxes, findings in zip(proposals, truth, strict=True)
            ]
            boxes_by_image = [sample.boxes for sample in samples]
            logits, deltas = head(self._pool_regions(features, boxes_by_image, size))
            kind_loss, box_loss = compute_stage_losses(logits, deltas, samples, stage)
            losses[f"kind{number}"] = stage.weight * kind_loss
            losses[f"box{number}"] = stage.weight * box_loss
            proposals = refine_proposals(deltas.detach(), samples, stage, size)
        return losses

    def run_stages(
        self, features: FeatureMaps, proposals: Sequence[Tensor], size: int
    ) -> tuple[list[list[Tensor]], list[Tensor]]:
        """Apply all stages to the proposals.

        Args:
            proposals: boxes of the region proposal network for each image, [n, 4]
            size: side of the square images in pixels

        Returns:
            The boxes of each image before the first stage and after each, and the class
            probabilities of each image, averaged over the stages, [n, classes].
        """
        counts, boxes = [len(image_boxes) for image_boxes in proposals], list(proposals)
        boxes_by_stage, probabilities = [boxes], torch.zeros(())
        stages = [*zip(self.heads, self.spec.cascade, strict=True)] * self.spec.repeats
        for head, stage in stages:
            logits, deltas = head(self._pool_regions(features, boxes, size))
            probabilities = probabilities + torch.softmax(logits, 1) / len(stages)
            refined = decode_boxes(deltas, torch.cat(boxes), stage.deviation, size)
            boxes = list(torch.split(refined, counts))
            boxes_by_stage.append(boxes)
        return boxes_by_stage, list(torch.split(probabilities, counts))

    def detect(
        self,
        features: FeatureMaps,
        proposals: Sequence[Tensor],
        size: int,
        min_score: float = MIN_SCORE,
    ) -> list[Detections]:
        """Return the detections of each image that score above `min_score`.

        Their scores are averaged over all stages, their boxes come from the last. Overlapping ones
        are removed by non-maximum suppression per class. Arguments are those of `run_stages`.
        """
        boxes_by_stage, probabilities = self.run_stages(features, proposals, size)
        return [
            _suppress_overlaps(image_boxes, image_probabilities, min_score)
            for image_boxes, image_probabilities in zip(
                boxes_by_stage[-1], probabilities, strict=True
            )
        ]

    def _pool_regions(self, features: FeatureMaps, boxes: list[Tensor], size: int) -> Tensor:
        regions: Tensor = self.pool(features, boxes, [(size, size)] * len(boxes))
        return regions


def compute_stage_losses(
    logits: Tensor, deltas: Tensor, samples: Sequence[SampledProposals], stage: CascadeStage
) -> tuple[Tensor, Tensor]:
    """Return the classification loss and the box loss of a stage, per sampled region.

    They are the cross-entropy of all regions, and the SmoothL1 loss of the findings' deltas.

    Args:
        logits: class scores of all regions, [n, classes]
        deltas: predicted deltas of all regions, [n, 4]
    """
    kinds = torch.cat([sample.kinds for sample in samples])
    boxes = torch.cat([sample.boxes for sample in samples])
    targets = torch.cat([sample.targets for sample in samples])
    is_finding, count = kinds > 0, max(len(kinds), 1)
    expected = encode_boxes(targets[is_finding], boxes[is_finding], stage.deviation)
    kind_loss = cross_entropy(logits, kinds, reduction="sum") / count
    box_loss = smooth_l1_loss(deltas[is_finding], expected, reduction="sum") / count
    return kind_loss, box_loss


def refine_proposals(
    deltas: Tensor, samples: Sequence[SampledProposals], stage: CascadeStage, size: int
) -> list[Tensor]:
    """Return the boxes that the next stage learns from, [n, 4] for each image.

    These are the sampled boxes after this stage, without added ground truth and empty boxes.

    Args:
        deltas: predicted deltas of all regions, [n, 4]
        size: side of the square images in pixels
    """
    refined = []
    deltas_by_image = torch.split(deltas, [len(sample.boxes) for sample in samples])
    for sample, image_deltas in zip(samples, deltas_by_image, strict=True):
        boxes = decode_boxes(image_deltas, sample.boxes, stage.deviation, size)
        refined.append(boxes[~sample.given & (boxes[:, 2:] > boxes[:, :2]).all(1)])
    return refined


def _suppress_overlaps(
    boxes: Tensor, probabilities: Tensor, min_score: float = MIN_SCORE
) -> Detections:
    """Return the best detections among boxes [n, 4] with class probabilities [n, classes]."""
    from torchvision.ops import batched_nms

    rows, columns = torch.nonzero(probabilities[:, 1:] > min_score, as_tuple=True)
    kinds = columns + 1
    scores, boxes = probabilities[rows, kinds], boxes[rows]
    not_empty = torch.nonzero((boxes[:, 2:] > boxes[:, :2]).all(1))[:, 0]
    scores, kinds, boxes = scores[not_empty], kinds[not_empty], boxes[not_empty]
    best = batched_nms(boxes, scores, kinds, NMS_IOU)[:MAX_DETECTIONS]
    return Detections(boxes[best], scores[best], kinds[best])
