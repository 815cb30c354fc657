"""Server optimizers: the cloud takes the twins' mean update as a gradient (Reddi et al. 2021).

With x the cloud's model and d = mean of the uploads - x, FedAvg is x <- x + d. The cloud does not
know the model that the twins start with, so its first answer is the plain mean, and its optimizer
begins with the second. Norm statistics are always the plain mean.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from p2pftl.core.params import ParameterLayout, Vector, gather_ranges
from p2pftl.policies.server.fedavg import average_uploads
from p2pftl.policies.server.similarity import mask_trainable_elements
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload

Moments = tuple[npt.NDArray[np.floating], ...]


@dataclass(frozen=True)
class FedAvgM(Coordinator):
    """FedAvg with server momentum: v <- momentum v + d, x <- x + lr v.

    See Hsu, Qi, Brown 2019. With momentum 0 and lr 1 it is FedAvg.

    Attributes:
        momentum: share of the last step that is taken again
        lr: learning rate of the server
    """

    momentum: Annotated[float, Ge(0), Lt(1)] = 0.9
    lr: Annotated[float, Gt(0)] = 1.0

    needs_only_mean: ClassVar[bool] = True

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
        beta1: decay of the mean update
        beta2: decay of the mean squared update
        tau: adaptivity; smaller values make the steps of all elements more alike
    """

    lr: Annotated[float, Gt(0)] = 0.01
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.9
    beta2: Annotated[float, Ge(0), Lt(1)] = 0.99
    tau: Annotated[float, Gt(0)] = 1e-3

    needs_only_mean: ClassVar[bool] = True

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
    """Move the cloud's model by a step of its optimizer.

    Args:
        memory: the cloud's model, NaN where no twin ever sent anything, and its moments
        step: returns the step for the mean update, and the new moments; both for all elements
    """
    model: Vector = memory.get("model", np.full(layout.size, np.nan, np.float32))
    mean = average_uploads(uploads, layout, fallback=model)
    if memory:
        is_moved = mask_trainable_elements(layout) & np.isfinite(model)
        update = np.where(is_moved, mean - model, np.float32(0))
        change, moments = step(update, tuple(memory["moments"]))
        mean = np.where(is_moved, model + change, mean).astype(np.float32)
    else:
        moments = tuple(np.full(layout.size, first) for first in first_moments)
    return CoordinatorReply(
        {name: gather_ranges(mean, upload.ranges) for name, upload in uploads.items()},
        {"model": mean, "moments": [moment.astype(np.float32) for moment in moments]},
    )
