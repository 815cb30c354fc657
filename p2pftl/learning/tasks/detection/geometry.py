"""Box geometry: IoU, regression deltas, and matching of proposals with the ground truth.

Boxes are tensors [n, 4] with left, top, right and bottom in pixels.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

Deviation = tuple[float, float, float, float]

# Largest change of the logarithm of a side in one regression.
MAX_LOG_SCALE = math.log(1000 / 16)


@dataclass(frozen=True)
class GroundTruth:
    """The findings in one image.

    Attributes:
        boxes: boxes, [k, 4]
        kinds: classes, [k] int64, from 1
    """

    boxes: Tensor
    kinds: Tensor


@dataclass(frozen=True)
class SampledProposals:
    """Proposals of one image that a stage learns from.

    Attributes:
        boxes: boxes, [n, 4]
        targets: boxes of the matched findings, [n, 4]; for background the box itself
        kinds: classes, [n] int64; 0 is background
        given: [n] bool, True for ground truth that was added to the proposals
    """

    boxes: Tensor
    targets: Tensor
    kinds: Tensor
    given: Tensor


def compute_iou(first: Tensor, second: Tensor) -> Tensor:
    """Return the intersection over union of boxes [n, 4] and [m, 4], [n, m]."""
    low = torch.maximum(first[:, None, :2], second[None, :, :2])
    high = torch.minimum(first[:, None, 2:], second[None, :, 2:])
    common = (high - low).clamp(min=0).prod(2)
    union = compute_box_areas(first)[:, None] + compute_box_areas(second)[None] - common
    return common / union.clamp(min=1e-9)


def compute_box_areas(boxes: Tensor) -> Tensor:
    """Return the areas of boxes [n, 4] in square pixels, [n]."""
    return (boxes[:, 2:] - boxes[:, :2]).clamp(min=0).prod(1)


def encode_boxes(targets: Tensor, boxes: Tensor, deviation: Deviation) -> Tensor:
    """Return the deltas that turn `boxes` into `targets`, [n, 4].

    See Girshick et al. 2014, equations 6 to 9.

    Args:
        targets: boxes, [n, 4]
        boxes: boxes, [n, 4]
        deviation: unit of the deltas (x, y, width, height)
    """
    centers, sizes = _get_centers_and_sizes(boxes)
    target_centers, target_sizes = _get_centers_and_sizes(targets)
    deltas = ((target_centers - centers) / sizes, torch.log(target_sizes / sizes))
    return torch.cat(deltas, 1) / boxes.new_tensor(deviation)


def decode_boxes(deltas: Tensor, boxes: Tensor, deviation: Deviation, size: int) -> Tensor:
    """Apply deltas to boxes, and clip them to the image: the inverse of `encode_boxes`.

    Args:
        deltas: deltas, [n, 4]
        boxes: boxes, [n, 4]
        deviation: unit of the deltas (x, y, width, height)
        size: side of the square image in pixels
    """
    centers, sizes = _get_centers_and_sizes(boxes)
    scaled = deltas * boxes.new_tensor(deviation)
    moved = centers + scaled[:, :2] * sizes
    half = sizes * scaled[:, 2:].clamp(-MAX_LOG_SCALE, MAX_LOG_SCALE).exp() / 2
    return torch.cat((moved - half, moved + half), 1).clamp(0, size)


def match_boxes(boxes: Tensor, truth: GroundTruth, iou: float) -> tuple[Tensor, Tensor]:
    """Match each box with the finding that it overlaps most.

    Args:
        boxes: boxes, [n, 4]
        iou: smallest overlap (IoU) of a match

    Returns:
        Row of the finding (0 if there is none), [n], and its class, 0 below `iou`, [n].
    """
    if not len(truth.boxes) or not len(boxes):
        zeros = torch.zeros(len(boxes), dtype=torch.int64, device=boxes.device)
        return zeros, zeros.clone()
    overlap, rows = compute_iou(boxes, truth.boxes).max(1)
    return rows, torch.where(overlap >= iou, truth.kinds[rows], 0)


def sample_proposals(
    proposals: Tensor, truth: GroundTruth, iou: float, count: int
) -> SampledProposals:
    """Draw proposals and ground truth to learn from, with torch's random state.

    Args:
        proposals: boxes, [n, 4]
        truth: findings of the image; their boxes are added to the proposals
        iou: overlap (IoU) from which a proposal counts as a finding
        count: largest number of boxes; at most a quarter of them are findings
    """
    boxes = torch.cat((proposals, truth.boxes))
    matches, kinds = match_boxes(boxes, truth, iou)
    findings = _shuffle_rows(torch.nonzero(kinds > 0)[:, 0])[: count // 4]
    background = _shuffle_rows(torch.nonzero(kinds == 0)[:, 0])[: count - len(findings)]
    rows = torch.cat((findings, background))
    targets = boxes
    if len(truth.boxes):
        targets = torch.where((kinds > 0)[:, None], truth.boxes[matches], boxes)
    return SampledProposals(boxes[rows], targets[rows], kinds[rows], rows >= len(proposals))


def _shuffle_rows(rows: Tensor) -> Tensor:
    return rows[torch.randperm(len(rows)).to(rows.device)]


def _get_centers_and_sizes(boxes: Tensor) -> tuple[Tensor, Tensor]:
    """Return centres and sizes of boxes, [n, 2] each; a side is at least 0.001 pixels."""
    sizes = (boxes[:, 2:] - boxes[:, :2]).clamp(min=1e-3)
    return (boxes[:, :2] + boxes[:, 2:]) / 2, sizes
