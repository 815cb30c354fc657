"""The learner of a closed-form head whose statistics are released with privacy noise."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.core.score_histogram import BINS, build_score_histogram
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.heads import ALL_PEERS, PeerStatistics, SiteHead
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.private import statistics as private
from p2pftl.gossip_lda.private.checks import explain_invalid_sum
from p2pftl.gossip_lda.private.heads import fit_private_site_head, standardise_head
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead, replace_head
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.learning.privacy.settings import RELEASED_TEST, Privacy


@dataclass(frozen=True)
class PrivateLdaLearner(LdaLearner):
    """LDA learner that releases class statistics with differential privacy.

    The parameter vector is [model | sum of all releases], so its shared part contains no exact
    statistics. The model's head adds the weighted shared head to the local head. No noise protects
    the local head, so the model stays at its site. See `private_statistics`.

    Attributes:
        projection: reduces the dimension of the embeddings. None if the learner is only used to
            describe a run.
    """

    projection: Projection | None = field(default=None, kw_only=True)

    @property
    def privacy(self) -> Privacy:
        assert self.policy.privacy is not None
        return self.policy.privacy

    @property
    def epsilon(self) -> float:
        return self.privacy.plan_release()[1]

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Compute the embeddings and the training loss, without changing the model.

        The embeddings are cached. The head changes only in a merge.
        """
        self.privacy.plan_release()  # import Opacus now, not while peers wait for a reply
        loss = float(self.score(vector, "train", data, round)["loss"])
        return LocalTrainingResult(vector, loss, 0, 0, 0.0)

    def select_images_to_release(self, images: Cohort, unreleased: RowMask) -> RowMask:
        # Members can see whether a batch is released. A minimum therefore applies only at a site
        # that allows exact counts to be disclosed.
        patients = len(np.unique(images.get_patients()[unreleased]))
        return unreleased & (patients >= self.policy.min_patients)

    def compute_batch(
        self, vector: Vector, round: int, data: CurrentData, rows: RowMask, noise_share: float
    ) -> Floats:
        clipped = self._sum_clipped(self.read_images(vector, "train", round, data)[0], rows)
        return self._add_noise(clipped, round, noise_share)

    def release_test_scores(
        self, total: Vector, round: int, data: CurrentData, rows: RowMask, noise_share: float
    ) -> Floats:
        """Build a differentially private histogram of the shared model's scores on test patients.

        The model is the public one, which depends only on `total`. The noise variance follows the
        counts in the result.

        Args:
            total: the sum of all releases of class statistics
            rows: the images of `RELEASED_TEST` to count
        """
        histogram = np.zeros((2, BINS))
        if rows.any():
            (images,) = self.read_images(
                self.build_public_model_vector(total), RELEASED_TEST, round, data
            )
            with np.errstate(all="ignore"):  # an attacker's backbone may overflow
                cases = images.select_rows(rows).average_bags()
                scores = np.diff(cases.apply_head(self.fit_public_head(total)))[:, 0]
            histogram = build_score_histogram(scores, cases.labels, cases.patients)
        return self._add_noise(histogram.ravel(), round, noise_share)

    def _add_noise(self, clipped: Floats, round: int, noise_share: float) -> Floats:
        privacy = self.privacy
        task = self.base
        is_seeded = privacy.randomness == "seed"
        generator = make_generator(task.seed, "release", task.name, round) if is_seeded else None
        noise = privacy.plan_release()[0] * math.sqrt(noise_share)
        return private.make_release(clipped, noise, generator)

    def list_noise_variances(self, noise_shares: Iterable[float]) -> list[float]:
        """Compute the privacy noise variances that an aggregated sum may legitimately have.

        `noise_shares` gives them as multiples of one release's noise variance.
        """
        return [share * self.privacy.plan_release()[0] ** 2 for share in noise_shares]

    def explain_invalid_sum(self, total: Vector, noise_shares: Iterable[float]) -> str:
        assert self.projection is not None
        variances = self.list_noise_variances(noise_shares)
        classes = self.record_format.classes
        axes = self.projection.matrix.shape[1]
        return explain_invalid_sum(total.astype(np.float64), classes, axes, variances)

    def _sum_clipped(self, images: SiteRows, mask: RowMask) -> Floats:
        assert self.projection is not None
        rows = images.select_rows(mask)
        owners = np.arange(len(rows.labels))
        if self.privacy.unit != "image":  # one image could turn a mean by more than the bound
            rows = rows.average_bags()
            owners = rows.patients
        units = private.project_to_sphere(rows.embeddings, self.projection)
        return private.sum_clipped_statistics(units, rows.labels, owners, rows.classes)

    def fit_shared_heads(
        self, vector: Vector, round: int, data: CurrentData
    ) -> list[LinearHead | None]:
        (train,) = self.read_rows(vector, "train", round, data)
        fitted = train.select_rows(train.mask_usable_rows())
        return [self._fit_noisy_head(self.split_vector(vector)[1], fitted)]

    def _fit_noisy_head(self, total: Vector, rows: SiteRows) -> LinearHead | None:
        """Fit a linear head to differentially private statistics, and rescale it on local data.

        The result is None if the statistics are empty or the head is not finite.
        """
        assert self.projection is not None
        if not total.any():
            return None
        axes = self.projection.matrix.shape[1]
        with np.errstate(all="ignore"):
            head = private.fit_shared_head(total.astype(np.float64), rows.classes, axes)
            head = private.unproject_head(head, self.projection, rows.embeddings)
            head = standardise_head(head, rows)
        return head if np.isfinite(head[0]).all() else None

    def fit_public_head(self, total: Vector) -> LinearHead:
        """Fit a publishable linear head from differentially private statistics alone.

        The twin's images are not read.
        """
        assert self.projection is not None
        classes = self.record_format.classes
        return private.fit_public_head(total.astype(np.float64), classes, self.projection)

    def build_public_model_vector(self, total: Vector) -> Vector:
        """Build the parameters of a model that depends only on differentially private statistics.

        These are the initial parameters, with a head that is fitted to the noisy `total`.
        """
        initial = np.concatenate((self.base.initial_parameters(), total))
        return replace_head(initial, self.fit_public_head(total), self.base.layout)

    def subtract_own_statistics(
        self, vector: Vector, round: int, data: CurrentData, released: RowMask
    ) -> PeerStatistics:
        (train,) = self.read_images(vector, "train", round, data)
        own = np.append(self._sum_clipped(train, released), 0.0)  # the noise stays
        return PeerStatistics((self.split_vector(vector)[1] - own).astype(np.float32))

    def _fit_site_heads(
        self, vector: Vector, round: int, data: CurrentData, peers: Mapping[str, PeerStatistics]
    ) -> list[SiteHead]:
        with np.errstate(all="ignore"):  # an attacker's backbone may overflow
            (local,) = self.read_local_data(vector, round, data)
        fitted = local.train.select_rows(local.is_fitted)
        others = peers[ALL_PEERS].statistics
        shared = self._fit_noisy_head(self.split_vector(vector)[1], fitted)
        peer = self._fit_noisy_head(others, fitted)
        if shared is None or peer is None:
            return [SiteHead(self.fit_local_heads(vector, round, data)[0], {ALL_PEERS: 0.0})]
        return [fit_private_site_head(local, self.get_settings(data).penalty, shared, peer)]
