"""Optimizer of one training phase, and its state between rounds."""

import math
from collections.abc import Mapping
from typing import Protocol

import torch
from torch import Tensor, nn

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.torch_optimizers import create_optimizer
from p2pftl.learning.transfer import Phase

FlatOptimizerState = Mapping[str, Vector]
"""Optimizer state between rounds, see `TorchOptimizer.collect_state`."""


class FlatParameters(Protocol):
    """Parameters and their gradients as views into flat tensors, see `FlatModule`."""

    device: torch.device
    layout: ParameterLayout
    flat: Tensor
    grad: Tensor

    @property
    def parameters(self) -> Mapping[str, nn.Parameter]: ...


class PhaseOptimizer:
    """An optimizer with gradient clipping for the trained parameters."""

    def __init__(
        self,
        network: FlatParameters,
        phase: Phase,
        training_config: TrainingConfig,
        state: FlatOptimizerState | None = None,
    ) -> None:
        """Create the optimizer that `training_config` names."""
        self._gradient = network.grad
        self._max_norm = training_config.max_gradient_norm
        layout = network.layout
        trained = network.parameters.keys() & set(phase.trained)
        parameters = {name: network.parameters[name] for name in layout.names if name in trained}
        self._optimizer = create_optimizer(training_config, parameters, state or {})

    def clips(self, default_max_norm: float) -> bool:
        """Return whether `step` clips the gradient, for which it reads the flat tensor."""
        return (self._max_norm or default_max_norm) < math.inf

    def step(self, default_max_norm: float = math.inf) -> None:
        """Clip the gradient, and update the parameters with it.

        Args:
            default_max_norm: maximum gradient norm if the training configuration sets none
        """
        max_norm = self._max_norm or default_max_norm
        if max_norm < math.inf:
            # Comparing the norm on the host would wait for a GPU.
            norm = torch.linalg.vector_norm(self._gradient).double()
            self._gradient.mul_((max_norm / norm).clamp(max=1.0))
        self._optimizer.step()

    def collect_state(self) -> FlatOptimizerState:
        """Return the optimizer state to carry over to the next round."""
        return self._optimizer.collect_state()
