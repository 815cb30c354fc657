"""Run a twin's algorithms around one local training or after one merge.

A session works on copies. It returns the new vector and state, and the twin adopts both together.
Training that diverges or is interrupted therefore leaves no trace.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.utils.rng import derive_seed
from p2pftl.learning.algorithms.context import AlgorithmContext
from p2pftl.learning.algorithms.hooks import TrainingHooks
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm
from p2pftl.learning.algorithms.tensors import (
    export_state,
    import_state,
    make_algorithm_error,
    split_vector,
    write_tensors,
)
from p2pftl.learning.algorithms.workspace import Penalty, Workspace
from p2pftl.learning.interfaces import (
    AlgorithmState,
    CurrentData,
    LocalTrainingResult,
    Task,
    TrainingDiverged,
)
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.sent_values import (
    PREFIX,
    build_sent_values_layout,
    parse_sent_value_name,
)
from p2pftl.learning.training_loop import use_isolated_random_state


class AlgorithmSession:
    """One execution of a twin's algorithm hooks, around a local training or after a merge.

    The session holds the algorithms' state as tensors.

    Args:
        algorithms: the algorithms. Only the first may send values or set personal weights.
        vector: the twin's vector, which is the model followed by the received values
        facts: further fields of every `AlgorithmContext`

    Raises:
        ScenarioError: E128 if the task has a custom training loop
    """

    def __init__(
        self,
        algorithms: Sequence[LocalAlgorithm],
        state: AlgorithmState,
        task: Task,
        vector: Vector,
        round: int,
        data: CurrentData,
        **facts: Any,
    ) -> None:
        learner: Any = task.base if isinstance(task, ExtendedLearner) else task
        if not hasattr(learner, "use_model"):
            raise _make_custom_loop_error()
        self._learner = learner
        self._network = learner.model
        self._algorithm = algorithms[0]
        self._state = state
        self._vector = vector
        self._data = data
        self._round = round
        self._sent_layout = build_sent_values_layout(self._algorithm, learner.layout)
        workload = learner.workload(round, data)
        self._shared = workload.shared
        self.hooks = self._create_hooks()
        self._contexts = [
            self.hooks.add_algorithm(
                algorithm,
                state=import_state(state.kept.get(position, {}), self._network),
                shared_names=frozenset(workload.shared),
                samples=workload.available_samples,
                **facts,
            )
            for position, algorithm in enumerate(algorithms)
        ]
        self._contexts[0].personal_weights = import_state(state.personal, self._network)
        if self._algorithm.sends:
            self._contexts[0].received = self._read_received_values()

    def finish_training(self, result: LocalTrainingResult) -> LocalTrainingResult:
        """Run the algorithms' `after_training` hooks, and collect the values that they send.

        Returns:
            The result, with the outgoing values and the algorithms' new state.

        Raises:
            ScenarioError: E128 if training ignored the hooks, E140 if the context was misused
            TrainingDiverged: E340 if the model or the outgoing values are not finite
        """
        workspace = self.hooks.workspace
        if workspace.start is None:
            if result.steps:
                raise _make_custom_loop_error()
            return result  # a closed-form head takes no steps
        vector = result.vector
        workspace.train_vector = self._train_second_model
        try:
            self._call_with_model("after_training", vector)
        finally:  # a reference cycle would keep all tensors until the next garbage collection
            workspace.train_vector = None
        size = self._network.layout.size
        vector[:size] = self._network.get_parameter_vector_view()
        state = self._export_state()
        write_tensors(self._name_outgoing_tensors(), vector[size:], self._sent_layout)
        if not np.isfinite(vector).all():
            problem = (
                f"{self._learner.name}, round {self._round}: the model or the outgoing values are"
                " not finite after the algorithm's after_training"
            )
            raise TrainingDiverged(codes.TRAINING_DIVERGED, problem, fix="check that hook")
        return replace(result, vector=vector, algorithm_state=state)

    def finish_merge(self) -> tuple[Vector | None, AlgorithmState]:
        """Run the algorithms' `after_merge` hooks on the aggregated model.

        Returns:
            The new vector, or None if it is unchanged, and the algorithms' new state.
        """
        self.hooks.workspace.select_parameters(self._shared)
        self._call_with_model("after_merge", self._vector)
        model = self._network.get_parameter_vector_view()
        if np.array_equal(model, self._vector[: len(model)]):
            return None, self._export_state()
        if not np.isfinite(model).all() and np.isfinite(self._vector).all():
            problem = "after_merge made the model's weights infinite or NaN"
            raise make_algorithm_error(problem, "check that hook for a division by zero")
        return np.concatenate((model, self._vector[len(model) :])), self._export_state()

    def _create_hooks(self) -> TrainingHooks:
        learner = self._learner
        return TrainingHooks(
            Workspace(self._network, learner.use_model),
            learner.training_config.at_round(self._round),
            (learner.seed, learner.name, self._round),
        )

    def _call_with_model(self, hook: str, vector: Vector) -> None:
        """Load parameters into the network, and run one algorithm hook with a fixed random seed."""
        network = self._network
        seed = derive_seed(self._learner.seed, hook, self._learner.name, self._round)
        self.hooks.workspace.load_vector(vector[: network.layout.size])
        try:
            with use_isolated_random_state(network.device, seed):
                self.hooks.call_hook(hook)
        finally:
            network.freeze()

    def _train_second_model(self, start: Vector, penalty: Penalty | None) -> Vector:
        hooks = self._create_hooks()
        if penalty:
            hooks.add_algorithm(_AddPenalty(penalty))
        data = replace(self._data, hooks=hooks)
        trained: Vector = self._learner.train_locally(start, self._round, data, None).vector
        return trained

    def _export_state(self) -> AlgorithmState:
        personal = self._contexts[0].personal_weights
        _check_personal_weights(personal, self._network.layout)
        kept = dict(enumerate(context.state for context in self._contexts))
        return replace(
            self._state,
            kept=export_state(kept, self._network),
            personal=export_state(personal, self._network),
        )

    def _read_received_values(self) -> dict[str, Any]:
        values = self._vector[self._network.layout.size :].copy()
        received: dict[str, Any] = {}
        for name, tensor in split_vector(values, self._sent_layout).items():
            key, parameter = parse_sent_value_name(name)
            if parameter:
                received.setdefault(key, {})[parameter] = tensor.to(self._network.device)
            else:
                received[key] = tensor.to(self._network.device)
        return received

    def _name_outgoing_tensors(self) -> dict[str, Tensor]:
        """Validate the extra values that an algorithm sends, and flatten them to named tensors.

        `context.outgoing` must match its declaration. The names are those of the layout.
        """
        outgoing = self._contexts[0].outgoing
        declared = self._algorithm.sends
        if outgoing.keys() != declared.keys():
            problem = f"context.outgoing has {list(outgoing)}, but `sends` has {list(declared)}"
            fix = (
                "in the after_training hook, fill context.outgoing with exactly the keys that are"
                " declared in the algorithm's `sends`"
            )
            raise make_algorithm_error(problem, fix)
        trained = self.hooks.workspace.parameters.keys()
        tensors: dict[str, Any] = {}
        for key, value in outgoing.items():
            is_single = declared[key].shape is not None
            if is_single and isinstance(value, Tensor | int | float):
                tensors[PREFIX + key] = value
            elif not is_single and isinstance(value, Mapping) and trained <= value.keys():
                names = value.keys() & self._network.parameters.keys()
                tensors |= {f"{PREFIX}{key}.{name}": value[name] for name in names}
            else:
                raise make_algorithm_error(
                    f"context.outgoing[{key!r}] does not match its declaration",
                    "send one tensor if the SentValue has a shape, and otherwise a dictionary with"
                    " a tensor for each of context.parameters",
                )
        return tensors


@dataclass(frozen=True)
class _AddPenalty(LocalAlgorithm):
    """A training algorithm that adds a given penalty on the parameters to the loss."""

    penalty: Penalty

    def compute_loss(self, context: AlgorithmContext, loss: Tensor) -> Tensor:
        return loss + self.penalty(context.parameters)


def _check_personal_weights(weights: Mapping[str, Tensor], layout: ParameterLayout) -> None:
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    for name, tensor in weights.items():
        if tuple(tensor.shape) != shapes.get(name):
            problem = f"context.personal_weights[{name!r}] matches no weight of the model"
            raise make_algorithm_error(problem, "use the names and shapes of copy_weights()")


def _make_custom_loop_error() -> ScenarioError:
    return ScenarioError(
        codes.CONFLICTING_SETTINGS,
        "the task or knowledge policy has a custom training loop, which ignores `algorithm` and"
        " training.drift_correction",
        where="task",
        fix="turn both off, or derive the task from NetworkTask",
    )
