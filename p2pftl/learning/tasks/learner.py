"""Base class of local training: a network, and one twin's data."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from p2pftl.core.params import ParameterLayout, Vector, count_elements
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import (
    CachedBackbone,
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
    Teacher,
)
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.privacy.dp_sgd import NoiseSource, PrivateTraining
from p2pftl.learning.privacy.settings import GaussianMechanism
from p2pftl.learning.training_loop import (
    FlatNetwork,
    Objective,
    TrainingKey,
    TrainingResult,
    train_network,
)
from p2pftl.learning.transfer import TrainingPlan, Transfer
from p2pftl.learning.user_loop import train_with_function


@dataclass(frozen=True)
class Learner:
    """Trains a network on one twin's data. Subclasses add `make_objective` and `score`.

    Attributes:
        model: network; the twins of a process share it, and load their parameters when they need it
        cohorts: data by split ("train", "validation", "test"), unless the current data replace them
    """

    name: str
    model: FlatNetwork
    start: Vector = field(repr=False)
    cohorts: Mapping[str, Any]
    training_config: TrainingConfig
    transfer: Transfer
    seed: int

    @property
    def layout(self) -> ParameterLayout:
        return self.model.layout

    @property
    def samples(self) -> int:
        return len(self.cohorts["train"])

    def initial_parameters(self) -> Vector:
        return self.start

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        plan = self.training_plan(round)
        available = len(self.cohort("train", data))
        samples = samples_seen(self.training_config, plan, available)
        backbone = self.find_cached_backbone(plan, data)
        return RoundWorkload(plan.shared, samples, available, backbone=backbone)

    def find_cached_backbone(self, plan: TrainingPlan, data: CurrentData) -> CachedBackbone:
        """Return the frozen layers whose features are cached. By default there are none."""
        return CachedBackbone()

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train deterministically on the current data. `teachers` must be empty.

        Raises:
            TrainingDiverged: E340 if the loss or the parameters are not finite
            DataError: E304 if there are no training data
        """
        assert not teachers
        training_config = self.training_config.at_round(round)
        key = (self.seed, self.name, round)
        cohort = self.cohort("train", data)
        plan = self.training_plan(round)
        if training_config.function is not None:
            assert isinstance(self.model, FlatModule)
            return self.summarise_training(
                train_with_function(
                    self.model, vector, cohort, training_config, plan, key, optimizer_state
                )
            )
        objective = self.make_oversampling_objective(cohort, training_config, key)
        result = train_network(
            self.model,
            vector,
            objective,
            training_config,
            plan,
            self.transfer,
            key,
            optimizer_state,
            hooks=data.hooks,
        )
        return self.summarise_training(result)

    def train_privately(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        mechanism: GaussianMechanism,
        steps_spent: int,
    ) -> LocalTrainingResult:
        """Train on the current data by DP-SGD.

        Args:
            data: the twin's current data, with the rows that `mechanism` names
            steps_spent: noisy steps so far. Seeded noise depends on it and not on the round, which
                may be repeated after a crash: the same noise in two models would cancel.

        Raises:
            TrainingDiverged: E340 if the parameters are not finite
            ScenarioError: E167 if the network changed values that no noise covers
        """
        training_config = self.training_config.at_round(round)
        key = (self.seed, self.name, round)
        is_seeded = mechanism.privacy.randomness == "seed"
        source = NoiseSource((self.seed, self.name, steps_spent) if is_seeded else None)
        objective = self.make_objective(self.cohort("train", data), training_config, key)
        training = PrivateTraining(
            self.model,
            objective,
            training_config,
            self.transfer,
            key,
            mechanism,
            source,
            data.hooks,
        )
        with self.use_model():
            result = training.run(vector, self.training_plan(round), optimizer_state)
        return self.summarise_training(result)

    def use_model(self) -> AbstractContextManager[None]:
        """Return a context manager that configures the process's shared network for this twin."""
        return nullcontext()

    def make_oversampling_objective(
        self, cohort: Any, training_config: TrainingConfig, key: TrainingKey
    ) -> Objective:
        """Return the objective for training without DP-SGD, by default that of `make_objective`.

        This objective may replace an image of a batch by another image of the same patient.
        """
        return self.make_objective(cohort, training_config, key)

    def make_objective(
        self, cohort: Any, training_config: TrainingConfig, key: TrainingKey
    ) -> Objective:
        """Return the batches and the loss of p2pftl's training loop.

        A learner that always trains with `training_config.function` does not define this method.

        Args:
            key: seed, twin and round
        """
        raise NotImplementedError

    def summarise_training(self, result: TrainingResult) -> LocalTrainingResult:
        """Convert the training loop's result to a `LocalTrainingResult`."""
        size = self.layout.size + self.layout.frozen
        trained_fraction = count_elements(self.layout.ranges(result.trained)) / size
        return LocalTrainingResult(
            result.vector,
            result.loss,
            result.samples,
            result.steps,
            trained_fraction,
            result.optimizer_state,
            metrics=result.metrics,
        )

    def training_plan(self, round: int) -> TrainingPlan:
        """Return which parameters `round` trains and shares."""
        return self.transfer.plan(round, self.layout)

    def cohort(self, split: str, data: CurrentData) -> Any:
        """Return the current cohort of `split`, falling back to the learner's initial one."""
        return data.cohorts.get(split, self.cohorts[split])
