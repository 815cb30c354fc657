"""Measure whether a classifier can have learnt the site instead of the finding.

Site alone is the AUROC of a score that is each site's share of a class. Site share is the part of
the gap g between the mean scores of a class and the rest that is not found within sites:

    1 - (sum_j h_j g_j / sum_j h_j) / g,    h_j = n_j0 n_j1 / n_j

With more than two classes, each is the highest value of a class against the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.core import codes
from p2pftl.core.intervals import DIGITS, Bools, Floats, Integers, compute_log_odds

MAX_SITE_ALONE = 0.75
MAX_SITE_SHARE = 0.15
MIN_PATIENTS = 30
MIN_GAP = 0.4
"""With fewer test patients, or a gap of fewer standard deviations, the site share is noise."""


@dataclass(frozen=True)
class SiteConfounding:
    """The two numbers; see the module.

    Attributes:
        site_share: None if it is undefined or not measured
        is_inseparable: whether some class is only at sites that have no other
    """

    sites: int
    site_alone: float
    is_inseparable: bool
    site_share: float | None = None

    def describe(self, unmeasured: str = "is not measurable") -> str:
        share = unmeasured if self.site_share is None else f"{self.site_share:z.2f}"
        return f"site alone gives AUROC {self.site_alone:.2f}; site share {share}"

    def list_warnings(self) -> Iterator[str]:
        if self.is_inseparable:
            yield (
                f"{codes.SITE_CONFOUNDED} disease and site cannot be told apart, as no site has"
                " patients both with and without it; add such patients"
            )
        elif self.site_alone > MAX_SITE_ALONE or (self.site_share or 0.0) > MAX_SITE_SHARE:
            cause = f"the site alone predicts the label with AUROC {self.site_alone:.2f}"
            if (self.site_share or 0.0) > MAX_SITE_SHARE:
                cause = f"its site share is {self.site_share:.2f}"
            yield (
                f"{codes.SITE_CONFOUNDED} the model may learn the site instead of the disease:"
                f" {cause}; judge it within sites, or at a site that was left out"
            )


def assess_sites(
    labels: Mapping[str, Sequence[float]], site_share: float | None = None
) -> SiteConfounding | None:
    """Assess the cases of each class by site; None with fewer than two sites or classes."""
    counts = np.array([own for own in labels.values() if sum(own)], np.float64)
    if len(counts) < 2 or counts.any(0).sum() < 2:
        return None
    totals = counts.sum(1)
    aurocs = []
    is_inseparable = False
    for positives in counts.T[counts.any(0)]:
        negatives = totals - positives
        shares = positives / totals
        wins = (1 + np.sign(shares[:, None] - shares)) / 2
        aurocs.append(float(positives @ wins @ negatives / positives.sum() / negatives.sum()))
        is_inseparable |= not positives @ negatives
    return SiteConfounding(len(counts), round(max(aurocs), DIGITS), is_inseparable, site_share)


def measure_site_share(
    logits: Floats, labels: Integers, sites: Integers, weights: Floats | None = None
) -> float | None:
    """Return the site share of one model's held-out logits [N, classes]; None if undefined.

    Args:
        weights: number of cases that each row stands for, [N]
    """
    weights = np.ones(len(labels)) if weights is None else weights
    shares = [
        _measure_class(compute_log_odds(logits, label), labels == label, sites, weights)
        for label in np.unique(labels).tolist()
    ]
    return max((share for share in shares if share is not None), default=None)


def _measure_class(scores: Floats, is_in: Bools, sites: Integers, weights: Floats) -> float | None:
    counts = np.array([np.bincount(sites, weights * rows) for rows in (~is_in, is_in)])
    if not ((has_both := counts.all(0)).any() and np.isfinite(scores).all()):
        return None
    sums = np.array([np.bincount(sites, weights * rows * scores) for rows in (~is_in, is_in)])
    gap = float(np.diff(sums.sum(1) / counts.sum(1))[0])
    if not np.ptp(scores) or gap <= MIN_GAP * np.sqrt(np.cov(scores, aweights=weights, ddof=0)):
        return None
    counts = counts[:, has_both]
    sums = sums[:, has_both]
    within = np.average(np.diff(sums / counts, axis=0)[0], weights=counts.prod(0) / counts.sum(0))
    return round(1 - float(within) / gap, DIGITS)


def assess_live_sites(
    labels: Mapping[str, Sequence[float]], confusions: Mapping[str, Sequence[Sequence[int]]]
) -> SiteConfounding | None:
    """Assess what members have shared; their predicted classes stand in for scores.

    Args:
        labels: patients of each class by site, where known
        confusions: test matrix [true, predicted] by site, where known
    """
    matrices = np.array([*confusions.values()], np.float64)
    share = None
    if len(matrices) > 1 and matrices.sum() >= MIN_PATIENTS:
        sites, true, predicted = cells = np.nonzero(matrices)
        share = measure_site_share(
            np.eye(matrices.shape[1])[predicted], true, sites, matrices[cells]
        )
        if len(labels) < len(matrices):
            labels = dict(zip(confusions, matrices.sum(2).tolist(), strict=True))
    return assess_sites(labels, share)
