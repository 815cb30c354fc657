"""Decide which head selects a twin's key slices in each round of gossip LDA.

The first round spreads only the statistics of study means. Their shared head makes the first
selection, which is better than one from a small site's own studies. The shared head of the key
slices makes the later selections. A head that depends on peer weights never selects slices, because
those weights must stay at the site.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass

from p2pftl.core.params import Vector
from p2pftl.learning.lda.class_statistics import get_class_counts
from p2pftl.learning.lda.key_slices import PASSES
from p2pftl.learning.lda.ridge import LinearHead, Ridge
from p2pftl.policies.knowledge.lda_learner import LdaLearner


@dataclass(frozen=True)
class SliceSelector:
    """The head that selects key slices, which is part of a twin's checkpoint.

    Attributes:
        head: a shared head, or None until one with at least two classes exists
        passes: number of heads that were used since the federation's studies last changed
        studies: checksum of the summed statistics of study means
    """

    head: LinearHead | None = None
    passes: int = 0
    studies: int = 0

    def advance(self, learner: LdaLearner, means: Vector, key_slices: Vector) -> SliceSelector:
        """Return the selector for the next round, given the summed statistics of both rules."""
        studies = zlib.crc32(means.data)
        passes = self.passes if studies == self.studies else 0
        classes = learner.record_format.classes
        is_present = get_class_counts(means, classes) > 0
        if passes >= PASSES or is_present.sum() < 2:
            return self
        total = key_slices if get_class_counts(key_slices, classes)[is_present].all() else means
        return SliceSelector(
            Ridge(total, classes, learner.policy.penalty).fit_head(), passes + 1, studies
        )
