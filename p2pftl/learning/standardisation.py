"""Standardise frozen features for a trained head. Imports no torch.

Features share a large mean and differ in spread, so gradient descent on them is very slow. Each
twin measures their mean and variance once. Like BatchNorm statistics, these are part of the
parameter vector, so averaging models yields the federation's mean and its variance within sites.

A twin that has not measured yet holds zeros. A third value, SHARE, corrects for that. If three
twins hold the means 2, 4 and 0 with the shares 1, 1 and 0, averaging gives 2 and 2/3, and the
feature's mean is 2 / (2/3) = 3.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector

STATISTICS = MEAN, VARIANCE, SHARE = "feature_mean", "feature_running_var", "feature_share"
"""Names of the head's buffers. All start at 0, and SHARE becomes 1 once they are measured."""
MIN_SHARE = 1e-4
LENGTH = 6.0  # norm of a standardised vector of any width; it suits the default learning rate
VARIANCE_FLOOR = 0.01  # fraction of the mean variance; a feature may hardly vary in a small sample
DISCLOSURE = (
    "the parameters of a trained head, however few its patients; and as statistics, the mean and"
    " variance of each feature of the training images"
)


def find_standardised_head(layout: ParameterLayout) -> str | None:
    """Return the name prefix of a head that standardises its input, or None if there is none."""
    return next((name.removesuffix(SHARE) for name in layout.names if name.endswith(SHARE)), None)


def compute_scaling(mean: Any, variance: Any, share: Any) -> tuple[Any, Any]:
    """Return the offset and scale factor that standardise each feature, as arrays or tensors."""
    variance = variance.clip(min=0)
    # Factors of 0 and 1 take the place of a branch, which would wait for a GPU in every step.
    is_measured = (share > MIN_SHARE) & variance.any()
    is_neutral = ~is_measured
    share = share * is_measured + is_neutral
    variance = (variance + VARIANCE_FLOOR * variance.mean()) / share + is_neutral
    factor = LENGTH / (len(mean) * variance) ** 0.5
    return mean * is_measured / share, factor * is_measured + is_neutral


def fold_standardisation(tensors: Mapping[str, Vector], head: str) -> dict[str, Vector]:
    """Fold the feature standardisation into the head's weight and bias, preserving outputs."""
    folded = dict(tensors)
    mean, factor = compute_scaling(*(folded.pop(head + name) for name in STATISTICS))
    weight = folded[f"{head}weight"] = folded[f"{head}weight"].copy()
    weight[:, : len(mean)] *= factor
    shift = weight[:, : len(mean)].astype(np.float64) @ mean
    return folded | {f"{head}bias": (folded[f"{head}bias"] - shift).astype(np.float32)}
