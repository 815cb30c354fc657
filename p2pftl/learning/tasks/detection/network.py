"""A Cascade R-CNN detector built from torchvision's components.

A region proposal network scores fixed boxes (anchors) on a feature map, and proposes the best ones.
Up to three stages then classify and refine the proposals in turn. The stages count a box as
positive from an intersection over union (IoU) of 0.5, 0.6 and 0.7. A proposal with IoU 0.55, for
example, is positive for the first stage, and for the second only if the first has improved it. A
detection has the box of the last stage. Its score is the mean probability of all stages times the
objectness, which is the proposal network's probability that the region shows a finding. The stages
are trained on proposals only, so their probability is conditional on a region being proposed.

The output has a fixed shape, so that the network can be exported.

See Cai and Vasconcelos 2018, https://arxiv.org/abs/1712.00726, for the focal loss Lin et al. 2017,
https://arxiv.org/abs/1708.02002, and for the score Zhou et al. 2021,
https://arxiv.org/abs/2103.07461.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import smooth_l1_loss
from torchvision import ops
from torchvision.models.detection.anchor_utils import AnchorGenerator
from torchvision.models.detection.faster_rcnn import FastRCNNPredictor
from torchvision.models.detection.roi_heads import RoIHeads, fastrcnn_loss
from torchvision.models.detection.rpn import (
    RegionProposalNetwork,
    RPNHead,
    concat_box_prediction_layers,
)

from p2pftl.learning.networks.feature_extractor import FeatureExtractor
from p2pftl.learning.networks.structure import GroupedNetwork
from p2pftl.learning.tasks.box_metrics import MAX_DETECTIONS, MIN_SCORE

ROI_SIZE = 4
STAGE_IOUS = (0.5, 0.6, 0.7)
STAGE_WEIGHTS = (1.0, 0.5, 0.25)
BOX_LOSS_WEIGHT = 0.5
NMS_IOU = 0.2  # findings of one class seldom overlap
CANDIDATES = 200  # proposals per whole image before non-maximum suppression
PROPOSALS = 64  # and after it
CROP_CANDIDATES = 32
CROP_PROPOSALS = 12
SAMPLED_PROPOSALS = 32  # at most this many per image train a stage

Target = Mapping[str, Tensor]
"""The findings of an image: `boxes` [k, 4] and `labels` [k], and `ignored` regions [m, 4]."""


class CascadeRcnn(GroupedNetwork):
    """A detector that builds one feature map, proposes regions, and refines them in stages.

    The input is images [B, C, size, size] from 0 to 1. The output is the top-scoring
    boxes, [B, MAX_DETECTIONS, 6], padded with rows of zeros: left, top, right and bottom in pixels,
    score, and class from 1. All layers after the backbone form one layer group, the head.

    Args:
        classes: number of classes, with the background
        anchors: sides, pixels; `aspect_ratios` are heights over widths
        objectness: whether scores are multiplied by the objectness of their proposal
    """

    def __init__(
        self,
        body: FeatureExtractor,
        classes: int,
        size: int,
        *,
        anchors: Sequence[float],
        aspect_ratios: Sequence[float],
        stages: int,
        channels: int,
        hidden: int,
        objectness: bool = True,
    ) -> None:
        super().__init__()
        self.body = body
        self.size = size
        self.uses_objectness = objectness
        self.stride = min(body.levels)
        # The statistics of GroupNorm would differ between a crop and a whole image.
        self.pyramid = ops.FeaturePyramidNetwork(body.channels, channels, norm_layer=nn.BatchNorm2d)
        del self.pyramid.layer_blocks[1:]  # only the finest map is used
        self.proposals = _build_proposal_network(channels, anchors, aspect_ratios)
        self.stages: Any = nn.ModuleList(
            _build_stage(number, self.stride, channels, hidden, classes) for number in range(stages)
        )
        blocks = (tuple(f"body.backbone.{path}" for path in group) for group in body.groups)
        self.groups = (*blocks, ("pyramid", "proposals", "stages"))

    def nearest_split_point(self, depth: int) -> int:
        return 0

    def forward_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        if stop < len(self.groups):  # the backbone has two outputs, so it runs with the head
            return values
        if values.shape[-2:] != (self.size, self.size):  # findings would have other sizes
            raise ValueError(f"the detector needs images of shape [B, 1, {self.size}, {self.size}]")
        return torch.stack([self._detect(image) for image in torch.split(values, 1)])

    def compute_losses(self, features: Tensor, targets: Sequence[Target], side: int) -> Tensor:
        """Return the detector's losses: one for region proposals and one per cascade stage.

        The training regions are sampled with torch's random state.

        Args:
            features: the result of `compute_features` for images of `side` x `side` pixels
        """
        boxes, loss = self._train_proposals(features, targets, side)
        features = features.contiguous()
        losses = [loss]
        for stage, weight in zip(self.stages, STAGE_WEIGHTS, strict=False):
            # Proposals in ignored regions count as neither findings nor background.
            boxes = [
                own[~_find_ignored(own, target["ignored"])] if len(target["ignored"]) else own
                for own, target in zip(boxes, targets, strict=True)
            ]
            if not any(map(len, boxes)):
                break
            boxes, _, labels, wanted = stage.select_training_samples(boxes, targets)
            logits, deltas = _run_stage(stage, features, boxes)
            class_loss, box_loss = fastrcnn_loss(logits, deltas, labels, wanted)
            losses.append(weight * (class_loss + BOX_LOSS_WEIGHT * box_loss))
            # The next stage trains on this stage's refined boxes.
            moved = _apply_box_deltas(stage, torch.cat(boxes), deltas.detach(), side)
            boxes = [*torch.split(_select_best_class(moved, logits), [*map(len, boxes)])]
        return torch.stack(losses)

    def compute_features(self, images: Tensor) -> Tensor:
        """Return the feature map [B, channels, n / stride, n / stride]."""
        maps = {str(number): level for number, level in enumerate(self.body(images))}
        features: Tensor = self.pyramid(maps)["0"]
        return features

    def _score_anchors(self, features: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the anchors of an image [A, 4], logits [B x A], and box deltas [B x A, 4]."""
        network = self.proposals
        logits, deltas = concat_box_prediction_layers(*network.head([features]))
        grid = [int(side) for side in features.shape[-2:]]
        (anchors,) = network.anchor_generator.grid_anchors([grid], [(self.stride, self.stride)])
        return anchors.to(features.device), logits.flatten(), deltas

    def _train_proposals(
        self, features: Tensor, targets: Sequence[Target], side: int
    ) -> tuple[list[Tensor], Tensor]:
        """Return the proposals of each image, and their loss.

        All anchors count, by the focal loss (Lin et al. 2017): torchvision's random sample of them
        seldom holds the few that look like a finding.
        """
        # The mode only selects the number of proposals. A whole image gets as many as in testing,
        # so that the stages learn to reject poor ones. A crop is smaller, and needs fewer.
        is_crop = side < self.size
        network = self.proposals.train(is_crop)
        count = len(features)
        anchors, logits, deltas = self._score_anchors(features)
        kinds, matched = network.assign_targets_to_anchors([anchors] * count, targets)
        # Exclude background anchors in ignored regions from the loss, with the label -1.
        for own, target in zip(kinds, targets, strict=True):
            if len(target["ignored"]):
                own[(own == 0) & _find_ignored(anchors, target["ignored"])] = -1
        labels = torch.cat(kinds)
        repeated = anchors.repeat(count, 1)
        known = labels >= 0
        found = labels > 0
        wanted = network.box_coder.encode_single(torch.cat(matched)[found], repeated[found])
        loss = 2 * ops.sigmoid_focal_loss(logits[known], labels[known], 0.5, reduction="sum")
        loss += smooth_l1_loss(deltas[found], wanted, beta=1 / 9, reduction="sum")
        boxes = network.box_coder.decode_single(deltas.detach(), repeated).view(count, -1, 4)
        kept, _ = network.filter_proposals(boxes, logits, [(side, side)] * count, [len(anchors)])
        return kept, loss / found.sum().clamp(min=1)

    def _detect(self, image: Tensor) -> Tensor:
        """Detect the boxes in one image, using fixed tensor shapes so that export works.

        torchvision's own filters drop rows by their values, which `torch.export` cannot follow.
        """
        # In a traced model, this reshape is the only check of the image size.
        features = self.compute_features(image.reshape(1, image.shape[1], self.size, self.size))
        anchors, logits, deltas = self._score_anchors(features)
        candidate_logits, best = logits.topk(min(CANDIDATES, len(anchors)))
        boxes = self.proposals.box_coder.decode_single(deltas[best], anchors[best])
        # Ranks, because ONNX Runtime's sigmoid is too coarse to keep the order of low logits.
        ranks = torch.arange(len(best), 0, -1).to(logits)
        boxes = boxes.clamp(0, self.size)[:, None]
        scores = ranks[:, None]
        proposals = self._suppress(boxes, scores, self.proposals.nms_thresh, PROPOSALS)
        features = features.contiguous()
        boxes = proposals[:, :4]
        # Refine the boxes stage by stage, and average the stages' probabilities.
        probabilities = []
        for stage in self.stages:
            logits, deltas = _run_stage(stage, features, [boxes])
            probabilities.append(logits.softmax(1)[:, 1:])
            moved = _apply_box_deltas(stage, boxes, deltas, self.size)
            boxes = _select_best_class(moved, logits)
        scores = torch.stack(probabilities).mean(0) * (proposals[:, 4:5] > 0)
        if self.uses_objectness:
            scores = scores * _look_up_objectness(candidate_logits, proposals[:, 4:5])
        return self._suppress(moved, scores, NMS_IOU, MAX_DETECTIONS)

    def _suppress(self, boxes: Tensor, scores: Tensor, iou: float, count: int) -> Tensor:
        """Apply per-class non-maximum suppression, and return [count, 6], padded with zeros.

        Args:
            boxes: [n, classes, 4], with `scores` [n, classes]
        """
        scores = scores * (boxes[..., 2:] > boxes[..., :2]).all(2)
        kinds = torch.arange(1, scores.shape[1] + 1).to(scores).expand_as(scores)
        rows = torch.cat((boxes, scores[..., None], kinds[..., None]), 2).flatten(0, 1)
        # Offset the boxes by class, so that different classes never overlap.
        apart = rows[:, :4] + rows[:, 5:] * (self.size + 1)
        kept = torch.cat((rows[ops.nms(apart, rows[:, 4], iou)], rows.new_zeros(count, 6)))
        kept = kept[torch.arange(count)]
        return kept * (kept[:, 4:5] > 0)


@torch.inference_mode()
def detect_boxes(network: Callable[[Tensor], Tensor], image: np.ndarray) -> np.ndarray:
    """Run a detector on one image [1, 1, n, n], and return the boxes [k, 6] above MIN_SCORE."""
    rows = network(torch.from_numpy(image))[0].cpu()
    return rows[(rows[:, 4] > MIN_SCORE) & rows.isfinite().all(1)].numpy()


def _look_up_objectness(sorted_logits: Tensor, ranks: Tensor) -> Tensor:
    """Return the objectness of the proposals with the given ranks.

    Args:
        sorted_logits: [n], in descending order
        ranks: n for the highest logit, 1 for the lowest, and 0 for padding
    """
    logits = sorted_logits[len(sorted_logits) - ranks.clamp(min=1).long()]
    # ONNX Runtime's sigmoid is inexact for low logits, but its exponential is not.
    return (1 + torch.exp(-logits)).reciprocal()


def _build_proposal_network(
    channels: int, anchors: Sequence[float], aspect_ratios: Sequence[float]
) -> Any:
    head = RPNHead(channels, len(anchors) * len(aspect_ratios))
    nn.init.constant_(head.cls_logits.bias, -math.log(99))  # a prior of 1 %, for the focal loss
    return RegionProposalNetwork(
        AnchorGenerator((tuple(anchors),), (tuple(aspect_ratios),)),
        head,
        fg_iou_thresh=0.45,
        bg_iou_thresh=0.25,
        batch_size_per_image=0,  # nothing is sampled
        positive_fraction=0,
        pre_nms_top_n={"training": CROP_CANDIDATES, "testing": CANDIDATES},
        post_nms_top_n={"training": CROP_PROPOSALS, "testing": PROPOSALS},
        nms_thresh=0.7,
    )


def _build_stage(number: int, stride: int, channels: int, hidden: int, classes: int) -> Any:
    return RoIHeads(
        ops.RoIAlign(ROI_SIZE, 1 / stride, sampling_ratio=1),
        _build_box_head(channels * ROI_SIZE**2, hidden),
        FastRCNNPredictor(hidden, classes),
        fg_iou_thresh=STAGE_IOUS[number],
        bg_iou_thresh=STAGE_IOUS[number],
        batch_size_per_image=SAMPLED_PROPOSALS,
        positive_fraction=0.5,
        bbox_reg_weights=tuple((number + 1.0) * weight for weight in (10, 10, 5, 5)),
        score_thresh=0.0,
        nms_thresh=NMS_IOU,
        detections_per_img=MAX_DETECTIONS,
    )


def _build_box_head(inputs: int, hidden: int) -> nn.Module:
    """Return torchvision's `TwoMLPHead` with layer normalisation.

    Without it, training can switch off every ReLU on findings, which then all get the same score.
    """
    layers: list[nn.Module] = [nn.Flatten()]
    for width in (inputs, hidden):
        layers += [nn.Linear(width, hidden), nn.LayerNorm(hidden), nn.ReLU()]
    return nn.Sequential(*layers)


def _run_stage(stage: Any, features: Tensor, boxes: list[Tensor]) -> tuple[Tensor, Tensor]:
    """Return logits [n, classes] and box deltas [n, 4 x classes] of the regions of all images."""
    # On a GPU, torchvision compiles its deterministic RoIAlign, which needs Triton and a C
    # compiler. Compiling saves memory, but little with one sample for each of 16 bins.
    with torch.compiler.set_stance("force_eager") if features.is_cuda else nullcontext():
        pooled = stage.box_roi_pool(features, boxes)
    logits, deltas = stage.box_predictor(stage.box_head(pooled))
    return logits, deltas


def _apply_box_deltas(stage: Any, boxes: Tensor, deltas: Tensor, side: int) -> Tensor:
    """Apply each foreground class's regression deltas to the boxes, giving [n, classes - 1, 4]."""
    moved: Tensor = stage.box_coder.decode_single(deltas[:, 4:], boxes)
    return torch.unflatten(moved, 1, (-1, 4)).clamp(0, side)


def _select_best_class(boxes: Tensor, logits: Tensor) -> Tensor:
    return boxes.gather(1, logits[:, 1:].argmax(1)[:, None, None].expand(-1, 1, 4))[:, 0]


def _find_ignored(boxes: Tensor, regions: Tensor) -> Tensor:
    """Return a mask of the boxes with over a quarter of their area in one ignored region."""
    inside = boxes[:, None].clamp(regions[:, :2].repeat(1, 2), regions[:, 2:].repeat(1, 2))
    areas = (inside[..., 2:] - inside[..., :2]).prod(-1)
    is_ignored: Tensor = (areas > ops.box_area(boxes)[:, None] / 4).any(1)
    return is_ignored
