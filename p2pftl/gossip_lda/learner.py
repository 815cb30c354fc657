"""The learner of a closed-form head, which sums a twin's rows and fits heads to sums."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.checks import FIXED_POINT_ROUNDING, Checks, has_valid_scatter
from p2pftl.gossip_lda.heads import OWN, SHARED, LocalData, PeerStatistics, SiteHead, fit_site_head
from p2pftl.gossip_lda.record_format import StatisticsFormat
from p2pftl.gossip_lda.settings import LdaSettings
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    choose_temperature,
    get_class_counts,
    get_last_weight_shape,
    sum_log_losses,
)
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Ridge, apply_temperature, replace_head
from p2pftl.learning.lda.site_rows import UNKNOWN, SiteRows, compute_held_out_logits
from p2pftl.learning.privacy.ledger import ReleaseLedger, RowMask, SimulatedLedger
from p2pftl.learning.tasks.extended import ExtendedLearner

if TYPE_CHECKING:
    from torch import Tensor


T = TypeVar("T")


@dataclass(frozen=True)
class LdaLearner(ExtendedLearner[LdaSettings]):
    """A learner that fits a linear head in closed form from shared class statistics.

    It can also train the layers below the head.

    The parameter vector is [model | class statistics], and the statistics are merged over the
    twins. Evaluation uses the head fitted to the statistics. If labels belong to bags, each bag
    enters the statistics as one row, its mean embedding. With `LdaSettings.stores_head`, the
    exchange writes the head in use into the last layer.

    Attributes:
        is_normalised: whether the network scales each embedding to a mean square of 1
        exact_rounds: see `TwinSetup`
        ledger: records which patients were included in earlier versions of the statistics
    """

    is_normalised: bool = field(default=False, kw_only=True)
    exact_rounds: int = field(default=0, kw_only=True)
    ledger: ReleaseLedger = field(default_factory=SimulatedLedger, kw_only=True)
    _known: dict[str, tuple[Cohort, object, Any]] = field(default_factory=dict, init=False)

    @property
    def fits_key_slices(self) -> tuple[bool, ...]:
        """Whether each head is fitted to a study's most suspicious slices instead of their mean."""
        return (False,) * self.record_format.blocks

    @property
    def record_format(self) -> StatisticsFormat:
        """The layout of the vector of class statistics that this twin shares."""
        return self.policy.get_statistics_format(self.base.layout)

    @property
    def epsilon(self) -> float | None:
        """The differential privacy epsilon per patient of sharing the class statistics.

        It is None if the statistics get no noise.
        """
        return None

    def get_settings(self, data: CurrentData) -> LdaSettings:
        """Return the LDA settings, adapted to whether the current labels cover whole studies."""
        has_bags = bool(self.base.cohort("train", data).bags)
        return replace(self.policy, has_studies=True) if has_bags else self.policy

    def split_vector(self, vector: Vector) -> tuple[Vector, Vector]:
        """Split a parameter vector into the model's parameters and the class statistics.

        The choice of pooling at its end is dropped.
        """
        if self.policy.compares_pooling:
            vector = vector[: -self.record_format.blocks]
        return super().split_vector(vector)

    def replace_statistics(self, vector: Vector, total: Vector) -> Vector:
        """Return a parameter vector with its class statistics replaced by the summed ones.

        The vector also gets this learner's choice of pooling.
        """
        choice = self.fits_key_slices if self.policy.compares_pooling else ()
        return np.concatenate((self.split_vector(vector)[0], total, choice), dtype=np.float32)

    # ------------------------------------------------------------------ the site's rows

    def read_rows(
        self, vector: Vector, split: str, round: int, data: CurrentData, mask: RowMask | None = None
    ) -> list[SiteRows]:
        """Return the embeddings and targets of a data split, as input for fitting linear heads.

        There is one item, possibly without rows, for each ridge problem.

        All statistics, peer weights and temperatures are computed from these rows.

        Args:
            mask: the images to use, [images]. The default is all images.
        """
        blocks = self.read_images(vector, split, round, data)
        selected = blocks if mask is None else (images.select_rows(mask) for images in blocks)
        return [
            images if keeps_slices else images.average_bags()
            for images, keeps_slices in zip(selected, self.fits_key_slices, strict=True)
        ]

    def read_images(
        self, vector: Vector, split: str, round: int, data: CurrentData
    ) -> list[SiteRows]:
        """Compute the embedding of every image in a data split, and pair it with its target.

        There is one item for each ridge problem.
        """
        images = self.base.cohort(split, data)
        embeddings = np.empty((0, get_last_weight_shape(self.base.layout)[1]))
        if len(images):
            embeddings = self.base.embed_images(self.split_vector(vector)[0], images, round)
        values = None
        if self.policy.kind == "values":
            targets = self.base.policy.get_targets(images, np.arange(len(images)))
            values = targets.double().numpy().reshape(-1, 1)
        classes = self.record_format.classes
        bags = images.bags
        if bags and self.policy.kind == "labels":  # in each block, class 0 lacks the label
            bags = replace(bags, pooling=replace(bags.pooling, negative=0))
        return [
            SiteRows(embeddings, labels, images.get_patients(), bags, classes, values)
            for labels in self.record_format.list_block_labels(images)
        ]

    def read_local_data(self, vector: Vector, round: int, data: CurrentData) -> list[LocalData]:
        """Collect a twin's embeddings and class statistics for fitting a head of its own.

        There is one item for each ridge problem. Unshared images are included.
        """
        images = self.read_images(vector, "train", round, data)
        is_finite = np.asarray(np.isfinite(images[0].embeddings).all(1))
        train = [block.select_rows(is_finite).average_bags() for block in images]
        validation = self.read_rows(vector, "validation", round, data)
        blocks = self.record_format.split_statistics_into_blocks(
            self._sum_frozen_rows(vector, round, data, is_finite)
        )
        is_fitted = np.ones(len(train[0].labels), np.bool_)
        return [
            LocalData(train[k], validation[k], is_fitted, block) for k, block in enumerate(blocks)
        ]

    def _sum_rows(self, vector: Vector, round: int, data: CurrentData, mask: RowMask) -> Vector:
        """Compute the class statistics of the selected training images."""
        images = self.read_images(vector, "train", round, data)
        blocks = (block.select_rows(mask).average_bags() for block in images)
        return np.concatenate([rows.compute_statistics(rows.labels != UNKNOWN) for rows in blocks])

    def _sum_frozen_rows(
        self, vector: Vector, round: int, data: CurrentData, mask: RowMask
    ) -> Vector:
        """Compute the class statistics of selected images under a frozen backbone, with caching.

        The result is reused while the images stay the same.
        """
        compute = partial(self._sum_rows, vector, round, data, mask)
        return self._get_or_compute("sums", self.base.cohort("train", data), [mask], compute)

    # ------------------------------------------------------------------ training and scoring

    def find_bags(self, vector: Vector, split: str, data: CurrentData, round: int) -> Bags | None:
        """Return how a data split's slices are grouped into studies and pooled for prediction.

        The pooling is that of the head in `vector`. The result is None if the split has no bags.
        """
        bags = self.base.cohort(split, data).bags
        return (
            replace(bags, pooling=self._find_pooling(bags, vector, data, round)) if bags else None
        )

    def _find_pooling(self, bags: Bags, vector: Vector, data: CurrentData, round: int) -> Pooling:
        return Pooling()

    def apply_chosen_pooling(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> CurrentData:
        """Set up a data split to pool its slices in the way that the current head was fitted for.

        Returns:
            A version of `data` that is ready for scoring.
        """
        if not (bags := self.find_bags(vector, split, data, round)):
            return data
        cohort = replace(self.base.cohort(split, data), bags=bags)
        return replace(data, cohorts={**data.cohorts, split: cohort})

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        if self.policy.kind == "classes":
            return super().score(vector, split, data, round)
        data = self.apply_chosen_pooling(vector, split, data, round)
        return self.base.score(self.extract_model(vector, data), split, data, round)

    def _measure_training_loss(self, vector: Vector, round: int, data: CurrentData) -> float:
        """Compute the current model's loss on the twin's training images."""
        if self.policy.kind == "classes":
            return float(self.score(vector, "train", data, round)["loss"])
        from p2pftl.learning.tasks.image_network import compute_case_predictions  # imports torch

        task = self.base.policy
        images = self.base.cohort("train", self.apply_chosen_pooling(vector, "train", data, round))
        if not len(images):
            return 0.0
        network = self.base.make_predictor(self.extract_model(vector, data), round)
        outputs = compute_case_predictions(network, images).float()
        return float(task.compute_loss(outputs, task.get_targets(images, images.case_rows)))

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return the logits and the true labels for a data split, using the fitted LDA head."""
        model = self.extract_model(vector, data)
        bags = self.find_bags(vector, split, data, round)
        if not bags:
            return self.base.compute_logits(model, split, data, round)
        images = self.base.cohort(split, data)
        logits = self.base.compute_image_logits(model, images, round).double()
        return logits.new_tensor(bags.pool(logits.numpy())), images.labels[bags.first_rows]

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Compute the logits for a batch of images with the fitted LDA head.

        The head is fitted with the planned settings.
        """
        return self.base.compute_outputs(self.extract_model(vector, CurrentData()), images)

    def extract_model(self, vector: Vector, data: CurrentData) -> Vector:
        """Extract the model's parameters, with the fitted head, from the twin's full vector.

        The statistics are left out.
        """
        return self.get_settings(data).set_head(*self.split_vector(vector), self.base.layout)

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Compute the local class statistics, after training any layers that are not frozen.

        With frozen features, the local statistics replace the merged statistics only in the cases
        below. Otherwise gossip keeps averaging the merged statistics until all twins agree.

        - The local statistics have changed.
        - The round computes an exact mean. A twin that missed the first round would otherwise never
          be included.

        `teachers` are ignored.

        Raises:
            TrainingDiverged: E340
        """
        if not self._is_frozen(round):
            result = self.train_model_only(vector, round, data, optimizer_state)
            model = self.split_vector(result.vector)[0]
            own = self.compute_own_statistics(model, round, data)
            return replace(result, vector=np.concatenate((model, own)))
        loss = self._measure_training_loss(vector, round, data)  # of the last merged head
        # No optimiser runs, so its state stores a checksum instead.
        earlier = optimizer_state or {}
        own = self.compute_frozen_statistics(vector, round, data)
        state: dict[str, Any] = {"statistics": zlib.crc32(own.data)}
        has_changed = state["statistics"] != earlier.get("statistics")
        if not self.policy.stores_head and (has_changed or round < self.exact_rounds):
            learner = self.choose_local_pooling_learner(vector, round, data)
            vector = learner.replace_statistics(
                vector, learner.compute_frozen_statistics(vector, round, data)
            )
        return LocalTrainingResult(vector, loss, 0, 0, 0.0, state)

    def choose_local_pooling_learner(
        self, vector: Vector, round: int, data: CurrentData
    ) -> LdaLearner:
        """Choose the way of pooling a study's slices that works best on the twin's own patients.

        Returns:
            The learner that uses this pooling.
        """
        return self

    # ------------------------------------------------------------------ values that are sent

    def mask_shareable_images(self, images: Cohort, among: RowMask | None = None) -> RowMask:
        """Return a mask of the images whose class statistics may be shared with other twins."""
        among = np.ones(len(images), np.bool_) if among is None else among
        blocks = self.record_format.list_block_labels(images)
        is_allowed = among & (np.array(blocks) != UNKNOWN).any(0)
        is_case = np.isin(np.arange(len(images)), images.case_rows)
        # Withholding the images of one rare label can make another label rare.
        while True:
            is_counted = is_allowed & is_case
            is_rare = np.zeros(len(images), np.bool_)
            for labels in blocks:
                counts = np.bincount(labels - UNKNOWN, is_counted)[labels - UNKNOWN]
                is_rare |= (counts < self.policy.min_images_per_class) & (labels != UNKNOWN)
            if not (is_allowed & is_rare).any():
                break
            is_allowed &= ~is_rare
        return self.ledger.select_images_for_noiseless_sharing(
            images, is_allowed, self.policy.min_patients
        )

    def _mask_sent_images(self, data: CurrentData) -> RowMask:
        images = self.base.cohort("train", data)
        return self.mask_shareable_images(images) if len(images) else np.zeros(0, np.bool_)

    def _read_sent_rows(
        self, vector: Vector, round: int, data: CurrentData, is_sent: RowMask
    ) -> list[tuple[SiteRows, RowMask]]:
        """Return the embeddings and targets of the training images whose statistics are shared.

        Returns:
            For each ridge problem, the rows and a mask of those that are in the statistics.
        """
        blocks = self.read_rows(vector, "train", round, data, is_sent)
        return [(rows, rows.labels != UNKNOWN) for rows in blocks]

    def compute_own_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return the class statistics of the training images that may be shared."""
        sum_rows = self._sum_frozen_rows if self._is_frozen(round) else self._sum_rows
        return sum_rows(vector, round, data, self._mask_sent_images(data))

    def compute_frozen_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return the shareable class statistics of frozen features, cached between rounds."""
        images = self.base.cohort("train", data)
        compute = partial(self.compute_own_statistics, vector, round, data)
        return self._get_or_compute("statistics", images, [], compute)

    def measure_losses(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        total: Vector,
        weight: float,
        batch: RowMask | None = None,
    ) -> Vector:
        """Compute the shared head's leave-one-patient-out log losses on this twin's patients.

        Only the patients whose statistics are shared are scored.

        Args:
            total: statistics of all twins
            weight: factor on the twin's own statistics in `total`
            batch: the training images to score, if `total` does not hold all shareable ones

        Returns:
            The result of `sum_log_losses` for each block. All are 0 in regression.
        """
        is_sent = self._mask_sent_images(data) if batch is None else batch

        def measure_blocks() -> Vector:
            blocks = self.record_format.split_statistics_into_blocks(total)
            pairs = zip(self._read_sent_rows(vector, round, data, is_sent), blocks, strict=True)
            losses = [
                self._measure_block_losses(*sent, block, weight, data) for sent, block in pairs
            ]
            return np.array(losses, np.float32)

        images = self.base.cohort("train", data)
        return self._get_or_compute("losses", images, [total, is_sent], measure_blocks)

    def measure_local_losses(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Compute the leave-one-patient-out log losses of a head fitted to local data only.

        These losses are never sent.
        """
        losses = [
            self._measure_block_losses(local.train, local.is_fitted, local.statistics, 1.0, data)
            for local in self.read_local_data(vector, round, data)
        ]
        return np.array(losses, np.float32)

    def _measure_block_losses(
        self, rows: SiteRows, is_fitted: RowMask, total: Vector, weight: float, data: CurrentData
    ) -> Floats:
        ridge = Ridge(total, rows.classes, self.get_settings(data).penalty)
        if rows.values is not None or not ridge.solve():
            return np.zeros((rows.classes, 1 + len(INVERSE_TEMPERATURES)))
        mask = rows.mask_evaluation_rows()
        rows = rows.select_rows(mask)
        logits = compute_held_out_logits(ridge, rows, is_fitted[mask], weight)
        return weight * sum_log_losses(
            rows.pool_offset_corrected_logits(logits), rows.labels[rows.case_rows]
        )

    def select_images_to_release(self, images: Cohort, unreleased: RowMask) -> RowMask:
        """Return a mask of the training images whose statistics the twin will share next."""
        return self.mask_shareable_images(images, unreleased)

    def compute_batch(
        self, vector: Vector, round: int, data: CurrentData, rows: RowMask, noise_share: float
    ) -> Floats:
        """Compute the class statistics of the selected training images, for sharing.

        Args:
            noise_share: fraction of the privacy noise's variance that this twin adds, if any
        """
        return self._sum_rows(vector, round, data, rows).astype(np.float64)

    def explain_invalid_sum(self, total: Vector, noise_shares: Iterable[float]) -> str:
        """Check that the aggregated class statistics could come from real patients.

        Args:
            noise_shares: the possible sums of the members' `noise_share`

        Returns:
            The reason why they cannot, or "" if they can.
        """
        classes = self.record_format.classes
        blocks = self.record_format.split_statistics_into_blocks(total)
        if all(has_valid_scatter(block, classes, FIXED_POINT_ROUNDING) for block in blocks):
            return ""
        return "a count or the variance of a feature is negative"

    def make_validation_rules(self, max_samples: Mapping[str, int], data: CurrentData) -> Checks:
        """Build the plausibility checks for class statistics received from peers.

        `max_samples` is each twin's image limit.
        """
        policy = self.get_settings(data)
        outputs = self.record_format.outputs
        return Checks(
            outputs,
            policy.shrink,
            self.is_normalised,
            max_samples,
            policy.kind,
            policy.has_studies,
        )

    # ------------------------------------------------------------------ heads, one for each block

    def fit_shared_heads(
        self, vector: Vector, round: int, data: CurrentData
    ) -> list[LinearHead | None]:
        """Fit uncalibrated linear heads to the class statistics aggregated from all twins."""
        return self.record_format.fit_heads(
            self.split_vector(vector)[1], self.get_settings(data).merged_penalty
        )

    def fit_local_heads(
        self, vector: Vector, round: int, data: CurrentData
    ) -> list[LinearHead | None]:
        """Fit uncalibrated heads to the twin's training images alone."""
        blocks = self.read_local_data(vector, round, data)
        record = np.concatenate([block.statistics for block in blocks])
        return self.record_format.fit_heads(record, self.get_settings(data).penalty)

    def fit_site_heads(
        self, vector: Vector, round: int, data: CurrentData, peers: Mapping[str, PeerStatistics]
    ) -> list[SiteHead]:
        """Fit the twin's personalised linear heads, weighting each peer by its usefulness.

        The result is reused while the statistics and the images are unchanged.

        Args:
            vector: the model with the shared head, and the sum of all records
        """
        images = self.base.cohort("train", data)
        compute = partial(self._fit_site_heads, vector, round, data, peers)
        return self._get_or_compute("site heads", images, [vector, np.array([*peers])], compute)

    def _fit_site_heads(
        self, vector: Vector, round: int, data: CurrentData, peers: Mapping[str, PeerStatistics]
    ) -> list[SiteHead]:
        record_format = self.record_format
        totals = record_format.split_statistics_into_blocks(self.split_vector(vector)[1])
        heads = []
        for k, local in enumerate(self.read_local_data(vector, round, data)):
            blocks = {name: peer.select_block(record_format, k) for name, peer in peers.items()}
            blocks = {name: block for name, block in blocks.items() if block.statistics.any()}
            shared = Ridge(totals[k], record_format.classes, self.get_settings(data).penalty)
            heads.append(fit_site_head(local, shared, blocks))
        return heads

    def subtract_own_statistics(
        self, vector: Vector, round: int, data: CurrentData, released: RowMask
    ) -> PeerStatistics:
        """Subtract this twin's contribution from the aggregated class statistics.

        The result describes all other twins as one peer. Subtracting is impossible if the released
        patients' images or labels have changed. The result then still includes this twin.
        """
        total = self.split_vector(vector)[1]
        if not released.any():
            return PeerStatistics(total)
        rest = total - self._sum_frozen_rows(vector, round, data, released)
        classes = self.record_format.classes
        blocks = self.record_format.split_statistics_into_blocks(rest)
        filled = (block for block in blocks if get_class_counts(block, classes).any())
        if all(has_valid_scatter(block, classes) for block in filled):
            return PeerStatistics(rest)
        return PeerStatistics(total, includes_site=True)

    def write_heads_to_vector(
        self, vector: Vector, heads: Sequence[LinearHead | None], temperatures: Sequence[float]
    ) -> Vector:
        """Calibrate the fitted linear heads, and write them into the model's last layer.

        Returns:
            A version of `vector` with the heads of all blocks.
        """
        calibrated = [
            apply_temperature(head, temperature) if head else None
            for head, temperature in zip(heads, temperatures, strict=True)
        ]
        layout = self.base.layout
        if head := self.record_format.join_heads(calibrated):
            return replace_head(vector, head, layout)
        # An earlier head must not outlive the records that it was fitted to.
        return np.concatenate((self.base.initial_parameters(), vector[layout.size :]))

    def compare_heads(
        self, vector: Vector, split: str, round: int, data: CurrentData
    ) -> dict[str, Floats]:
        """Compute a data split's logits under the federated head and under a local-only head.

        Both have the shape [cases, classes].

        The shared head is uncalibrated, because the learner does not know its temperature. The
        result is empty if there is no shared head, or if the features are not frozen.
        """
        if not all(map(self._is_frozen, {0, round})):
            return {}
        shared, local = self._choose_compared_learners(vector, round, data)
        (shared_head,) = shared.fit_shared_heads(vector, round, data)
        if shared_head is None:
            return {}
        (local_head,) = local.fit_local_heads(vector, round, data)
        # With more than two classes, the temperature changes the order of a class's probabilities.
        if local_head and self.record_format.classes > 2:
            (losses,) = local.measure_local_losses(vector, round, data)
            local_head = apply_temperature(local_head, choose_temperature([losses]))
        (images,) = self.read_images(vector, split, round, data)
        logits = {}
        for name, learner, head in ((SHARED, shared, shared_head), (OWN, local, local_head)):
            rows = images if any(learner.fits_key_slices) else images.average_bags()
            logits[name] = rows.pool_outputs_per_case(rows.apply_head(head))
        return logits

    def _choose_compared_learners(
        self, vector: Vector, round: int, data: CurrentData
    ) -> tuple[LdaLearner, LdaLearner]:
        """Return the learners that fit the federated head and the local-only head."""
        return self, self

    def _is_frozen(self, round: int) -> bool:
        plan = self.policy.extend_plan(self.base.training_plan(round), self.layout, round)
        return plan.shared == self.layout.extra_names

    def _get_or_compute(
        self,
        name: str,
        images: Cohort,
        inputs: Sequence[npt.NDArray[Any]],
        compute: Callable[[], T],
    ) -> T:
        """Return the result cached as `name`, recomputing it if the images or inputs changed."""
        known = self._known.get(name)
        checksums = [zlib.crc32(array.tobytes()) for array in inputs]
        if not (known and known[0] is images and known[1] == checksums):
            known = self._known[name] = images, checksums, compute()
        return cast(T, known[2])
