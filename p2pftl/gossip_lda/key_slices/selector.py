"""Decide which head selects a twin's key slices in each round of gossip LDA.

The first round spreads only the statistics of study means. Their sum makes the first selection,
which is better than one from a small site's own studies. The shared head of the key slices makes
the later selections. A head that depends on peer weights never selects slices, because those
weights must stay at the site.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import cast

from p2pftl.core import events
from p2pftl.core.params import Vector
from p2pftl.gossip_lda.key_slices.choice import PoolingChoice
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.learning.lda.class_statistics import get_class_counts
from p2pftl.learning.lda.key_slices import PASSES, estimate_slice_statistics
from p2pftl.learning.lda.ridge import LinearHead, Ridge
from p2pftl.twin.twin import Twin


@dataclass(frozen=True)
class SliceSelector:
    """The linear heads that pick the most suspicious (key) slices of each CT study.

    They are part of a twin's checkpoint.

    Attributes:
        heads: the head of each block whose shared statistics have at least two classes
        passes: number of heads that were used since the federation's studies last changed
        studies: checksum of the summed statistics of study means
    """

    heads: dict[int, LinearHead] = field(default_factory=dict)
    passes: int = 0
    studies: int = 0

    def advance(self, twin: Twin, means: Vector, key_slices: Vector) -> SliceSelector:
        """Refit the heads that pick each study's most suspicious slices, for the next round.

        `means` and `key_slices` are the summed statistics of the two pooling rules.
        """
        learner = cast(LdaLearner, twin.task)
        studies = zlib.crc32(means.data)
        passes = self.passes if studies == self.studies else 0
        if passes >= PASSES:
            return self
        split_statistics_into_blocks = learner.record_format.split_statistics_into_blocks
        blocks = enumerate(
            zip(
                split_statistics_into_blocks(means),
                split_statistics_into_blocks(key_slices),
                strict=True,
            )
        )
        heads = {k: head for k, totals in blocks if (head := _fit_selector(twin, k, *totals))}
        return SliceSelector(heads, passes + 1, studies) if heads else self


def report_pooling_choices(twin: Twin, now: float, choices: Sequence[PoolingChoice]) -> None:
    """Log whether a twin averages all slices of a study or uses only the suspicious ones.

    One event is emitted for each block of its statistics.
    """
    learner = cast(LdaLearner, twin.task)
    data = twin.get_data()
    names = (learner.base.cohort("train", data) or learner.base.cohort("test", data)).target_names
    if len(choices) > 1 and not names:  # the twin has no studies left
        return
    for k, choice in enumerate(choices):
        twin.emit(
            events.PoolingChosen(
                t=now,
                twin=twin.name,
                round=twin.get_round().number,
                uses_key_slices=choice.uses_key_slices,
                losses=tuple(round(loss, 3) for loss in choice.losses),
                label=names[k] if len(choices) > 1 else "",
            )
        )


def _fit_selector(twin: Twin, block: int, means: Vector, key_slices: Vector) -> LinearHead | None:
    learner = cast(LdaLearner, twin.task)
    classes = learner.record_format.classes
    is_present = get_class_counts(means, classes) > 0
    if is_present.sum() < 2:
        return None
    total = key_slices
    if not get_class_counts(key_slices, classes)[is_present].all():
        total = _add_variation_within_studies(twin, block, means)
    return Ridge(total, classes, learner.get_settings(twin.get_data()).penalty).fit_head()


def _add_variation_within_studies(twin: Twin, block: int, means: Vector) -> Vector:
    learner = cast(LdaLearner, twin.task)
    number = twin.get_round().number
    rows = learner.read_images(twin.vector, "train", number, twin.get_data())[block]
    rows = rows.select_rows(rows.mask_usable_rows())
    if not rows.bags:
        return means
    return estimate_slice_statistics(means, rows.embeddings, rows.labels, rows.bags, rows.classes)
