"""A linear head that standardises its features; see `learning.standardisation`."""

import torch
from torch import Tensor, nn

from p2pftl.core.params import ParameterLayout
from p2pftl.learning.networks.structure import GroupedNetwork
from p2pftl.learning.standardisation import STATISTICS, compute_scaling


class StandardisedLinear(nn.Linear):
    """A replacement for a linear layer that standardises all inputs except the covariates."""

    def __init__(self, layer: nn.Linear, covariates: int) -> None:
        super().__init__(layer.in_features, layer.out_features, device="meta")
        self.weight = layer.weight
        self.bias = layer.bias
        self.width = layer.in_features - covariates
        for name, size in zip(STATISTICS, (self.width, self.width, 1), strict=True):
            self.register_buffer(name, torch.zeros(size))

    def forward(self, inputs: Tensor) -> Tensor:
        mean, factor = compute_scaling(*(getattr(self, name) for name in STATISTICS))
        if self.width == self.in_features:
            return nn.functional.linear((inputs - mean) * factor, self.weight, self.bias)
        parts = (inputs[:, : self.width] - mean) * factor, inputs[:, self.width :]
        return nn.functional.linear(torch.cat(parts, 1), self.weight, self.bias)


@torch.no_grad()
def standardise_head(network: nn.Module, layout: ParameterLayout, example: Tensor) -> bool:
    """Replace a plain linear head with `StandardisedLinear`, and return whether that worked."""
    names = layout.names_in_groups(layout.depth - 1)
    path = names[0].rpartition(".")[0]
    head = network.get_submodule(path)
    if type(head) is not nn.Linear or names != (f"{path}.weight", f"{path}.bias"):
        return False
    # The head must be called once, on one vector per image, and be registered under one name.
    shapes: list[object] = []
    with head.register_forward_pre_hook(lambda _, given: shapes.extend(x.shape for x in given)):
        network.eval()(example)
    places = sum(part is head for _, part in network.named_modules(remove_duplicate=False))
    if shapes != [(len(example), head.in_features)] or places > 1:
        return False
    covariates = network.covariates if isinstance(network, GroupedNetwork) else 0
    network.set_submodule(path, StandardisedLinear(head, covariates))
    return True
