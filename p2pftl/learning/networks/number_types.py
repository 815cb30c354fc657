"""Convert a user's network to float32, in which twins store it, and back to its own types."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

Remainders = Mapping[str, npt.NDArray[np.float64]]
MAX_ROUNDING = 0.01  # of what was learnt; ordinary training loses about a millionth


@dataclass(frozen=True)
class NumberTypes:
    """The tensors of a network that were not float32 when it was built.

    Attributes:
        types: the type of each such tensor, by name
        exact_values: the first values of those in float64, which float32 cannot hold
    """

    types: Mapping[str, torch.dtype] = field(default_factory=dict)
    exact_values: Mapping[str, Tensor] = field(default_factory=dict)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the types, such as "bfloat16"."""
        return tuple(sorted({str(kind).removeprefix("torch.") for kind in self.types.values()}))

    def restore(self, network: nn.Module, remainders: Remainders | None = None) -> nn.Module:
        """Give a float32 copy of the network its own types, in place, and return it.

        A tensor that has not changed, such as a frozen one, gets back its exact values.

        Args:
            remainders: the result of `measure_remainders` after the twin's last training
        """
        if not self.types:
            return network
        for name, tensor in _list_tensors(network).items():
            exact = self.exact_values.get(name)
            if remainders and name in remainders:
                tensor.data = tensor.data.double() + torch.tensor(remainders[name]).to(
                    tensor.device
                )
            elif exact is not None and torch.equal(exact.to(tensor), tensor):
                tensor.data = exact.to(tensor.device, copy=True)
            elif name in self.types:
                tensor.data = tensor.data.to(self.types[name])
        return network

    def measure_remainders(self, network: nn.Module, trained: Iterable[str]) -> Remainders:
        """Return what rounding to float32 takes from each trained float64 tensor.

        The next training gets it back, so updates that are too small for float32 still add up.
        """
        tensors = _list_tensors(network)
        values = {name: tensors[name].detach() for name in trained if name in self.exact_values}
        return {name: (one - one.float()).numpy(force=True) for name, one in values.items()}

    def check_rounding(self, network: nn.Module, remainders: Remainders) -> None:
        """Raise E128 if a model in float32 cannot show what a twin has learnt in the whole run."""
        tensors = _list_tensors(network)
        learnt = lost = 0.0
        for name, remainder in remainders.items():
            if change := float(tensors[name].detach().cpu().dist(self.exact_values[name].cpu())):
                learnt = math.hypot(learnt, change)
                lost = math.hypot(lost, np.linalg.norm(remainder))
        if lost > MAX_ROUNDING * learnt:
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                "training has changed the float64 weights so little that a saved model, which is"
                f" float32, would miss that change by {lost / learnt:.0%}",
                where="model",
                fix="raise the learning rate, or keep large constant parts of the weights in frozen"
                " parameters, and train only the differences",
            )


def convert_to_float32(network: nn.Module) -> NumberTypes:
    """Convert a network to float32 in place, and return the types that it had.

    Raises:
        ScenarioError: E128 if the network has complex weights
    """
    saved = network.state_dict().keys()
    types = {}
    exact_values = {}
    for name, tensor in _list_tensors(network).items():
        if tensor.is_complex() and name in saved:
            kind = str(tensor.dtype).removeprefix("torch.")
            problem = f"{name} has the type {kind}, but twins exchange only real numbers"
            fix = "store it by torch.view_as_real, and call torch.view_as_complex in forward"
            raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, fix=fix)
        if tensor.is_floating_point() and tensor.dtype != torch.float32:
            types[name] = tensor.dtype
        if tensor.dtype == torch.float64 and not nn.parameter.is_lazy(tensor):
            exact_values[name] = tensor.data
    network.float()
    return NumberTypes(types, exact_values)


def _list_tensors(network: nn.Module) -> dict[str, Tensor]:
    return dict(network.named_parameters()) | dict(network.named_buffers())
