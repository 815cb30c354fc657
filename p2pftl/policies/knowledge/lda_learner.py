"""The learner of a closed-form head, which sums a twin's rows and fits heads to sums."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    get_class_counts,
    get_last_weight_shape,
    sum_log_losses,
)
from p2pftl.learning.lda.key_slices import (
    PASSES,
    fit_key_slice_head,
    measure_logit_offsets,
    select_key_slices,
    with_offsets,
)
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.record_format import RecordFormat
from p2pftl.learning.lda.ridge import LinearHead, Ridge, apply_temperature, replace_head
from p2pftl.learning.lda.site_head import (
    OWN,
    SHARED,
    LocalData,
    PeerRecord,
    SiteHead,
    fit_site_head,
)
from p2pftl.learning.lda.site_rows import UNKNOWN, SiteRows, compute_held_out_logits
from p2pftl.learning.lda.statistics_checks import Checks, has_valid_scatter
from p2pftl.learning.privacy.ledger import ReleaseLedger, RowMask, SimulatedLedger
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.policies.knowledge.lda_settings import LdaSettings

if TYPE_CHECKING:
    from torch import Tensor


T = TypeVar("T")


@dataclass(frozen=True)
class LdaLearner(ExtendedLearner[LdaSettings]):
    """Learner that computes class statistics and optionally trains the layers below the head.

    The parameter vector is [model | class statistics], and the statistics are merged over the
    twins. Evaluation uses the head fitted to the statistics. If labels belong to bags, the model's
    stored last layer selects the key slices that enter the twin's statistics.

    With `LdaSettings.stores_head`, the exchange writes the head in use into the last layer. That
    head can depend on the peer weights, so each round first restores the head that selects key
    slices.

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
    def record_format(self) -> RecordFormat:
        """The format of the twin's statistics."""
        return self.policy.get_record_format(self.base.layout)

    @property
    def epsilon(self) -> float | None:
        """The per-patient epsilon of sharing class statistics, or None if they get no noise."""
        return None

    # ------------------------------------------------------------------ the site's rows

    def read_rows(
        self, vector: Vector, split: str, round: int, data: CurrentData
    ) -> list[SiteRows]:
        """Return the rows of a split, which may be empty, for each block of the record.

        All statistics, peer weights and temperatures are computed from these rows.
        """
        images = self.base.cohort(split, data)
        embeddings = np.empty((0, get_last_weight_shape(self.base.layout)[1]))
        if len(images):
            embeddings = self.base.embed_images(self.split_vector(vector)[0], images, round)
        values = None
        if self.policy.kind == "values":
            targets = self.base.policy.get_targets(images, np.arange(len(images)))
            values = targets.double().numpy().reshape(-1, 1)
        bags = images.bags
        if bags and self.policy.kind == "labels":  # the first class of a block lacks the label
            bags = replace(bags, pooling=replace(bags.pooling, negative=0))
        classes = self.record_format.classes
        return [
            SiteRows(embeddings, labels, images.get_patients(), bags, classes, values)
            for labels in self.record_format.list_block_labels(images)
        ]

    def read_local_data(self, vector: Vector, round: int, data: CurrentData) -> list[LocalData]:
        """Return each block's rows and local statistics, including images that are not shared."""
        train = self.read_rows(vector, "train", round, data)
        validation = self.read_rows(vector, "validation", round, data)
        is_fitted = self._mask_fitted_rows(vector, round, data, train[0])
        blocks = self.record_format.split_record(
            self._sum_frozen_rows(vector, round, data, is_fitted)
        )
        return [
            LocalData(train[k], validation[k], is_fitted, block) for k, block in enumerate(blocks)
        ]

    def _mask_fitted_rows(
        self, vector: Vector, round: int, data: CurrentData, rows: SiteRows
    ) -> RowMask:
        """Return a mask of the training images to which the site head is fitted."""
        model = self.split_vector(vector)[0]
        images = self.mark_key_slices(model, self.base.cohort("train", data), round)
        return np.asarray(images.find_key_slices() & np.isfinite(rows.embeddings).all(1))

    def _sum_rows(self, vector: Vector, round: int, data: CurrentData, mask: RowMask) -> Vector:
        """Return the record of the training images in `mask`."""
        blocks = self.read_rows(vector, "train", round, data)
        return np.concatenate([rows.compute_statistics(mask) for rows in blocks])

    def _sum_frozen_rows(
        self, vector: Vector, round: int, data: CurrentData, mask: RowMask
    ) -> Vector:
        """Return `_sum_rows` of frozen features, cached while the images stay the same."""
        compute = partial(self._sum_rows, vector, round, data, mask)
        return self._get_or_compute("sums", self.base.cohort("train", data), [mask], compute)

    # ------------------------------------------------------------------ key slices

    def mark_key_slices(self, model: Vector, images: Cohort, round: int) -> Cohort:
        """Mark the slices that best show the label of their series or study, using `model`."""

        def flag_key_slices(bags: Bags) -> Cohort:
            logits = self.base.compute_image_logits(model, images, round).double().numpy()
            is_key = select_key_slices(logits, images.labels, bags)
            return replace(images, bags=replace(bags, is_key=is_key))

        bags = images.bags
        if not bags or bags.pooling.negative is None:
            return images
        return self._get_or_compute("keys", images, [model], partial(flag_key_slices, bags))

    def find_bags(self, vector: Vector, data: CurrentData, round: int) -> Bags | None:
        """Group the training slices that share a label, and fit logit offsets for such groups."""
        images = self.base.cohort("train", data)
        model = self.extract_model(vector)

        def measure(bags: Bags) -> Bags:
            logits = self.base.compute_image_logits(model, images, round).double().numpy()
            return with_offsets(bags, measure_logit_offsets(logits, images.labels, bags))

        bags = images.bags
        if not bags or bags.pooling.negative is None:
            return bags or None
        return self._get_or_compute("offsets", images, [model], partial(measure, bags))

    def install_key_slice_head(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return `vector` with the head that is used to pick each case's most telling slices.

        The shared head is used if it covers the negative class and all of the twin's classes.
        Otherwise a head is fitted to the local images.
        """
        images = self.base.cohort("train", data)
        merged = self.split_vector(vector)[1]
        bags = images.bags
        if not bags or bags.pooling.negative is None:
            return vector
        classes = self.record_format.classes

        def fit_local_head() -> LinearHead:
            (rows,) = self.read_rows(vector, "train", round, data)
            return fit_key_slice_head(
                rows.embeddings, rows.labels, bags, classes, self.policy.penalty
            )

        head = None
        needed = [bags.pooling.negative, *np.unique(images.labels)]
        if (get_class_counts(merged, classes)[needed] > 0).all():
            head = Ridge(merged, classes, self.policy.merged_penalty).fit_head()
        backbone = vector[: self.base.layout.spans[-2][0]]
        head = head or self._get_or_compute("key slice head", images, [backbone], fit_local_head)
        return replace_head(vector, head, self.base.layout)

    # ------------------------------------------------------------------ training and scoring

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        if self.policy.kind == "classes":
            return super().score(vector, split, data, round)
        return self.base.score(self.extract_model(vector), split, data, round)

    def _measure_training_loss(self, vector: Vector, round: int, data: CurrentData) -> float:
        """Return the task's loss of the head in use on the training images."""
        if self.policy.kind == "classes":
            return float(self.score(vector, "train", data, round)["loss"])
        from p2pftl.learning.tasks.image_network import compute_case_predictions  # imports torch

        task = self.base.policy
        images = self.base.cohort("train", data)
        if not len(images):
            return 0.0
        network = self.base.make_predictor(self.extract_model(vector), round)
        outputs = compute_case_predictions(network, images).float()
        return float(task.compute_loss(outputs, task.get_targets(images, images.case_rows)))

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return the logits and the true labels for a data split, using the fitted LDA head."""
        logits, labels = self.base.compute_logits(self.extract_model(vector), split, data, round)
        if (bags := self.find_bags(vector, data, round)) and bags.pooling.offsets:
            logits = logits - logits.new_tensor(bags.pooling.offsets)
        return logits, labels

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits for a batch of images, using the fitted LDA head."""
        return self.base.compute_outputs(self.extract_model(vector), images)

    def extract_model(self, vector: Vector) -> Vector:
        """Return the parameters of the model alone, with the head in use."""
        return self.policy.set_head(*self.split_vector(vector), self.base.layout)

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
        - Key slices are selected again, as in the first rounds on the same data. All twins then
          start afresh, so that earlier selections do not remain in the mean.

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
        # No optimiser runs, so its state stores the key slice selection and a checksum instead.
        earlier = optimizer_state or {}
        state = dict[str, Any]()
        chooses = False
        if bags := self.base.cohort("train", data).bags:
            passes = earlier.get("passes", 0) if earlier.get("version") == data.version else 0
            chooses = passes <= PASSES and bags.pooling.negative is not None
            head = slice(self.base.layout.spans[-2][0], self.base.layout.size)
            if chooses or "head" not in earlier:
                vector = self.install_key_slice_head(vector, round, data)
            elif bags.pooling.negative is not None:
                vector = np.concatenate(
                    (vector[: head.start], earlier["head"], vector[head.stop :])
                )
            state = {"passes": passes + 1, "version": data.version, "head": vector[head].copy()}
        own = self.compute_frozen_statistics(vector, round, data)
        state["statistics"] = zlib.crc32(own.data)
        has_changed = state["statistics"] != earlier.get("statistics")
        if not self.policy.stores_head and (has_changed or chooses or round < self.exact_rounds):
            vector = np.concatenate((self.split_vector(vector)[0], own))
        return LocalTrainingResult(vector, loss, 0, 0, 0.0, state)

    # ------------------------------------------------------------------ values that are sent

    def mask_shareable_images(self, images: Cohort, among: RowMask | None = None) -> RowMask:
        """Return a mask of the images whose class statistics may be shared with other twins."""
        among = np.ones(len(images), np.bool_) if among is None else among
        blocks = self.record_format.list_block_labels(images)
        is_allowed = among & (np.array(blocks) != UNKNOWN).any(0)
        # Withholding the images of one rare label can make another label rare.
        while True:
            is_counted = is_allowed & images.find_key_slices()
            is_rare = np.zeros(len(images), np.bool_)
            for labels in blocks:
                counts = np.bincount(labels - UNKNOWN, is_counted)[labels - UNKNOWN]
                is_rare |= (counts < self.policy.min_images_per_class) & (labels != UNKNOWN)
            if not (is_allowed & is_rare).any():
                break
            is_allowed &= ~is_rare
        return self.ledger.select_for_exact_release(images, is_allowed, self.policy.min_patients)

    def _mask_sent_images(self, vector: Vector, round: int, data: CurrentData) -> RowMask:
        images = self.base.cohort("train", data)
        if not len(images):
            return np.zeros(0, np.bool_)
        model = self.split_vector(vector)[0]
        return self.mask_shareable_images(self.mark_key_slices(model, images, round))

    def compute_own_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return the record of the training images that may be shared."""
        sum_rows = self._sum_frozen_rows if self._is_frozen(round) else self._sum_rows
        return sum_rows(vector, round, data, self._mask_sent_images(vector, round, data))

    def compute_frozen_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return `compute_own_statistics` of frozen features, cached between rounds."""
        images = self.base.cohort("train", data)
        inputs = [self.split_vector(vector)[0]] if images.bags else []
        compute = partial(self.compute_own_statistics, vector, round, data)
        return self._get_or_compute("statistics", images, inputs, compute)

    def measure_losses(
        self, vector: Vector, round: int, data: CurrentData, total: Vector, weight: float
    ) -> Vector:
        """Return the shared head's leave-one-patient-out log losses on the shared patients.

        Args:
            total: statistics of all twins
            weight: factor on the twin's own statistics in `total`

        Returns:
            The result of `sum_log_losses` for each block. All are 0 in regression.
        """
        is_sent = self._mask_sent_images(vector, round, data)

        def measure_blocks() -> Vector:
            blocks = self.record_format.split_record(total)
            pairs = zip(self.read_rows(vector, "train", round, data), blocks, strict=True)
            losses = [self._measure_block_losses(*pair, is_sent, weight) for pair in pairs]
            return np.array(losses, np.float32)

        images = self.base.cohort("train", data)
        return self._get_or_compute("losses", images, [total, is_sent], measure_blocks)

    def _measure_block_losses(
        self, rows: SiteRows, total: Vector, is_sent: RowMask, weight: float
    ) -> Floats:
        ridge = Ridge(total, rows.classes, self.policy.penalty)
        if rows.values is not None or not ridge.solve():
            return np.zeros((rows.classes, 1 + len(INVERSE_TEMPERATURES)))
        # Score a bag on all its slices, unless the loss could then change for a single patient.
        mask = is_sent
        if rows.bags and self.policy.min_patients == 1:
            mask = np.isin(rows.bags.keys, rows.bags.keys[is_sent])
        mask = rows.mask_scored_rows(mask)
        rows = rows.select_rows(mask)
        logits = compute_held_out_logits(ridge, rows, is_sent[mask], weight)
        pooled = self._pool_held_out(rows, logits)
        return weight * sum_log_losses(pooled, rows.labels[rows.case_rows])

    def _pool_held_out(self, rows: SiteRows, logits: Floats) -> Floats:
        """Pool held-out slice logits into one row per labelled series or study."""
        bags = rows.bags
        pooled = rows.pool_with_offsets(logits)
        if not bags or self.policy.min_patients == 1 or bags.pooling.negative not in rows.labels:
            return pooled
        # Only the key slices of a positive bag were released, so their plain mean is used.
        offsets = measure_logit_offsets(logits, rows.labels, bags)
        means = replace(bags, pooling=Pooling(offsets=offsets)).pool(logits)
        return np.where(rows.labels[bags.first_rows, None] == bags.pooling.negative, pooled, means)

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

    def make_validation_rules(self, max_samples: Mapping[str, int]) -> Checks:
        """Build the validation rules for received statistics, given each twin's image limit."""
        policy = self.policy
        outputs = self.record_format.outputs
        return Checks(
            outputs, policy.shrink, policy.towards, self.is_normalised, max_samples, policy.kind
        )

    # ------------------------------------------------------------------ heads, one for each block

    def fit_shared_heads(
        self, vector: Vector, round: int, data: CurrentData
    ) -> list[LinearHead | None]:
        """Fit uncalibrated heads to the merged statistics in `vector`."""
        return self.record_format.fit_heads(
            self.split_vector(vector)[1], self.policy.merged_penalty
        )

    def fit_local_heads(
        self, vector: Vector, round: int, data: CurrentData
    ) -> list[LinearHead | None]:
        """Fit uncalibrated heads to the twin's training images alone."""
        penalty = self.policy.penalty
        mask = np.ones(len(self.base.cohort("train", data)), np.bool_)
        if self.policy.kind == "classes":
            mask = self.read_rows(vector, "train", round, data)[0].mask_local_rows(penalty)
        return self.record_format.fit_heads(
            self._sum_frozen_rows(vector, round, data, mask), penalty
        )

    def fit_site_heads(
        self, vector: Vector, round: int, data: CurrentData, peers: Mapping[str, PeerRecord]
    ) -> list[SiteHead]:
        """Weigh the peers and fit the twin's heads, unless records and images are unchanged.

        Args:
            vector: the model with the shared head, and the sum of all records
        """
        images = self.base.cohort("train", data)
        compute = partial(self._fit_site_heads, vector, round, data, peers)
        return self._get_or_compute("site heads", images, [vector, np.array([*peers])], compute)

    def _fit_site_heads(
        self, vector: Vector, round: int, data: CurrentData, peers: Mapping[str, PeerRecord]
    ) -> list[SiteHead]:
        record_format = self.record_format
        totals = record_format.split_record(self.split_vector(vector)[1])
        heads = []
        for k, local in enumerate(self.read_local_data(vector, round, data)):
            blocks = {name: peer.select_block(record_format, k) for name, peer in peers.items()}
            blocks = {name: block for name, block in blocks.items() if block.statistics.any()}
            shared = Ridge(totals[k], record_format.classes, self.policy.penalty)
            heads.append(fit_site_head(local, shared, blocks))
        return heads

    def subtract_own_release(
        self, vector: Vector, round: int, data: CurrentData, released: RowMask
    ) -> PeerRecord:
        """Return the sum in `vector` as one peer, if possible without the twin's own images.

        That is impossible if the released patients' key slices, images or labels have changed.
        """
        total = self.split_vector(vector)[1]
        bags = self.base.cohort("train", data).bags
        if not released.any():
            return PeerRecord(total)
        if not bags or bags.pooling.negative is None:
            rest = total - self._sum_frozen_rows(vector, round, data, released)
            classes = self.record_format.classes
            blocks = self.record_format.split_record(rest)
            filled = (block for block in blocks if get_class_counts(block, classes).any())
            if all(has_valid_scatter(block, classes) for block in filled):
                return PeerRecord(rest)
        return PeerRecord(total, includes_site=True)

    def install_heads(
        self, vector: Vector, heads: Sequence[LinearHead | None], temperatures: Sequence[float]
    ) -> Vector:
        """Return `vector` with the calibrated heads of all blocks as the model's last layer."""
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
        """Return the logits [cases, classes] of the shared head and of the local head.

        The result is empty if there is no shared head, or if the features are not frozen.
        """
        if not all(map(self._is_frozen, {0, round})):
            return {}
        (shared,) = self.fit_shared_heads(vector, round, data)
        if shared is None:
            return {}
        heads = {SHARED: shared, OWN: self.fit_local_heads(vector, round, data)[0]}
        (rows,) = self.read_rows(vector, split, round, data)
        return {name: rows.pool_cases(rows.apply_head(head)) for name, head in heads.items()}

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
