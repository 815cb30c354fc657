"""Choose between study means and key slices behind a secure sum without noise.

A twin masks both candidates of a batch of patients as one value:

    [statistics of means | statistics of key slices | held-out losses of both | veto]

Separate sums would be unsafe. The negative class has the same sum under both rules, up to a factor,
so two sums with different members would reveal the site that only one of them includes. In a single
value, a dropout is in all parts or in none, and twins with the same totals make the same choice.

In return, a twin must select and score its first batch alone. Later batches also use the earlier
totals.

A class without studies of several slices would cancel between the two statistics, and leave the sum
of fewer sites. Its twin *vetoes* key slices: it sends large random numbers after the statistics of
means, which hide those parts of the total. Otherwise the last value is 0.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Sequence
from typing import NamedTuple, cast

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.heads import ALL_PEERS, PeerStatistics
from p2pftl.gossip_lda.install_heads import HeadRule, SharedHead, install_shared_head
from p2pftl.gossip_lda.key_slices.choice import PoolingChoice, compare_pooling_rules
from p2pftl.gossip_lda.key_slices.estimator import KeySliceLearner, StudyLdaLearner
from p2pftl.gossip_lda.key_slices.selector import SliceSelector, report_pooling_choices
from p2pftl.gossip_lda.secure_sum import ClassStatisticsInput, apply_attacks, sum_batch_statistics
from p2pftl.learning.lda.class_statistics import get_class_counts
from p2pftl.learning.lda.site_rows import UNKNOWN
from p2pftl.twin.secure_aggregation.contributor import Total
from p2pftl.twin.secure_aggregation.masking import FRACTION_BITS, MAX_TOTAL, Values
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.twin import Twin

VETO_RANGE = 2.0 ** (52 - FRACTION_BITS)  # a larger float64 would not hide the lowest bits


class SummedStudyStatistics(NamedTuple):
    """The securely summed statistics and losses of both ways to pool a study's slices.

    `losses` has the shape [rules, blocks, classes, 1 + temperatures].
    """

    means: Vector
    key_slices: Vector
    losses: Vector
    is_vetoed: bool

    def choose_pooling(self) -> list[PoolingChoice]:
        """Choose for each label whether to average all slices or use only the suspicious ones.

        There is one choice per block. Equal losses mean that no site could score.
        """
        return [
            PoolingChoice()
            if self.is_vetoed or np.array_equal(mean, key_slices)
            else compare_pooling_rules([mean], [key_slices])
            for mean, key_slices in zip(*self.losses, strict=True)
        ]


class StudyStatisticsInput(ClassStatisticsInput):
    """A twin's input to secure aggregation if labels may belong to whole studies."""

    learner: StudyLdaLearner

    def __init__(self, twin: Twin, head: HeadRule) -> None:
        super().__init__(twin, head)
        # A learner caches its selection, so it is kept until the totals change.
        self._chosen: tuple[object, KeySliceLearner] | None = None

    def _compute_batch(self, noise_share: float) -> Values:
        twin = self.twin
        number = twin.get_round().number
        data = twin.get_data()
        if not self._rows.any():
            return np.zeros(self.get_vector_length(number))
        if not self._has_studies_with_key_slices():
            means = super()._compute_batch(noise_share)
            length = self.get_vector_length(number) - len(means)
            return np.concatenate((means, _draw_veto(length, len(twin.settings.everyone))))
        totals = cast(TreeSum, twin.exchange).contributor.state.totals
        earlier = self._add_usable_totals(totals)
        candidates = (
            (self.learner, earlier.means),
            (self._make_key_slice_learner(earlier), earlier.key_slices),
        )
        records = []
        losses = []
        for learner, known in candidates:
            record = learner.compute_batch(twin.vector, number, data, self._rows, noise_share)
            total = (known + record).astype(np.float32)
            records.append(record)
            losses.append(learner.measure_losses(twin.vector, number, data, total, 1.0, self._rows))
        sent = [apply_attacks(twin, record) for record in records]
        completed = self._extend_losses_to_batch(np.array(losses, np.float64), records[0])
        return np.concatenate((*sent, completed.ravel(), [0.0]))

    def _has_studies_with_key_slices(self) -> bool:
        """Return whether every class in the batch has a study of several slices."""
        data = self.twin.get_data()
        cohort = self.learner.base.cohort("train", data)
        if not (cohort.bags and self.learner.can_use_key_slices(data)):
            return False
        for labels in self.learner.record_format.list_block_labels(cohort):
            for label in np.setdiff1d(labels[self._rows], [UNKNOWN]):
                studies = cohort.bags.keys[self._rows & (labels == label)]
                if len(np.unique(studies)) == len(studies):
                    return False
        return True

    def _extend_losses_to_batch(self, losses: Values, means: Values) -> Values:
        """Extrapolate held-out losses to all studies that a twin contributes to a secure sum.

        Otherwise the difference from the class counts would show the size of a site that has scored
        only some of its studies, or none.

        This applies to both pooling rules. Unscored classes count as guesses.
        """
        record_format = self.learner.record_format
        blocks = record_format.split_statistics_into_blocks(means.astype(np.float32))
        counts = np.array([get_class_counts(block, record_format.classes) for block in blocks])
        scored = losses[..., :1]
        guess = math.log(record_format.classes)
        per_study = np.where(scored.all(0), losses / np.maximum(scored, 1), guess)
        per_study[..., 0] = 1
        return np.asarray(counts[..., None] * per_study)

    def _split_total(self, values: Vector) -> SummedStudyStatistics:
        shape = (2, *self.learner.record_format.loss_shape)
        records, losses = np.split(values[:-1], [-math.prod(shape)])
        means, key_slices = np.split(records, 2)
        return SummedStudyStatistics(means, key_slices, losses.reshape(shape), bool(values[-1]))

    def _list_records(self, total: Total) -> Sequence[Vector]:
        parts = self._split_total(total.values)
        return [parts.means] if parts.is_vetoed else [parts.means, parts.key_slices]

    def _add_usable_totals(self, totals: Sequence[Total]) -> SummedStudyStatistics:
        """Add up the valid results of the secure aggregations so far.

        Vetoed and invalid sums are skipped. If none is left, the result holds zeros.
        """
        values = np.zeros(self.get_vector_length(0), np.float32)
        for total in totals:
            is_vetoed = self._split_total(total.values).is_vetoed
            if not (is_vetoed or self.explain_invalid_sum(total)):
                values += total.values
        return self._split_total(values)

    def _make_key_slice_learner(self, earlier: SummedStudyStatistics) -> KeySliceLearner:
        selector = SliceSelector().advance(self.twin, earlier.means, earlier.key_slices)
        return self.learner.make_key_slice_learner(selector.heads)

    def _install_shared_head(self, now: float, totals: Sequence[Total]) -> SharedHead:
        twin = self.twin
        total = (
            self._split_total(sum_batch_statistics(totals))
            if totals
            else self._add_usable_totals(())
        )
        choices = total.choose_pooling()
        if self.learner.can_use_key_slices(twin.get_data()):
            report_pooling_choices(twin, now, choices)
        uses_key_slices = [choice.uses_key_slices for choice in choices]
        if not any(uses_key_slices):
            return install_shared_head(twin, self.learner, total.means if totals else None)
        rosters = [one.roster for one in totals]
        if self._chosen is None or self._chosen[0] != rosters:
            # Select as for the latest batch, so that a twin can subtract its first one exactly.
            learner = self._make_key_slice_learner(self._add_usable_totals(totals[:-1]))
            self._chosen = rosters, learner.apply_choices(uses_key_slices)
        record = self.learner.record_format.combine_blocks_by_pooling_rule(
            total.means, total.key_slices, uses_key_slices
        )
        return install_shared_head(twin, self._chosen[1], record)

    def _list_peers(self, shared: SharedHead, totals: Sequence[Total]) -> dict[str, PeerStatistics]:
        has_earlier_batch = any(self.twin.name in total.roster.names for total in totals[:-1])
        if has_earlier_batch and any(shared.learner.fits_key_slices):
            # Another head selected the key slices of that batch, so they cannot be subtracted.
            record = self.learner.split_vector(self.twin.vector)[1]
            return {ALL_PEERS: PeerStatistics(record, includes_site=True)}
        return super()._list_peers(shared, totals)


def _draw_veto(length: int, twins: int) -> Values:
    """Draw large secret random numbers that make part of a secure sum unreadable.

    They are small enough not to overflow the sum.
    """
    integers = np.frombuffer(secrets.token_bytes(8 * length), np.int64)
    return integers / 2.0**63 * min(VETO_RANGE, MAX_TOTAL / (2 * twins))
