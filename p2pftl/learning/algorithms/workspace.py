"""Compute with a twin's network and training data on behalf of an `AlgorithmContext`."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pftl.core.params import Vector
from p2pftl.learning.algorithms.tensors import (
    make_algorithm_error,
    split_weights,
    write_tensors,
)
from p2pftl.learning.batching import split_into_batches
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.networks.deep_supervision import get_main_output
from p2pftl.learning.networks.embedding_hook import EmbeddingHook
from p2pftl.learning.networks.flat_module import FlatModule, FunctionalCallWrapper

Penalty = Callable[[Mapping[str, Tensor]], Tensor]


class TrainingData(Protocol):
    """The interface through which training algorithms get batches, outputs and the loss.

    It is a part of the training loop's `Objective`.
    """

    def __len__(self) -> int: ...

    def make_batch(self, rows: npt.NDArray[np.int64], step: int) -> Batch: ...

    def compute_outputs(self, batch: Batch) -> Tensor: ...

    def compute_loss(self, outputs: Tensor, targets: object) -> Tensor: ...


class Workspace:
    """The network and training data on which an algorithm's hooks operate.

    A workspace serves one local training or merge. `AlgorithmContext` documents its use.

    Args:
        use_model: see `Learner.use_model`

    Attributes:
        start: the vector that training began with, or None if no training has begun
        objective: the batches and the loss, or None where the data must not be read
        train_vector: trains another model, or None while the network is busy with training
    """

    def __init__(
        self,
        network: FlatModule,
        use_model: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self.network = network
        self.parameters: dict[str, nn.Parameter] = {}
        self.start: Vector | None = None
        self.objective: TrainingData | None = None
        self.train_vector: Callable[[Vector, Penalty | None], Vector] | None = None
        self._use_model = use_model
        self._views: list[tuple[nn.Parameter, Tensor, Any]] = [
            (parameter, parameter.data, parameter.grad) for parameter in network.parameters.values()
        ]

    def select_parameters(self, names: Iterable[str]) -> None:
        """Choose by name which of the network's parameters the algorithm hooks see.

        This sets `parameters`. Names of buffers are skipped.
        """
        known = self.network.parameters
        self.parameters = {name: known[name] for name in names if name in known}

    def load_vector(self, vector: Vector) -> None:
        """Load a flat parameter vector into the network, and enable the parameters' gradients.

        This is for hooks that run outside the training loop.
        """
        self.network.load(vector)
        for parameter in self.parameters.values():
            parameter.requires_grad_()

    def relink_flat_parameter_views(self) -> None:
        """Reattach parameters to the network's flat storage after a hook has replaced them.

        Values that were assigned to `.data` or `.grad` are copied into the flat tensors.

        Such assignments, and `zero_grad()`, would otherwise detach a parameter from the vector.
        """
        for parameter, values, gradient in self._views:
            if parameter.data_ptr() != values.data_ptr():
                parameter.data = values.copy_(parameter.data)
            if parameter.grad is None:
                parameter.grad = gradient.zero_()
            elif parameter.grad is not gradient:
                parameter.grad = gradient.copy_(parameter.grad.detach())

    def copy_start_weights(self) -> dict[str, Tensor]:
        if self.start is None:
            problem = "context.start_weights is not available in after_merge"
            raise make_algorithm_error(problem, "keep the weights in context.state")
        return split_weights(self.start.copy(), self.network)

    def copy_weights(self) -> dict[str, Tensor]:
        self.relink_flat_parameter_views()
        return split_weights(self.network.to_vector(), self.network)

    def iterate_batches(self, size: int) -> Iterator[Batch]:
        objective = self._get_objective()
        for step, rows in enumerate(split_into_batches(len(objective), size)):
            yield objective.make_batch(np.arange(rows.start, rows.stop), step)

    def compute_task_loss(self, batch: Batch, outputs: Tensor | None) -> Tensor:
        objective = self._get_objective()
        with torch.enable_grad(), self._use_model():
            if outputs is None:
                outputs = objective.compute_outputs(batch)
            return objective.compute_loss(outputs, batch.targets)

    def compute_outputs(self, batch: Batch, weights: Mapping[str, Tensor]) -> Tensor:
        function = FunctionalCallWrapper(self.network.module, self._get_objective().compute_outputs)
        modes = {module: module.training for module in function.modules()}
        replaced = {f"network.{name}": tensor for name, tensor in weights.items()}
        try:
            function.eval()
            with torch.no_grad(), self._use_model():
                return get_main_output(torch.func.functional_call(function, replaced, (batch,)))
        finally:
            for module, mode in modes.items():
                module.training = mode

    def compute_embeddings(self, batch: Batch, weights: Mapping[str, Tensor]) -> Tensor:
        with closing(EmbeddingHook(self.network)) as hook:
            self.compute_outputs(batch, weights)
        return hook.embeddings

    def train_copy(
        self, weights: Mapping[str, Tensor], penalty: Penalty | None
    ) -> dict[str, Tensor]:
        if self.train_vector is None:
            problem = "context.train_copy is available only in after_training"
            raise make_algorithm_error(problem, "move the call there")
        self.relink_flat_parameter_views()
        own = self.network.to_vector()
        start = own.copy()
        write_tensors(weights, start, self.network.layout)
        with torch.enable_grad():
            trained = self.train_vector(start, penalty)
        self.load_vector(own)
        return split_weights(trained, self.network)

    def _get_objective(self) -> TrainingData:
        if self.objective is None:
            problem = "the training data are not available in after_merge"
            fix = "read the training data in the before_training or after_training hook"
            raise make_algorithm_error(problem, fix)
        return self.objective
