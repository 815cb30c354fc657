"""Find the layer groups of a network, and the layout of its parameters.

A layer group is a run of consecutive layers that transfer policies freeze or share together. The
last group is the head. A `GroupedNetwork` declares its groups. For any other module, they are found
by tracing a forward and a backward pass.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.params import ParameterLayout, TensorKind
from p2pftl.learning.standardisation import STATISTICS

MAX_GROUPS = 6
"""Maximum number of layer groups when a network is divided automatically."""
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


SelectOutputs = Callable[[object], object]
"""A function that selects the network outputs that the task uses."""


class GroupedNetwork(nn.Module):
    """A network that declares its layer groups, and can be run in parts.

    Attributes:
        groups: prefixes of the names in each layer group, input first, head last; the longest
            prefix of a name decides
        covariates: number of covariate inputs of the head. `forward`, which serves for trial
            passes, sets them to 0.
        image_channels: number of the input's channels that precede the covariates, if there are any
        unread: paths of the modules that the output does not depend on. They keep their initial
            values, because a later task or another embedding may read them.
        has_plain_groups: whether the last group only calls its modules, one after the other
    """

    groups: tuple[tuple[str, ...], ...]
    covariates = 0
    image_channels = 1
    unread: tuple[str, ...] = ()
    has_plain_groups = False

    def forward(self, images: Tensor) -> Tensor:
        end = len(self.groups)
        if not self.covariates:
            return self.forward_groups(images, 0, end)
        features = nn.functional.pad(self.forward_groups(images, 0, end - 1), (0, self.covariates))
        return self.forward_groups(features, end - 1, end)

    def forward_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        """Run the layer groups start..stop-1. `nearest_split_point` must allow both bounds."""
        raise NotImplementedError

    def nearest_split_point(self, depth: int) -> int:
        """Round `depth` down to a layer boundary at which the forward pass can be split."""
        return depth

    @torch.no_grad()
    def exclude_unread_layers(self, embed: Callable[[], object]) -> None:
        """Move the modules before the head that `embed` does not call from `groups` to `unread`."""
        used = set(list_used_modules(self, embed))
        *body, head = self.groups
        self.unread += tuple(path for paths in body for path in paths if path not in used)
        stem, *blocks = (tuple(path for path in paths if path in used) for paths in body)
        # A group that has lost all its parameters must not count as one of the last blocks.
        self.groups = (stem, *filter(self._has_parameters, blocks), head)

    def _has_parameters(self, paths: Sequence[str]) -> bool:
        return any([*self.get_submodule(path).parameters()] for path in paths)


@dataclass(frozen=True)
class NetworkStructure:
    """The layer groups of a network, and the tensors that training can change.

    Attributes:
        groups: module path -> its layer group, in the order of use; empty for a network that
            sets its training mode itself
        head: path of the module that the last layer group begins with, "" if it is no module
        counters: names of the integer buffers that a forward pass changes. Those that are not in a
            twin's vector are reset whenever a model is loaded.
        fixed_modes: module path -> the training mode that the network's own `train()` keeps it in
        trained: names of the tensors that are not frozen for the whole run; None for all
    """

    layout: ParameterLayout
    groups: Mapping[str, int] = field(default_factory=dict)
    head: str = ""
    counters: tuple[str, ...] = ()
    fixed_modes: Mapping[str, bool] = field(default_factory=dict)
    trained: tuple[str, ...] | None = None


def read_structure(network: GroupedNetwork) -> NetworkStructure:
    """Return the layer groups and layout that a network declares, without running it.

    The layout omits the unread layers, so no transfer policy trains or shares them.
    """
    prefixes = {prefix: group for group, names in enumerate(network.groups) for prefix in names}

    def find_group(name: str) -> int:
        while name and name not in prefixes:
            name = name.rpartition(".")[0]
        return prefixes.get(name, 0)

    kinds = _list_kinds(network, frozenset(), {}, BATCH_NORMS)
    names = sorted((name for name in network.state_dict() if name in kinds), key=find_group)
    groups = {path: find_group(path) for path, _ in network.named_modules()}
    layout = _make_layout(network, {name: (kinds[name], find_group(name)) for name in names})
    unread = tuple(f"{path}." for path in network.unread)
    layout = layout.keep(name for name in names if not name.startswith(unread))
    return NetworkStructure(layout, groups, network.groups[-1][0])


def trace_structure(
    module: nn.Module, example: Tensor | None, layers: Sequence[str], select: SelectOutputs
) -> NetworkStructure:
    """Find the layer groups and layout of a module by tracing a forward and a backward pass.

    Args:
        example: input with at least two samples, on the CPU. With None, the module is not run, and
            is assumed to use its modules in the order of `layers`, or else of their registration.
        layers: names of the modules that the layer groups begin with, input first; the last is the
            head. Empty: at most `MAX_GROUPS` of about the same number of layers, and the head is
            the last layer that gets a gradient.

    Raises:
        ScenarioError: E118 if `layers` does not fit, or the network cannot be trained this way
        Exception: whatever a forward or a backward pass raises
    """
    trace = (
        _assume_trace(module, layers) if example is None else _trace_module(module, example, select)
    )
    kinds = _list_kinds(module, trace.changed, trace.fixed_modes, BATCH_NORMS)
    cuts = _cut_layers(module, trace, layers)
    positions = {name: trace.tensor_positions[name] for name in kinds}
    groups = {name: bisect_right(cuts, position) for name, position in positions.items()}
    if not any(groups[name] == len(cuts) for name in trace.reached):
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "the head gets no gradient: the output does not depend on any of the head's parameters",
            fix="end `layers` with the module that computes the output"
            if layers
            else "do not detach the output, and let its last layer require gradients",
        )
    # Sort by kind within each group, so that shared parameters form few contiguous ranges.
    names = sorted(
        kinds, key=lambda name: (groups[name], _KIND_ORDER.index(kinds[name]), positions[name])
    )
    paths = sorted(trace.positions, key=trace.positions.__getitem__)
    module_groups = {path: bisect_right(cuts, trace.positions[path]) for path in paths}
    # LoRA's dropout runs before its adapter. In a preceding frozen group, it would be switched off.
    for path in paths:
        adapter = path.replace(".lora_dropout.", ".lora_A.")
        module_groups[path] = module_groups.get(adapter, module_groups[path])
    return NetworkStructure(
        _make_layout(module, {name: (kinds[name], groups[name]) for name in names}),
        module_groups,
        next((path for path in paths if trace.positions[path] == [0, *cuts][-1]), ""),
        tuple(
            name
            for name in sorted(trace.changed)
            if not module.get_buffer(name).is_floating_point()
        ),
        trace.fixed_modes,
    )


def list_used_modules(
    module: nn.Module, run: Callable[[], object], *, with_parameters: bool = False
) -> list[str]:
    """Return the paths of the modules that `run` calls, in the order of their first use.

    Args:
        with_parameters: whether to also list parameters that are used directly rather than by
            calling a leaf module, as in `F.linear(x, self.weight)`
    """
    used: dict[str, None] = {}

    def record(path: str, *_: object) -> None:
        used.setdefault(path)

    with ExitStack() as stack:
        for path, part in module.named_modules():
            stack.enter_context(part.register_forward_pre_hook(partial(record, path)))
        if with_parameters:
            stack.enter_context(_ParameterRecorder(module, used))
        run()
    return list(used)


class _ParameterRecorder(TorchFunctionMode):
    """Records the parameters that a forward pass uses directly, outside a leaf module."""

    def __init__(self, module: nn.Module, used: dict[str, None]) -> None:
        super().__init__()
        self._names = {id(parameter): name for name, parameter in module.named_parameters()}
        self._leaves = {path for path, part in module.named_modules() if not [*part.children()]}
        self._used = used

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: tuple[object, ...] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        if any(part.requires_grad for part in iterate_tensors(result)):  # skips shape queries
            for name in filter(
                None, map(self._names.get, map(id, iterate_tensors((args, kwargs))))
            ):
                owner = name.rpartition(".")[0]
                if owner not in self._used or owner not in self._leaves:
                    self._used.setdefault(name)
        return result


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


def sum_outputs(outputs: object) -> Tensor:
    """Return a scalar that depends on all outputs of a network, as a stand-in for a loss."""
    return torch.stack([part.float().mean() for part in iterate_tensors(outputs)]).sum()


@dataclass(frozen=True)
class _Trace:
    """Result of one forward and backward pass in training mode.

    Attributes:
        positions: module path -> position of its first use; a module that is never called has that
            of its parent
        tensor_positions: likewise for the names of parameters and buffers
        reached: names of the parameters that get a gradient
    """

    positions: Mapping[str, int]
    tensor_positions: Mapping[str, int]
    changed: frozenset[str]
    reached: frozenset[str]
    fixed_modes: Mapping[str, bool]


def _assume_trace(module: nn.Module, layers: Sequence[str]) -> _Trace:
    """Return the trace of a pass that uses all layers in order and changes all saved buffers."""
    ranks = {}
    rank = -1
    for path, _ in module.named_modules():  # a module follows the last named layer before it
        rank = layers.index(path) if path in layers else rank
        ranks[path] = rank
    positions = {path: k for k, path in enumerate(sorted(ranks, key=ranks.__getitem__))}
    parameters = dict(module.named_parameters())
    buffers = dict(module.named_buffers())
    saved = module.state_dict().keys() & buffers.keys()
    return _Trace(
        positions,
        {name: positions[name.rpartition(".")[0]] for name in (*parameters, *buffers)},
        # An attention mask of -inf is a constant, and could not be averaged.
        frozenset(name for name in saved if buffers[name].isfinite().all()),
        frozenset(name for name, parameter in parameters.items() if parameter.requires_grad),
        {},
    )


def _trace_module(module: nn.Module, example: Tensor, select: SelectOutputs) -> _Trace:
    # A module that ignores `eval()` or `train()` has a mode that the network enforces.
    module.eval()
    modes = {path: True for path, part in module.named_modules() if part.training}
    with torch.no_grad():
        module(example)  # gives the parameters of lazy modules their shapes
    before = {name: (buffer, buffer.clone()) for name, buffer in module.named_buffers()}
    module.train()
    modes |= {path: False for path, part in module.named_modules() if not part.training}
    losses: list[Tensor] = []
    with torch.enable_grad():
        used = list_used_modules(
            module,
            lambda: losses.append(sum_outputs(select(module(example)))),
            with_parameters=True,
        )
    reached = _list_reached_parameters(module, losses[0])
    # Give each module and tensor its position in the execution order.
    uses = {path: position for position, path in enumerate(used)}
    positions: dict[str, int] = {}
    for path, _ in module.named_modules():  # parents come first
        positions[path] = uses.get(path, positions.get(path.rpartition(".")[0], 0))
    tensors = (*module.named_parameters(), *module.named_buffers())
    tensor_positions = {
        name: uses.get(name, positions[name.rpartition(".")[0]]) for name, _ in tensors
    }
    for name in tensor_positions.keys() & uses.keys():  # a layer that is used, but never called
        owner = name.rpartition(".")[0]
        if owner not in uses:
            siblings = (key for key in uses if key.rpartition(".")[0] == owner)
            positions[owner] = tensor_positions[name] = uses[next(siblings)]
    return _Trace(positions, tensor_positions, _restore_buffers(module, before), reached, modes)


def _list_reached_parameters(module: nn.Module, loss: Tensor) -> frozenset[str]:
    trained = {name: part for name, part in module.named_parameters() if part.requires_grad}
    if not (trained and loss.requires_grad):
        return frozenset()
    gradients = torch.autograd.grad(loss, list(trained.values()), allow_unused=True)
    return frozenset(
        name for name, gradient in zip(trained, gradients, strict=True) if gradient is not None
    )


@torch.no_grad()
def _restore_buffers(
    module: nn.Module, before: Mapping[str, tuple[Tensor, Tensor]]
) -> frozenset[str]:
    """Restore a module's buffers, and return the names of those that had changed."""
    changed = set()
    for name, buffer in module.named_buffers():
        same_object, value = before.get(name, (None, buffer))
        if buffer is not same_object:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"the forward pass replaces the buffer {name} with a new tensor, but buffers "
                "must be updated in place",
                fix=f"change it in place: self.{name}.copy_(...)",
            )
        if not torch.equal(buffer, value):
            changed.add(name)
            buffer.copy_(value)
    return frozenset(changed)


def _cut_layers(module: nn.Module, trace: _Trace, layers: Sequence[str]) -> list[int]:
    """Divide a network into layer groups, and return where each group after the first starts.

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
                    f"model.layers names {name}, but the network has no such module",
                    fix=suggest_name(name, names),
                )
        order = sorted(layers, key=positions.__getitem__)
        cuts = [positions[name] for name in order]
        if order != list(layers) or len(set(cuts)) < len(cuts):
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                "model.layers must list the modules in the order of the forward pass",
                fix=f"write [{', '.join(order)}]",
            )
        return cuts[1:]
    # A module without weights of two or more dimensions, such as a norm, follows the one before.
    weights = {
        name: trace.tensor_positions[name]
        for name, parameter in module.named_parameters()
        if parameter.dim() > 1 and parameter.requires_grad
    }
    head = max((weights[name] for name in weights.keys() & trace.reached), default=0)
    body = sorted({position for position in weights.values() if position < head})
    count = min(len(body), MAX_GROUPS - 1)
    # Frozen layers before the head are a group too: their statistics must not train with it.
    has_body = body or any(0 < position < head for position in trace.tensor_positions.values())
    cuts = [body[group * len(body) // count] for group in range(1, count)]
    if has_body:
        cuts.append(head)
    return cuts


def _list_kinds(
    module: nn.Module,
    changed: frozenset[str],
    fixed_modes: Mapping[str, bool],
    norm_classes: tuple[type[nn.Module], ...],
) -> dict[str, TensorKind]:
    """Classify each tensor that training can change as "weight", "norm" or "statistic".

    Args:
        changed: names of the buffers that a forward pass changes
    """
    norms = {path for path, part in module.named_modules() if isinstance(part, norm_classes)}
    kinds: dict[str, TensorKind] = {}
    for name, parameter in module.named_parameters():
        if parameter.requires_grad:
            if parameter.is_complex():
                raise ScenarioError(
                    codes.OUT_OF_RANGE,
                    f"the parameter {name} is complex-valued, which is not supported",
                    fix="store real numbers, and use torch.view_as_complex in the forward pass",
                )
            kinds[name] = "norm" if name.rpartition(".")[0] in norms else "weight"
    if not kinds:
        raise ScenarioError(codes.OUT_OF_RANGE, "the network has no parameters to train")
    for name, buffer in module.named_buffers():
        path = name.rpartition(".")[0]
        varies = name in changed or (path in norms and fixed_modes.get(path, True))
        if buffer.is_floating_point():
            is_statistic = varies or name.endswith(STATISTICS)
        else:
            is_statistic = name in changed and not _is_unused_batch_count(module, name)
        if is_statistic:
            kinds[name] = "statistic"
    return kinds


def _is_unused_batch_count(module: nn.Module, name: str) -> bool:
    """Return whether a buffer is BatchNorm's batch count, which only `momentum=None` reads."""
    path, _, attribute = name.rpartition(".")
    layer = module.get_submodule(path)
    if attribute != "num_batches_tracked" or not isinstance(layer, BATCH_NORMS):
        return False
    return layer.momentum is not None


def _make_layout(
    module: nn.Module, entries: Mapping[str, tuple[TensorKind, int]]
) -> ParameterLayout:
    """Build a parameter layout from an ordered mapping of name -> (kind, layer group)."""
    tensors = dict(module.named_parameters()) | dict(module.named_buffers())
    return ParameterLayout(
        names=tuple(entries),
        shapes=tuple(tuple(tensors[name].shape) for name in entries),
        kinds=tuple(kind for kind, _ in entries.values()),
        groups=tuple(group for _, group in entries.values()),
        channels_last=not any(map(_breaks_channels_last, module.modules())),
        frozen=sum(part.numel() for name, part in module.named_parameters() if name not in entries),
        integer_buffers=tuple(
            (name, str(tensors[name].dtype).removeprefix("torch."))
            for name in entries
            if not tensors[name].is_floating_point()
        ),
        linear_maps=tuple(
            (f"{path}.weight", 1 if isinstance(layer, nn.Linear) else layer.groups)
            for path, layer in module.named_modules()
            if isinstance(layer, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d)
        ),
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
