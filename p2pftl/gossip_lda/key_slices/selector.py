"""Decide which head selects a twin's key slices in each round of gossip LDA.

The first round spreads only the statistics of study means. Their sum makes the first selection,
which is better than one from a small site's own studies. The shared head of the key slices makes
the later selections. A head that depends on peer weights never selects slices, because those
weights must stay at the site.
"""

from dataclasses import dataclass, field

from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.record import Record
from p2pftl.learning.lda.key_slices import PASSES
from p2pftl.learning.lda.ridge import LinearHead


@dataclass(frozen=True, eq=False)
class SliceSelector:
    """The linear heads that pick the most suspicious (key) slices of each CT study.

    They are part of a twin's checkpoint.

    Attributes:
        heads: the head of each block whose shared statistics have at least two classes
        passes: number of heads that were used since the federation's studies last changed
        studies: hash of the summed statistics of study means
    """

    heads: dict[int, LinearHead] = field(default_factory=dict)
    passes: int = 0
    studies: bytes = b""

    def advance(self, estimator: Estimator, means: Record, key_slices: Record) -> SliceSelector:
        """Refit the heads that pick each study's most suspicious slices, for the next round.

        `means` and `key_slices` are the summed statistics of the two pooling rules.
        """
        passes = self.passes if means.digest == self.studies else 0
        if passes >= PASSES:
            return self
        blocks = enumerate(zip(means.blocks, key_slices.blocks, strict=True))
        heads = {k: head for k, totals in blocks if (head := _fit_selector(estimator, k, *totals))}
        return SliceSelector(heads, passes + 1, means.digest) if heads else self


def _fit_selector(
    estimator: Estimator, block: int, means: Record, key_slices: Record
) -> LinearHead | None:
    is_present = means.counts > 0
    if is_present.sum() < 2:
        return None
    total = key_slices
    if not key_slices.counts[is_present].all():
        rows = estimator.statistics.site.train[block]
        total = means.add_variation_within_studies(rows.select_rows(rows.mask_usable_rows()))
    return total.make_ridge(estimator.penalty).fit_head()
