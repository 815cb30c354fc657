"""Losses for knowledge distillation and mutual learning."""

from dataclasses import replace

import numpy as np
import numpy.typing as npt
from torch import Tensor
from torch.nn.functional import kl_div, log_softmax

from p2pftl.core import codes
from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.distillation.interfaces import Student, count_equal_groups
from p2pftl.learning.feature_cache import AugmentedView, CachedFeatures
from p2pftl.learning.interfaces import Batch, DistillationLoss, TrainingDiverged
from p2pftl.learning.metrics import iterate_logits, join_batches
from p2pftl.learning.networks.deep_supervision import get_main_output
from p2pftl.learning.networks.embedding_hook import EmbeddingHook
from p2pftl.learning.phase_optimizer import FlatOptimizerState, PhaseOptimizer
from p2pftl.learning.training_loop import TrainingResult, train_network
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer


def compute_kl_loss(teacher: Tensor, student: Tensor, temperature: float = 1.0) -> Tensor:
    """Return T^2 KL(softmax(teacher / T) || softmax(student / T)), mean over images or voxels.

    No gradient flows to the teacher (Hinton et al. 2015, https://arxiv.org/abs/1503.02531).

    Args:
        teacher: logits [B, classes, ...]
        student: logits [B, classes, ...]
        temperature: T
    """
    if student.dim() > 2:
        teacher = flatten_logits(teacher)
        student = flatten_logits(student)
    student_log = log_softmax(student / temperature, dim=1)
    teacher_log = log_softmax(teacher.detach() / temperature, dim=1)
    return kl_div(student_log, teacher_log, reduction="batchmean", log_target=True) * temperature**2


def flatten_logits(logits: Tensor) -> Tensor:
    """Return logits [B, classes, ...] with one row for each image or voxel, [N, classes]."""
    return logits.movedim(1, -1).flatten(0, -2)


def train_with_distillation(
    student: Student,
    distillation: DistillationLoss,
    plan: TrainingPlan,
    transfer: Transfer,
    optimizer_state: FlatOptimizerState | None = None,
) -> TrainingResult:
    """Train the student model with a distillation loss, and clean up afterwards.

    The optimizer state is not kept if training returns another model than the student's.

    Raises:
        TrainingDiverged: E340 if the loss or the returned model is not finite
        DataError: E304 if there are no training data
    """
    try:
        result = train_network(
            student.model,
            distillation.start,
            student.make_objective(student.model),
            student.training_config,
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
            f"{twin}, round {round}: the peer model diverged during mutual distillation",
            fix="lower the learning rate",
        )
    optimizer_state = result.optimizer_state if vector is result.vector else None
    return replace(result, vector=vector, optimizer_state=optimizer_state)


class PeerModel:
    """A second model trained alongside the student, each learning from the other's predictions.

    This is deep mutual learning (Zhang et al. 2018, https://arxiv.org/abs/1706.00384).
    """

    def __init__(
        self, student: Student, vector: Vector, kl_weight: float, *, keep_peer: bool
    ) -> None:
        """Load the peer model.

        Args:
            keep_peer: whether the peer becomes the twin's model after local training
        """
        self.start = student.vector
        self.vector = vector
        self.training_config = student.training_config
        self.network = student.peer_model
        self.objective = student.make_objective(self.network)
        self.kl_weight = kl_weight
        self.keep_peer = keep_peer
        self.network.load(vector)

    def common_depth(self, frozen: int) -> int:
        return count_equal_groups(self.network.layout, frozen, [self.start, self.vector])

    def begin_phase(self, phase: Phase) -> None:
        self.optimizer = PhaseOptimizer(self.network, phase, self.training_config)
        self.network.set_trainable(phase.trained)
        self.objective.begin_phase(phase, 0)

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        peer_outputs = self.objective.compute_outputs(batch)
        self._train_peer(peer_outputs, logits, batch)
        return loss + self.kl_weight * compute_kl_loss(get_main_output(peer_outputs), logits)

    def final_vector(self, vector: Vector) -> Vector:
        return self.network.to_vector() if self.keep_peer else vector

    def close(self) -> None:
        self.network.freeze()

    def _train_peer(self, peer_outputs: Tensor, logits: Tensor, batch: Batch) -> None:
        gradient = self.network.grad
        objective = self.objective
        gradient.zero_()
        peer_ce = objective.compute_loss(peer_outputs, batch.targets)
        peer_kl = compute_kl_loss(logits, get_main_output(peer_outputs))
        peer_loss = peer_ce + self.kl_weight * peer_kl
        peer_loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step(objective.max_gradient_norm)


def compute_embeddings(
    features: CachedFeatures, vector: Vector, cohort: Cohort | AugmentedView, frozen: int = 0
) -> npt.NDArray[np.float64]:
    """Return the embeddings [images, width] of a cohort. See `iterate_logits` for the arguments.

    A private network sees one image at a time, also in the layers that are not cached.
    """
    rows = list(np.arange(len(cohort))[:, None]) if features.network.is_private else []
    hook = EmbeddingHook(features.network)
    try:
        batches = iterate_logits(features, vector, cohort, frozen, rows)
        embeddings = join_batches((hook.embeddings for _ in batches), len(cohort))
        return embeddings.cpu().double().numpy()
    finally:
        hook.close()
