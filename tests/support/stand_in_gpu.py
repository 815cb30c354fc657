"""A stand-in for an NVIDIA GPU: it computes on the CPU, and refuses what CUDA refuses.

A `torch.overrides.TorchFunctionMode` marks the storage of every tensor that is moved to "cuda" or
computed from such a tensor, so views, parameters and `.data` follow as they do on a GPU. The meta
device has no values, and fake tensors and PrivateUse1 backends in Python are private APIs.

It shows nothing of CUDA's kernels: their rounding, memory, speed, and autocast. It acts in
one thread, and checks no devices within a backward pass.
"""

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from p2pftl.learning.device_memory import get_device_memory
from p2pftl.learning.networks.device import find_gpu_problem

NAME, MEMORY = "Stand-in GPU", 8 * 2**30
GPU = torch.device("cuda", 0)
# Messages of torch, for the argument `fault`.
OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12040). Please update"
OLD_CARD = "CUDA error: no kernel image is available for execution on the device"
NO_DRIVER = "Found no NVIDIA driver on your system. Please check that you have an NVIDIA GPU"
_RANDOM = ("dropout", "rand", "bernoulli", "normal", "uniform", "multinomial", "attention")
# They take their other tensors from any device, or read only their shapes.
_ACROSS_DEVICES = {"copy_", "view_as", "expand_as", "reshape_as", "is_same_size"}
_READS = {"item", "tolist", "equal", "nonzero", "__float__", "__int__", "__bool__", "__index__"}
_MOVES = {"to", "cpu", "cuda", "type_as", "as_tensor", "asarray", "tensor", "new_tensor"}
# The layers that `torch.use_deterministic_algorithms` lists as having no deterministic gradient.
_NONDETERMINISTIC = (
    "avg_pool3d",
    "adaptive_avg_pool",
    "adaptive_max_pool",
    "fractional_max_pool",
    "grid_sample",
    "ctc_loss",
)
_NONDETERMINISTIC_MODES = ("linear", "bilinear", "bicubic", "trilinear", "reflect")


def is_on_gpu(tensor: Tensor) -> bool:
    """Return whether the memory of a tensor belongs to the stand-in."""
    return getattr(torch.func.debug_unwrap(tensor).untyped_storage(), "on_gpu", False)


def _mark(value: Any) -> Any:
    for tensor in _find_tensors(value):
        if not tensor.is_meta:
            torch.func.debug_unwrap(tensor).untyped_storage().on_gpu = True
    return value


def _pin(tensor: Tensor) -> Tensor:
    tensor.untyped_storage().is_locked = True
    return tensor


def _find_tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        if not torch.nn.parameter.is_lazy(value):
            yield value
    elif isinstance(value, tuple | list | dict):
        for part in value.values() if isinstance(value, dict) else value:
            yield from _find_tensors(part)


def _is_cuda(value: object) -> bool:
    return isinstance(value, str | torch.device) and str(value).startswith("cuda")


class StandInGpu(TorchFunctionMode):
    """The device "cuda" while it is entered.

    Args:
        fault: the message with which every operation on this device fails, or ""

    Attributes:
        generator: its random state, which is not that of the CPU
        backward_passes: how many began at a loss on this device
        convolutions: how many were computed on this device
        waits: how often the host has waited for this device: to read from it, or to copy to it
            from memory that is not pinned
        uploads, downloads: the bytes of each copy to this device, and from it. Uploads of indices
            and labels are left out.
    """

    def __init__(self, fault: str = "") -> None:
        super().__init__()
        self.fault = fault
        self.generator = torch.Generator()
        self.backward_passes = 0
        self.convolutions = 0
        self.waits = 0
        self.uploads: list[int] = []
        self.downloads: list[int] = []

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        name, options = getattr(func, "__name__", ""), dict(kwargs or {})
        if name in ("__get__", "__set__"):
            return _access_attribute(func, args)
        if name in _READS:
            self.waits += is_on_gpu(args[0])
        if options.pop("pin_memory", False):
            return _pin(func(*args, **options))
        if name == "numpy" and options.get("force"):
            return self.__torch_function__(Tensor.cpu, (), [args[0].detach()]).numpy()
        if name in _MOVES:
            result = _move(func, args, options)
            self._count_copy(args[0] if args else None, result, options)
            return result
        if name == "copy_":
            self._count_copy(args[1], args[0], options)
        tensors = list(_find_tensors((args, options)))
        device = options.get("device")
        on_gpu = any(map(is_on_gpu, tensors)) if device is None else _is_cuda(device)
        if not on_gpu or name.startswith(("_parse", "_has_compatible")):
            return func(*args, **options)
        if self.fault:
            raise RuntimeError(self.fault)
        if name in ("numpy", "__array__"):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        if name in _ACROSS_DEVICES:
            return func(*args, **options)
        if device is None:
            _check_devices(name, args, tensors)
        else:
            options["device"] = "cpu"
        if options.get("generator") is not None:
            raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
        self.convolutions += name.startswith("conv")
        self.backward_passes += name in ("backward", "grad")
        with self._use_own_generator(any(word in name for word in _RANDOM)):
            result = func(*args, **options)
        if _is_nondeterministic(name, args, options, result):
            output = next(_find_tensors(result))
            if output.requires_grad:
                output.register_hook(lambda _: _report_nondeterminism(name))
        given = {id(tensor) for tensor in tensors}
        _mark([tensor for tensor in _find_tensors(result) if id(tensor) not in given])
        return result

    def _count_copy(self, source: object, target: Tensor, options: Mapping[str, Any]) -> None:
        was_on_gpu = isinstance(source, Tensor) and is_on_gpu(source)
        if was_on_gpu and not is_on_gpu(target):
            self.downloads.append(target.nbytes)
            self.waits += 1
        elif is_on_gpu(target) and not was_on_gpu:
            if target.dtype != torch.int64:
                self.uploads.append(target.nbytes)
            storage = source.untyped_storage() if isinstance(source, Tensor) else None
            self.waits += not (options.get("non_blocking") and hasattr(storage, "is_locked"))

    @contextmanager
    def _use_own_generator(self, draws: bool) -> Iterator[None]:
        if not draws:
            yield
            return
        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(self.generator.get_state())
            yield
            self.generator.set_state(torch.get_rng_state())


def _access_attribute(func: Any, args: Sequence[Any]) -> Any:
    attribute, result = getattr(func.__self__, "__name__", ""), func(*args)
    if attribute not in ("device", "is_cuda", "is_cpu", "grad"):
        return result
    on_gpu = any(map(is_on_gpu, _find_tensors(args[0])))
    if func.__name__ == "__set__":
        if args[1] is not None and is_on_gpu(args[1]) != on_gpu:
            raise RuntimeError("attempting to assign a gradient of another device")
    elif on_gpu:
        return {"device": GPU, "is_cuda": True, "is_cpu": False}.get(attribute, _mark(result))
    return result


def _move(func: Any, args: Sequence[Any], options: dict[str, Any]) -> Tensor:
    """Run `to` or one of its kin; a tensor that changes its device is copied."""
    name, source = func.__name__, args[0] if args else options["data"]
    was_on_gpu = isinstance(source, Tensor) and is_on_gpu(source)
    to_gpu = {"cpu": False, "cuda": True}.get(name, was_on_gpu)
    for target in (*args[1:], options.get("device")):
        if isinstance(target, str | torch.device):
            to_gpu = _is_cuda(target)
        elif isinstance(target, Tensor) and name != "new_tensor":
            to_gpu = is_on_gpu(target)
    if _is_cuda(options.get("device")):
        options["device"] = "cpu"
    args = ["cpu" if _is_cuda(value) else value for value in args]
    result = source if name == "cuda" else func(*args, **options)
    if to_gpu != was_on_gpu:
        result = result.clone()
    return _mark(result) if to_gpu else result


def _check_devices(name: str, args: Sequence[Any], tensors: Sequence[Tensor]) -> None:
    """Raise unless all tensors are on the GPU, but for scalars that are read, and for indices."""
    writes = name.endswith("_") and (not name.endswith("__") or name.startswith("__i"))
    if name in ("__getitem__", "__setitem__"):
        # A slice is filled by `copy_`, which crosses devices; a selection by `index_put_`.
        index = args[1] if isinstance(args[1], tuple) else (args[1],)
        selects = any(isinstance(part, list) or getattr(part, "ndim", 0) for part in index)
        tensors = [args[0], *_find_tensors(args[2:])] if selects else []
    if name in ("cat", "stack", "concat", "concatenate"):
        strays = [tensor for tensor in tensors if not is_on_gpu(tensor)]
    else:
        strays = [
            tensor
            for tensor in tensors
            if not is_on_gpu(tensor) and (tensor.dim() or (writes and tensor is args[0]))
        ]
    if strays:
        raise RuntimeError(
            f"Expected all tensors to be on the same device, but {name} found cuda:0 and cpu"
        )


def _is_nondeterministic(
    name: str, args: Sequence[Any], options: Mapping[str, Any], result: Any
) -> bool:
    if name.startswith("adaptive_avg_pool") and set(result.shape[-int(name[-2]) :]) == {1}:
        return False  # torch computes a mean
    if name in ("cross_entropy", "nll_loss"):
        return args[0].dim() > 2 and not args[1].is_floating_point() and not result.dim()
    return name.startswith(_NONDETERMINISTIC) or options.get("mode") in _NONDETERMINISTIC_MODES


def _report_nondeterminism(name: str) -> None:
    message = f"{name} does not have a deterministic implementation"
    if torch.is_deterministic_algorithms_warn_only_enabled():
        warnings.warn(message, stacklevel=1)
    elif torch.are_deterministic_algorithms_enabled():
        raise RuntimeError(message)


@contextmanager
def use_stand_in_gpu(fault: str = "") -> Iterator[StandInGpu]:
    """Let torch find one GPU, the stand-in. See `StandInGpu` for `fault`."""
    gpu = StandInGpu(fault)
    answers = {
        "is_available": True,
        "device_count": 1,
        "current_device": 0,
        "get_device_capability": (7, 0),
        "mem_get_info": (MEMORY, MEMORY),
        "is_current_stream_capturing": False,
        "get_device_properties": SimpleNamespace(name=NAME, total_memory=MEMORY),
    }
    with pytest.MonkeyPatch.context() as patch, gpu:
        for name, answer in answers.items():
            patch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)
        patch.setattr(torch.cuda, "default_generators", (gpu.generator,))
        # torch.optim would ask the driver whether a graph is being captured.
        patch.setattr(torch.accelerator, "current_accelerator", lambda *_, **__: None)
        find_gpu_problem.cache_clear()
        get_device_memory.cache_clear()
        try:
            yield gpu
        finally:
            find_gpu_problem.cache_clear()
