"""Let toy tasks, which train with NumPy, run a twin's algorithms."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import nn

from p2pftl.core.params import Vector
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.structure import NetworkStructure
from tests.support.toys import Pull


@dataclass(frozen=True)
class ToyLearner(Pull):
    """A toy task with a network that only holds its parameters."""

    training_config = TrainingConfig(lr=0.03)
    use_model = nullcontext

    @cached_property
    def model(self) -> FlatModule:
        module = nn.ModuleDict()
        for name, shape in zip(self.layout.names, self.layout.shapes, strict=True):
            layer, parameter = name.split(".")
            module[layer] = nn.ParameterDict({parameter: torch.zeros(shape)})
        return FlatModule(module, NetworkStructure(self.layout))

    def take_steps(
        self, vector: Vector, data: CurrentData, step: Callable[[Vector], Vector], steps: int = 1
    ) -> Vector:
        """Apply `step` repeatedly, each time followed by the algorithms' `after_step`."""
        hooks = data.hooks
        if hooks is None:
            for _ in range(steps):
                vector = step(vector)
            return vector
        self.model.load(vector)
        with hooks.attach_to_training(vector, self.layout.names, steps, None):
            for _ in range(steps):
                self.model.load(step(self.model.to_vector()))
                hooks.call_hook("after_step")
        return self.model.to_vector()
