"""Server optimisers, which treat the twins' mean update as a pseudo-gradient.

Let x be the cloud's model and d the mean of the uploads minus x. FedAvg sets x <- x + d. These
strategies pass d through momentum or Adam instead. For example, with momentum 0.9 and d = 1 in
successive rounds, FedAvgM takes the steps 1, 1.9 and 2.71.

The first step starts from the twins' initial model. Normalisation statistics always get the plain
mean.

References:

- FedAvgM: Hsu, Qi and Brown 2019, https://arxiv.org/abs/1909.06335
- FedAdam: Reddi et al. 2021, https://arxiv.org/abs/2003.00295
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from p2pftl.core.params import ParameterLayout, Vector, gather_ranges
from p2pftl.policies.cloud.fedavg import average_uploads
from p2pftl.policies.cloud.similarity import mask_trainable_elements
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload

Moments = tuple[npt.NDArray[np.floating], ...]


@dataclass(frozen=True)
class FedAvgM(Coordinator):
    """FedAvgM: apply momentum on the server to the twins' mean update d.

    The update is v <- momentum v + d, x <- x + lr v (Hsu, Qi and Brown 2019). Momentum 0 and lr 1
    give FedAvg.

    Attributes:
        momentum: momentum factor of the server
        lr: learning rate of the server
    """

    momentum: Annotated[float, Ge(0), Lt(1)] = 0.9
    lr: Annotated[float, Gt(0)] = 1.0

    needs_only_mean: ClassVar[bool] = True

    def create_memory(self, build_initial_model: Callable[[], Vector]) -> CoordinatorMemory:
        return {"model": build_initial_model()}

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        def step(change: Vector, moments: Moments) -> tuple[npt.NDArray[np.floating], Moments]:
            velocity = self.momentum * moments[0] + change
            return self.lr * velocity, (velocity,)

        return take_server_step(uploads, layout, memory, step, (0.0,))


@dataclass(frozen=True)
class FedAdam(Coordinator):
    """FedAdam: apply Adam on the server to the twins' mean update d.

    m <- beta1 m + (1 - beta1) d, v <- beta2 v + (1 - beta2) d^2, x <- x + lr m / (sqrt(v) + tau).

    See Reddi et al. 2021, algorithm 2: m starts at 0 and v at tau^2, without bias correction.

    Attributes:
        lr: learning rate of the server; the paper searches 10^-3 to 10
        beta1: decay rate of the running mean of the updates
        beta2: decay rate of the running mean of the squared updates
        tau: constant added to the denominator, like Adam's epsilon. Smaller values make the step
            sizes of all parameters more alike.
    """

    lr: Annotated[float, Gt(0)] = 0.01
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.9
    beta2: Annotated[float, Ge(0), Lt(1)] = 0.99
    tau: Annotated[float, Gt(0)] = 1e-3

    needs_only_mean: ClassVar[bool] = True

    def create_memory(self, build_initial_model: Callable[[], Vector]) -> CoordinatorMemory:
        return {"model": build_initial_model()}

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        def step(change: Vector, moments: Moments) -> tuple[npt.NDArray[np.floating], Moments]:
            mean = self.beta1 * moments[0] + (1 - self.beta1) * change
            square = self.beta2 * moments[1] + (1 - self.beta2) * np.square(change)
            return self.lr * mean / (np.sqrt(square) + self.tau), (mean, square)

        return take_server_step(uploads, layout, memory, step, (0.0, self.tau**2))


def take_server_step(
    uploads: Mapping[str, Upload],
    layout: ParameterLayout,
    memory: CoordinatorMemory,
    step: Callable[[Vector, Moments], tuple[npt.NDArray[np.floating], Moments]],
    first_moments: tuple[float, ...],
) -> CoordinatorReply:
    """Apply one step of a server optimiser to the cloud's model.

    Args:
        memory: the cloud's model and, after the first step, the optimiser's moments
        step: maps the mean update and the moments to the parameter change and the new moments
    """
    model: Vector = memory["model"]
    mean = average_uploads(uploads, layout, fallback=model)
    previous = memory.get("moments") or [np.full(layout.size, first) for first in first_moments]
    is_trainable = mask_trainable_elements(layout)
    update = np.where(is_trainable, mean - model, np.float32(0))
    change, moments = step(update, tuple(previous))
    mean = np.where(is_trainable, model + change, mean).astype(np.float32)
    return CoordinatorReply(
        {name: gather_ranges(mean, upload.ranges) for name, upload in uploads.items()},
        {"model": mean, "moments": [moment.astype(np.float32) for moment in moments]},
    )
