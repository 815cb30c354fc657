"""Expose the parameters of any `nn.Module` as one flat vector.

The module is built once per process; the parameters of the twins are loaded into it in turn.
"""

import hashlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector
from p2pftl.learning.config import ComputeSettings
from p2pftl.learning.device_memory import download_vector, get_device_memory, upload
from p2pftl.learning.math_settings import FULL_FLOAT32, PYTORCH_DEFAULTS, use_math
from p2pftl.learning.networks.compilation import run_uncompiled
from p2pftl.learning.networks.covariates import WithCovariates, attach_covariates, split_covariates
from p2pftl.learning.networks.deep_supervision import DeepSupervisionOutputs
from p2pftl.learning.networks.isolation import discard_state_changes
from p2pftl.learning.networks.number_types import NumberTypes
from p2pftl.learning.networks.precision import autocast_compute
from p2pftl.learning.networks.structure import GroupedNetwork, NetworkStructure, SelectOutputs

CPU_FP32 = ComputeSettings(precision="fp32", device="cpu")
MAX_EXACT_INTEGER = 2**24  # of float32
_CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}


@dataclass(frozen=True)
class ModuleEntry:
    """A submodule and the information needed to set its training or evaluation mode.

    Attributes:
        own: names of the module's parameters and statistics, including those of its children
        statistics: names of the module's running statistics, which training mode updates
        group: its layer group; -1 if it has children with parameters
        fixed_mode: the mode that the network's own `train()` keeps it in, else None
    """

    module: nn.Module
    own: frozenset[str]
    statistics: frozenset[str]
    group: int
    fixed_mode: bool | None


class FunctionLayer(nn.Module):
    """A layer that applies a parameter-free function."""

    def __init__(self, function: Callable[[Any], Any]) -> None:
        super().__init__()
        self.function = function

    def forward(self, values: Any) -> Any:
        return self.function(values)


class FunctionalCallWrapper(nn.Module):
    """A function that uses a network, as a module whose weights `functional_call` can replace."""

    def __init__(self, network: nn.Module, function: Callable[[Any], Tensor]) -> None:
        super().__init__()
        self.network = network
        self.function = function

    def forward(self, batch: Any) -> Tensor:
        return self.function(batch)


class FlatModule:
    """A module whose parameters, gradients and running statistics are views into flat tensors.

    Call it as the module: `loss(network(x)).backward()` writes to `grad`. Frozen parameters and
    constants stay in the module and are not part of the vector, so build the module with the same
    values in every process. Integer buffers cannot be views, and are copied to and from the vector.

    Attributes:
        compute: precision and device, with `auto` resolved
        layout: position of each tensor in the vector; its layer groups are in the order of use
        flat: the vector, [layout.size] float32
        grad: its gradient, [layout.size] float32
        head: the module that the last layer group begins with
        tail: the head and the layers behind it, if a network that declares no groups can be run
            in two parts; else None
        parameters: weights and norm parameters of the vector by name
        statistics: names of the running means and variances in the vector
        covariates: number of the channels that `forward_from` passes straight to the head
        is_private: whether the network computes under differential privacy. Features and
            embeddings are then computed image by image, and a user's network keeps no state.
        is_changed_by_scoring: whether the user's `evaluate` has changed a copy of the network
        math: how a GPU rounds float32 in p2pftl's own passes
        number_types: the types that a user's network has in the user's own code
    """

    is_private = False
    is_changed_by_scoring = False
    math = PYTORCH_DEFAULTS
    number_types = NumberTypes()
    _is_isolated = False

    def __init__(
        self,
        module: nn.Module,
        structure: NetworkStructure,
        compute: ComputeSettings = CPU_FP32,
        preprocess: nn.Module | None = None,
        select: SelectOutputs | None = None,
    ) -> None:
        """Bind the tensors of `module` to one flat vector, which starts with their values.

        Args:
            module: the network; it is changed in place
            preprocess: layers applied to the inputs before the module
            select: selects the prediction from the module's outputs
        """
        self.module = module
        self.compute = compute
        self.covariates = module.covariates if isinstance(module, GroupedNetwork) else 0
        self.device = torch.device(compute.device)
        self.layout = structure.layout.keep(structure.trained or structure.layout.names)
        self.head = module.get_submodule(structure.head)
        self.tail: nn.Sequential | None = None
        self.preprocess = None if preprocess is None else preprocess.to(self.device)
        self._select = select
        self._trainable = frozenset(structure.layout.names)
        self._bind_in_place()
        self._entries = tuple(_list_entries(module, structure))
        self.statistics = frozenset(self.layout.names) & {
            name for entry in self._entries for name in entry.statistics
        }
        self._modes: dict[frozenset[str], list[tuple[nn.Module, bool]]] = {}
        counters = map(module.get_buffer, structure.counters)
        self._counters = tuple((buffer, buffer.clone()) for buffer in counters)
        self.freeze()

    def __call__(self, inputs: Tensor) -> Any:
        """Return the output for a batch of inputs, such as images [B, 1, H, W] in [0, 1]."""
        return self.forward_from(inputs, 0)

    def round_to_layer_boundary(self, depth: int) -> int:
        """Round `depth` down to a layer boundary at which the forward pass can be split."""
        if isinstance(self.module, GroupedNetwork):
            return self.module.nearest_split_point(depth)
        return depth if self.tail is not None and depth == self.layout.depth - 1 else 0

    def forward_until(self, inputs: Tensor, depth: int) -> Tensor:
        """Return the output of layer groups 0..depth-1, in the precision of the network.

        Args:
            depth: a result of `round_to_layer_boundary` above 0
        """
        if isinstance(self.module, GroupedNetwork):
            values = self.prepare_input(inputs)
            with use_math(self.math), autocast_compute(self.compute):
                return self.module.forward_groups(values, 0, depth)
        features: list[Tensor] = []
        # A copy, because dropout may change it in place.
        with (
            self.head.register_forward_pre_hook(lambda _, given: features.append(given[0].clone())),
            run_uncompiled(),
        ):
            self(inputs)
        return features[0]

    def forward_from(self, values: Tensor, depth: int) -> Any:
        """Run the network from layer group `depth` on, given the result of `forward_until`.

        At depth 0, `values` are the raw inputs.
        """
        with use_math(self.math):
            return self._forward_from(values, depth)

    def _forward_from(self, values: Tensor, depth: int) -> Any:
        values, covariates = split_covariates(values, self.covariates)
        values = values if depth else self.prepare_input(values)
        if isinstance(self.module, GroupedNetwork):
            head = self.layout.depth - 1
            with autocast_compute(self.compute):
                values = self.module.forward_groups(values, depth, head)
            # The head computes in float32, because ties in bfloat16 would distort the AUROC.
            values = attach_covariates(values.float(), covariates)
            return self.module.forward_groups(values, head, head + 1)
        layers = self.tail if depth and self.tail else self.module
        with autocast_compute(self.compute), self.isolate_state():
            outputs: Any = layers(values)
        outputs = outputs if depth or self._select is None else self._select(outputs)
        if self.compute.precision != "bf16":
            return outputs
        if isinstance(outputs, DeepSupervisionOutputs):
            return DeepSupervisionOutputs(output.float() for output in outputs)
        return outputs.float()

    def prepare_input(self, inputs: Tensor) -> Tensor:
        """Move inputs to the network's device, and preprocess them."""
        inputs = upload(inputs, self.device)
        return self.apply_memory_format(
            inputs if self.preprocess is None else self.preprocess(inputs)
        )

    def apply_memory_format(self, values: Tensor) -> Tensor:
        """Convert a batch to the channels-last memory format if the network uses that format."""
        if not self.layout.channels_last or values.dim() not in _CHANNELS_LAST:
            return values
        return values.contiguous(memory_format=_CHANNELS_LAST[values.dim()])

    @contextmanager
    def use_full_precision(self) -> Iterator[None]:
        """Temporarily compute as saved models do: in float32, and GroupNorm with channels first.

        With channels last, GroupNorm on a CPU loses three digits on large images.
        """
        compute = self.compute
        self.compute = replace(self.compute, precision="fp32")
        with ExitStack() as stack:
            stack.callback(setattr, self, "compute", compute)
            stack.callback(setattr, self, "math", self.math)
            self.math = FULL_FLOAT32
            for layer in self.module.modules():
                if isinstance(layer, nn.GroupNorm):
                    stack.enter_context(layer.register_forward_pre_hook(_make_contiguous))
            yield

    def load(self, vector: Vector, *, keep: bool = False) -> None:
        """Set all parameters and statistics to `vector`.

        Args:
            keep: whether a GPU keeps a copy for later calls with the same array, which then must
                never change. A twin's model is scored several times, and then trained.
        """
        if self.device.type == "cpu":
            np.copyto(self.flat.numpy(), vector)
        else:
            memory = get_device_memory(self.device)
            send = partial(upload, vector, self.device)
            kept = memory.find(vector, "model")
            if keep:
                kept = memory.keep(vector, "model", vector.nbytes, send)
            self.flat.copy_(send() if kept is None else kept)
        for buffer, first in self._counters:
            buffer.copy_(first)
        for buffer, view in self._integer_buffers.values():
            buffer.copy_(view.round())

    def to_module(self) -> nn.Module:
        """Convert to a plain `nn.Module` in evaluation mode.

        This `FlatModule` must not be used afterwards.
        """
        for tensor in (*self.module.parameters(), *self.module.buffers()):
            # Exporters and optimizers expect every tensor to have memory of its own.
            tensor.grad = None
            tensor.data = tensor.data.clone(memory_format=torch.contiguous_format)
        for parameter in self.parameters.values():
            parameter.requires_grad_()
        if self.covariates and isinstance(self.module, GroupedNetwork):
            return WithCovariates(self.preprocess, self.module).eval()
        parts = [self.preprocess, self.module, self._select and FunctionLayer(self._select)]
        layers = [part for part in parts if part is not None]
        return (nn.Sequential(*layers) if len(layers) > 1 else self.module).eval()

    def to_users_module(self) -> nn.Module:
        """Return the user's own module in evaluation mode, with its own keys and number types.

        If p2pftl prepares its inputs, hooks do so, and select the prediction from its outputs.
        This `FlatModule` must not be used afterwards.
        """
        self.to_module()
        if self.preprocess is not None:
            self.module.register_forward_pre_hook(partial(_preprocess_input, self.preprocess))
        if self.preprocess is not None and (select := self._select):
            self.module.register_forward_hook(lambda _, __, outputs: select(outputs))
        return self.number_types.restore(self.module)

    def list_constants(self) -> dict[str, Tensor]:
        """Return the frozen parameters and constant buffers, which are not in the vector."""
        state = self.module.state_dict(keep_vars=True)
        # Tied tensors have two names.
        in_vector = {id(state[name]) for name in self.layout.names if name in state}
        return {
            name: tensor
            for name, tensor in state.items()
            if isinstance(tensor, Tensor)  # `get_extra_state` may return anything
            and tensor.is_floating_point()
            and id(tensor) not in in_vector
        }

    def share_frozen_tensors(self, other: FlatModule) -> FlatModule:
        """Save memory by reusing another model's identical frozen tensors, and return `self`."""
        theirs = other.list_constants()
        for name, tensor in self.list_constants().items():
            if name in theirs and tensor.shape == theirs[name].shape and tensor.equal(theirs[name]):
                tensor.data = theirs[name].data
        return self

    @cached_property
    def constants_digest(self) -> bytes:
        """SHA-256 of the names and values of the frozen parameters and constant buffers."""
        digest = hashlib.sha256()
        for name, tensor in self.list_constants().items():
            digest.update(name.encode())
            digest.update(tensor.detach().cpu().contiguous().numpy().data)
        return digest.digest()

    def to_vector(self) -> Vector:
        """Return a copy of all parameters and statistics as one vector."""
        return download_vector(self.collect_values())

    def get_parameter_vector_view(self) -> Vector:
        """Return the parameter vector, which on the CPU shares memory with the model."""
        return self.collect_values().numpy(force=True)

    def collect_values(self) -> Tensor:
        """Return `flat`, with the present values of the integer buffers.

        Raises:
            ScenarioError: E118 if float32 cannot hold the value of an integer buffer
        """
        for name, (buffer, view) in self._integer_buffers.items():
            if (buffer.long().abs() > MAX_EXACT_INTEGER).any():
                problem = f"the integer buffer {name} exceeds the limit of {MAX_EXACT_INTEGER:,}"
                fix = "count in larger units, or make it a float buffer"
                raise ScenarioError(codes.OUT_OF_RANGE, problem, where="model", fix=fix)
            view.copy_(buffer)
        return self.flat

    def split_into_tensors(self, flat: Tensor, depth: int = 0) -> dict[str, Tensor]:
        """Split a flat vector into named tensor views, for layer group `depth` and later ones.

        Args:
            flat: flat tensor that holds exactly the elements of these groups
        """
        layout = self.layout
        views = {}
        start = 0
        for name, shape, group in zip(layout.names, layout.shapes, layout.groups, strict=True):
            if group < depth:
                continue
            axes = layout.axes(shape)
            inverse = sorted(range(len(axes)), key=axes.__getitem__)
            stop = start + math.prod(shape)
            views[name] = flat[start:stop].view([shape[axis] for axis in axes]).permute(inverse)
            start = stop
        return views

    def leaf_modules(self, depth: int) -> tuple[nn.Module, ...]:
        """Return the leaf modules from layer group `depth` onwards, in execution order."""
        return tuple(entry.module for entry in self._entries if entry.group >= depth)

    def set_trainable(self, trained: Iterable[str]) -> None:
        """Make exactly the parameters and statistics in `trained` trainable.

        A module with no trained parameters runs in evaluation mode. A module without parameters,
        such as dropout, follows its layer group. A norm layer updates its statistics only if they
        are in `trained`. A mode that the network's `train()` method enforces takes priority.
        """
        trained = frozenset(trained)
        if trained not in self._modes:
            self._modes[trained] = self._choose_modes(trained)
        # Assigning takes ten times as long as comparing, and a frozen backbone never changes.
        for name, parameter in self.parameters.items():
            if parameter.requires_grad != (name in trained):
                parameter.requires_grad_(name in trained)
        for module, is_training in self._modes[trained]:
            if module.training != is_training:
                module.training = is_training

    def _choose_modes(self, trained: frozenset[str]) -> list[tuple[nn.Module, bool]]:
        """Return whether each module runs in training mode."""
        chosen = trained & (self.parameters.keys() | self.statistics)
        trains_all = chosen >= self._trainable
        active_groups = {entry.group for entry in self._entries if trains_all or entry.own & chosen}

        def is_training(entry: ModuleEntry) -> bool:
            if entry.fixed_mode is not None:
                return entry.fixed_mode
            if tensors := entry.statistics or entry.own:
                return bool(tensors & chosen)
            return entry.group in active_groups

        return [(entry.module, is_training(entry)) for entry in self._entries]

    def freeze_norm_statistics(self) -> None:
        """Freeze the running statistics of norm layers until the next `set_trainable` call."""
        for entry in self._entries:
            if entry.statistics.difference(self._integer_buffers):
                entry.module.training = False

    def freeze(self) -> None:
        """Freeze the whole model: evaluation mode, no gradients."""
        self.set_trainable(())

    @contextmanager
    def isolate_state(self) -> Iterator[None]:
        """Under privacy, undo the changes that a user's network makes to itself within the block.

        Only the outermost block does so, so that it can also include a backward pass.
        """
        if self._is_isolated or not self.is_private or isinstance(self.module, GroupedNetwork):
            yield
            return
        self._is_isolated = True
        try:
            with discard_state_changes(self.module):
                yield
        finally:
            self._is_isolated = False

    def _bind_in_place(self) -> None:
        """Turn the module's tensors and gradients into views of two new flat tensors.

        The tensor objects keep their identity, so references to them remain valid. Tied weights and
        the weight lists of recurrent layers rely on this.
        """
        tensors = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        first = {name: tensors[name].detach().cpu().numpy() for name in self.layout.names}
        # torch aligns its memory to cache lines, numpy does not: a step would take a tenth longer.
        self.flat = torch.from_numpy(self.layout.flatten(first)).to(self.device, copy=True)
        self.module.to(self.device)
        self.grad = torch.zeros_like(self.flat)
        gradients = self.split_into_tensors(self.grad)
        self.parameters: Mapping[str, nn.Parameter] = {
            name: parameter
            for name, parameter in self.module.named_parameters()
            if name in gradients
        }
        # Look the tensors up again, because moving a module to a device replaces its buffers.
        tensors = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        self._integer_buffers: dict[str, tuple[Tensor, Tensor]] = {}
        for name, view in self.split_into_tensors(self.flat).items():
            if tensors[name].is_floating_point():
                tensors[name].data = view
            else:
                self._integer_buffers[name] = (tensors[name], view)
        for name, parameter in self.module.named_parameters():
            if name in gradients:
                parameter.grad = gradients[name]
            else:
                values = parameter.requires_grad_(False).data
                is_ordered = self.layout.channels_last and values.dim() in _CHANNELS_LAST
                parameter.data = (
                    self.apply_memory_format(values) if is_ordered else values.contiguous()
                )


def _preprocess_input(layers: nn.Module, _: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    (images,) = inputs
    prepared: Tensor = layers.to(images.device)(images)
    return prepared


def _make_contiguous(_: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return tuple(values.contiguous() for values in inputs)


def _list_entries(module: nn.Module, structure: NetworkStructure) -> Iterable[ModuleEntry]:
    """Yield all modules in the order of their first use."""
    layout = structure.layout
    own: dict[str, set[str]] = {path: set() for path in structure.groups}
    statistics: dict[str, set[str]] = {path: set() for path in structure.groups}
    # Assign each tensor to its module and to all ancestors of that module.
    for name, kind in zip(layout.names, layout.kinds, strict=True):
        parts = name.split(".")
        for path in (".".join(parts[:length]) for length in range(len(parts))):
            own.setdefault(path, set()).add(name)
        if kind == "statistic":
            statistics.setdefault(path, set()).add(name)
    for path, group in structure.groups.items():
        part = module.get_submodule(path)
        has_children = any(True for _ in part.children())
        yield ModuleEntry(
            part,
            frozenset(own[path]),
            frozenset(statistics[path]),
            -1 if own[path] and has_children else group,
            structure.fixed_modes.get(path),
        )
