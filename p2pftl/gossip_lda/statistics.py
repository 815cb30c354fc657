"""Sum a site's embeddings into its record, without the images that the site may not share."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.features import SiteData
from p2pftl.gossip_lda.heads import LocalData
from p2pftl.gossip_lda.last_result import LastResult
from p2pftl.gossip_lda.record import FactorRecord, RecordFormat
from p2pftl.learning.lda.site_rows import UNKNOWN, SiteRows
from p2pftl.learning.privacy.ledger import ReleaseLedger, RowMask, SimulatedLedger


@dataclass(frozen=True)
class SharingLimits:
    """A site's conditions for including images in shared statistics.

    Attributes:
        min_patients: see `LdaHead`, also for `min_images_per_class`
        ledger: records which patients were included in earlier versions of the statistics
    """

    min_patients: int = 1
    min_images_per_class: int = 1
    ledger: ReleaseLedger = field(default_factory=SimulatedLedger)


@dataclass(frozen=True, eq=False)
class SiteStatistics:
    """The class statistics of one site's current images. A bag counts as its mean embedding."""

    site: SiteData
    record_format: RecordFormat
    limits: SharingLimits = field(default_factory=SharingLimits)
    _last_sum: LastResult[FactorRecord] = field(default_factory=LastResult, init=False)

    @property
    def uses_key_slices(self) -> tuple[bool, ...]:
        """Whether each block sums a study's most suspicious slices instead of their mean."""
        return (False,) * self.record_format.blocks

    @cached_property
    def record(self) -> FactorRecord:
        """The class statistics of the training images that may be shared."""
        return self.sum_images(self.mask_shareable_images(self.site.images))

    @cached_property
    def local_data(self) -> list[LocalData]:
        """The input of each block for fitting the site's own heads, including unshared images."""
        is_finite = np.asarray(np.isfinite(self.site.train[0].embeddings).all(1))
        train = self.pool_bags([rows.select_rows(is_finite) for rows in self.site.train])
        validation = self.pool_bags(self.site.validation)
        is_fitted = np.ones(len(train[0].labels), np.bool_)
        blocks = enumerate(self.sum_images(is_finite).blocks)
        return [LocalData(train[k], validation[k], is_fitted, block) for k, block in blocks]

    def sum_images(self, mask: RowMask) -> FactorRecord:
        """Compute the class statistics of the training images that `mask` [images] selects."""

        def sum_blocks() -> FactorRecord:
            return FactorRecord.from_rows(*self.select_rows(mask))

        return self._last_sum.get_or_compute(mask.tobytes(), sum_blocks)

    def select_rows(self, mask: RowMask) -> list[tuple[SiteRows, RowMask]]:
        """Return each block's rows of the selected training images, and which rows are summed."""
        blocks = self.pool_bags([rows.select_rows(mask) for rows in self.site.train])
        return [(rows, rows.labels != UNKNOWN) for rows in blocks]

    def pool_bags(self, blocks: Sequence[SiteRows]) -> list[SiteRows]:
        """Replace the slices of each bag by their mean, except in blocks that use key slices."""
        return [
            rows if keeps_slices else rows.average_bags()
            for rows, keeps_slices in zip(blocks, self.uses_key_slices, strict=True)
        ]

    def mask_shareable_images(self, images: Cohort, among: RowMask | bool = True) -> RowMask:
        """Return a mask of the images whose class statistics may be shared with other twins."""
        if not len(images):
            return np.zeros(0, np.bool_)
        limits = self.limits
        blocks = self.record_format.list_block_labels(images)
        is_allowed = among & (np.array(blocks) != UNKNOWN).any(0)
        is_case = np.isin(np.arange(len(images)), images.case_rows)
        # Withholding the images of one rare label can make another label rare.
        while True:
            is_counted = is_allowed & is_case
            is_rare = np.zeros(len(images), np.bool_)
            for labels in blocks:
                counts = np.bincount(labels - UNKNOWN, is_counted)[labels - UNKNOWN]
                is_rare |= (counts < limits.min_images_per_class) & (labels != UNKNOWN)
            if not (is_allowed & is_rare).any():
                break
            is_allowed &= ~is_rare
        return limits.ledger.select_images_for_noiseless_sharing(
            images, is_allowed, limits.min_patients
        )
