"""Interfaces of local training: task, data, results and teachers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

from p2pftl.core.errors import P2pftlError
from p2pftl.core.params import ParameterLayout, Vector

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from p2pftl.learning.transfer import Phase

OptimizerState = Mapping[str, Any]


FORWARD_COST = 1 / 3
"""The cost of a forward pass, relative to a forward and a backward pass."""


@dataclass(frozen=True)
class CachedBackbone:
    """The frozen layers that see each image only once; see `p2pftl.learning.cached_backbone`.

    Attributes:
        share: their share of the network's computation, or 0 if no features are cached
        images: the number of different images whose features the twin needs
    """

    share: float = 0.0
    images: int = 0

    def count_training_work(self, samples: int) -> float:
        """Return the work of training the other layers on `samples` images, in training images."""
        return samples * (1 - self.share)

    def count_extraction_work(self, cached: int = 0) -> float:
        """Return the work of computing all features but `cached` ones, in training images."""
        return max(0, self.images - cached) * self.share * FORWARD_COST


@dataclass(frozen=True)
class RoundWorkload:
    """Amount of computation and communication in one round.

    Attributes:
        shared: names of the parameters that are sent
        samples: number of images processed in training, including repeats
        available_samples: number of training samples in the current data, or 0 without local
            training. The update filter rejects a twin that claims more samples than the data source
            lists for it.
        receive_only: whether the twin only receives updates and sends none
        distilled_samples: number of further images that are processed if the twin has teachers
        backbone: the layers that `samples` and `distilled_samples` skip
    """

    shared: tuple[str, ...]
    samples: int
    available_samples: int
    receive_only: bool = False
    distilled_samples: int = 0
    backbone: CachedBackbone = field(default_factory=CachedBackbone)


@dataclass(frozen=True)
class CurrentData:
    """A twin's current training data, which by default is the data its learner started with.

    Attributes:
        version: version number of the twin's data
        cohorts: cohorts that replace the learner's initial ones, by split, such as "train"
        hooks: the `TrainingHooks` of the twin's algorithms for the training loop to call, or None
        retracts: whether a twin that withholds its updates must also take back its earlier
            statistics, because they hold studies that it may no longer use
        acquired_images: number of training images so far, including those that newer studies have
            replaced. 0 for the learner's initial data.
    """

    version: int = 0
    cohorts: Mapping[str, Any] = field(default_factory=dict, compare=False)
    hooks: Any = field(default=None, compare=False)
    retracts: bool = False
    acquired_images: int = field(default=0, compare=False)


@dataclass(frozen=True)
class AlgorithmState:
    """The values that a twin's algorithms keep between rounds, with arrays in place of tensors.

    Attributes:
        kept: `AlgorithmContext.state` by the algorithm's position
        personal: `AlgorithmContext.personal_weights`, in the element order of the vector
        counted: the twin's values in a secure server's mean over all twins, or None
        masked: newer values from `masked_round`, whose secure sum may not have completed
        training_times: the times at which the last two local trainings ended, in seconds
    """

    kept: Mapping[int, Mapping[str, Any]] = field(default_factory=dict)
    personal: Mapping[str, Vector] = field(default_factory=dict)
    counted: Vector | None = None
    masked: Vector | None = None
    masked_round: int = -1
    training_times: tuple[float, ...] = ()


@dataclass(frozen=True)
class LocalTrainingResult:
    """Result of one round of local training.

    Attributes:
        loss: mean loss over the samples seen, or None if a user's loop gives none
        samples: samples seen, repeats counted
        optimizer_state: optimizer state for the next round, or None
        algorithm_state: state of the twin's algorithms after this training, or None
        metrics: the further numbers that a user's loop has returned, by name
        is_harmful: see the event `TrainingChecked`; None if the model was not checked
    """

    vector: Vector
    loss: float | None
    samples: int
    steps: int
    trained_fraction: float
    optimizer_state: OptimizerState | None = None
    algorithm_state: AlgorithmState | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    is_harmful: bool | None = None


class Task(Protocol):
    """Interface of a learning task: local training and evaluation of a parameter vector.

    A task may also define `compute_outputs(vector, images)`, which returns the raw outputs behind
    its scores as a list of tensors. Saved models are then checked against these outputs
    (`tasks/probes.py`).

    Attributes:
        samples: training samples that the twin starts with
    """

    @property
    def layout(self) -> ParameterLayout: ...

    @property
    def samples(self) -> int: ...

    def initial_parameters(self) -> Vector:
        """Return the parameters that every twin of the run starts from."""
        ...

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        """Return the parameters to send and the number of samples to train on in `round`."""
        ...

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train for one round from `vector`, distilling from `teachers` if configured.

        Raises:
            TrainingDiverged: the loss or the parameters are not finite
        """
        ...

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of `vector` after `round`; empty if the split has no samples.

        Args:
            split: "train", "validation" or "test"
        """
        ...


StackedTraining = tuple[Task, Vector, int, CurrentData, OptimizerState | None]
"""A twin's task, and the arguments of its `train_locally`."""


@runtime_checkable
class StackingTask(Protocol):
    """A task that trains faster together with the tasks of other twins, to the same result."""

    def can_stack(self, round: int, data: CurrentData) -> bool:
        """Return whether a round's training may be passed to `train_stacked`."""
        ...

    def train_stacked(
        self, trainings: Sequence[StackedTraining]
    ) -> Sequence[LocalTrainingResult | TrainingDiverged]:
        """Return the result of each training, whose tasks all have this type."""
        ...


@runtime_checkable
class LastRoundAwareTask(Protocol):
    """A task that needs to know the last round, which early stopping can bring forward."""

    def with_last_round(self, round: int) -> Task:
        """Return this task configured to treat `round` (from 0) as the run's last round."""
        ...


class PostprocessedModel(NamedTuple):
    """A twin's parameters at the end of a round, and a description of any merge problem."""

    vector: Vector
    problem: str = ""


@runtime_checkable
class PostprocessingTask(Protocol):
    """A task that post-processes the merged parameters after each round, except under DP-SGD."""

    def finish_round(
        self, vector: Vector, round: int, data: CurrentData, *, is_last: bool
    ) -> PostprocessedModel:
        """Return the post-processed parameters, used for scoring and for the next round.

        Args:
            is_last: whether the round ends the run, or a cycle of continuous learning
        """
        ...


class TrainingDiverged(P2pftlError):
    """Local training gave values that are not finite, or an inverted model (E340)."""


@dataclass(frozen=True)
class Teacher:
    """A neighbour's model that was received since the last local training.

    Attributes:
        vector: the whole model, with the receiver's own values where the neighbour sent none
        weight: W_ij of the mixing policy
    """

    name: str
    vector: Vector
    weight: float
    samples: int


@dataclass(frozen=True)
class Batch:
    """Inputs and targets of one mini-batch.

    Attributes:
        inputs: input of the network, [B, ...] float32
        targets: labels, masks, values: whatever the loss of the task needs
        depth: number of layer groups that the inputs have been through already
    """

    inputs: Tensor
    targets: Any
    depth: int = 0

    def finish(self, device: torch.device) -> Batch:
        """Return this batch, which needs no more work (see `PendingBatch`)."""
        return self


class PendingBatch(Protocol):
    """A batch that the CPU has read, and whose remaining work suits the network's device."""

    def finish(self, device: torch.device) -> Batch:
        """Do the remaining work on `device`. The tensors may be there or on the CPU."""
        ...


class DistillationLoss(Protocol):
    """Loss for one round of local training that also learns from other models."""

    start: Vector

    def common_depth(self, frozen: int) -> int:
        """Count the leading frozen layer groups that student and teachers have in common.

        Equal means bit for bit, so that their features have to be computed only once.
        """
        ...

    def begin_phase(self, phase: Phase) -> None:
        """Prepare for the next phase of local training."""
        ...

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        """Return a batch's loss including distillation, and update any co-trained models.

        Args:
            logits: output of the twin's model, [B, classes, ...]
        """
        ...

    def final_vector(self, vector: Vector) -> Vector:
        """Return the parameters that the twin keeps, given the trained parameters `vector`."""
        ...

    def close(self) -> None:
        """Restore the networks to their state before local training."""
        ...
