"""Fit the classification head in closed form by linear discriminant analysis (LDA).

A head trained by SGD favours the classes that are frequent at its site, and averaging such heads
does not give the head of the pooled data. LDA needs only sums over images. Twins can add their sums
and obtain the head that they would get by pooling the images.

Terms:

- An *embedding* is the feature vector of an image at the input of the head.
- The *class statistics* are the image count and the sum of embeddings of each class, and the sum of
  the embeddings' outer products. They are appended to the model's parameter vector.
- The *shared head* is fitted to all twins' statistics, and the *local head* to one twin's images.
- A *bag* is a group of slices with a single label, such as a study. Its *key slices* are the slices
  selected to represent that label in the statistics.
- A *release* is the statistics of a batch of patients, sent under differential privacy or secure
  aggregation.

The statistics give the class means m_c and the within-class covariance S, which is regularised by
shrinkage. Class c gets the weights S^-1 m_c and the bias -m_c^T S^-1 m_c / 2.

Example, with one-dimensional embeddings:

    twin   class 0   class 1   counts   sums    sum of squares
    A      1, 3                2, 0     4,  0   10
    B                5         0, 1     0,  5   25
    C                7         0, 1     0,  7   49
    total                      2, 2     4, 12   84

The means are 2 and 6, and S = (84 - 2 * 2^2 - 2 * 6^2) / 4 = 1. The logits are 2x - 2 and 6x - 18,
so the decision boundary is x = 4, although no twin has seen both classes.

Invariants:

- The sum equals the pooled statistics only if all twins use the same frozen feature extractor.
- For a fixed shrinkage, scaling the statistics does not change the head. An equally weighted mean
  over the twins is therefore as good as their sum.
- All classes have the same prior probability, whatever their image counts.
- With differential privacy, the shared part of the vector never contains exact statistics.

`fit_linear_discriminant` does the algebra, and `p2pftl.policies.exchanges.gossip_lda` distributes
the statistics.

References:

- LDA: Fisher 1936, https://doi.org/10.1111/j.1469-1809.1936.tb02137.x
- Fed3R: Fani et al. 2024, https://arxiv.org/abs/2406.01116
- FedCGS: Guan, Zhou and Gu 2025, https://arxiv.org/abs/2503.06962
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, cast

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval

from p2pftl.core.params import ParameterLayout, Vector, weighted_sum
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import ParameterExtension, strip_extra_layout
from p2pftl.learning.distillation.interfaces import require_task
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.lda import private_statistics as private
from p2pftl.learning.lda.class_statistics import (
    ABSENT_CLASS_BIAS,
    CALIBRATION_FOLDS,
    SHRINK,
    ShrinkageTarget,
    apply_temperature,
    choose_temperature,
    compute_class_statistics,
    fit_head_to_statistics,
    fit_linear_discriminant,
    get_class_counts,
    get_last_weight_shape,
    get_statistics_shapes,
    set_head_from_statistics,
    sum_log_losses,
)
from p2pftl.learning.lda.head_choice import BLEND, OWN, SHARED, EmbeddedImages, assign_folds
from p2pftl.learning.lda.key_slices import (
    PASSES,
    fit_key_slice_head,
    measure_logit_offsets,
    select_key_slices,
)
from p2pftl.learning.lda.private_statistics import get_release_shapes
from p2pftl.learning.lda.projection import Floats, Projection, count_projected_dims
from p2pftl.learning.lda.statistics_checks import Checks
from p2pftl.learning.privacy.ledger import ReleaseLedger, RowMask, SimulatedLedger
from p2pftl.learning.privacy.settings import Privacy, make_leak_conflict
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.interfaces import TwinSetup
from p2pftl.learning.transfer import Phase, TrainingPlan
from p2pftl.policies.codecs import Dense

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.tasks.classification.task import ClassificationLearner

T = TypeVar("T")
LabelledLogits = tuple[Floats, private.Labels]


@dataclass(frozen=True)
class TwinStatisticsContribution:
    """The summed class statistics, with the images and the weight that one twin contributed."""

    total: Vector
    rows: RowMask
    weight: float = 1.0


@dataclass(frozen=True)
class LdaHead(ParameterExtension):
    """Closed-form head (LDA): compute the classifier from all twins' embedding statistics.

    Each twin sends its image count and sum of embeddings per class, and the sum of the embeddings'
    outer products. These statistics add up over twins, so the head is not biased towards one twin's
    frequent classes. `method: gossip_lda` gives every twin the exact sum. If layers below the head
    are trained, that training uses an ordinary head.

    Attributes:
        shrink: shrinkage of the covariance matrix, where 1 replaces it entirely by the target
            `towards`. null means 0.3, or up to 0.9 for a twin that trains alone on few images.
        towards: the shrinkage target. `identity` is a multiple of the identity matrix, and
            `diagonal` is the diagonal of the covariance matrix.
        min_patients: minimum number of patients in a twin's statistics, and in the difference
            between two versions of them. Above 1, a class with only one or two patients is also
            withheld. Cannot be combined with `privacy`.
        min_images_per_class: minimum number of images that a twin needs of a class to include that
            class in its statistics
        privacy: differential privacy settings, or None for exact statistics. Not a scenario key.
        is_local: whether the head is fitted to a single site's images. Not a scenario key.
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] | None = None
    towards: ShrinkageTarget = "diagonal"
    min_patients: Annotated[int, Ge(1)] = 1
    min_images_per_class: Annotated[int, Ge(1)] = 1
    privacy: Privacy | None = field(default=None, metadata={"key": False})
    is_local: bool = field(default=False, metadata={"key": False})

    prefix = "lda."
    uses_embeddings = has_closed_form_head = True

    @property
    def effective_shrink(self) -> float | None:
        """The covariance shrinkage to use, or None to derive it from the number of images."""
        return self.shrink or (None if self.is_local else SHRINK)

    @property
    def disclosure(self) -> str:  # type: ignore[override]
        sums = (
            "images per class, and sums of their embeddings and of the embeddings' outer products"
        )
        if self.privacy:
            return f"{sums}: projected, clipped for each {self.privacy.unit}, with noise, and once"
        return (
            f"{sums}; with fewer images than features these reveal the span of the embeddings, and"
            " with one image of a class its embedding; with min_patients 1, differences of versions"
            " can show single images"
        )

    @property
    def requires(self) -> tuple[Requires, ...]:
        return (
            require_task(
                lambda task: task.is_classifier,
                "lda computes a mean embedding for each class, so it requires classification",
            ),
            Requires(
                "codec",
                lambda codec: isinstance(codec, Dense),
                "lda inverts a matrix of the received values, which this codec rounds",
                "use codec: dense",
            ),
            *super().requires,
        )

    def find_conflicts(self, scenario: object) -> Iterator[Conflict]:
        if self.privacy and self.min_images_per_class > 1:
            leak = "one patient could decide whether a whole class is sent"
            yield make_leak_conflict("knowledge.min_images_per_class", leak, "leave it out")
        if self.privacy and self.min_patients > 1:
            leak = "members would learn whether a twin has at least min_patients patients"
            yield make_leak_conflict("knowledge.min_patients", leak, "leave it out")
        if self.privacy:
            for key in ("shrink", "towards"):
                if getattr(self, key) not in (getattr(LdaHead, key), SHRINK):
                    problem = (
                        "with privacy, the shrinkage is derived from the noise level, so it "
                        "cannot be set by hand"
                    )
                    yield Conflict(f"knowledge.{key}", problem)

    def with_privacy(self, privacy: Privacy | None) -> LdaHead:
        return replace(self, privacy=privacy)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        classes, width = get_last_weight_shape(layout)[:2]
        shapes = get_statistics_shapes(classes, width)
        if self.privacy:
            shapes = get_release_shapes(classes, count_projected_dims(width))
        parts = ("sum", "product", "count", "noise")[: len(shapes)]
        names = tuple(self.prefix + part for part in parts)
        groups = (layout.depth - 1,) * len(parts)
        return ParameterLayout(
            names, shapes, tuple("sum" for _ in parts), groups, layout.channels_last
        )

    def without_exchange(self, *, is_pooled: bool) -> LdaHead:
        """Return the policy for a baseline in which twins exchange nothing.

        The baseline keeps the LDA head, so that the head's benefit is not credited to the exchange.
        Nothing is sent, so the minimum counts are lifted.
        """
        return replace(self, min_patients=1, min_images_per_class=1, is_local=not is_pooled)

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        """Return the model with an LDA head fitted to the class statistics, if there are any."""
        if self.privacy:  # only the twin can compute its blend, and has put it into the model
            return model
        return set_head_from_statistics(
            model, statistics, layout, self.effective_shrink, self.towards
        )

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        model = strip_extra_layout(layout)
        head = model.names_in_groups(model.depth - 1)
        if set(plan.phase.trained) <= set(head):  # the features are frozen
            return TrainingPlan(Phase(head, epochs=0), layout.extra_names)
        return replace(plan, shared=(*plan.shared, *layout.extra_names))

    def extend_task(
        self, task: ClassificationLearner, layout: ParameterLayout, setup: TwinSetup
    ) -> LdaLearner:
        if self.privacy:
            return PrivateLdaLearner(task, self, layout, projection=setup.projection)
        spec = setup.data.model  # a volume's embedding holds maxima over its slices
        is_normalised = spec.embedding != "last" and not (spec.volume_slices or spec.covariates)
        return LdaLearner(
            task,
            self,
            layout,
            is_normalised=is_normalised,
            exact_rounds=setup.exact_rounds,
            ledger=setup.ledger,
        )


@dataclass(frozen=True)
class LdaLearner(ExtendedLearner[LdaHead]):
    """Learner that computes class statistics and optionally trains the layers below the head.

    The parameter vector is [model | class statistics], and the statistics are merged over the
    twins. Evaluation uses the head fitted to the statistics. If labels belong to bags, the model's
    stored last layer selects the key slices that enter the twin's statistics.

    A twin that chooses the local or blended head stores it in the last layer. It negates the merged
    statistics to mark them as inactive until its next round.

    Attributes:
        is_normalised: whether the network scales each embedding to a mean square of 1
        exact_rounds: see `TwinSetup`
        ledger: records which patients were included in earlier versions of the statistics
    """

    is_normalised: bool = field(default=False, kw_only=True)
    exact_rounds: int = field(default=0, kw_only=True)
    ledger: ReleaseLedger = field(default_factory=SimulatedLedger, kw_only=True)
    _known: dict[str, tuple[Cohort, int, Any]] = field(default_factory=dict, init=False)

    def mark_key_slices(self, model: Vector, images: Cohort, round: int) -> Cohort:
        """Mark the slices that best show the label of their series or study, using `model`."""

        def flag_key_slices(bags: Bags) -> Cohort:
            logits = self.base.compute_image_logits(model, images, round).double().numpy()
            is_key = select_key_slices(logits, images.labels, bags)
            return replace(images, bags=replace(bags, is_key=is_key))

        bags = images.bags
        return (
            self._get_or_compute("keys", images, model, lambda: flag_key_slices(bags))
            if bags
            else images
        )

    def find_bags(self, vector: Vector, data: CurrentData, round: int) -> Bags | None:
        """Group the training slices that share a label, and fit logit offsets for such groups."""
        images = self.base.cohort("train", data)
        model = self._attach_head(vector)

        def measure(bags: Bags) -> Bags:
            logits = self.base.compute_image_logits(model, images, round).double().numpy()
            return _with_offsets(bags, measure_logit_offsets(logits, images.labels, bags))

        bags = images.bags
        return (
            self._get_or_compute("offsets", images, model, lambda: measure(bags)) if bags else None
        )

    def install_key_slice_head(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return `vector` with the head that is used to pick each case's most telling slices.

        The shared head is used if it covers the negative class and all of the twin's classes.
        Otherwise a head is fitted to the local images.
        """
        images = self.base.cohort("train", data)
        (model, merged) = self.split_vector(vector)
        if not images.bags or images.bags.pooling.negative is None:
            return vector
        policy = self.policy
        classes = self.base.classes
        needed = [images.bags.pooling.negative, *np.unique(images.labels)]
        if (get_class_counts(merged, classes)[needed] > 0).all():
            return np.concatenate((self._attach_head(vector), merged))
        head = fit_key_slice_head(
            self.base.embed_images(model, images, round),
            images.labels,
            images.bags,
            classes,
            policy.effective_shrink,
            policy.towards,
        )
        start = self.base.layout.spans[-2][0]
        return np.concatenate((model[:start], np.append(*head), merged), dtype=np.float32)

    def mask_shareable_images(self, images: Cohort, among: RowMask | None = None) -> RowMask:
        """Return a mask of the images whose class statistics may be shared with other twins."""
        among = np.ones(len(images), np.bool_) if among is None else among
        counts = np.bincount(images.labels, among & images.find_key_slices())[images.labels]
        is_allowed = among & (counts >= self.policy.min_images_per_class)
        return self.ledger.select_for_exact_release(images, is_allowed, self.policy.min_patients)

    def compute_own_statistics(self, model: Vector, images: Cohort, round: int) -> Vector:
        """Return the class statistics of the twin's own images."""
        rows = self.mask_shareable_images(self.mark_key_slices(model, images, round))
        embeddings = self.base.embed_images(model, images, round)
        return compute_class_statistics(embeddings, images.labels, self.base.classes, rows)

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return the logits and the true labels for a data split, using the fitted LDA head."""
        logits, labels = self.base.compute_logits(self._attach_head(vector), split, data, round)
        if (bags := self.find_bags(vector, data, round)) and bags.pooling.offsets:
            logits = logits - logits.new_tensor(bags.pooling.offsets)
        return logits, labels

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits for a batch of images, using the fitted LDA head."""
        return self.base.compute_outputs(self._attach_head(vector), images)

    def _attach_head(self, vector: Vector) -> Vector:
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
            own = self._compute_statistics(model, round, data)
            return replace(result, vector=np.concatenate((model, own)))
        vector = self._restore_shared_head(vector, data)
        # No optimiser runs, so its state stores the number of passes and a checksum instead.
        earlier = optimizer_state or {}
        state = dict[str, int]()
        chooses = False
        if bags := self.base.cohort("train", data).bags:
            passes = earlier.get("passes", 0) if earlier.get("version") == data.version else 0
            chooses = passes <= PASSES and bags.pooling.negative is not None
            vector = self.install_key_slice_head(vector, round, data) if chooses else vector
            state = {"passes": passes + 1, "version": data.version}
        own = self.compute_frozen_statistics(vector, round, data)
        loss = float(self.score(vector, "train", data, round)["loss"])  # of the last merged head
        state["statistics"] = zlib.crc32(own.data)
        has_changed = state["statistics"] != earlier.get("statistics")
        if has_changed or chooses or round < self.exact_rounds:
            vector = np.concatenate((self.split_vector(vector)[0], own))
        return LocalTrainingResult(vector, loss, 0, 0, 0.0, state)

    def compute_frozen_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return the class statistics of the current training images, cached between rounds."""
        cohort = self.base.cohort("train", data)
        model = self.split_vector(vector)[0]
        compute = partial(self._compute_statistics, model, round, data)
        return self._get_or_compute(
            "statistics", cohort, model if cohort.bags else model[:0], compute
        )

    def _get_or_compute(
        self, name: str, images: Cohort, model: Vector, compute: Callable[[], T]
    ) -> T:
        """Return the result cached as `name`, recomputing it if the images or model changed."""
        known = self._known.get(name)
        checksum = zlib.crc32(model.data)
        if not (known and known[0] is images and known[1] == checksum):
            known = self._known[name] = images, checksum, compute()
        return cast(T, known[2])

    def measure_losses(
        self, vector: Vector, round: int, data: CurrentData, total: Vector, weight: float
    ) -> Vector:
        """Return the head's log losses from three-fold cross-validation on local patients.

        Args:
            total: statistics of all twins, from which each fold is subtracted in turn
            weight: factor on the twin's own statistics in `total`
        """
        cohort = self.base.cohort("train", data)
        classes = self.base.classes
        model = self.split_vector(vector)[0]
        rows = is_sent = self.mask_shareable_images(self.mark_key_slices(model, cohort, round))
        # Score a bag on all its slices, unless the loss could then change for a single patient.
        if cohort.bags and self.policy.min_patients == 1:
            rows = np.isin(cohort.bags.keys, cohort.bags.keys[is_sent])
        embeddings = self.base.embed_images(model, cohort, round)
        labels = cohort.labels
        patients = cohort.get_patients()[rows]
        folds = np.full(len(cohort), -1)
        folds[rows] = assign_folds(patients, labels[rows], CALIBRATION_FOLDS)
        # Predict each fold with a head fitted to the total minus that fold's statistics.
        logits = np.full((len(labels), classes), ABSENT_CLASS_BIAS)
        for fold in (folds == number for number in np.unique(folds[rows])):
            part = compute_class_statistics(embeddings, labels, classes, fold & is_sent)
            rest = self._subtract(total, part, weight)
            if (counts := get_class_counts(rest, classes)).any():
                policy = self.policy
                head, bias = fit_linear_discriminant(
                    rest, classes, policy.effective_shrink, policy.towards
                )
                logits[fold] = np.where(counts > 0, embeddings @ head.T + bias, logits)[fold]
        logits = logits[rows]
        labels = labels[rows]
        if cohort.bags:
            bags = cohort.bags.select(np.flatnonzero(rows))
            logits = self._pool_held_out(logits, labels, bags)
            labels = labels[bags.first_rows]
        return (weight * sum_log_losses(logits, labels)).astype(np.float32)

    def _subtract(self, total: Vector, part: Vector, weight: float) -> Vector:
        rest = weighted_sum([total, part], [1.0, -weight])
        counts = get_class_counts(rest, self.base.classes)
        counts[counts < weight / 2] = 0  # rounding errors
        return rest

    def _pool_held_out(self, logits: Floats, labels: private.Labels, bags: Bags) -> Floats:
        """Pool cross-validated slice logits into one row per labelled series or study."""
        offsets = measure_logit_offsets(logits, labels, bags)
        is_negative = labels == bags.pooling.negative
        pooled = _with_offsets(bags, offsets).pool(logits)
        if self.policy.min_patients == 1 or not is_negative.any():
            return pooled
        # Only the key slices of a positive bag were released, so their plain mean is used.
        means = replace(bags, pooling=Pooling(offsets=offsets)).pool(logits)
        return np.where(is_negative[bags.first_rows, None], pooled, means)

    @property
    def epsilon(self) -> float | None:
        """The per-patient epsilon of sharing class statistics, or None if they get no noise."""
        return None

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
        embeddings, labels = self.embed_split(vector, "train", round, data)
        statistics = compute_class_statistics(embeddings, labels, self.base.classes, rows)
        return statistics.astype(np.float64)

    def fit_head_to_sum(
        self, vector: Vector, round: int, data: CurrentData, total: Vector | None
    ) -> tuple[Vector, float]:
        """Fit the head to the summed statistics; return the parameters and softmax temperature.

        The temperature is calibrated on local validation images, because losses cannot be shared in
        this mode. If `total` is None, the head is fitted to the local training images.
        """
        model = self.split_vector(vector)[0]
        classes = self.base.classes
        if total is None:
            images = self.mark_key_slices(model, self.base.cohort("train", data), round)
            embeddings, labels = self.embed_split(vector, "train", round, data)
            total = compute_class_statistics(embeddings, labels, classes, images.find_key_slices())
        temperature = self.calibrate_temperature(np.concatenate((model, total)), round, data)
        return np.concatenate((model, apply_temperature(total, classes, temperature))), temperature

    def calibrate_temperature(
        self, vector: Vector, round: int, data: CurrentData, held_out: LabelledLogits | None = None
    ) -> float:
        """Fit the softmax temperature to the validation images and any `held_out` logits."""
        logits, labels = self.compute_logits(vector, "validation", data, round)
        values = logits.double().cpu().numpy()
        if held_out:
            values = np.vstack((values, held_out[0]))
            labels = np.append(labels, held_out[1])
        losses = sum_log_losses(values, labels, smooth=True)
        return choose_temperature([losses.astype(np.float32)])

    def embed_split(
        self, vector: Vector, split: str, round: int, data: CurrentData
    ) -> tuple[Floats, npt.NDArray[np.int64]]:
        """Return embeddings [images, width] and labels [images] of a split, which may be empty."""
        cohort = self.base.cohort(split, data)
        model = self.split_vector(vector)[0]
        if not len(cohort):
            return np.empty((0, get_last_weight_shape(self.base.layout)[1])), cohort.labels
        return self.base.embed_images(model, cohort, round), cohort.labels

    def embed_cohort(
        self, vector: Vector, split: str, round: int, data: CurrentData
    ) -> EmbeddedImages:
        """Return the embeddings of a split together with its labels, patients and bags."""
        cohort = self.base.cohort(split, data)
        embeddings, labels = self.embed_split(vector, split, round, data)
        patients = cohort.get_patients()
        return EmbeddedImages(embeddings, labels, patients, cohort.bags, self.base.classes)

    def fit_shared_head(self, total: Vector, train: EmbeddedImages) -> private.LinearHead | None:
        """Fit the shared head to merged statistics, or return None if they are insufficient."""
        policy = self.policy
        total = -total if self._is_set_aside(total) else total
        head = fit_head_to_statistics(
            total, self.base.classes, policy.effective_shrink, policy.towards
        )
        return None if head is None else (head[0].astype(np.float64), head[1].astype(np.float64))

    def fit_head_without_images(
        self, own: TwinStatisticsContribution, train: EmbeddedImages, held_out: RowMask
    ) -> private.LinearHead | None:
        """Fit the shared head with the twin's `held_out` images removed from the statistics."""
        rows = own.rows & held_out
        part = compute_class_statistics(train.embeddings, train.labels, train.classes, rows)
        return self.fit_shared_head(self._subtract(own.total, part, own.weight), train)

    def install_head(
        self,
        vector: Vector,
        head: private.LinearHead,
        round: int,
        data: CurrentData,
        held_out: LabelledLogits | None = None,
    ) -> tuple[Vector, float]:
        """Calibrate a head and put it in the model; return the parameters and the temperature."""
        start = self.base.layout.spans[-2][0]
        total = self.split_vector(vector)[1]
        kept = total if self.policy.privacy else -total

        def assemble_parameters(temperature: float) -> Vector:
            parts = vector[:start], np.append(*head) / temperature, kept
            return np.concatenate(parts, dtype=np.float32)

        temperature = self.calibrate_temperature(assemble_parameters(1.0), round, data, held_out)
        return assemble_parameters(temperature), temperature

    def _is_set_aside(self, total: Vector) -> bool:
        """Return whether the class statistics are marked as unused, by having negative counts."""
        counts = get_class_counts(total, self.base.classes)
        return bool(counts.any() and (counts <= 0).all())

    def _restore_shared_head(self, vector: Vector, data: CurrentData) -> Vector:
        """Switch back to the shared head, so that the local head cannot affect what is shared."""
        total = self.split_vector(vector)[1]
        start = self.base.layout.spans[-2][0]
        if not self._is_set_aside(total):
            return vector
        vector = np.concatenate((vector[:start], self.base.initial_parameters()[start:], -total))
        has_bags = self.base.cohort("train", data).bags
        return np.concatenate((self._attach_head(vector), -total)) if has_bags else vector

    def compare_heads(
        self, vector: Vector, split: str, round: int, data: CurrentData
    ) -> dict[str, Floats]:
        """Return the logits [cases, classes] of the shared head and of the local head.

        The result is empty if there is no shared head, or if the features are not frozen.
        """
        if not all(map(self._is_frozen, {0, round})):
            return {}
        train, test = (self.embed_cohort(vector, part, round, data) for part in ("train", split))
        if (shared := self.fit_shared_head(self.split_vector(vector)[1], train)) is None:
            return {}
        own = train.fit_heads(None).get(OWN)
        return {SHARED: test.compute_logits(shared), OWN: test.compute_logits(own)}

    def make_validation_rules(self, max_samples: Mapping[str, int]) -> Checks:
        """Build the validation rules for received statistics, given each twin's image limit."""
        shrink = self.policy.shrink or SHRINK
        towards = self.policy.towards
        return Checks(self.base.classes, shrink, towards, self.is_normalised, max_samples)

    def _is_frozen(self, round: int) -> bool:
        plan = self.policy.extend_plan(self.base.training_plan(round), self.layout, round)
        return plan.shared == self.layout.extra_names

    def _compute_statistics(self, model: Vector, round: int, data: CurrentData) -> Vector:
        cohort = self.base.cohort("train", data)
        if not len(cohort):
            return np.zeros(self.layout.size - len(model), np.float32)
        return self.compute_own_statistics(model, cohort, round)


@dataclass(frozen=True)
class PrivateLdaLearner(LdaLearner):
    """LDA learner that releases class statistics with differential privacy.

    The parameter vector is [model | sum of all releases], so its shared part contains no exact
    statistics. The model's head blends the shared head with the local head. No noise protects the
    local head, so the blend stays at its site. See `private_statistics`.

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

    def mark_key_slices(self, model: Vector, images: Cohort, round: int) -> Cohort:
        """Return the images unchanged, because under differential privacy all slices are used.

        If a noise-free head selected key slices, one patient could change the contributions of all
        other patients.
        """
        return images

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Cache the embeddings and report the loss. The head changes only in a merge."""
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
        privacy = self.privacy
        task = self.base
        clipped = self._sum_clipped(self.embed_cohort(vector, "train", round, data), rows)
        is_seeded = privacy.randomness == "seed"
        generator = make_generator(task.seed, "release", task.name, round) if is_seeded else None
        noise = privacy.plan_release()[0] * math.sqrt(noise_share)
        return private.make_release(clipped, noise, generator)

    def _sum_clipped(self, train: EmbeddedImages, rows: RowMask) -> Floats:
        assert self.projection is not None
        owners = np.arange(len(rows)) if self.privacy.unit == "image" else train.patients
        units = private.project_to_sphere(train.embeddings[rows], self.projection)
        return private.sum_clipped_statistics(
            units, train.labels[rows], owners[rows], train.classes
        )

    def fit_shared_head(self, total: Vector, train: EmbeddedImages) -> private.LinearHead | None:
        """Fit the shared LDA head to the twins' noisy class statistics, or return None."""
        assert self.projection is not None
        if not total.any():
            return None
        axes = self.projection.matrix.shape[1]
        with np.errstate(all="ignore"):
            head = private.fit_shared_head(total.astype(np.float64), self.base.classes, axes)
            head = private.unproject_head(head, self.projection, train.embeddings[train.is_fitted])
        return head if np.isfinite(head[0]).all() else None

    def fit_head_without_images(
        self, own: TwinStatisticsContribution, train: EmbeddedImages, held_out: RowMask
    ) -> private.LinearHead | None:
        part = np.append(self._sum_clipped(train, own.rows & held_out), 0.0)  # the noise stays
        return self.fit_shared_head((own.total - part).astype(np.float32), train)

    def fit_head_to_sum(
        self, vector: Vector, round: int, data: CurrentData, total: Vector | None
    ) -> tuple[Vector, float]:
        """Install the blend of the shared and local heads. Return the vector and temperature."""
        train = self.embed_cohort(vector, "train", round, data)
        heads = train.fit_heads(None if total is None else self.fit_shared_head(total, train))
        if (head := heads.get(BLEND) or next(iter(heads.values()), None)) is None:
            return vector, 1.0
        if total is not None:
            vector = np.concatenate((self.split_vector(vector)[0], total))
        return self.install_head(vector, head, round, data)


def _with_offsets(bags: Bags, offsets: tuple[float, ...]) -> Bags:
    return replace(bags, pooling=replace(bags.pooling, offsets=offsets))
