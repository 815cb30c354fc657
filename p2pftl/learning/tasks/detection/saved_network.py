"""A trained detector as one module whose tensors have fixed shapes, so that it can be exported.

torchvision's proposals and pooling drop rows by their values, which `torch.export` cannot follow.
Here such rows stay, marked as padding. The detections are those of `DetectorNetwork.detect`.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torchvision.models.detection.image_list import ImageList
from torchvision.models.detection.rpn import RegionProposalNetwork
from torchvision.ops import box_area, nms, roi_align

from p2pftl.learning.tasks.detection.cascade import MAX_DETECTIONS, NMS_IOU, ROI_SIZE, FeatureMaps
from p2pftl.learning.tasks.detection.config import DetectorSpec
from p2pftl.learning.tasks.detection.geometry import decode_boxes
from p2pftl.learning.tasks.detection.network import FINE_MAP, DetectorNetwork


class SavedDetector(DetectorNetwork):
    """Finds boxes in grey images of one size.

    Args:
        classes: number of classes, with the background
        size: side of the images in pixels
    """

    anchors: Tensor
    proposals: RegionProposalNetwork

    def __init__(self, spec: DetectorSpec, classes: int, size: int) -> None:
        super().__init__(spec, classes)
        self.spec, self.size = spec, size
        image = torch.zeros(1, 1, size, size)
        with torch.no_grad():
            maps = self.features(image)
        self.strides = {
            name: 2 ** round(math.log2(size / maps[name].shape[-1]))
            for name in self.cascade.pool.featmap_names
        }
        levels = [level for name, level in maps.items() if name != FINE_MAP]
        (anchors,) = self.proposals.anchor_generator(ImageList(image, [(size, size)]), levels)
        self.register_buffer("anchors", anchors, persistent=False)
        self.anchor_counts = [
            level[0, 0].numel() * count
            for level, count in zip(
                levels, self.proposals.anchor_generator.num_anchors_per_location(), strict=True
            )
        ]

    def forward(self, images: Tensor) -> Tensor:
        """Return the best boxes of grey images [B, 1, size, size] in [0, 1], whatever their score.

        Returns:
            [B, MAX_DETECTIONS, 6], best first: left, top, right and bottom in pixels, score, and
            class from 1. Rows of zeros fill it up.

        Raises:
            ValueError: for images of another size, which its anchors would not fit
        """
        if images.shape[1:] != (1, self.size, self.size):
            raise ValueError(f"the detector takes images [B, 1, {self.size}, {self.size}]")
        return torch.stack([self._detect_boxes(image) for image in torch.split(images, 1)])

    def _detect_boxes(self, image: Tensor) -> Tensor:
        # a traced file has no check of the size but this
        features = self.features(image.reshape(1, 1, self.size, self.size))
        boxes, is_proposal = self._propose_boxes(features)
        stages = [*zip(self.cascade.heads, self.spec.cascade, strict=True)] * self.spec.repeats
        shares = []
        for head, stage in stages:
            logits, deltas = head(self._pool_boxes(features, boxes))
            shares.append(logits.softmax(1)[:, 1:] / len(stages))
            boxes = decode_boxes(deltas, boxes, stage.deviation, self.size)
        is_box = is_proposal & (boxes[:, 2:] > boxes[:, :2]).all(1)
        scores = torch.stack(shares).sum(0) * is_box[:, None]
        kinds = torch.ones_like(scores).cumsum(1)
        edges = boxes[:, None].expand(-1, scores.shape[1], -1)
        rows = torch.cat((edges, scores[..., None], kinds[..., None]), 2).flatten(0, 1)
        return self._keep_best_rows(rows, NMS_IOU, MAX_DETECTIONS)

    def _propose_boxes(self, features: FeatureMaps) -> tuple[Tensor, Tensor]:
        """Return the proposals [spec.proposals, 4], and which of them are not padding."""
        network, rows = self.proposals, []
        outputs = network.head([level for name, level in features.items() if name != FINE_MAP])
        levels = zip(*outputs, torch.split(self.anchors, self.anchor_counts), strict=True)
        for number, (logits, deltas, anchors) in enumerate(levels):
            count = min(network.pre_nms_top_n(), self.anchor_counts[number])
            logits, best = logits.permute(0, 2, 3, 1).flatten().topk(count)
            deltas = deltas.permute(0, 2, 3, 1).reshape(-1, 4)[best]
            boxes = network.box_coder.decode_single(deltas, anchors[best]).clamp(0, self.size)
            is_box = (boxes[:, 2:] - boxes[:, :2] >= network.min_size).all(1)
            scores = (logits.sigmoid() * is_box)[:, None]
            rows.append(torch.cat((boxes, scores, torch.full_like(scores, number)), 1))
        kept = self._keep_best_rows(torch.cat(rows), network.nms_thresh, self.spec.proposals)
        return kept[:, :4], kept[:, 4] > 0

    def _pool_boxes(self, features: FeatureMaps, boxes: Tensor) -> Tensor:
        """Pool each box from the level that `MultiScaleRoIAlign` chooses (Lin et al. 2017)."""
        pool, strides = self.cascade.pool, list(self.strides.values())
        level = torch.log2(box_area(boxes).sqrt() / pool.canonical_scale)
        level = torch.floor(pool.canonical_level + level + 1e-6)
        level = level.clamp(math.log2(strides[0]), math.log2(strides[-1]))[:, None, None, None]
        regions = torch.cat((torch.zeros_like(boxes[:, :1]), boxes), 1)
        pooled = boxes.new_zeros(())
        for name, stride in self.strides.items():
            part = roi_align(features[name], regions, ROI_SIZE, 1 / stride, pool.sampling_ratio)
            pooled = torch.where(level == math.log2(stride), part, pooled)
        return pooled

    def _keep_best_rows(self, rows: Tensor, iou: float, count: int) -> Tensor:
        """Return `count` rows: those that no better one of their group overlaps, then zeros.

        Args:
            rows: [n, 6]: box, score and group; a score of 0 marks padding
            iou: largest overlap of two boxes that are kept
        """
        apart = rows[:, :4] + rows[:, 5:] * (self.size + 1)  # groups never overlap
        kept = torch.cat((rows[nms(apart, rows[:, 4], iou)], rows.new_zeros(count, 6)))
        kept = kept[torch.arange(count)]
        return kept * (kept[:, 4:5] > 0)
