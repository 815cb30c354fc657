"""Settings of the universal encoder, and its metrics.

This module imports no torch, so that reading a scenario is fast.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, Literal

from annotated_types import Ge, Gt, Interval, Le, MultipleOf

from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.learning.config import CLASSIFICATION_METRICS

ENCODER_STRIDE = 8
"""Stride of the encoder's features in pixels; the side of an image must be a multiple of it."""

PROBE = Metric(
    "probe",
    "probe accuracy",
    description="balanced accuracy of a linear probe on the encoder's features",
)
PROBE_START = Metric(
    "probe_start", "probe accuracy at the start", description="of the initial encoder"
)
UNIVERSAL_METRICS = MetricSet(
    (
        PROBE,
        CLASSIFICATION_METRICS["accuracy"],
        CLASSIFICATION_METRICS["f1"],
        PROBE_START,
        *(metric for metric in CLASSIFICATION_METRICS if metric.key not in ("accuracy", "f1")),
    )
)
"""Metrics that `private_heads.py` and `linear_probe.py` compute."""
MASKED_METRICS = MetricSet(
    (
        Metric(
            "gain",
            "error reduction",
            description="how much smaller the error over masked pixels is than with the mean of the"
            " visible ones",
        ),
        Metric(
            "loss",
            "error over masked pixels",
            higher_is_better=False,
            is_share=False,
            description="mean absolute error, grey levels in [0, 1]",
        ),
        replace(PROBE, on_validation=False),
        replace(PROBE_START, on_validation=False),
    )
)
"""Metrics that `masked_images.py` and `linear_probe.py` compute."""


@dataclass(frozen=True)
class EncoderSpec:
    """A convolutional encoder for small grey images.

    Attributes:
        width: channels after the encoder's first layer; the features have 4 x width channels
    """

    width: Annotated[int, Ge(8), Le(256), MultipleOf(8)] = 16


@dataclass(frozen=True)
class Masking:
    """Patch masking for masked image modelling (SimMIM, Xie et al. 2022).

    Attributes:
        unit: side of a masked square, pixels
        ratio: share of the squares that are masked
    """

    unit: Annotated[int, Interval(ge=4, le=64)] = 8
    ratio: Annotated[float, Interval(ge=0.1, le=0.9)] = 0.6


@dataclass(frozen=True)
class Fusion:
    """Settings for fusing several encoders into one, without labels.

    Attributes:
        mode: `average`: the mean of the encoders; `distil`: a student that starts from the mean and
            learns the features of all of them
        steps: optimizer steps of the student (Adam)
        batch: images per step
        lr: learning rate
        masked: weight of the masked-image loss in the student's loss; 0: none
    """

    mode: Literal["average", "distil"] = "distil"
    steps: Annotated[int, Interval(ge=1, le=100_000)] = 100
    batch: Annotated[int, Interval(ge=1, le=1024)] = 16
    lr: Annotated[float, Gt(0), Le(1)] = 5e-4
    masked: Annotated[float, Interval(ge=0, le=100)] = 0.1
