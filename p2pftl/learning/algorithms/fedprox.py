"""FedProx, which `training.proximal` turns on."""

from dataclasses import dataclass

from p2pftl.learning.algorithms.context import AlgorithmContext
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm


@dataclass(frozen=True)
class FedProx(LocalAlgorithm):
    """FedProx, which penalises the distance from the weights at the start of the round.

    Each step adds the gradient of mu/2 ||parameters - start||^2.

    The term keeps twins with different data from drifting far apart within a round. See Li et al.
    2020, eq. 2, https://arxiv.org/abs/1812.06127.
    """

    mu: float

    def before_step(self, context: AlgorithmContext) -> None:
        for name, parameter in context.parameters.items():
            assert parameter.grad is not None
            parameter.grad.add_(parameter - context.start_weights[name], alpha=self.mu)
