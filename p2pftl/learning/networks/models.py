"""A network whose parameters are one flat vector.

It is built once per process; the models of the twins are loaded into it in turn.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor, nn

from p2pftl.learning.config import Compute, ModelSpec
from p2pftl.learning.networks.backbones import GroupedNetwork, build_network
from p2pftl.learning.networks.flat_module import BATCH_NORMS, FlatModule, ModuleEntry
from p2pftl.learning.networks.precision import autocast_compute, resolve_compute
from p2pftl.learning.networks.weights import load_pretrained_weights
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import find_adapters
from p2pftl.params import ParameterLayout, TensorKind, Vector
from p2pftl.rng import make_generator

__all__ = ["Model", "ModelSpec", "get_model_layout", "prepare_torch"]

CPU_FP32 = Compute(precision="fp32", device="cpu")


class Normalise(nn.Module):
    """(images - mean) / std; a grey image is repeated to as many channels as they have."""

    mean: Tensor
    std: Tensor

    def __init__(self, mean: Tensor, std: Tensor) -> None:
        super().__init__()
        self.register_buffer("mean", mean.clone())
        self.register_buffer("std", std.clone())

    def forward(self, images: Tensor) -> Tensor:
        shape = (-1, *[1] * (images.dim() - 2))
        return (images - self.mean.view(shape)) / self.std.view(shape)


class Model(FlatModule):
    """A network whose parameters, gradients and norm statistics are views into flat tensors.

    Integer buffers (BatchNorm's counter) stay in the module and are not part of the vector. On a
    machine without the weights file, build the model with `replace(spec, weights=None)` and load a
    vector.

    Attributes:
        compute: precision and device, with `auto` resolved
        device: device of `flat`, `grad`, features and logits
        layout: position of each tensor in the vector
        flat: the whole model, [layout.size] float32
        grad: its gradient, [layout.size] float32
        parameters: weights and norm parameters by name
        statistics: names of the running means and variances
    """

    def __init__(
        self, spec: ModelSpec, classes: int, seed: int, compute: Compute = CPU_FP32
    ) -> None:
        """Build the network and set its initial values, the same for every twin.

        They come from `spec.weights` with new head and adapters, or are drawn from `seed`: weights
        ~ N(0, 2 / fan_in) (He et al. 2015), head ~ N(0, 0.01^2), biases 0, and 0 in the layer that
        ends an adapter.

        Raises:
            ScenarioError: E127 for unusable weights, E138 without a GPU
        """
        self.compute = resolve_compute(compute, spec.backbone)
        self.device = torch.device(self.compute.device)
        network = build_network(spec, classes)
        self.module = network.module
        self._parts = network.group_modules()
        self.layout = _build_layout(network)
        self.statistics = frozenset(
            name
            for name, kind in zip(self.layout.names, self.layout.kinds, strict=True)
            if kind == "statistic"
        )
        # torch aligns its memory to cache lines, numpy does not: a step would take a tenth longer.
        values = torch.zeros(self.layout.size)
        self._numbers: Vector = values.numpy()
        self.flat = values.to(self.device)  # on the CPU both share their memory
        self.grad = torch.zeros_like(self.flat)
        self._mean = torch.tensor(network.mean, device=self.device)
        self._std = torch.tensor(network.std, device=self.device)
        self.parameters = self._bind()
        self._entries = tuple(find_leaf_modules(network, self.layout))
        self.load(self.layout.flatten(_init_tensors(self.layout, spec, seed)))
        self.freeze()

    def __call__(self, images: Tensor) -> Tensor:
        """Return the logits [B, classes] of grey images [B, 1, H, W] in [0, 1]."""
        return self.forward_from(self.forward_until(images, 1), 1)

    def to_module(self) -> nn.Module:
        self._release_tensors()
        return nn.Sequential(Normalise(self._mean, self._std), *self._parts).eval()

    @contextmanager
    def use_32_bits(self) -> Iterator[None]:
        """Compute as a saved model does, whatever the precision of the run."""
        compute, self.compute = self.compute, replace(self.compute, precision="fp32")
        try:
            yield
        finally:
            self.compute = compute

    def nearest_cut(self, depth: int) -> int:
        """Return the largest number of layer groups up to `depth` that `forward_until` can run."""
        return depth

    def forward_until(self, images: Tensor, depth: int) -> Tensor:
        """Return the output of layer groups 0..depth-1 for grey images.

        It is in bfloat16 if that is the model's precision. With `forward_from` the logits have the
        same bits for every depth.

        Args:
            images: [B, 1, H, W] in [0, 1]
            depth: number of layer groups, from 1 to layout.depth - 1
        """
        # Channels-last in memory; broadcasting repeats the grey channel as often as needed.
        grey = images.to(self.device).movedim(1, -1)
        values = (grey - self._mean).div_(self._std).movedim(-1, 1)
        return self._run_groups(values, 0, depth)

    def forward_from(self, features: Tensor, depth: int) -> Tensor:
        """Return the logits [B, classes] float32 for features of `forward_until(images, depth)`."""
        # The head always computes in 32 bits: logits with 8 bits would tie, and spoil the AUROC.
        features = self._run_groups(features, depth, len(self._parts) - 1)
        return self._parts[-1](features.float())  # type: ignore[no-any-return]

    def _run_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        with autocast_compute(self.compute):
            for part in self._parts[start:stop]:
                values = part(values)
        return values

    def _bind(self) -> dict[str, nn.Parameter]:
        """Make the network's tensors views into the flat ones, and return its parameters."""
        parameters: dict[str, nn.Parameter] = {}
        gradients = self.named_views(self.grad)
        for name, values in self.named_views(self.flat).items():
            owner, leaf = _find_owner(self.module, name)
            if name in self.statistics:
                setattr(owner, leaf, values)
            else:
                parameters[name] = nn.Parameter(values)
                parameters[name].grad = gradients[name]
                setattr(owner, leaf, parameters[name])
        for name, buffer in list(self.module.named_buffers()):
            if buffer.is_meta:
                owner, leaf = _find_owner(self.module, name)
                zeros = torch.zeros(buffer.shape, dtype=buffer.dtype, device=self.device)
                setattr(owner, leaf, zeros)
        return parameters


def get_model_layout(spec: ModelSpec, classes: int) -> ParameterLayout:
    """Return the parameter layout of a model without computing any values or reading weights."""
    return _build_layout(build_network(spec, classes))


def _build_layout(network: GroupedNetwork) -> ParameterLayout:
    kinds: dict[str, TensorKind] = {}
    for path, module in network.module.named_modules():
        if isinstance(module, BATCH_NORMS):
            kinds |= {f"{path}.{leaf}": "norm" for leaf, _ in module.named_parameters()}
            kinds |= {f"{path}.{leaf}": "statistic" for leaf, _ in module.named_buffers()}
    tensors = {
        name: tensor
        for name, tensor in network.module.state_dict().items()
        if tensor.is_floating_point()
    }
    return ParameterLayout(
        names=tuple(tensors),
        shapes=tuple(tuple(tensor.shape) for tensor in tensors.values()),
        kinds=tuple(kinds.get(name, "weight") for name in tensors),
        groups=tuple(network.group_of(name) for name in tensors),
        channels_last=True,
    )


def find_leaf_modules(network: GroupedNetwork, layout: ParameterLayout) -> Iterable[ModuleEntry]:
    """Yield the modules without children, in the order of the network."""
    kinds = dict(zip(layout.names, layout.kinds, strict=True))
    for path, module in network.module.named_modules():
        if any(True for _ in module.children()):
            continue
        names = (f"{path}.{leaf}" for leaf in module.state_dict())
        own = frozenset(name for name in names if name in kinds)
        statistics = frozenset(name for name in own if kinds[name] == "statistic")
        yield ModuleEntry(module, own, statistics, network.group_of(path))


def _find_owner(module: nn.Module, name: str) -> tuple[nn.Module, str]:
    path, _, leaf = name.rpartition(".")
    return module.get_submodule(path), leaf


def _init_tensors(layout: ParameterLayout, spec: ModelSpec, seed: int) -> dict[str, Vector]:
    head = frozenset(layout.names_in_groups(layout.depth - 1))
    adapters = frozenset(find_adapters(layout))
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    tensors = {}
    for name, shape in shapes.items():
        std = 0.01 if name in head else math.sqrt(2 / math.prod(shape[1:]))
        if name in adapters and name.endswith(".up.weight"):
            std = 0.0
        tensors[name] = _init_values(name, shape, std, seed)
    if spec.weights is not None:
        fresh = adapters if spec.head else head | adapters
        body = {name: shape for name, shape in shapes.items() if name not in fresh}
        pretrained = load_pretrained_weights(spec, body, fresh)
        tensors |= {name: tensor.numpy() for name, tensor in pretrained.items()}
    return tensors


def _init_values(name: str, shape: tuple[int, ...], std: float, seed: int) -> Vector:
    if len(shape) == 1:
        one = name.endswith((".weight", ".running_var"))
        return np.full(shape, 1.0 if one else 0.0, np.float32)
    if not std:
        return np.zeros(shape, np.float32)
    generator = make_generator(seed, "init", name)
    values: Vector = generator.standard_normal(math.prod(shape), np.float32) * np.float32(std)
    return values.reshape(shape)
