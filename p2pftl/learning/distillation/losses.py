"""Losses for knowledge distillation and mutual learning."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, kl_div, log_softmax

from p2pftl import codes
from p2pftl.data.cohort import Cohort
from p2pftl.learning.distillation.interfaces import DistillationPolicy, Student
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.interfaces import Batch, DistillationLoss, Teacher, TrainingDiverged
from p2pftl.learning.metrics import iterate_logits, join_batches
from p2pftl.learning.networks.deep_supervision import get_answer
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.phase_optimizer import FlatOptimizerState, PhaseOptimizer
from p2pftl.learning.training_loop import TrainingResult, train_network
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer
from p2pftl.params import ParameterLayout, Vector

PROBABILITY_MARGIN = 1e-7  # of probabilities to 0 and 1, as in GCML's code


def compute_kl_loss(teacher: Tensor, student: Tensor, temperature: float = 1.0) -> Tensor:
    """Return T^2 KL(softmax(teacher / T) || softmax(student / T)), mean over images or voxels.

    No gradient flows to the teacher (Hinton 2015).

    Args:
        teacher: logits [B, classes, ...]
        student: logits [B, classes, ...]
        temperature: T
    """
    if student.dim() > 2:
        teacher, student = flatten_logits(teacher), flatten_logits(student)
    student_log = log_softmax(student / temperature, dim=1)
    teacher_log = log_softmax(teacher.detach() / temperature, dim=1)
    return kl_div(student_log, teacher_log, reduction="batchmean", log_target=True) * temperature**2


def compute_contrastive_loss(teacher: Tensor, student: Tensor, possible: Tensor) -> Tensor:
    """Return GCML's loss: approach the teacher where it is right, and leave it where it is wrong.

    See Chen, Yuan 2025 and their code (regional loss). Each class k has two outcomes, with the
    probabilities p of the teacher and q of the student. The loss is the mean over the classes of

        sum(r s KL(p || q)) / (sum(r) + 1)

    over all images or voxels: s is 1 where the teacher is right (p > 1/2 for the true class, else p
    <= 1/2) and -1 where it is wrong; r = y + q without gradient, with y = 1 for the true class and
    0 for others. New here: where the truth is unknown, s is 1 and y is p.

    Args:
        teacher: logits [B, classes, ...]
        student: logits [B, classes, ...]
        possible: which classes may be the true ones, bool of the same shape
    """
    p, q = (
        logits.softmax(1).clamp(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN)
        for logits in (teacher.detach(), student)
    )
    divergence = p * (p / q).log() + (1 - p) * ((1 - p) / (1 - q)).log()
    unknown = possible & (possible.sum(1, keepdim=True) > 1)
    sign = torch.where((p > 0.5) == possible, 1.0, -1.0).masked_fill(unknown, 1.0)
    region = torch.where(unknown, p, possible.to(p)) + q.detach()
    places = (0, *range(2, student.dim()))
    sums = (region * sign * divergence).sum(places)
    return (sums / (region.sum(places) + 1)).mean()


def flatten_logits(logits: Tensor) -> Tensor:
    """Return logits [B, classes, ...] with one row for each image or voxel, [N, classes]."""
    return logits.movedim(1, -1).flatten(0, -2)


def train_with_teachers(
    student: Student,
    teachers: Sequence[Teacher],
    knowledge: DistillationPolicy,
    plan: TrainingPlan,
    transfer: Transfer,
    optimizer_state: FlatOptimizerState | None = None,
) -> TrainingResult:
    """Train the student's model, and learn from its teachers as `knowledge` says.

    The optimizer state is not kept if training returns another model than the student's.

    Raises:
        TrainingDiverged: E340 if the loss or the returned model is not finite
        DataError: E304 if there are no training data
    """
    distillation = knowledge.build_loss(student, teachers)
    return train_with_distillation(student, distillation, plan, transfer, optimizer_state)


def train_with_distillation(
    student: Student,
    distillation: DistillationLoss,
    plan: TrainingPlan,
    transfer: Transfer,
    optimizer_state: FlatOptimizerState | None = None,
) -> TrainingResult:
    """Train the student's model with the given distillation loss, and close the loss."""
    try:
        result = train_network(
            student.model,
            distillation.start,
            student.make_objective(student.model),
            student.recipe,
            plan,
            transfer,
            student.key,
            optimizer_state,
            distillation,
        )
        vector = distillation.final_vector(result.vector)
    finally:
        distillation.close()
    if not np.isfinite(vector).all():
        _, twin, round = student.key
        raise TrainingDiverged(
            codes.TRAINING_DIVERGED,
            f"{twin}, round {round}: the peer model diverged",
            fix="lower the learning rate",
        )
    optimizer_state = result.optimizer_state if vector is result.vector else None
    return replace(result, vector=vector, optimizer_state=optimizer_state)


class NoDistillation:
    """No distillation loss; training only starts from other parameters."""

    def __init__(self, start: Vector) -> None:
        self.start = start

    def common_depth(self, frozen: int) -> int:
        return frozen

    def begin_phase(self, phase: Phase) -> None:
        pass

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        return loss

    def final_vector(self, vector: Vector) -> Vector:
        return vector

    def close(self) -> None:
        pass


class LinearCorrection(NoDistillation):
    """Adds a constant to the gradient: the loss grows by its dot product with the parameters."""

    def __init__(self, model: FlatModule, start: Vector, gradient: Vector) -> None:
        """Prepare the loss for local training.

        Args:
            gradient: what is added to the gradient, as long as the model
        """
        super().__init__(start)
        self.model = model
        self.gradients = model.named_views(torch.from_numpy(gradient).to(model.device))

    def begin_phase(self, phase: Phase) -> None:
        self.trained = [name for name in phase.trained if name in self.model.parameters]

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        for name in self.trained:
            loss = loss + (self.gradients[name] * self.model.parameters[name]).sum()
        return loss


class PeerModel:
    """A second model that is trained on the same batches; each learns from the other's predictions.

    Deep mutual learning. A peer with another architecture is always trained as a whole.
    """

    def __init__(
        self,
        student: Student,
        vector: Vector,
        kl_weights: tuple[float, float],
        *,
        keep_peer: bool,
        ce_weights: tuple[float, float] = (1.0, 1.0),
        train_peer: bool = True,
    ) -> None:
        """Load the peer model.

        Args:
            vector: parameters of the peer
            kl_weights: weight of the KL term in the twin's loss, and in that of the peer
            keep_peer: whether the peer becomes the twin's model after local training
            ce_weights: weight of the task's loss in the twin's loss, and in that of the peer
        """
        self.start, self.vector = student.vector, vector
        self.recipe, self.network = student.recipe, student.peer_model
        self.objective = student.make_objective(self.network)
        self.other_architecture = student.peer_model.layout.digest != student.model.layout.digest
        self.kl_weights, self.ce_weights, self.keep_peer = kl_weights, ce_weights, keep_peer
        self.train_peer = train_peer
        self._has_same_constants = self.network.constants_digest == student.model.constants_digest
        self.network.load(vector)

    def common_depth(self, frozen: int) -> int:
        if not self._has_same_constants:  # a proxy may have frozen layers of its own
            return 0
        return count_equal_groups(self.network.layout, frozen, [self.start, self.vector])

    def begin_phase(self, phase: Phase) -> None:
        phase = self.adapt_phase(phase)
        self.optimizer = PhaseOptimizer(self.network, phase, self.recipe)
        self.network.set_trainable(phase.trained)
        self.objective.begin_phase(phase, 0)

    def adapt_phase(self, phase: Phase) -> Phase:
        """Return what the peer trains while the twin's model goes through `phase`."""
        if not self.train_peer:
            return Phase(())
        return Phase(self.network.layout.names, phase.epochs) if self.other_architecture else phase

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        peer_outputs = self.objective.compute_outputs(batch)
        if self.train_peer:
            self._train_peer(peer_outputs, logits, batch)
        kl_loss = self.compare(get_answer(peer_outputs), logits, batch)
        return self.ce_weights[0] * loss + self.kl_weights[0] * kl_loss

    def compare(self, teacher: Tensor, student: Tensor, batch: Batch) -> Tensor:
        """Return how far the student's predictions are from the teacher's."""
        return compute_kl_loss(teacher, student)

    def final_vector(self, vector: Vector) -> Vector:
        return self.peer_vector if self.keep_peer else vector

    @property
    def peer_vector(self) -> Vector:
        """Parameters of the peer model."""
        return self.network.to_vector()

    def close(self) -> None:
        self.network.freeze()

    def _train_peer(self, peer_outputs: Tensor, logits: Tensor, batch: Batch) -> None:
        gradient, objective = self.network.grad, self.objective
        gradient.zero_()
        peer_ce = objective.compute_loss(peer_outputs, batch.targets)
        peer_kl = self.compare(logits, get_answer(peer_outputs), batch)
        peer_loss = self.ce_weights[1] * peer_ce + self.kl_weights[1] * peer_kl
        peer_loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step(objective.max_gradient_norm)


class ContrastivePeerModel(PeerModel):
    """A peer model that is followed where it is right, and contradicted where it is wrong."""

    def compare(self, teacher: Tensor, student: Tensor, batch: Batch) -> Tensor:
        possible = self.objective.mark_possible_classes(student, batch.targets)
        return compute_contrastive_loss(teacher, student, possible)


class TeacherEnsemble:
    """Teachers whose predictions the student learns from; they do not change.

    One network holds them in turn.
    """

    def __init__(
        self,
        student: Student,
        teachers: Sequence[Teacher],
        weight: float,
        temperature: float,
        features: float,
        *,
        average_logits: bool,
    ) -> None:
        """Prepare the loss for local training.

        Args:
            weight: weight of the KL term
            features: weight of the cosine distance between embeddings
            average_logits: whether to average the teachers' logits; else the KL terms
        """
        self.start, self.network = student.vector, student.peer_model
        self.objective = student.make_objective(self.network)
        total = sum(teacher.weight for teacher in teachers)
        self.vectors = [teacher.vector for teacher in teachers]
        self.teacher_weights = [
            teacher.weight / total if total > 0 else 1 / len(teachers) for teacher in teachers
        ]
        self.weight, self.temperature, self.features = weight, temperature, features
        self.average_logits = average_logits
        self.student_hook, self.teacher_hook = (
            EmbeddingHook(model) if features else None
            for model in (student.model, student.peer_model)
        )

    def common_depth(self, frozen: int) -> int:
        return count_equal_groups(self.network.layout, frozen, [self.start, *self.vectors])

    def begin_phase(self, phase: Phase) -> None:
        self.network.freeze()
        self.objective.begin_phase(Phase(()), 0)

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        teacher_logits, feature_loss = [], torch.zeros((), device=logits.device)
        for vector, weight in zip(self.vectors, self.teacher_weights, strict=True):
            self.network.load(vector)
            with torch.no_grad():
                teacher_logits.append(self.objective.compute_outputs(batch))
            if self.student_hook is not None and self.teacher_hook is not None:
                similarity = cosine_similarity(
                    self.student_hook.embeddings, self.teacher_hook.embeddings
                )
                feature_loss = feature_loss + weight * (1 - similarity).mean()
        weighted = list(zip(self.teacher_weights, teacher_logits, strict=True))
        if self.average_logits:
            mean = torch.stack([weight * teacher for weight, teacher in weighted]).sum(0)
            kl_loss = compute_kl_loss(mean, logits, self.temperature)
        else:
            kl_losses = [
                weight * compute_kl_loss(teacher, logits, self.temperature)
                for weight, teacher in weighted
            ]
            kl_loss = torch.stack(kl_losses).sum()
        return loss + self.weight * kl_loss + self.features * feature_loss

    def final_vector(self, vector: Vector) -> Vector:
        return vector

    def close(self) -> None:
        for hook in (self.student_hook, self.teacher_hook):
            if hook is not None:
                hook.close()


class EmbeddingHook:
    """Records the embeddings in a model: the input of its last layer with weights.

    An input [B, C, H, W] is averaged over its pixels.

    Attributes:
        embeddings: embeddings [B, width] of the last forward pass
    """

    def __init__(self, model: FlatModule) -> None:
        with_weights = [
            layer
            for layer in model.leaf_modules(model.layout.depth - 1)
            if any(True for _ in layer.parameters(recurse=False))
        ]
        self._handle = with_weights[-1].register_forward_pre_hook(self._record)
        self.embeddings = torch.empty(0)

    def close(self) -> None:
        self._handle.remove()

    def _record(self, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        (values,) = inputs
        self.embeddings = values.flatten(2).mean(2) if values.dim() == 4 else values


def compute_embeddings(
    features: CachedFeatures, vector: Vector, cohort: Cohort, frozen: int = 0
) -> npt.NDArray[np.float64]:
    """Return the embeddings [images, width] of a cohort; the arguments as for `iterate_logits`."""
    hook = EmbeddingHook(features.network)
    try:
        batches = iterate_logits(features, vector, cohort, frozen)
        return join_batches((hook.embeddings.cpu().double() for _ in batches), len(cohort)).numpy()
    finally:
        hook.close()


def compute_similarity_weights(student: Student, vectors: Sequence[Vector]) -> list[float]:
    """Return a weight for each of `vectors`, by how similar its logits are to those of the first.

    The weights sum to 1; see `policies.Similar`.
    """
    logits = [_compute_cohort_logits(student, vector) for vector in vectors]
    sorted_own = np.sort(logits[0], axis=0)
    distances = [float(np.abs(np.sort(other, axis=0) - sorted_own).mean()) for other in logits]
    temperature = max(1e-6, median(distances[1:])) if len(distances) > 1 else 1.0
    raw = np.exp(-np.array(distances) / temperature)
    return [float(weight) for weight in raw / raw.sum()]


def count_equal_groups(layout: ParameterLayout, frozen: int, vectors: Sequence[Vector]) -> int:
    """Return how many of the first `frozen` layer groups are equal bit for bit in all `vectors`."""
    first, *others = vectors
    for group in range(frozen):
        for start, stop in layout.ranges(layout.names_in_groups(group, group)):
            own = first[start:stop].view(np.uint32)
            if not all(np.array_equal(own, other[start:stop].view(np.uint32)) for other in others):
                return group
    return frozen


@torch.no_grad()
def _compute_cohort_logits(student: Student, vector: Vector) -> npt.NDArray[np.float32]:
    """Return the logits for the student's data, [images or voxels, classes]."""
    student.model.load(vector)
    student.model.freeze()
    parts = [flatten_logits(outputs).cpu() for outputs in student.iterate_outputs()]
    return torch.cat(parts).numpy()
