"""Sum the outer products of the inputs of linear and convolutional layers."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_FUNCTIONS = (functional.linear, functional.conv1d, functional.conv2d, functional.conv3d)
_ARGUMENTS = ("input", "weight", "bias", "stride", "padding", "dilation", "groups")
_CHUNK_ELEMENTS = 2**20  # input elements per chunk; their patches take many times more memory


class GramMatrixRecorder(TorchFunctionMode):
    """A context manager that accumulates the Gram matrix X^T X of each given weight's inputs.

    It watches functions and not modules, because libraries pad by hand (TensorFlow's "same") or
    use a layer's weight without calling the layer (Swin).

    Attributes:
        grams: [groups, d, d] by name, where d is the size of `weight[0]`; lacks unused weights
    """

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._names = {id(weight): name for name, weight in weights.items()}
        self.grams: dict[str, Tensor] = {}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if func in _FUNCTIONS:
            call = dict(zip(_ARGUMENTS, args, strict=False)) | kwargs
            if name := self._names.get(id(call["weight"])):
                with torch.autocast(call["input"].device.type, enabled=False):
                    for rows in _iterate_rows(call):
                        self.grams[name] = (rows.mT @ rows).add_(self.grams.get(name, 0))
        return func(*args, **kwargs)


def _iterate_rows(call: Mapping[str, Any]) -> Iterator[Tensor]:
    """Yield the input vectors [groups, N, d] of a linear or convolution call, in chunks."""
    inputs = call["input"].float()
    weight = call["weight"]
    for part in inputs.split(max(1, _CHUNK_ELEMENTS // inputs[0].numel())):
        rows = part if weight.dim() == 2 else _extract_patches(part, weight.shape[2:], call)
        yield rows.reshape(-1, call.get("groups", 1), weight[0].numel()).transpose(0, 1)


def _extract_patches(inputs: Tensor, kernel: Sequence[int], call: Mapping[str, Any]) -> Tensor:
    """Return the patches [B, *positions, C, *kernel] of a convolution's inputs [B, C, ...]."""
    axes = len(kernel)
    padding = call.get("padding", 0)
    strides, dilations = (np.broadcast_to(call.get(k, 1), axes) for k in ("stride", "dilation"))
    reaches = dilations * (np.array(kernel) - 1)
    if isinstance(padding, str):
        margins = reaches if padding == "same" else np.zeros_like(reaches)
    else:
        margins = 2 * np.broadcast_to(padding, axes)
    # `pad` takes the padding before and after each axis, starting with the last axis.
    sides = [side for both in margins[::-1].tolist() for side in (both // 2, both - both // 2)]
    patches = functional.pad(inputs, sides)
    for axis in range(axes):
        patches = patches.unfold(2 + axis, reaches[axis] + 1, strides[axis])
        patches = patches[..., :: dilations[axis]]
    return patches.movedim(1, 1 + axes)
