"""Compute losses and train shadow models for the candidates of a membership attack."""

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.params import Vector
from p2pftl.learning.cached_backbone import count_frozen_groups
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.phase_optimizer import FlatOptimizerState
from p2pftl.learning.privacy.dp_sgd import NoiseSource, PrivateTraining
from p2pftl.learning.privacy.settings import GaussianMechanism, UnitRows
from p2pftl.learning.tasks.learner import Learner
from p2pftl.learning.training_loop import (
    Objective,
    RowIndices,
    TrainingResult,
    train_network,
    use_isolated_random_state,
)
from p2pftl.learning.transfer import Phase

Flags = npt.NDArray[np.bool_]
LARGEST_LOSS = 1e30  # replaces a loss that is NaN or infinite


@dataclass(frozen=True)
class CandidatePatients:
    """The training and validation patients of a twin.

    Attributes:
        task: the twin's learner, whose "train" cohort contains all candidates
        is_member: whether the twin trained on the patient, [patients]
        labels: class of each patient's first image, [patients]
        mechanism: the twin's DP-SGD noise mechanism, or None if it trained without noise
        draws: batches per image, for tasks that cut random patches
    """

    task: Learner
    patients: UnitRows
    is_member: Flags
    labels: npt.NDArray[np.int64]
    mechanism: GaussianMechanism | None
    draws: int = 1

    def compute_losses(self, vector: Vector, round: int) -> npt.NDArray[np.float64]:
        """Return the loss of a model for each image, [images].

        Images are not augmented, and random patches, masks or regions are the same for all models.
        Where labels belong to bags, an image has the loss of one of its bag's key slices.

        Args:
            round: round that the model comes from. The outputs of the layers that were frozen in
                this round are computed only once.
        """
        task = self.task
        network = self.task.model
        training_config = replace(
            task.training_config, shift=0, flip=False, rescan=0.0, augment=None, views=None
        )
        objective = task.make_objective(
            task.cohorts["train"], training_config, (task.seed, task.name, 0)
        )
        frozen = count_frozen_groups(task.layout, task.training_plan(round).phase.trained)
        losses = np.zeros((len(objective), self.draws))
        with task.use_model(), torch.no_grad():
            network.load(vector)
            network.set_trainable(())
            objective.begin_phase(Phase(()), frozen)
            objective.begin_epoch(1)  # in epoch 0, a bag has no key slices yet
            for step, (row, draw) in enumerate(np.ndindex(losses.shape)):
                with use_isolated_random_state(network.device, step):
                    batch = objective.make_batch(np.array([row]), step)
                    outputs = objective.compute_outputs(batch)
                    losses[row, draw] = float(objective.compute_loss(outputs, batch.targets))
        return np.asarray(np.nan_to_num(losses.mean(1), nan=LARGEST_LOSS, posinf=LARGEST_LOSS))

    def average_by_patient(self, values: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """Return the mean of values [images] for each patient, [patients]."""
        return np.array([values[list(rows)].mean() for rows in self.patients])

    def train_shadow_model(
        self, vector: Vector, round: int, state: FlatOptimizerState | None, inside: Flags, seed: int
    ) -> TrainingResult:
        """Train a shadow model for one round with the twin's settings on selected patients.

        Args:
            inside: whether a patient is trained on, [patients]

        Raises:
            TrainingDiverged: E340
        """
        task = self.task
        key = (seed, self.task.name, round)
        training_config = task.training_config.at_round(round)
        plan = task.training_plan(round)
        patients = [rows for rows, chosen in zip(self.patients, inside, strict=True) if chosen]
        rows = np.concatenate(patients)
        make_objective = task.make_objective if self.mechanism else task.make_oversampling_objective
        whole = make_objective(
            task.cohorts["train"], training_config, (task.seed, task.name, round)
        )
        part = _ObjectiveSubset(whole, rows)
        with task.use_model():
            if self.mechanism is None:
                return train_network(
                    task.model, vector, part, training_config, plan, task.transfer, key, state
                )
            # DP-SGD: renumber the privacy units and adapt the sampling rate to the subset.
            by_patient = self.mechanism.privacy.unit == "patient"
            ends = np.cumsum(list(map(len, patients)) if by_patient else [1] * len(rows))
            mechanism = replace(
                self.mechanism,
                units=tuple(
                    tuple(unit.tolist()) for unit in np.split(np.arange(len(rows)), ends[:-1])
                ),
                sampling_rate=min(1.0, training_config.batch / len(rows)),
            )
            source = NoiseSource(key)
            training = PrivateTraining(
                task.model, part, training_config, task.transfer, key, mechanism, source
            )
            return training.run(vector, plan, state)


class _ObjectiveSubset(Objective):
    """A training objective restricted to some of its samples, reusing the cached features."""

    def __init__(self, whole: Objective, rows: RowIndices) -> None:
        self._whole = whole
        self._rows = rows
        self.max_gradient_norm = whole.max_gradient_norm

    def __len__(self) -> int:
        return len(self._rows)

    def begin_phase(self, phase: Phase, frozen: int) -> None:
        self._whole.begin_phase(phase, frozen)

    def begin_epoch(self, epoch: int) -> None:
        self._whole.begin_epoch(epoch)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        return self._whole.make_batch(self._rows[rows], step)

    def compute_outputs(self, batch: Batch) -> Tensor:
        return self._whole.compute_outputs(batch)

    def compute_loss(self, outputs: Tensor, targets: object) -> Tensor:
        return self._whole.compute_loss(outputs, targets)
