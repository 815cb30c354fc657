"""Compute with a linear head straight from a parameter vector, without its network.

On cached features, the calls to a network take many times as long as the head's arithmetic.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from p2pftl.core.params import Vector
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.standardised_head import StandardisedLinear
from p2pftl.learning.networks.structure import GroupedNetwork
from p2pftl.learning.standardisation import STATISTICS, compute_scaling


@dataclass(frozen=True)
class LinearHead:
    """The place of a network's last layer group in its vector, if that is one linear layer.

    Attributes:
        prefix: begins the names of the head's tensors
        inputs: number of features and covariates
        places: the elements of each tensor, by the rest of its name
    """

    prefix: str
    inputs: int
    classes: int
    places: Mapping[str, slice]

    @classmethod
    def find(cls, network: FlatModule) -> LinearHead | None:
        """Return the head of a classifier that p2pftl has built for the CPU, or None."""
        module = network.module
        layout = network.layout
        if not isinstance(module, GroupedNetwork) or not module.has_plain_groups:
            return None
        path, *others = module.groups[-1]
        layer = module.get_submodule(path)
        is_linear = type(layer) in (nn.Linear, StandardisedLinear) and not others
        is_cut = 0 < layout.depth - 1 == network.round_to_layer_boundary(layout.depth - 1)
        if not (is_linear and is_cut) or network.device.type != "cpu" or network.is_private:
            return None
        spans = dict(zip(layout.names, layout.spans, strict=True))
        keys = ("weight", "bias", *(STATISTICS if type(layer) is StandardisedLinear else ()))
        if any(f"{path}.{key}" not in spans for key in keys):
            return None
        assert isinstance(layer, nn.Linear)
        places = {key: slice(*spans[f"{path}.{key}"]) for key in keys}
        return cls(f"{path}.", layer.in_features, layer.out_features, places)

    @property
    def trained_names(self) -> tuple[str, str]:
        """The names of the weight and the bias."""
        return f"{self.prefix}weight", f"{self.prefix}bias"

    def read_parameters(self, vector: Vector) -> tuple[Vector, Vector]:
        """Return views of the weight [classes, inputs] and the bias [classes]."""
        return vector[self.places["weight"]].reshape(self.classes, -1), vector[self.places["bias"]]

    def read_scaling(self, vector: Vector) -> tuple[Vector, Vector]:
        """Return the offset and the factor of each input, which leave covariates as they are."""
        offset = np.zeros(self.inputs, np.float32)
        factor = np.ones(self.inputs, np.float32)
        if STATISTICS[0] in self.places:
            with np.errstate(all="ignore"):  # an attacker's values may overflow
                mean, scale = compute_scaling(*(vector[self.places[key]] for key in STATISTICS))
            offset[: len(mean)] = mean
            factor[: len(mean)] = scale
        return offset, factor


@dataclass(frozen=True)
class HeadValues:
    """A head with the values of one vector. A twin scores them twice, and then trains them."""

    head: LinearHead
    vector: Vector

    @cached_property
    def scaling(self) -> tuple[Vector, Vector]:
        return self.head.read_scaling(self.vector)

    @cached_property
    def folded(self) -> tuple[Tensor, Tensor]:
        """A weight and a bias that take inputs which are not standardised."""
        weight, bias = self.head.read_parameters(self.vector)
        offset, factor = self.scaling
        with np.errstate(all="ignore"):
            weight = weight * factor
            bias = (bias - (weight.astype(np.float64) * offset).sum(1)).astype(np.float32)
        # Copies, because the rounding of a product can depend on how its memory is aligned.
        return torch.from_numpy(weight).clone(), torch.from_numpy(bias).clone()
