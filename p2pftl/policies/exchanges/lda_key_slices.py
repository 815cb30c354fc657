"""Decide which head selects a twin's key slices in each round of gossip LDA.

The first round spreads only the statistics of study means. Their sum makes the first selection,
which is better than one from a small site's own studies. The shared head of the key slices makes
the later selections. A head that depends on peer weights never selects slices, because those
weights must stay at the site.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from typing import cast

from p2pftl.core.params import Vector
from p2pftl.learning.lda.class_statistics import get_class_counts
from p2pftl.learning.lda.key_slices import PASSES, estimate_slice_statistics
from p2pftl.learning.lda.ridge import LinearHead, Ridge
from p2pftl.policies.knowledge.lda_learner import LdaLearner
from p2pftl.twin.twin import Twin


@dataclass(frozen=True)
class SliceSelector:
    """The head that selects key slices, which is part of a twin's checkpoint.

    Attributes:
        head: None until the shared statistics have at least two classes
        passes: number of heads that were used since the federation's studies last changed
        studies: checksum of the summed statistics of study means
    """

    head: LinearHead | None = None
    passes: int = 0
    studies: int = 0

    def advance(self, twin: Twin, means: Vector, key_slices: Vector) -> SliceSelector:
        """Return the selector for the next round, given the summed statistics of both rules."""
        learner = cast(LdaLearner, twin.task)
        studies = zlib.crc32(means.data)
        passes = self.passes if studies == self.studies else 0
        classes = learner.record_format.classes
        is_present = get_class_counts(means, classes) > 0
        if passes >= PASSES or is_present.sum() < 2:
            return self
        total = key_slices
        if not get_class_counts(key_slices, classes)[is_present].all():
            total = _add_variation_within_studies(twin, means)
        head = Ridge(total, classes, learner.get_settings(twin.get_data()).penalty).fit_head()
        return SliceSelector(head, passes + 1, studies)


def _add_variation_within_studies(twin: Twin, means: Vector) -> Vector:
    learner = cast(LdaLearner, twin.task)
    (rows,) = learner.read_images(twin.vector, "train", twin.get_round().number, twin.get_data())
    rows = rows.select_rows(rows.mask_usable_rows())
    if not rows.bags:
        return means
    return estimate_slice_statistics(means, rows.embeddings, rows.labels, rows.bags, rows.classes)
