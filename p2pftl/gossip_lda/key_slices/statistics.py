"""Sum the key slices of a site's positive studies, and all slices of its negative studies."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

import numpy as np

from p2pftl.data.bags import Floats
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.heads import LocalData
from p2pftl.gossip_lda.last_result import LastResult
from p2pftl.gossip_lda.record import FactorRecord
from p2pftl.gossip_lda.statistics import SiteStatistics
from p2pftl.learning.lda.key_slices import (
    measure_logit_offsets,
    select_key_slices,
)
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.privacy.ledger import RowMask


def use_key_slices(
    estimator: Estimator, selectors: Mapping[int, LinearHead], blocks: Sequence[bool] = ()
) -> Estimator:
    """Return a version of the estimator of study means that uses key slices.

    Args:
        selectors: see `KeySliceStatistics`
        blocks: whether each block uses key slices. By default, all do.
    """
    if blocks and not any(blocks):
        return estimator
    means = estimator.statistics
    statistics = KeySliceStatistics(
        means.site,
        means.record_format,
        means.limits,
        penalty=estimator.penalty,
        selectors=selectors,
        averaged=tuple(k for k, is_used in enumerate(blocks) if not is_used),
    )
    return replace(estimator, statistics=statistics)


@dataclass(frozen=True, eq=False, kw_only=True)
class KeySliceStatistics(SiteStatistics):
    """The class statistics of a site in which a positive study counts by its key slices.

    Attributes:
        selectors: by block, the head that selects the key slices. For other blocks, one is fitted
            to the twin's studies with `penalty`.
        averaged: the blocks for which the mean has won, and which therefore sum means
    """

    penalty: Penalty
    selectors: Mapping[int, LinearHead]
    averaged: tuple[int, ...]
    _released: LastResult[list[RowMask]] = field(default_factory=LastResult, init=False)

    @property
    def uses_key_slices(self) -> tuple[bool, ...]:
        return tuple(k not in self.averaged for k in range(self.record_format.blocks))

    @cached_property
    def local_data(self) -> list[LocalData]:
        train = self.pool_bags(self.site.train)
        validation = self.pool_bags(self.site.validation)
        blocks = []
        for k, is_key in enumerate(self._mask_key_slices(train)):
            rows = train[k].weigh_key_slices(is_key)
            record = FactorRecord.from_rows((rows, is_key))
            blocks.append(LocalData(rows, validation[k], is_key, record))
        return blocks

    def select_rows(self, mask: RowMask) -> list[tuple[SiteRows, RowMask]]:
        blocks = [rows for rows, _ in super().select_rows(mask)]
        release = partial(self._release_key_slices, blocks, mask)
        masks = self._released.get_or_compute(mask.tobytes(), release)
        return [
            (rows.weigh_key_slices(is_key), is_key)
            for rows, is_key in zip(blocks, masks, strict=True)
        ]

    def _mask_key_slices(self, blocks: Sequence[SiteRows]) -> list[RowMask]:
        masks = []
        for k, rows in enumerate(blocks):
            if rows.bags and (selector := self.selectors.get(k)):
                is_key = select_key_slices(rows.apply_head(selector), rows.labels, rows.bags)
                masks.append(is_key & rows.mask_usable_rows())
            else:
                masks.append(rows.mask_local_training_rows(self.penalty))
        return masks

    def _release_key_slices(self, blocks: Sequence[SiteRows], is_sent: RowMask) -> list[RowMask]:
        """Select the most suspicious slices of each study for the statistics that are shared.

        The selection is among the shared images, as far as the privacy ledger allows.
        """
        images = self.site.images
        masks = self._mask_key_slices(blocks)
        if not (images.bags and is_sent.any()):
            return masks
        has_labels = self.record_format.kind == "labels"
        proposed = is_sent.copy()
        proposed[is_sent] = _unite_key_slices(blocks, masks) if has_labels else masks[0]
        # With `min_patients`, the ledger replaces the proposal by a patient's first selection.
        marked = replace(images, bags=replace(images.bags, is_key=proposed))
        min_patients = self.limits.min_patients
        ledger = self.limits.ledger
        is_key = ledger.select_images_for_noiseless_sharing(marked, is_sent, min_patients)[is_sent]
        if not has_labels:
            return [is_key]
        if min_patients == 1:
            return masks
        return [
            np.where(rows.labels == 1, is_key, mask) if rows.bags else mask
            for rows, mask in zip(blocks, masks, strict=True)
        ]


def _unite_key_slices(blocks: Sequence[SiteRows], masks: Sequence[RowMask]) -> RowMask:
    """Mark the slices that were selected as suspicious for any label of a multilabel task.

    A study without any key slice stays whole.
    """
    bags = next(rows.bags for rows in blocks if rows.bags)
    is_key = np.zeros(len(bags.keys), np.bool_)
    for rows, mask in zip(blocks, masks, strict=True):
        if rows.bags:
            is_key |= mask & (rows.labels == 1)
    return is_key | ~np.isin(bags.keys, bags.keys[is_key])


def measure_label_offset(rows: SiteRows, logits: Floats) -> float:
    """Measure the logit offset that is used to pool one label's slices into a study score.

    This is `measure_logit_offsets` for one label, given its logits [slices].
    """
    assert rows.bags is not None
    both_classes = np.column_stack((np.zeros(len(logits)), logits))
    offsets = measure_logit_offsets(both_classes, rows.labels, rows.bags)
    return offsets[1] if offsets else 0.0
