"""The learners of a closed-form head that chooses how to pool the slices of a study.

`StudyLdaLearner` is the twin's learner and fits the first candidate, the mean over each study.
`KeySliceLearner` fits the second. The exchange compares them on held-out patients, and the last
value of the twin's parameter vector stores the choice together with the head.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import ClassVar

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Pooling
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.key_slices import (
    NEGATIVE_STUDY_WEIGHT,
    measure_logit_offsets,
    select_key_slices,
    with_offsets,
)
from p2pftl.learning.lda.pooling_choice import compare_pooling_rules
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.learning.lda.site_head import LocalData
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.lda.statistics_checks import Checks
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.policies.knowledge.lda_learner import LdaLearner


@dataclass(frozen=True)
class KeySliceLearner(LdaLearner):
    """Learner of the key slices of positive studies against all slices of negative studies.

    Attributes:
        selector: the head that selects the key slices, or None to fit one to the twin's studies
    """

    selector: LinearHead | None = field(default=None, kw_only=True)
    fits_key_slices: ClassVar[bool] = True

    def _mask_key_slices(self, rows: SiteRows, data: CurrentData) -> RowMask:
        if self.selector is None or not rows.bags:
            return rows.mask_local_rows(self.get_settings(data).penalty)
        is_key = select_key_slices(rows.apply_head(self.selector), rows.labels, rows.bags)
        return is_key & rows.mask_usable_rows()

    def read_local_data(self, vector: Vector, round: int, data: CurrentData) -> list[LocalData]:
        (train,) = self.read_rows(vector, "train", round, data)
        (validation,) = self.read_rows(vector, "validation", round, data)
        select = partial(self._mask_key_slices, train, data)
        is_key = self._get_or_compute(
            "local key slices", self.base.cohort("train", data), [], select
        )
        train = train.weigh_key_slices(is_key)
        return [LocalData(train, validation, is_key, train.compute_statistics(is_key))]

    def _read_sent_rows(
        self, vector: Vector, round: int, data: CurrentData, is_sent: RowMask
    ) -> list[tuple[SiteRows, RowMask]]:
        (rows,) = self.read_rows(vector, "train", round, data, is_sent)
        images = self.base.cohort("train", data)

        def release_key_slices() -> RowMask:
            if not images.bags:
                return is_sent
            proposed = is_sent.copy()
            proposed[is_sent] = self._mask_key_slices(rows, data)
            # With `min_patients`, the ledger replaces the proposal by a patient's first selection.
            marked = replace(images, bags=replace(images.bags, is_key=proposed))
            return self.mask_shareable_images(marked)

        is_key = self._get_or_compute("key slices", images, [is_sent], release_key_slices)[is_sent]
        return [(rows.weigh_key_slices(is_key), is_key)]

    def compute_own_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        ((rows, is_key),) = self._read_sent_rows(vector, round, data, self._mask_sent_images(data))
        return rows.compute_statistics(is_key)

    def make_validation_rules(self, max_samples: Mapping[str, int], data: CurrentData) -> Checks:
        limits = {name: NEGATIVE_STUDY_WEIGHT * count for name, count in max_samples.items()}
        return replace(super().make_validation_rules(limits, data), has_study_means=False)


@dataclass(frozen=True)
class StudyLdaLearner(LdaLearner):
    """Learner that fits study means, and scores studies by the rule that its vector stores."""

    def can_use_key_slices(self, data: CurrentData) -> bool:
        """Return whether the current labels belong to studies and have a negative class."""
        bags = self.base.cohort("train", data).bags or self.base.cohort("test", data).bags
        return bags is not None and bags.pooling.negative is not None

    def make_key_slice_learner(self, selector: LinearHead | None = None) -> KeySliceLearner:
        """Return the learner of the second candidate, for the same twin."""
        return KeySliceLearner(
            self.base,
            self.policy,
            self.layout,
            is_normalised=self.is_normalised,
            ledger=self.ledger,
            selector=selector,
        )

    def _find_pooling(self, bags: Bags, vector: Vector, data: CurrentData, round: int) -> Pooling:
        if not self.policy.uses_key_slices(vector):
            return super()._find_pooling(bags, vector, data, round)
        images = self.base.cohort("train", data)
        if not images.bags:
            return bags.pooling
        model = self.extract_model(vector, data)

        def add_offsets(train: Bags) -> Pooling:
            logits = self.base.compute_image_logits(model, images, round).double().numpy()
            return with_offsets(train, measure_logit_offsets(logits, images.labels, train)).pooling

        return self._get_or_compute("offsets", images, [model], partial(add_offsets, images.bags))

    def _choose_compared_learners(
        self, vector: Vector, round: int, data: CurrentData
    ) -> tuple[LdaLearner, LdaLearner]:
        if not self.can_use_key_slices(data):
            return self, self
        key_slices = self.make_key_slice_learner()
        shared = key_slices if self.policy.uses_key_slices(vector) else self
        # Alone, the site would choose the rule on its own patients.
        losses = [[one.measure_local_losses(vector, round, data)] for one in (self, key_slices)]
        local = key_slices if compare_pooling_rules(*losses).uses_key_slices else self
        return shared, local
