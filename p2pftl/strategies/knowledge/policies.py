"""Knowledge transfer: mutual learning, distillation, prototypes and closed-form heads.

An aggregator merges the received models at the end of a round; a knowledge policy learns from them
in the next one. A twin can do both, or only distil (`aggregator: keep_own`).

Some policies (`ParameterExtension`) share parameters that are not part of the model: these follow
the model's in a twin's vector.

This module imports no torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeGuard

from annotated_types import Ge, Gt, Interval

from p2pftl.learning.config import Backbone, ModelSpec
from p2pftl.learning.distillation.class_statistics import (
    ShrinkageTarget,
    _last_weight_shape,
    count_classes,
    fit_linear_discriminant,
    fit_ridge_regression,
    get_statistics_shapes,
    set_head_from_statistics,
)
from p2pftl.learning.distillation.interfaces import DistillationPolicy, ParameterExtension, Student
from p2pftl.learning.interfaces import Teacher
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer
from p2pftl.params import ParameterLayout, Vector, weighted_sum
from p2pftl.rng import make_generator

if TYPE_CHECKING:
    from p2pftl.learning.interfaces import DistillationLoss

PROXY_PREFIX, PROTOTYPES_PREFIX, LDA_PREFIX = "proxy.", "prototypes.", "lda."
CONTROL_PREFIX, EXPERTS_PREFIX = "control.", "neighbour_experts."
EXTENSION_PREFIXES = (
    PROXY_PREFIX,
    PROTOTYPES_PREFIX,
    LDA_PREFIX,
    CONTROL_PREFIX,
    EXPERTS_PREFIX,
)
"""Prefixes of the names of parameters that are not part of a twin's model."""


@dataclass(frozen=True)
class Mutual:
    """Def-KT: train the received and the own model together; each learns from the other's output.

    See Li, Li, Varshney 2021. L_received = CE + kl_weight KL(p_own || p_received), L_own = CE +
    kl_weight KL(p_received || p_own). No gradient flows to the first argument of KL, and both use
    the predictions from before the step. Of several received models one is drawn; the paper's
    rounds of disjoint pairs are `partners: pairs`.

    Attributes:
        kl_weight: weight of the KL terms beside the cross-entropy
        keep: which of the two the twin keeps after training; in the paper the received one
    """

    kl_weight: Annotated[float, Interval(ge=0, le=100)] = 1.0
    keep: Literal["received", "own"] = "received"

    def relative_cost(self, teachers: int) -> float:
        return 2.0 if teachers else 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import PeerModel

        return PeerModel(
            student,
            draw_teacher(student, teachers).vector,
            (self.kl_weight, self.kl_weight),
            keep_peer=self.keep == "received",
        )


@dataclass(frozen=True)
class GCML:
    """GCML: learn from a received model where it is right, and do the opposite where it is wrong.

    See Chen, Yuan 2025. Loss: (1 - share) task + share KL(p_received || p_own), with a negative
    sign where the received model is wrong; in a segmentation voxel by voxel, and near the
    structures (`compute_contrastive_loss` in learning/distillation/losses.py). Where a structure
    was not contoured, the received model is taken to be right. Of several received models one is
    drawn. In the paper nothing is merged, which is `aggregator: keep_own`.

    Attributes:
        share: weight of the KL term; the loss of the task gets the rest
        mutual: whether the received model learns from the own one at the same time, as in the
            paper; it then forgets structures that the twin has not contoured
    """

    share: Annotated[float, Interval(ge=0, lt=1)] = 0.5
    mutual: bool = False

    def relative_cost(self, teachers: int) -> float:
        if not teachers:
            return 1.0
        return 2.0 if self.mutual else 4 / 3

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import ContrastivePeerModel

        return ContrastivePeerModel(
            student,
            draw_teacher(student, teachers).vector,
            (self.share,) * 2,
            keep_peer=False,
            ce_weights=(1 - self.share,) * 2,
            train_peer=self.mutual,
        )


@dataclass(frozen=True)
class Distil:
    """Knowledge distillation: learn from the received models' predictions on local images.

    Added to the loss: weight T^2 KL(received || own) + features (1 - cosine similarity of
    embeddings).

    Attributes:
        weight: weight of the distillation loss beside the cross-entropy
        temperature: temperature T, by which logits are divided
        teachers: how several received models are combined, weighted by mixing: `logits`: the mean
            of their logits (FedDF, Lin et al. 2020); `losses`: the mean of the losses
        features: weight of the distance between the embeddings (the inputs of the last layer) of
            the own and the received models
    """

    weight: Annotated[float, Interval(ge=0, le=100)] = 1.0
    temperature: Annotated[float, Gt(0)] = 2.0
    teachers: Literal["logits", "losses"] = "logits"
    features: Annotated[float, Interval(ge=0, le=100)] = 0.0

    def relative_cost(self, teachers: int) -> float:
        return 1.0 + teachers / 3

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import TeacherEnsemble

        return TeacherEnsemble(
            student,
            teachers,
            self.weight,
            self.temperature,
            self.features,
            average_logits=self.teachers == "logits",
        )


@dataclass(frozen=True)
class Similar:
    """KD-PDFL: average with the received models by similarity, before local training.

    See Jeong, Kountouris 2023. Models are similar if their logits on the twin's own images are:
    D_ij is the 1-D Wasserstein distance between the logits of model j and the own ones, averaged
    over the classes. The weights are exp(-D_ij / T), normalised, with D = 0 for the own model and T
    the median of the others' D_ij. The paper does not publish its map from distance to weight; this
    one is ours.
    """

    def relative_cost(self, teachers: int) -> float:
        return 1.0 + (teachers + 1) / 3 if teachers else 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import NoDistillation, compute_similarity_weights

        vectors = [student.vector, *(teacher.vector for teacher in teachers)]
        weights = compute_similarity_weights(student, vectors)
        return NoDistillation(weighted_sum(vectors, weights))


@dataclass(frozen=True)
class Proxy:
    """ProxyFL: train a private model jointly with a proxy model, and share only the proxy.

    See Kalra et al. 2023. L_private = (1 - share) CE + share KL(p_proxy || p_private), L_proxy = (1
    - share) CE + share KL(p_private || p_proxy). No gradient flows to the first argument of KL, and
    both use the predictions from before the step. The paper's rounds are `partners:
    one_peer_exponential` and `aggregator: adopt`: each proxy moves on by 2^(round mod m) places and
    replaces the one there. All twins start with the same private model and the same proxy, drawn
    independently. The proxy's optimizer is reset in every round. The paper trains the proxy with
    DP-SGD, noise and clip 1.0. Without noise a proxy reveals as much about the studies as any other
    model.

    Attributes:
        share: weight of the KL terms; the cross-entropy gets the rest
        backbone: backbone of the proxy, with random initial weights; null: the same model and
            weights as the private one
        noise: standard deviation of the noise added to the proxy's gradients, relative to `clip`;
            0: no noise and no clipping
        clip: largest length of the gradient of one image; used with `noise`
    """

    share: Annotated[float, Interval(ge=0, lt=1)] = 0.5
    backbone: Backbone | None = None
    noise: Annotated[float, Interval(ge=0, le=1000)] = 0.0
    clip: Annotated[float, Gt(0)] = 1.0

    def relative_cost(self, teachers: int) -> float:
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return the loss of both models; the only teacher is the proxy that the twin holds."""
        from p2pftl.learning.distillation.losses import PeerModel

        if self.noise:
            from p2pftl.learning.distillation.dp_sgd import DPSGDPeerModel

            return DPSGDPeerModel(student, teachers[0].vector, self.share, self.noise, self.clip)
        return PeerModel(
            student,
            teachers[0].vector,
            (self.share,) * 2,
            keep_peer=False,
            ce_weights=(1 - self.share,) * 2,
        )

    def proxy_spec(self, private: ModelSpec) -> ModelSpec:
        """Return the specification of the proxy for a private model `private`."""
        if self.backbone is None:
            return private
        return ModelSpec(self.backbone, volume_slices=private.volume_slices)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        if self.backbone is not None:
            from p2pftl.learning.networks.build import get_model_layout

            layout = get_model_layout(self.proxy_spec(spec), count_classes(layout))
        return replace(layout, names=tuple(PROXY_PREFIX + name for name in layout.names))

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Add the proxy to a training plan.

        A proxy with the architecture of the model is trained and shared as the transfer policy says
        for the model; another one is trained and shared as a whole.
        """
        proxy_names = [
            name.removeprefix(PROXY_PREFIX)
            for name in layout.names
            if name.startswith(PROXY_PREFIX)
        ]

        def select_proxy_names(names: tuple[str, ...]) -> tuple[str, ...]:
            selected = frozenset(names if self.backbone is None else proxy_names)
            return tuple(PROXY_PREFIX + name for name in proxy_names if name in selected)

        phases = tuple(
            replace(phase, trained=(*phase.trained, *select_proxy_names(phase.trained)))
            for phase in plan.phases
        )
        return TrainingPlan(phases, select_proxy_names(plan.shared))

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost for two models, counted alike whatever their sizes.

        With noise each model also predicts the other's batch, a third of a step.
        """
        return 2 * seen + (-(-2 * seen // 3) if self.noise else 0)


@dataclass(frozen=True)
class Prototypes:
    """FedProto: twins share the mean embedding of each class, and pull their own embeddings to it.

    See Tan et al. 2022. A twin sends the sum of its embeddings and the number of its images per
    class. Merged with the mixing weights W_ij they give the prototype C^c of class c, the mean over
    the neighbourhood weighted by W_ij and image counts; with `mixing: uniform` all images count
    alike. Added to the loss: weight times the mean squared error between embedding and C^c, 0 for a
    class without a prototype. The embedding is the input of the last layer. A twin computes its own
    sums after each local training, from its training images without augmentation. A twin without
    images, or whose training diverged, passes on what it received.

    Attributes:
        weight: weight of the distance to the prototypes beside the cross-entropy
        min_images_per_class: classes with fewer images at a twin are left out of what it sends
        share_model: whether to share and merge the model too, as the transfer policy says; false:
            only prototypes are shared, as published, and models stay private
    """

    weight: Annotated[float, Interval(ge=0, le=1000)] = 1.0
    min_images_per_class: Annotated[int, Ge(1)] = 3
    share_model: bool = False
    uses_embeddings = True

    def relative_cost(self, teachers: int) -> float:
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return the loss with the distance to the prototypes.

        The only teacher holds the sums that the twin has merged, see
        `prototypes.sum_class_embeddings`.
        """
        from p2pftl.learning.distillation.prototypes import PrototypeLoss

        return PrototypeLoss(student.model, student.vector, teachers[0].vector, self.weight)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        classes, width = _last_weight_shape(layout)[:2]
        head = layout.depth - 1
        names = (f"{PROTOTYPES_PREFIX}sum", f"{PROTOTYPES_PREFIX}count")
        return ParameterLayout(
            names,
            ((classes, width), (classes,)),
            ("sum", "sum"),
            (head, head),
            layout.channels_last,
        )

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        own = tuple(name for name in layout.names if name.startswith(PROTOTYPES_PREFIX))
        return replace(plan, shared=(*plan.shared, *own) if self.share_model else own)

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost with one more forward pass over all images, a third of a step each."""
        return seen + -(-held // 3)


class StatisticsHead(ParameterExtension, ABC):
    """Base class of closed-form heads, which are computed from class statistics."""

    share_model = True
    uses_embeddings = True
    min_images_per_class: int

    @abstractmethod
    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        """Return `model` with the head that follows from the statistics; unchanged without any."""
        ...

    def relative_cost(self, teachers: int) -> float:
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return a loss that learns nothing from the received models."""
        from p2pftl.learning.distillation.losses import NoDistillation

        return NoDistillation(student.vector)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        classes, width = _last_weight_shape(layout)[:2]
        head = layout.depth - 1
        names = tuple(LDA_PREFIX + name for name in ("sum", "product", "count"))
        return ParameterLayout(
            names,
            get_statistics_shapes(classes, width),
            ("sum",) * 3,
            (head,) * 3,
            layout.channels_last,
        )


@dataclass(frozen=True)
class LdaHead(StatisticsHead):
    """Closed-form head (LDA): compute the classifier from all twins' embedding statistics.

    So no twin's head prefers the classes that it has many images of. Beside its model a twin sends
    the sum of its embeddings and the number of its images per class, and the sum of their outer
    products over all classes. These add up over twins, so after a few merges a twin has nearly the
    LDA classifier of all twins' images (see learning/distillation/class_statistics.py). The
    twin is scored with this head; it is trained with an ordinary one, by gradient, so that the
    embeddings improve. After Fed3R (Fani et al. 2024: ridge regression on fixed features) and
    FedCGS (Guan et al. 2025: class statistics, once); new here: in every round, without a server.

    Attributes:
        shrink: shrinkage of the covariance; 1 replaces it by what it is shrunk towards
        towards: what the covariance is shrunk towards: `identity`, a multiple of the identity, or
            `diagonal`, its own diagonal
        renew: fraction of the merged statistics that a twin replaces by its own after each local
            training; a smaller value reaches more distant twins and forgets more slowly
        min_images_per_class: classes with fewer images at a twin are left out of what it sends
        mirror: whether to count each image a second time, mirrored left to right
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] = 0.1
    towards: ShrinkageTarget = "identity"
    renew: Annotated[float, Interval(gt=0, le=1)] = 0.5
    min_images_per_class: Annotated[int, Ge(1)] = 3
    mirror: bool = False

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        return set_head_from_statistics(model, statistics, layout, self.shrink, self.towards)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        own = tuple(name for name in layout.names if name.startswith(LDA_PREFIX))
        return replace(plan, shared=(*plan.shared, *own))

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost with one more forward pass over all images, a third of a step each."""
        return seen + -(-held * (2 if self.mirror else 1) // 3)


def draw_teacher(student: Student, teachers: Sequence[Teacher]) -> Teacher:
    """Return one of the teachers at random."""
    seed, twin, round = student.key
    return teachers[int(make_generator(seed, "tutor", twin, round).integers(len(teachers)))]


@dataclass(frozen=True)
class Fed3R(StatisticsHead):
    """Fed3R: compute a closed-form head once from all twins' embeddings, then train it.

    See Fani et al. 2024 and, for `lda`, Guan et al. 2025 (FedCGS, with equal priors). In
    the first rounds twins do not train: they compute the embeddings of their images with the
    initial model and share class statistics alone, which add up over twins. The head that follows
    is W = (S + penalty I)^-1 M, S the sum of the outer products of all embeddings and M their sum
    per class. From then on this head is trained and shared as the transfer policy says.

    Attributes:
        solver: `ridge`: ridge regression of the classes; `lda`: linear discriminant analysis
        penalty: ridge penalty relative to the mean square of the embeddings, or the shrinkage of
            the covariance
        rounds: number of rounds in which only statistics are shared; 1 is enough with a cloud or on
            a complete topology, others need as many as it takes to reach every twin
        min_images_per_class: classes with fewer images at a twin are left out of what it sends
    """

    solver: Literal["ridge", "lda"] = "ridge"
    penalty: Annotated[float, Interval(gt=0, le=1)] = 0.01
    rounds: Annotated[int, Ge(1)] = 1
    min_images_per_class: Annotated[int, Ge(1)] = 1

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        solve = fit_ridge_regression if self.solver == "ridge" else fit_linear_discriminant
        return set_head_from_statistics(model, statistics, layout, self.penalty, solve=solve)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        if round >= self.rounds:
            return plan
        own = tuple(name for name in layout.names if name.startswith(LDA_PREFIX))
        model = strip_extra_layout(layout)
        head = Phase(model.names_in_groups(model.depth - 1), epochs=0)  # computed, not trained
        return TrainingPlan((head,), own)

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost of a training round, or of the forward pass for the statistics."""
        return seen or -(-held // 3)


def has_extra_parameters(knowledge: Any) -> TypeGuard[ParameterExtension]:
    """Return whether a knowledge policy has parameters of its own; `knowledge` may be None."""
    return isinstance(knowledge, ParameterExtension)


def needs_embeddings(knowledge: DistillationPolicy) -> bool:
    """Return whether a knowledge policy uses embeddings: the input of the last, linear layer."""
    uses_features = isinstance(knowledge, Distil) and knowledge.features > 0
    return uses_features or getattr(knowledge, "uses_embeddings", False)


def extend_layout(layout: ParameterLayout, spec: ModelSpec, knowledge: Any) -> ParameterLayout:
    """Return the layout of a twin's vector: the model, then the knowledge policy's parameters."""
    if not has_extra_parameters(knowledge):
        return layout
    extra = knowledge.extra_layout(spec, layout)
    return ParameterLayout(
        layout.names + extra.names,
        layout.shapes + extra.shapes,
        layout.kinds + extra.kinds,
        layout.groups + extra.groups,
        layout.channels_last,
        layout.frozen,
    )


def strip_extra_layout(layout: ParameterLayout) -> ParameterLayout:
    """Return the part of an extended layout that belongs to the model."""
    size = sum(not name.startswith(EXTENSION_PREFIXES) for name in layout.names)
    return ParameterLayout(
        layout.names[:size],
        layout.shapes[:size],
        layout.kinds[:size],
        layout.groups[:size],
        layout.channels_last,
        layout.frozen,
    )


@dataclass(frozen=True)
class ExtendedTransfer(Transfer):
    """A transfer policy for the model, extended by a knowledge policy's own parameters."""

    transfer: Transfer
    extension: ParameterExtension

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        model_plan = self.transfer.plan(round, strip_extra_layout(layout))
        return self.extension.extend_plan(model_plan, layout, round)


def extend_transfer(transfer: Transfer, knowledge: Any) -> Transfer:
    """Return the transfer policy for the model and the knowledge policy's parameters.

    It is `transfer` itself if the knowledge policy has none.
    """
    return ExtendedTransfer(transfer, knowledge) if has_extra_parameters(knowledge) else transfer
