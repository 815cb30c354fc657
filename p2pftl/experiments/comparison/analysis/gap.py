"""Describe how much of the gap between local-only and pooled training a variant closes."""

from p2pftl.experiments.comparison.analysis.statistics import Ratio


def describe_interval(ratio: Ratio) -> str:
    """Format the 95 % interval of a ratio in percent, or state that it has no interval."""
    if ratio.interval is None:
        return "these seeds give no interval"
    return f"95 % interval {100 * ratio.interval[0]:.0f} to {100 * ratio.interval[1]:.0f} %"


def describe_gap_to_pooled(variant: str, gap: Ratio) -> str:
    """Describe how much of the gap between local and pooled training a variant closes."""
    if gap.share is None:
        return f"{variant} has no gap to close: pooled training is not clearly above local."
    return (
        f"{variant} closes {100 * gap.share:.0f} % of the gap between the local-only baseline and"
        f" pooled training ({describe_interval(gap)})."
    )
