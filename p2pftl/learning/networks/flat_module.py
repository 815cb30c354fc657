"""Expose the parameters of any `nn.Module` as one flat vector.

The module is built once per process; the parameters of the twins are loaded into it in turn.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from p2pftl import codes
from p2pftl.errors import ScenarioError, suggest_name
from p2pftl.params import ParameterLayout, TensorKind, Vector

MAX_GROUPS = 6
"""Most layer groups that a network is divided into by itself."""
BATCH_NORMS = (
    nn.BatchNorm1d,
    nn.BatchNorm2d,
    nn.BatchNorm3d,
    nn.SyncBatchNorm,
    nn.LazyBatchNorm1d,
    nn.LazyBatchNorm2d,
    nn.LazyBatchNorm3d,
)
CONVOLUTIONS = (
    nn.Conv1d,
    nn.Conv2d,
    nn.Conv3d,
    nn.ConvTranspose1d,
    nn.ConvTranspose2d,
    nn.ConvTranspose3d,
)
_KIND_ORDER: tuple[TensorKind, ...] = ("weight", "norm", "statistic")


@dataclass(frozen=True)
class ModuleEntry:
    """A module, and what decides whether it runs in training mode.

    Attributes:
        own: names of its parameters and statistics, those of its children included
        statistics: those of its own that a forward pass in training mode changes
        group: its layer group; -1 if it has children with parameters
    """

    module: nn.Module
    own: frozenset[str]
    statistics: frozenset[str]
    group: int


class FlatModule:
    """A module whose parameters, gradients and running statistics are views into flat tensors.

    Use `module` as any other: `loss(network.module(x)).backward()` writes to `grad`. Parameters
    that were built with `requires_grad=False`, constants and integer buffers stay in the module and
    are not part of the vector, so build the module with the same values in every process.

    Attributes:
        device: device of `flat` and `grad`
        layout: position of each tensor in the vector; its layer groups are in the order of use
        flat: the whole model, [layout.size] float32
        grad: its gradient, [layout.size] float32
        head: the module that the last layer group begins with
        parameters: weights and norm parameters by name
        statistics: names of the running means and variances
    """

    device: torch.device
    layout: ParameterLayout
    flat: Tensor
    grad: Tensor
    module: nn.Module
    head: nn.Module
    parameters: Mapping[str, nn.Parameter]
    statistics: frozenset[str]
    _numbers: Vector
    _entries: tuple[ModuleEntry, ...]
    _counters: tuple[tuple[Tensor, Tensor], ...] = ()  # integer buffer, its value in a new module

    def __init__(
        self,
        module: nn.Module,
        example: Sequence[Tensor],
        layers: Sequence[str] = (),
        device: torch.device | str = "cpu",
    ) -> None:
        """Bind the tensors of `module` to one flat vector, which starts with their values.

        Args:
            module: the network; it is changed in place
            example: arguments of a forward pass with at least two samples, on the CPU
            layers: names of the modules that the layer groups begin with, input first; the last is
                the head. Empty: at most `MAX_GROUPS` of about the same number of layers.

        Raises:
            ScenarioError: E118 if `layers` does not fit, or the network cannot be trained this way
            Exception: whatever a forward or a backward pass raises
        """
        self.device = torch.device(device)
        self.module = module.float()
        trace = _trace_module(module, example)
        cuts = _cut_layers(module, trace, layers)
        self.head = next(
            part for path, part in module.named_modules() if trace.positions[path] == [0, *cuts][-1]
        )
        self.layout = _build_layout(module, trace, cuts)
        self._bind_in_place()
        try:
            self._try_step(example)
        except RuntimeError:
            if not self.layout.channels_last:
                raise
            # `view` cannot flatten channels-last features.
            self.layout = replace(self.layout, channels_last=False)
            self._bind_in_place()
            self._try_step(example)
        self._entries = tuple(_list_entries(module, trace, cuts, self.layout))
        buffers = dict(module.named_buffers())
        self._counters = tuple(
            (buffers[name], buffers[name].clone())
            for name in sorted(trace.changed)
            if not buffers[name].is_floating_point()
        )
        self.freeze()

    def prepare_input(self, images: Tensor) -> Tensor:
        """Return `images` on the network's device, in the memory order that is fastest there."""
        formats = {4: torch.channels_last, 5: torch.channels_last_3d}
        images = images.to(self.device)
        if not self.layout.channels_last or images.dim() not in formats:
            return images
        return images.contiguous(memory_format=formats[images.dim()])

    def load(self, vector: Vector) -> None:
        """Set all parameters and statistics to `vector`."""
        np.copyto(self._numbers, vector)
        if self.device.type != "cpu":
            self.flat.copy_(torch.from_numpy(self._numbers))
        for buffer, first in self._counters:
            buffer.copy_(first)

    def to_module(self) -> nn.Module:
        """Return a plain module in evaluation mode, for inputs from 0 to 1; this one is spent."""
        self._release_tensors()
        return self.module.eval()

    def _release_tensors(self) -> None:
        """Give every tensor memory of its own, as exporters and optimizers expect."""
        for tensor in (*self.module.parameters(), *self.module.buffers()):
            tensor.grad, tensor.data = (
                None,
                tensor.data.clone(memory_format=torch.contiguous_format),
            )
        for parameter in self.parameters.values():
            parameter.requires_grad_()

    def to_vector(self) -> Vector:
        """Return a copy of all parameters and statistics as one vector."""
        vector = self.view_vector()
        return vector.copy() if self.device.type == "cpu" else vector

    def view_vector(self) -> Vector:
        """Return all parameters and statistics as one vector that may change with the model."""
        return self._numbers if self.device.type == "cpu" else self.flat.cpu().numpy()

    def named_views(self, flat: Tensor, depth: int = 0) -> dict[str, Tensor]:
        """Return the tensors of layer groups depth.. by name, as views into `flat`.

        Args:
            flat: flat tensor that holds exactly the elements of these groups
            depth: first layer group
        """
        layout, views, start = self.layout, {}, 0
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
        """Return the modules without children in layer groups depth.., input first."""
        return tuple(entry.module for entry in self._entries if entry.group >= depth)

    def set_trainable(self, trained: Iterable[str]) -> None:
        """Make exactly the parameters and statistics in `trained` trainable.

        A module with none of its own in it runs in evaluation mode. A module without parameters
        (dropout) follows its layer group. A norm module whose statistics are not in it keeps them
        fixed.
        """
        chosen = frozenset(trained)
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name in chosen)
        active_groups = {entry.group for entry in self._entries if entry.own & chosen}
        for entry in self._entries:
            if entry.statistics:
                entry.module.training = bool(entry.statistics & chosen)
            elif entry.own:
                entry.module.training = bool(entry.own & chosen)
            else:
                entry.module.training = entry.group in active_groups

    def fix_statistics(self) -> None:
        """Let norm modules use their running statistics until `set_trainable` is called again."""
        for entry in self._entries:
            if entry.statistics:
                entry.module.training = False

    def freeze(self) -> None:
        """Freeze the whole model: evaluation mode, no gradients."""
        self.set_trainable(())

    def _bind_in_place(self) -> None:
        """Make the module's tensors views into new flat ones that hold their values.

        The tensors stay the same objects, so that whatever refers to them stays right: tied
        weights, the weight lists of recurrent layers.
        """
        tensors = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        first = {name: tensors[name].detach().cpu().numpy() for name in self.layout.names}
        # torch aligns its memory to cache lines, numpy does not: a step would take a tenth longer.
        values = torch.from_numpy(self.layout.flatten(first)).clone()
        self._numbers = values.numpy()
        self.module.to(self.device)
        self.flat = values.to(self.device)  # on the CPU both share their memory
        self.grad = torch.zeros_like(self.flat)
        gradients = self.named_views(self.grad)
        self.parameters = {
            name: parameter
            for name, parameter in self.module.named_parameters()
            if name in gradients
        }
        self.statistics = frozenset(self.layout.names) - self.parameters.keys()
        tensors = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        for name, view in self.named_views(self.flat).items():
            tensors[name].data = view
        for name, parameter in self.parameters.items():
            parameter.grad = gradients[name]

    @torch.enable_grad()
    def _try_step(self, example: Sequence[Tensor]) -> None:
        """Run a forward and a backward pass in training mode, and undo what they change."""
        vector, buffers = self.to_vector(), [item.clone() for item in self.module.buffers()]
        self.module.train()
        try:
            outputs = self.module(*map(self.prepare_input, example))
            loss = torch.stack([part.float().mean() for part in iterate_tensors(outputs)]).sum()
            loss.backward()  # type: ignore[no-untyped-call]
        finally:
            for buffer, value in zip(self.module.buffers(), buffers, strict=True):
                buffer.copy_(value)
            self.load(vector)
            self.grad.zero_()


def normalise_input(module: nn.Module, mean: Tensor, std: Tensor) -> None:
    """Let `module` get (images - mean) / std from now on."""

    def normalise(_: nn.Module, images: tuple[Tensor]) -> Tensor:
        return (images[0] - mean.to(images[0].device)) / std.to(images[0].device)

    module.register_forward_pre_hook(normalise)


def is_last_step(layer: nn.Module, run_network: Callable[[], Tensor]) -> bool:
    """Return whether the output of a network is that of `layer`, except for its shape.

    The layer is made to answer extreme values: a ReLU or a limit may leave ordinary ones alone.
    """

    def make_extreme(like: Tensor) -> Tensor:
        return torch.linspace(-1e6, 1e6, like.numel()).to(like).view(like.shape)

    with layer.register_forward_hook(lambda _, __, output: make_extreme(output)):
        output = run_network()
    return torch.equal(output, make_extreme(output))


def iterate_tensors(outputs: object) -> Iterable[Tensor]:
    """Yield the tensors in the output of a network: one, or a tuple, list or mapping of them."""
    if isinstance(outputs, Tensor):
        yield outputs
    elif isinstance(outputs, Mapping):
        for part in outputs.values():
            yield from iterate_tensors(part)
    elif isinstance(outputs, tuple | list):
        for part in outputs:
            yield from iterate_tensors(part)


@dataclass(frozen=True)
class _Trace:
    """What one forward pass in training mode shows.

    Attributes:
        positions: module path -> position of its first use; a module that is never called has that
            of its parent
        changed: names of the buffers that it changes
    """

    positions: Mapping[str, int]
    changed: frozenset[str]


def _trace_module(module: nn.Module, example: Sequence[Tensor]) -> _Trace:
    uses: dict[str, int] = {}

    def record(path: str, *_: object) -> None:
        uses.setdefault(path, len(uses))

    with torch.no_grad():
        module.eval()
        module(*example)  # gives the parameters of lazy modules their shapes
        before = {name: (buffer, buffer.clone()) for name, buffer in module.named_buffers()}
        hooks = [
            part.register_forward_pre_hook(partial(record, path))
            for path, part in module.named_modules()
        ]
        try:
            module.train()
            module(*example)
        finally:
            for hook in hooks:
                hook.remove()
        changed = set()
        for name, buffer in module.named_buffers():
            same_object, value = before.get(name, (None, buffer))
            if buffer is not same_object:
                raise ScenarioError(
                    codes.OUT_OF_RANGE,
                    f"the forward pass replaces the buffer {name}",
                    fix=f"change it in place: self.{name}.copy_(...)",
                )
            if not torch.equal(buffer, value):
                changed.add(name)
                buffer.copy_(value)
    positions: dict[str, int] = {}
    for path, _ in module.named_modules():  # parents come first
        positions[path] = uses.get(path, positions.get(path.rpartition(".")[0], 0))
    return _Trace(positions, frozenset(changed))


def _cut_layers(module: nn.Module, trace: _Trace, layers: Sequence[str]) -> list[int]:
    """Return the positions at which layer groups 1, 2, ... begin.

    Raises:
        ScenarioError: E118 if the names in `layers` do not fit
    """
    positions = trace.positions
    if layers:
        for name in layers:
            if name not in positions:
                names = [path for path, _ in module.named_children()]
                raise ScenarioError(
                    codes.OUT_OF_RANGE,
                    f"layers: no module {name} in the network",
                    fix=suggest_name(name, names),
                )
        order = sorted(layers, key=positions.__getitem__)
        cuts = [positions[name] for name in order]
        if order != list(layers) or len(set(cuts)) < len(cuts):
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                "layers: not in the order in which the forward pass uses them",
                fix=f"write [{', '.join(order)}]",
            )
        return cuts[1:]
    # A module without weights of two or more dimensions, such as a norm, follows the one before.
    *body, head = sorted(
        {
            positions[name.rpartition(".")[0]]
            for name, parameter in module.named_parameters()
            if parameter.dim() > 1 and parameter.requires_grad
        }
    ) or [0]
    count = min(len(body), MAX_GROUPS - 1)
    return [body[group * len(body) // count] for group in range(1, count)] + [head] * bool(body)


def _build_layout(module: nn.Module, trace: _Trace, cuts: Sequence[int]) -> ParameterLayout:
    """Return the layout: layer groups in order of use, in each the weights before the norms.

    So whatever a policy shares is a few stretches of the vector, however many layers there are.
    """
    norms = {path for path, part in module.named_modules() if isinstance(part, BATCH_NORMS)}
    shapes: dict[str, tuple[int, ...]] = {}
    kinds: dict[str, TensorKind] = {}
    for name, parameter in module.named_parameters():
        if parameter.requires_grad:
            if parameter.is_complex():
                raise ScenarioError(
                    codes.OUT_OF_RANGE,
                    f"the parameter {name} has complex numbers",
                    fix="keep it as real ones, and use torch.view_as_complex in the forward pass",
                )
            shapes[name] = tuple(parameter.shape)
            kinds[name] = "norm" if name.rpartition(".")[0] in norms else "weight"
    if not kinds:
        raise ScenarioError(codes.OUT_OF_RANGE, "the network has no parameters to train")
    for name, buffer in module.named_buffers():
        varies = name in trace.changed or name.rpartition(".")[0] in norms
        if varies and buffer.is_floating_point():
            shapes[name], kinds[name] = tuple(buffer.shape), "statistic"
    positions = {name: trace.positions[name.rpartition(".")[0]] for name in kinds}
    groups = {name: bisect_right(cuts, position) for name, position in positions.items()}
    names = sorted(
        kinds, key=lambda name: (groups[name], _KIND_ORDER.index(kinds[name]), positions[name])
    )
    return ParameterLayout(
        names=tuple(names),
        shapes=tuple(shapes[name] for name in names),
        kinds=tuple(kinds[name] for name in names),
        groups=tuple(groups[name] for name in names),
        channels_last=not any(map(_breaks_channels_last, module.modules())),
    )


def _breaks_channels_last(module: nn.Module) -> bool:
    """Return whether oneDNN computes wrong gradients for a layer with channels-last images.

    For a 1x1 convolution with a stride and few input channels it writes past the end of its memory,
    so that the process may crash (github.com/uxlfoundation/oneDNN/issues/6035).
    """
    return (
        isinstance(module, CONVOLUTIONS)
        and max(module.kernel_size) == 1 < max(module.stride)
        and module.in_channels // module.groups < 16
    )


def _list_entries(
    module: nn.Module, trace: _Trace, cuts: Sequence[int], layout: ParameterLayout
) -> Iterable[ModuleEntry]:
    """Yield all modules in the order of their first use."""
    modules = dict(module.named_modules())
    kinds = dict(zip(layout.names, layout.kinds, strict=True))
    for path in sorted(modules, key=trace.positions.__getitem__):
        prefix = f"{path}." if path else ""
        own = frozenset(name for name in kinds if name.startswith(prefix))
        direct = (name for name in own if "." not in name.removeprefix(prefix))
        has_children = any(True for _ in modules[path].children())
        yield ModuleEntry(
            modules[path],
            own,
            frozenset(name for name in direct if kinds[name] == "statistic"),
            -1 if own and has_children else bisect_right(cuts, trace.positions[path]),
        )
