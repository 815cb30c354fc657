"""Measure whether a classifier may have learnt the site instead of the disease.

If a disease is more common at some sites, a model can score well by recognising their scanners. Two
statistics reveal this confounding.

*Site alone* is the AUROC obtained by scoring each case with the prevalence of the class at its
site. It depends only on the labels.

*Site share* is the fraction of the model's class separation that disappears within sites. Let g be
the gap between the mean log odds of the positive and the negative cases, and g_j the same gap at
site j, which has n_j0 negative and n_j1 positive cases out of n_j. The site share is:

    1 - (sum_j h_j g_j / sum_j h_j) / g,    h_j = n_j0 n_j1 / n_j

For example, if three sites have 80, 50 and 20 positives among 100 cases each, the site alone gives
an AUROC of 0.77. If the model's gap is 2.0 overall but 1.5 within each site, its site share is 1 -
1.5 / 2.0 = 0.25. Either value triggers a warning.

With more than two classes, each statistic is the maximum over the one-vs-rest problems.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.core import codes
from p2pftl.core.intervals import DIGITS, Floats, Integers, compute_log_odds

MAX_SITE_ALONE = 0.75
MAX_SITE_SHARE = 0.15
MIN_PATIENTS = 30
MIN_GAP = 0.4
"""With fewer test patients, or a gap of fewer standard deviations, the site share is noise."""


@dataclass(frozen=True)
class SiteConfounding:
    """Statistics on how strongly the class labels are confounded with the sites.

    Attributes:
        sites: number of sites that have cases
        site_alone: AUROC of predicting the label from the site alone
        is_inseparable: whether some class occurs only at sites that have no other class
        site_share: fraction of the model's class separation that disappears within sites, or None
            if it is undefined or was not measured
    """

    sites: int
    site_alone: float
    is_inseparable: bool
    site_share: float | None = None

    def describe(self, unmeasured: str = "is not measurable") -> str:
        """Describe in one line how far the site explains the labels and the model's outputs."""
        share = unmeasured if self.site_share is None else f"{self.site_share:z.2f}"
        return f"site alone gives AUROC {self.site_alone:.2f}; site share {share}"

    def list_warnings(self) -> Iterator[str]:
        """Yield a warning if the model may have learnt the site instead of the disease."""
        if self.is_inseparable:
            yield (
                f"{codes.SITE_CONFOUNDED} disease and site cannot be told apart, as no site has"
                " patients both with and without it; add such patients (training.rescan only"
                " reduces the effect of unlike scanners)"
            )
        elif self.site_alone > MAX_SITE_ALONE or (self.site_share or 0.0) > MAX_SITE_SHARE:
            cause = f"the site alone predicts the label with AUROC {self.site_alone:.2f}"
            if (self.site_share or 0.0) > MAX_SITE_SHARE:
                cause = f"its site share is {self.site_share:.2f}"
            yield (
                f"{codes.SITE_CONFOUNDED} the model may learn the site instead of the disease:"
                f" {cause}; judge it within sites, or at a site that was left out; if the"
                " scanners differ, training.rescan can reduce this"
            )


def assess_site_confounding(
    labels: Mapping[str, Sequence[float]], site_share: float | None = None
) -> SiteConfounding | None:
    """Measure how well the site predicts the label, given each site's class counts.

    Return None if there are fewer than two sites or two classes.
    """
    counts = np.array([by_class for by_class in labels.values() if sum(by_class)], np.float64)
    if len(counts) < 2 or counts.any(0).sum() < 2:
        return None
    totals = counts.sum(1)
    aurocs = []
    is_inseparable = False
    for positives in counts.T[counts.any(0)]:
        negatives = totals - positives
        prevalences = positives / totals
        # wins[i, j] is 1 if a case of site i outranks a case of site j, and 0.5 for a tie.
        wins = (1 + np.sign(prevalences[:, None] - prevalences)) / 2
        aurocs.append(float(positives @ wins @ negatives / positives.sum() / negatives.sum()))
        is_inseparable |= not positives @ negatives
    return SiteConfounding(len(counts), round(max(aurocs), DIGITS), is_inseparable, site_share)


def measure_site_effect_fraction(
    logits: Floats, labels: Integers, sites: Integers, weights: Floats | None = None
) -> float | None:
    """Return the fraction of a model's class separation that is due to site differences.

    `logits` are held-out predictions of shape [N, classes]. Return None if the fraction is
    undefined.

    Args:
        weights: number of cases that each row stands for, [N]
    """
    return compute_site_effect_fraction(sum_scores_by_site(logits, labels, sites, weights))


def sum_scores_by_site(
    logits: Floats, labels: Integers, sites: Integers, weights: Floats | None = None
) -> Floats:
    """Sum the scores by site for `compute_site_effect_fraction`. Sums of several folds add up.

    The shape is [sites, classes, 2, 3]: for the cases outside and inside each class, their number,
    the sum of their log odds, and the sum of the squares. See `measure_site_effect_fraction` for
    arguments.
    """
    weights = np.ones(len(labels)) if weights is None else weights
    sums = np.zeros((sites.max() + 1, logits.shape[1], 2, 3))
    for label, odds in enumerate(compute_log_odds(logits).T):
        powers = odds[:, None] ** np.arange(3)
        with np.errstate(invalid="ignore"):  # infinite scores leave the share undefined
            np.add.at(
                sums[:, label], (sites, (labels == label).astype(int)), weights[:, None] * powers
            )
    return sums


def compute_site_effect_fraction(sums: Floats) -> float | None:
    """Return the fraction of class separation that is due to sites, or None if it is undefined."""
    shares = [_measure_class(*own.T) for own in sums.swapaxes(0, 1)]
    return max((share for share in shares if share is not None), default=None)


def _measure_class(counts: Floats, sums: Floats, squares: Floats) -> float | None:
    # All arrays have shape [2, sites], with the negative cases in the first row.
    if not ((has_both := counts.all(0)).any() and np.isfinite(squares).all()):
        return None
    gap = float(np.diff(sums.sum(1) / counts.sum(1))[0])
    mean_square = squares.sum() / counts.sum()
    variance = mean_square - (sums.sum() / counts.sum()) ** 2
    is_constant = variance <= 1e-12 * mean_square  # apart from rounding errors
    if is_constant or gap <= MIN_GAP * np.sqrt(variance):
        return None
    # Only sites with both positive and negative cases have a within-site gap.
    counts = counts[:, has_both]
    sums = sums[:, has_both]
    within = np.average(np.diff(sums / counts, axis=0)[0], weights=counts.prod(0) / counts.sum(0))
    return round(1 - float(within) / gap, DIGITS)


def assess_live_site_confounding(
    labels: Mapping[str, Sequence[float]], confusions: Mapping[str, Sequence[Sequence[int]]]
) -> SiteConfounding | None:
    """Measure site confounding from the counts that the sites of a live federation shared.

    The predicted classes in the confusion matrices take the place of scores.

    Args:
        labels: patients of each class by site, where known
        confusions: test matrix [true, predicted] by site, where known
    """
    matrices = np.array([*confusions.values()], np.float64)
    share = None
    if len(matrices) > 1 and matrices.sum() >= MIN_PATIENTS:
        sites, true, predicted = cells = np.nonzero(matrices)
        share = measure_site_effect_fraction(
            np.eye(matrices.shape[1])[predicted], true, sites, matrices[cells]
        )
        if len(labels) < len(matrices):
            labels = dict(zip(confusions, matrices.sum(2).tolist(), strict=True))
    return assess_site_confounding(labels, share)
