"""The estimator for class statistics that are released with privacy noise."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from p2pftl.core.score_histogram import BINS
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.checks import StatisticsCheckResult
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.heads import ALL_PEERS, Heads, PeersByBlock, PeerStatistics, SiteHead
from p2pftl.gossip_lda.private import statistics as private
from p2pftl.gossip_lda.private.checks import explain_invalid_sum
from p2pftl.gossip_lda.private.contributions import sum_patient_histograms, sum_patient_statistics
from p2pftl.gossip_lda.private.heads import fit_private_site_head, standardise_head
from p2pftl.gossip_lda.record import DenseRecord, Record
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.learning.lda.site_rows import Labels, SiteRows
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.twin.transport.value_checks import MAX_VALUE


@dataclass(frozen=True, eq=False, kw_only=True)
class PrivateEstimator(Estimator):
    """Releases a site's class statistics with differential privacy, and fits heads to noisy sums.

    The site head is fitted to the site's patients, with the shared head as its prior. No noise
    protects these patients, so the model stays at its site.

    Attributes:
        planned_projection: None in a preview, which releases nothing
        seed: the run's seed, which gives the noise only with `privacy.randomness: seed`
    """

    privacy: Privacy
    planned_projection: Projection | None
    seed: int

    @property
    def projection(self) -> Projection:
        """The public projection that reduces the dimension of the embeddings."""
        assert self.planned_projection is not None
        return self.planned_projection

    @property
    def epsilon(self) -> float:
        return self.privacy.plan_release()[1]

    def prepare(self) -> None:
        self.privacy.plan_release()  # imports Opacus

    def select_images_to_release(self, images: Cohort, unreleased: RowMask) -> RowMask:
        # Members can see whether a batch is released. A minimum therefore applies only at a site
        # that allows exact counts to be disclosed.
        patients = len(np.unique(images.get_patients()[unreleased]))
        return unreleased & (patients >= self.statistics.limits.min_patients)

    def compute_batch(self, rows: RowMask, round: int, noise_share: float) -> Floats:
        patients = self.statistics.site.train[0].patients[rows]
        return self._add_noise(self._sum_clipped(rows), patients, round, noise_share)

    def release_test_scores(
        self, total: Record, images: SiteRows | None, round: int, noise_share: float
    ) -> Floats:
        """Build a differentially private histogram of the shared model's scores on test patients.

        The model is the public one, which depends only on `total`. The noise variance follows the
        counts in the result.

        Args:
            total: the sum of all releases of class statistics
            images: the test images to count, or None to release only noise
        """
        histogram = np.zeros((2, BINS))
        patients = np.zeros(0, np.int64)
        if images is not None:
            patients = images.patients
            with np.errstate(all="ignore"):  # an attacker's backbone may overflow
                histogram = sum_patient_histograms(images, self.fit_public_head(total))
        return self._add_noise(histogram.ravel(), patients, round, noise_share)

    def _add_noise(self, clipped: Floats, patients: Labels, round: int, share: float) -> Floats:
        noise = self.privacy.plan_release()[0] * math.sqrt(share)
        release = partial(private.make_release, clipped, noise)
        if self.privacy.randomness == "seed":
            return release(make_generator(self.seed, "release", self.name, round))
        plan = tuple(np.unique(patients).tolist()), len(clipped), noise
        return self.statistics.limits.ledger.draw_release(plan, partial(release, None))

    def list_noise_variances(self, noise_shares: Iterable[float]) -> list[float]:
        """Compute the privacy noise variances that an aggregated sum may legitimately have.

        `noise_shares` gives them as multiples of one release's noise variance.
        """
        return [share * self.privacy.plan_release()[0] ** 2 for share in noise_shares]

    def check_releases(
        self, records: Mapping[str, Record], max_batches: int
    ) -> StatisticsCheckResult:
        """Refuse each twin's sum of releases if no patients and noise could have produced it."""
        problems = {
            name: self._explain_impossible_record(record, max_batches)
            for name, record in records.items()
        }
        sound = [name for name, problem in problems.items() if not problem]
        return StatisticsCheckResult(
            weights=dict.fromkeys(sound, (1.0,)),
            shares={name: 1 / len(sound) for name in sound},
            refused={name: problem for name, problem in sorted(problems.items()) if problem},
            suspects=(),
        )

    def _explain_impossible_record(self, record: Record, max_batches: int) -> str:
        if not np.abs(record.values).max() <= MAX_VALUE:
            return "its values are not finite"
        # Each batch in a record adds the whole noise once.
        noise = self.privacy.plan_release()[0]
        batches = np.clip(round(float(record.values[-1]) / noise**2), 1, max_batches)
        return self.explain_invalid_sum(record, [batches])

    def explain_invalid_sum(self, total: Record, noise_shares: Iterable[float]) -> str:
        variances = self.list_noise_variances(noise_shares)
        classes = self.statistics.record_format.classes
        axes = self.projection.matrix.shape[1]
        return explain_invalid_sum(total.values.astype(np.float64), classes, axes, variances)

    def _sum_clipped(self, mask: RowMask) -> Floats:
        rows = self.statistics.site.train[0].select_rows(mask)
        if self.privacy.unit == "image":  # no bags: one image could turn a mean beyond the bound
            rows = replace(rows, patients=np.arange(len(rows.labels)), bags=None)
        return sum_patient_statistics(rows, self.projection)

    def fit_shared_heads(self, total: Record) -> Heads:
        train = self.statistics.site.train[0].average_bags()
        return [self._fit_noisy_head(total, train.select_rows(train.mask_usable_rows()))]

    def _fit_noisy_head(self, total: Record, rows: SiteRows) -> LinearHead | None:
        """Fit a linear head to differentially private statistics, and rescale it on local data.

        The result is None if the statistics are empty or the head is not finite.
        """
        if total.is_empty:
            return None
        axes = self.projection.matrix.shape[1]
        with np.errstate(all="ignore"):
            head = private.fit_shared_head(total.values.astype(np.float64), rows.classes, axes)
            head = private.unproject_head(head, self.projection, rows.embeddings)
            head = standardise_head(head, rows)
        return head if np.isfinite(head[0]).all() else None

    def fit_public_head(self, total: Record) -> LinearHead:
        """Fit a publishable linear head from differentially private statistics alone.

        The twin's images are not read.
        """
        classes = self.statistics.record_format.classes
        return private.fit_public_head(total.values.astype(np.float64), classes, self.projection)

    def subtract_own_statistics(self, total: Record, released: RowMask) -> PeerStatistics:
        own = np.append(self._sum_clipped(released), 0.0)  # the noise stays
        return PeerStatistics(DenseRecord((total.values - own).astype(np.float32), total.classes))

    def _fit_site_heads(self, total: Record, peers: PeersByBlock) -> list[SiteHead]:
        with np.errstate(all="ignore"):  # an attacker's backbone may overflow
            (local,) = self.statistics.local_data
        fitted = local.train.select_rows(local.is_fitted)
        shared = self._fit_noisy_head(total, fitted)
        peer = self._fit_noisy_head(peers[0][ALL_PEERS].record, fitted)
        if shared is None or peer is None:
            return [SiteHead(self.fit_local_heads()[0], {ALL_PEERS: 0.0})]
        return [fit_private_site_head(local, self.penalty, shared, peer)]
