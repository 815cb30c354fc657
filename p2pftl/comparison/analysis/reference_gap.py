"""Say which share of the gap between the bounds a variant closes, and what it loses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from p2pftl.comparison.analysis.statistics import Ratio, SeedEstimate, compute_ratio

HALF_OF_LOSS = 0.5


def describe_interval(ratio: Ratio) -> str:
    """Return the interval of a share in percent, or say that there is none."""
    if ratio.interval is None:
        return "these seeds give no interval"
    return f"95 % interval {100 * ratio.interval[0]:.0f} to {100 * ratio.interval[1]:.0f} %"


def describe_gap(variant: str, gap: Ratio) -> str:
    """Return a sentence on the share of the gap between the bounds that a variant closes."""
    if gap.share is None:
        return f"{variant} has no gap to close: pooled training is not above local-only training."
    return (
        f"{variant} closes {100 * gap.share:.0f} % of the gap between the local-only baseline and"
        f" pooled training ({describe_interval(gap)})."
    )


@dataclass(frozen=True)
class LossRatio:
    """Loss of one variant against the reference, as a share of the loss of another.

    Attributes:
        losses: of `variant` and of `other`, on the same seeds; below 0 they gain
    """

    variant: str
    other: str
    losses: tuple[SeedEstimate, SeedEstimate]

    @property
    def ratio(self) -> Ratio:
        return compute_ratio(*self.losses)

    @property
    def is_at_most_half(self) -> Literal["Yes", "No", "Undecided"]:
        """Undecided unless the whole interval lies on one side of a half."""
        interval = self.ratio.interval
        if interval is None or interval[0] <= HALF_OF_LOSS < interval[1]:
            return "Undecided"
        return "Yes" if interval[1] <= HALF_OF_LOSS else "No"

    def sentence(self, metric_title: str, reference: str) -> str:
        """Return the result in words."""
        ratio, (loss, other_loss) = self.ratio, self.losses
        text = (
            f"On {metric_title}, {self.variant} loses {loss.mean:.3f} against {reference},"
            f" {self.other} {other_loss.mean:.3f}"
        )
        if ratio.share is not None:
            text += f": {100 * ratio.share:.0f} % of it ({describe_interval(ratio)})"
        return f"{text}. Is that at most half? {self.is_at_most_half}."
