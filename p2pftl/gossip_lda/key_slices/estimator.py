"""The learners of a closed-form head that chooses how to pool the slices of a study.

`StudyLdaLearner` is the twin's learner and fits the first candidate, the mean over each study.
`KeySliceLearner` fits the second. The exchange compares them on held-out patients, and the last
values of the twin's parameter vector store the choice together with the head. With several labels,
each label is a block of the record and has its own choice.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Floats, Pooling
from p2pftl.gossip_lda.checks import Checks
from p2pftl.gossip_lda.heads import LocalData
from p2pftl.gossip_lda.key_slices.choice import compare_pooling_rules
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.key_slices import (
    NEGATIVE_STUDY_WEIGHT,
    measure_logit_offsets,
    select_key_slices,
)
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.privacy.ledger import RowMask


@dataclass(frozen=True)
class KeySliceLearner(LdaLearner):
    """An LDA learner that is fitted to the most suspicious (key) slices of positive studies.

    It separates them from all slices of negative studies.

    Attributes:
        selectors: by block, the head that selects the key slices. For other blocks, one is fitted
            to the twin's studies.
        averaged: the blocks for which the mean has won, and which are therefore fitted to means
    """

    selectors: Mapping[int, LinearHead] = field(default_factory=dict, kw_only=True)
    averaged: tuple[int, ...] = field(default=(), kw_only=True)

    @property
    def fits_key_slices(self) -> tuple[bool, ...]:
        return tuple(k not in self.averaged for k in range(self.record_format.blocks))

    def apply_choices(self, uses_key_slices: Sequence[bool]) -> KeySliceLearner:
        """Return a learner that uses suspicious slices for some labels and study means for others.

        `uses_key_slices` holds the choice for each block.
        """
        averaged = tuple(k for k, is_used in enumerate(uses_key_slices) if not is_used)
        return replace(self, averaged=averaged) if averaged else self

    def _mask_key_slices(self, blocks: Sequence[SiteRows], data: CurrentData) -> list[RowMask]:
        masks = []
        for k, rows in enumerate(blocks):
            if rows.bags and (selector := self.selectors.get(k)):
                is_key = select_key_slices(rows.apply_head(selector), rows.labels, rows.bags)
                masks.append(is_key & rows.mask_usable_rows())
            else:
                masks.append(rows.mask_local_training_rows(self.get_settings(data).penalty))
        return masks

    def read_local_data(self, vector: Vector, round: int, data: CurrentData) -> list[LocalData]:
        train = self.read_rows(vector, "train", round, data)
        validation = self.read_rows(vector, "validation", round, data)
        select = partial(self._mask_key_slices, train, data)
        masks = self._get_or_compute(
            "local key slices", self.base.cohort("train", data), [], select
        )
        blocks = []
        for k, is_key in enumerate(masks):
            rows = train[k].weigh_key_slices(is_key)
            blocks.append(LocalData(rows, validation[k], is_key, rows.compute_statistics(is_key)))
        return blocks

    def _read_sent_rows(
        self, vector: Vector, round: int, data: CurrentData, is_sent: RowMask
    ) -> list[tuple[SiteRows, RowMask]]:
        blocks = self.read_rows(vector, "train", round, data, is_sent)
        release = partial(self._release_key_slices, blocks, data, is_sent)
        masks = self._get_or_compute(
            "key slices", self.base.cohort("train", data), [is_sent], release
        )
        return [
            (rows.weigh_key_slices(is_key), is_key)
            for rows, is_key in zip(blocks, masks, strict=True)
        ]

    def _release_key_slices(
        self, blocks: Sequence[SiteRows], data: CurrentData, is_sent: RowMask
    ) -> list[RowMask]:
        """Select the most suspicious slices of each study for the statistics that are shared.

        The selection is among the shared images, as far as the privacy ledger allows.
        """
        images = self.base.cohort("train", data)
        masks = self._mask_key_slices(blocks, data)
        if not (images.bags and is_sent.any()):
            return masks
        has_labels = self.policy.kind == "labels"
        proposed = is_sent.copy()
        proposed[is_sent] = _unite_key_slices(blocks, masks) if has_labels else masks[0]
        # With `min_patients`, the ledger replaces the proposal by a patient's first selection.
        marked = replace(images, bags=replace(images.bags, is_key=proposed))
        min_patients = self.policy.min_patients
        is_key = self.ledger.select_images_for_noiseless_sharing(marked, is_sent, min_patients)[
            is_sent
        ]
        if not has_labels:
            return [is_key]
        if min_patients == 1:
            return masks
        return [
            np.where(rows.labels == 1, is_key, mask) if rows.bags else mask
            for rows, mask in zip(blocks, masks, strict=True)
        ]

    def _sum_rows(self, vector: Vector, round: int, data: CurrentData, mask: RowMask) -> Vector:
        blocks = self._read_sent_rows(vector, round, data, mask)
        return np.concatenate([rows.compute_statistics(is_key) for rows, is_key in blocks])

    def make_validation_rules(self, max_samples: Mapping[str, int], data: CurrentData) -> Checks:
        limits = {name: NEGATIVE_STUDY_WEIGHT * count for name, count in max_samples.items()}
        return replace(super().make_validation_rules(limits, data), has_study_means=False)


@dataclass(frozen=True)
class StudyLdaLearner(LdaLearner):
    """An LDA learner that is fitted to the mean slice embedding of each study.

    It scores with the pooling that is stored in its parameter vector.
    """

    def can_use_key_slices(self, data: CurrentData) -> bool:
        """Return whether labels cover whole studies, so that suspicious slices can be selected."""
        bags = self.base.cohort("train", data).bags or self.base.cohort("test", data).bags
        return bags is not None and bags.pooling.share < 1

    def make_key_slice_learner(
        self, selectors: Mapping[int, LinearHead] | None = None
    ) -> KeySliceLearner:
        """Create a learner for this twin that uses suspicious slices instead of study means."""
        return KeySliceLearner(
            self.base,
            self.policy,
            self.layout,
            is_normalised=self.is_normalised,
            ledger=self.ledger,
            selectors=selectors or {},
        )

    def _find_pooling(self, bags: Bags, vector: Vector, data: CurrentData, round: int) -> Pooling:
        choices = self.policy.read_pooling_choices(vector, self.record_format.blocks)
        pooling = bags.pooling.apply_choices(choices)
        images = self.base.cohort("train", data)
        if not (any(choices) and images.bags):
            return pooling
        model = self.extract_model(vector, data)

        def measure_offsets(train: Bags) -> tuple[float, ...]:
            if self.policy.kind == "classes":
                logits = self.base.compute_image_logits(model, images, round).double().numpy()
                return measure_logit_offsets(logits, images.labels, train)
            *_, weight, bias = self.base.layout.unflatten(model).values()
            blocks = self.read_images(vector, "train", round, data)
            outputs = blocks[0].apply_head((weight.astype(float), bias.astype(float)))
            return tuple(
                _measure_label_offset(rows, outputs[:, k]) if choices[k] else 0.0
                for k, rows in enumerate(blocks)
            )

        measure = partial(measure_offsets, images.bags)
        return replace(pooling, offsets=self._get_or_compute("offsets", images, [model], measure))

    def _choose_compared_learners(
        self, vector: Vector, round: int, data: CurrentData
    ) -> tuple[LdaLearner, LdaLearner]:
        if not self.can_use_key_slices(data):
            return self, self
        key_slices = self.make_key_slice_learner()
        shared = key_slices if any(self.policy.read_pooling_choices(vector)) else self
        return shared, self.choose_local_pooling_learner(vector, round, data)

    def choose_local_pooling_learner(
        self, vector: Vector, round: int, data: CurrentData
    ) -> LdaLearner:
        if not self.can_use_key_slices(data):
            return self
        key_slices = self.make_key_slice_learner()
        losses = [one.measure_local_losses(vector, round, data) for one in (self, key_slices)]
        choices = [
            compare_pooling_rules([mean], [key]).uses_key_slices
            for mean, key in zip(*losses, strict=True)
        ]
        return key_slices.apply_choices(choices) if any(choices) else self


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


def _measure_label_offset(rows: SiteRows, logits: Floats) -> float:
    """Measure the logit offset that is used to pool one label's slices into a study score.

    This is `measure_logit_offsets` for one label, given its logits [slices].
    """
    assert rows.bags is not None
    both_classes = np.column_stack((np.zeros(len(logits)), logits))
    offsets = measure_logit_offsets(both_classes, rows.labels, rows.bags)
    return offsets[1] if offsets else 0.0
