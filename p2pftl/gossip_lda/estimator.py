"""One site's arithmetic on exact records: check them, add them up, and fit heads to them.

The estimator needs no twin, no network and no torch. `private.estimator` is the other estimator.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.checks import (
    FIXED_POINT_ROUNDING,
    Checks,
    StatisticsCheckResult,
    SuspectRule,
    has_valid_scatter,
    validate_and_detect_poisoning,
)
from p2pftl.gossip_lda.heads import (
    Heads,
    PeersByBlock,
    PeerStatistics,
    SiteHead,
    fit_heads,
    fit_site_head,
    measure_held_out_losses,
)
from p2pftl.gossip_lda.last_result import LastResult
from p2pftl.gossip_lda.record import FactorRecord, Record, add_blocks, add_records
from p2pftl.gossip_lda.statistics import SiteStatistics
from p2pftl.learning.lda.key_slices import NEGATIVE_STUDY_WEIGHT
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.privacy.ledger import RowMask


@dataclass(frozen=True)
class PooledRecords:
    """The records that a site has accepted.

    Attributes:
        verdict: the result of checking all records
        total: the weighted sum of the accepted records
        peers: the accepted records of the other sites
    """

    verdict: StatisticsCheckResult
    total: Record
    peers: PeersByBlock


@dataclass(frozen=True, eq=False)
class Estimator:
    """Fits one site's heads, one for each block, to class statistics without noise.

    Attributes:
        name: the name of the site's twin
        is_normalised: whether the network scales each embedding to a mean square of 1
        has_studies: whether a label belongs to several images
    """

    name: str
    statistics: SiteStatistics
    penalty: Penalty
    is_normalised: bool = False
    has_studies: bool = False
    _losses: LastResult[Vector] = field(default_factory=LastResult, init=False)
    _site_heads: LastResult[list[SiteHead]] = field(default_factory=LastResult, init=False)

    @property
    def epsilon(self) -> float | None:
        """The differential privacy epsilon per patient of a release, or None without noise."""
        return None

    def prepare(self) -> None:
        """Do the slow part of sharing in advance, so that peers need not wait for it."""
        _ = self.statistics.record

    # ------------------------------------------------------------------ records

    def pool_records(
        self,
        records: Mapping[str, FactorRecord],
        max_images: Mapping[str, int],
        suspects: SuspectRule | None,
        owners: Mapping[str, str],
    ) -> PooledRecords:
        """Check all sites' records, and add up those that are accepted.

        Args:
            max_images: maximum image count by site. Sites that are not listed have no limit.
            suspects: see `validate_and_detect_poisoning`
            owners: see `Checks`
        """
        uses_key_slices = any(self.statistics.uses_key_slices)
        if uses_key_slices:
            max_images = {name: NEGATIVE_STUDY_WEIGHT * count for name, count in max_images.items()}
        has_study_means = self.has_studies and not uses_key_slices
        checks = Checks(
            self.penalty.shrink,
            self.is_normalised,
            max_images,
            has_study_means,
            uses_key_slices,
            self.statistics.record_format.rescan,
            owners,
        )
        return self.sum_accepted_records(
            records, validate_and_detect_poisoning(records, checks, suspects)
        )

    def sum_accepted_records(
        self, records: Mapping[str, Record], verdict: StatisticsCheckResult
    ) -> PooledRecords:
        """Add up the records that `verdict` accepts, in the order of the sites' names."""
        record_format = self.statistics.record_format
        weights = dict(verdict.weights)
        # A suspect keeps its own statistics: it may be honest and have an unusual scanner.
        if self.name in verdict.suspects:
            weights.setdefault(self.name, [1.0] * record_format.blocks)
        names = sorted(weights)
        if names:
            total = add_blocks([records[name] for name in names], [weights[name] for name in names])
        else:
            total = record_format.make_empty_record()
        others = {name: records[name].blocks for name in names if name != self.name}
        peers = [
            {name: PeerStatistics(blocks[k], weights[name][k]) for name, blocks in others.items()}
            for k in range(record_format.blocks)
        ]
        return PooledRecords(verdict, total, peers)

    # ------------------------------------------------------------------ batches of patients

    def select_images_to_release(self, images: Cohort, unreleased: RowMask) -> RowMask:
        """Return a mask of the training images whose statistics the twin will share next."""
        return self.statistics.mask_shareable_images(images, unreleased)

    def compute_batch(self, rows: RowMask, round: int, noise_share: float) -> Floats:
        """Compute the class statistics of the selected training images, as values that add up.

        Args:
            noise_share: fraction of the privacy noise's variance that this twin adds, if any
        """
        return self.statistics.sum_images(rows).values.astype(np.float64)

    def explain_invalid_sum(self, total: Record, noise_shares: Iterable[float]) -> str:
        """Return why a sum of batches cannot come from real patients, or "" if it can.

        Args:
            noise_shares: the possible sums of the members' `noise_share`
        """
        if all(has_valid_scatter(block, FIXED_POINT_ROUNDING) for block in total.blocks):
            return ""
        return "a count or the variance of a feature is negative"

    def subtract_own_statistics(self, total: Record, released: RowMask) -> PeerStatistics:
        """Subtract this twin's released images from a sum of batches.

        The result describes all other twins as one peer. Subtracting is impossible if the released
        patients' images or labels have changed. The result then still includes this twin.
        """
        if not released.any():
            return PeerStatistics(total)
        rest = add_records([total, self.statistics.sum_images(released)], [1.0, -1.0])
        if all(has_valid_scatter(block) for block in rest.blocks if block.counts.any()):
            return PeerStatistics(rest)
        return PeerStatistics(total, includes_site=True)

    # ------------------------------------------------------------------ held-out losses

    def measure_losses(self, total: Record, weights: Sequence[float]) -> Vector:
        """Compute the shared head's leave-one-patient-out log losses on this twin's patients.

        Only the patients whose statistics are shared are scored.

        Args:
            weights: factor on each block of the twin's own statistics in `total`

        Returns:
            The result of `measure_held_out_losses` for each block.
        """
        is_sent = self.statistics.mask_shareable_images(self.statistics.site.images)

        def measure_blocks() -> Vector:
            parts = zip(total.blocks, self.statistics.select_rows(is_sent), weights, strict=True)
            losses = [
                measure_held_out_losses(block, self.penalty, *sent, weight)
                for block, sent, weight in parts
            ]
            return np.array(losses, np.float32)

        return self._losses.get_or_compute((total.digest, is_sent.tobytes()), measure_blocks)

    def measure_local_losses(self) -> Vector:
        """Compute the leave-one-patient-out log losses of the local heads. They are never sent."""
        losses = [
            measure_held_out_losses(local.record, self.penalty, local.train, local.is_fitted)
            for local in self.statistics.local_data
        ]
        return np.array(losses, np.float32)

    # ------------------------------------------------------------------ heads

    def fit_shared_heads(self, total: Record) -> Heads:
        """Fit uncalibrated heads to the statistics of all twins."""
        return fit_heads(total, self.penalty)

    def fit_public_head(self, total: Record) -> LinearHead | None:
        """Fit a head that may be published. Statistics without noise allow none."""
        return None

    def fit_local_heads(self) -> Heads:
        """Fit uncalibrated heads to the twin's training images alone."""
        blocks = [local.record for local in self.statistics.local_data]
        return [block.make_ridge(self.penalty).fit_head() for block in blocks]

    def fit_site_heads(self, total: Record, peers: PeersByBlock) -> Sequence[SiteHead]:
        """Fit the twin's personalised heads, weighting each peer by its usefulness."""
        compute = partial(self._fit_site_heads, total, peers)
        return self._site_heads.get_or_compute((total.digest, *peers[0]), compute)

    def _fit_site_heads(self, total: Record, peers: PeersByBlock) -> list[SiteHead]:
        heads = []
        for k, local in enumerate(self.statistics.local_data):
            filled = {name: peer for name, peer in peers[k].items() if not peer.record.is_empty}
            heads.append(fit_site_head(local, total.blocks[k], filled, self.penalty))
        return heads
