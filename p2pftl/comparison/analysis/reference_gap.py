"""Compute the performance lost against a reference variant, and ratios of such losses."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Literal

import numpy as np

from p2pftl.comparison.analysis.predictions import Floats
from p2pftl.comparison.analysis.statistics import ALPHA, Interval, compute_percentile_interval

HALF_OF_LOSS = 0.5
LossConclusion = Literal["at most half", "more than half", "undecided"]


@dataclass(frozen=True)
class ReferenceLoss:
    """Loss of a variant against the reference.

    Attributes:
        value: mean of the reference minus mean of the variant on the same seeds; below 0 the
            variant gains
        interval: 95 % bootstrap interval
    """

    variant: str
    value: float
    interval: Interval | None


@dataclass(frozen=True)
class LossRatio:
    """Loss of one variant as a share of the loss of another.

    Attributes:
        losses: loss of each of the two
        share: loss of `variant` divided by that of `other`; None if `other` loses nothing
        interval: 95 % bootstrap interval of the share, if there is one
        conclusion: whether the share is at most a half
        reason: why that is undecided
    """

    variant: str
    other: str
    losses: tuple[float, float]
    share: float | None
    interval: Interval | None
    conclusion: LossConclusion
    reason: str = ""

    def sentence(self, metric: str, reference: str) -> str:
        """Return the result as a sentence.

        Args:
            metric: title of the metric
        """
        loss, other_loss = self.losses
        text = (
            f"On {metric}, {self.variant} loses {loss:.3f} against {reference}, {self.other}"
            f" {other_loss:.3f}"
        )
        if self.share is not None:
            text += f": {100 * self.share:.0f} % of it"
        if self.interval:
            low, high = self.interval
            text += f" (95 % interval {100 * low:.0f} to {100 * high:.0f} %)"
        return f"{text}. Is that at most half? {self._conclusion_text}."

    @property
    def _conclusion_text(self) -> str:
        return {
            "at most half": "Yes",
            "more than half": "No",
            "undecided": f"Undecided: {self.reason}",
        }[self.conclusion]


def compute_reference_loss(
    variant: str, values: Sequence[Sequence[float]], resampled_means: Floats | None
) -> ReferenceLoss:
    """Return the loss of a variant against the reference.

    Args:
        values: values of the reference and of the variant on the same seeds
        resampled_means: their means in each resample [2, resamples]
    """
    reference_values, variant_values = values
    interval = None
    if resampled_means is not None:
        interval = compute_percentile_interval(resampled_means[0] - resampled_means[1])
    return ReferenceLoss(variant, fmean(reference_values) - fmean(variant_values), interval)


def compute_loss_ratio(
    names: tuple[str, str], values: Sequence[Sequence[float]], resampled_means: Floats | None
) -> LossRatio:
    """Return the loss of the first variant as a share of the loss of the second.

    There is an interval only if the second variant certainly loses something: at most 2.5 % of the
    resamples may show no loss of it; in these the share counts as infinite. The conclusion is
    undecided unless the whole interval lies on one side of a half.

    Args:
        values: values of the reference and of the two variants on the same seeds
        resampled_means: their means in each resample [3, resamples]
    """
    reference, first, second = (fmean(row) for row in values)
    losses = reference - first, reference - second
    if losses[1] <= 1e-12:
        return LossRatio(*names, losses, None, None, "undecided", f"{names[1]} loses nothing")
    share = losses[0] / losses[1]
    if resampled_means is None:
        reason = "one seed without predictions for single images has no interval"
        return LossRatio(*names, losses, share, None, "undecided", reason)
    first_losses = resampled_means[0] - resampled_means[1]
    second_losses = resampled_means[0] - resampled_means[2]
    no_loss = second_losses <= 1e-12
    if np.count_nonzero(no_loss) > ALPHA / 2 * len(no_loss):
        reason = f"it is not shown that {names[1]} loses anything"
        return LossRatio(*names, losses, share, None, "undecided", reason)
    shares = np.where(no_loss, math.inf, first_losses / np.where(no_loss, 1.0, second_losses))
    interval = compute_percentile_interval(shares)
    if interval[1] <= HALF_OF_LOSS:
        return LossRatio(*names, losses, share, interval, "at most half")
    if interval[0] > HALF_OF_LOSS:
        return LossRatio(*names, losses, share, interval, "more than half")
    return LossRatio(*names, losses, share, interval, "undecided", "the interval allows both")
