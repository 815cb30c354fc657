"""Standardise frozen features for a trained head. Imports no torch.

Features share a large mean and differ in spread, so gradient descent on them is very slow. A twin
measures their mean and variance once. These are part of its vector, like the statistics of
BatchNorm, so any exchange that averages models turns them into the federation's mean and its
variance within sites.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector

STATISTICS = MEAN, VARIANCE, SHARE = "feature_mean", "feature_running_var", "feature_share"
"""Names in the head. SHARE is 1 once measured; all are 0 before, which distorts no mean."""
MIN_SHARE = 1e-4
LENGTH = 6.0  # of a standardised vector, whatever its width: this suits the default learning rate
VARIANCE_FLOOR = 0.01  # of the mean variance: a feature may hardly vary in a small sample
DISCLOSURE = (
    "the parameters of a trained head, however few its patients; and as statistics, the mean and"
    " variance of each feature of the training images"
)


def find_standardised_head(layout: ParameterLayout) -> str | None:
    """Return the prefix of the names in a head that standardises its input, None for another."""
    return next((name.removesuffix(SHARE) for name in layout.names if name.endswith(SHARE)), None)


def compute_scaling(mean: Any, variance: Any, share: Any) -> tuple[Any, Any]:
    """Return what is subtracted from each feature, and its factor; for arrays or tensors."""
    variance = variance.clip(min=0)
    if not (share[0] > MIN_SHARE and variance.any()):
        return 0 * mean, 0 * mean + 1
    variance = (variance + VARIANCE_FLOOR * variance.mean()) / share
    return mean / share, LENGTH / (len(mean) * variance) ** 0.5


def fold_standardisation(tensors: Mapping[str, Vector], head: str) -> dict[str, Vector]:
    """Return the tensors of a model with a plain linear head that gives the same answers."""
    folded = dict(tensors)
    mean, factor = compute_scaling(*(folded.pop(head + name) for name in STATISTICS))
    weight = folded[f"{head}weight"] = folded[f"{head}weight"].copy()
    weight[:, : len(mean)] *= factor
    shift = weight[:, : len(mean)].astype(np.float64) @ mean
    return folded | {f"{head}bias": (folded[f"{head}bias"] - shift).astype(np.float32)}
