"""Scenario settings of a detector, and its metrics.

This module imports no torch, so that reading a scenario is fast.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge, Gt, Interval, Le

from p2pftl.core.metrics import Metric, MetricSet

DetectorBackbone = Literal["mobilenet_v3_small", "resnet18", "resnet50", "squeezenet1_1"]

STAGE_DEVIATIONS = ((0.1, 0.1, 0.2, 0.2), (0.05, 0.05, 0.1, 0.1), (0.033, 0.033, 0.067, 0.067))
STAGE_WEIGHTS = (1.0, 0.5, 0.25)
DETECTION_METRICS = MetricSet(
    (
        Metric("map_50", "mAP@0.5", description="average precision as COCO defines it", chance=0.0),
        Metric("map", "mAP@0.5:0.95", description="mean over IoU 0.5 to 0.95"),
        Metric("recall", description="share of the findings that any detection covers"),
        Metric("map_70", "mAP@0.7"),
        Metric("map_75", "mAP@0.75"),
        Metric("map_strict", "mAP@0.7:0.95", description="mean over IoU 0.7 to 0.95"),
        Metric("accuracy", description="of whole images"),
    ),
)
"""Metrics that `metrics.py` in this folder computes."""


@dataclass(frozen=True)
class CascadeStage:
    """Settings of one stage of a cascade.

    Attributes:
        iou: overlap with a finding (IoU) from which a proposal counts as one
        deviation: unit of the box deltas (x, y, width, height)
    """

    iou: float
    deviation: tuple[float, float, float, float]
    weight: float


@dataclass(frozen=True)
class DetectorSpec:
    """A Cascade R-CNN detector (Cai and Vasconcelos 2018).

    Attributes:
        backbone: network that computes the feature maps for the feature pyramid
        weights: initial weights of the backbone: null (random, with GroupNorm) or a value as for
            `model.weights` (with its BatchNorm frozen)
        stages: number of stages, each of which improves the boxes of the one before; 1 is Faster
            R-CNN
        iou: overlap (IoU) from which a proposal counts as a finding in the first stage; each
            further stage asks for 0.1 more
        repeats: how often the stages are applied when detecting; 3 with one stage is the "iterative
            box" baseline of the paper
        channels: channels of the feature pyramid
        hidden: width of the hidden layers in the box heads
        anchor: side of an anchor, in strides of its pyramid level (8 in the paper, for images of
            800 pixels)
        proposals: number of proposals kept per image
        sampled: number of proposals per image that a stage learns from
        fine: whether to pool small regions from an additional feature map of stride 2: slower, with
            more accurate boxes
    """

    backbone: DetectorBackbone = "mobilenet_v3_small"
    weights: str | None = None
    stages: Annotated[int, Interval(ge=1, le=3)] = 3
    iou: Annotated[float, Interval(ge=0.3, le=0.7)] = 0.5
    repeats: Annotated[int, Interval(ge=1, le=5)] = 1
    channels: Annotated[int, Ge(8), Le(1024)] = 64
    hidden: Annotated[int, Ge(8), Le(4096)] = 256
    anchor: Annotated[float, Gt(0), Le(32)] = 3.0
    proposals: Annotated[int, Interval(ge=8, le=4000)] = 256
    sampled: Annotated[int, Interval(ge=8, le=2000)] = 128
    fine: bool = False
    metrics: ClassVar[MetricSet] = DETECTION_METRICS

    @property
    def cascade(self) -> tuple[CascadeStage, ...]:
        """Settings of the stages; each asks for 0.1 more overlap than the one before."""
        return tuple(
            CascadeStage(round(self.iou + 0.1 * t, 2), STAGE_DEVIATIONS[t], STAGE_WEIGHTS[t])
            for t in range(self.stages)
        )
