"""Convert an algorithm's named tensors to and from the arrays of vectors and checkpoints."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.networks.flat_module import FlatModule


def make_algorithm_error(problem: str, fix: str) -> ScenarioError:
    """Build the error for a custom training algorithm that uses the hook API wrongly.

    Its code is E140.
    """
    return ScenarioError(codes.USER_CODE_FAILED, problem, where="algorithm", fix=fix)


def split_vector(vector: Vector, layout: ParameterLayout) -> dict[str, Tensor]:
    """Split a flat parameter vector into named tensors that share its memory.

    The vector must be writable.
    """
    tensors = {}
    for name, shape, (start, stop) in zip(layout.names, layout.shapes, layout.spans, strict=True):
        stored = vector[start:stop].reshape([shape[axis] for axis in layout.axes(shape)])
        tensors[name] = _view_as_tensor(stored, layout)
    return tensors


def split_weights(vector: Vector, network: FlatModule) -> dict[str, Tensor]:
    """Convert a flat parameter vector to a state dict on the network's device.

    The tensors have the network's data types.
    """
    weights = split_vector(vector, network.layout)
    for name, dtype in network.layout.integer_buffers:
        weights[name] = weights[name].round().to(getattr(torch, dtype))
    return {name: tensor.to(network.device) for name, tensor in weights.items()}


def write_tensors(tensors: Mapping[str, Any], vector: Vector, layout: ParameterLayout) -> None:
    """Copy named tensors into a flat parameter vector.

    Raises:
        ScenarioError: E140 if the layout has no tensor of that name and shape
    """
    places = split_vector(vector, layout)
    for name, value in tensors.items():
        if name not in places:
            raise make_algorithm_error(f"there is no tensor {name}", suggest_name(name, places))
        tensor = torch.as_tensor(value).detach()
        if tensor.shape != places[name].shape:
            problem = f"the tensor {name} has the shape {tuple(tensor.shape)}"
            fix = f"give the tensor {name} the expected shape {tuple(places[name].shape)}"
            raise make_algorithm_error(problem, fix)
        places[name].copy_(tensor)


def export_state(value: Any, network: FlatModule) -> Any:
    """Convert the tensors in a training algorithm's state to NumPy arrays for a checkpoint.

    Containers may be nested. An array may share its tensor's memory.

    The arrays have the vector's element order. Memory formats, and with them rounding, are
    therefore the same with and without a restart.

    Raises:
        ScenarioError: E140 for a value that a checkpoint cannot hold
    """
    if isinstance(value, Tensor):
        tensor = value.detach().float() if value.dtype == torch.bfloat16 else value.detach()
        array = tensor.cpu().numpy().transpose(network.layout.axes(tuple(tensor.shape)))
        # The next twin overwrites the network's parameters, gradients and integer buffers.
        storage = tensor.untyped_storage().data_ptr()
        is_borrowed = storage in (network.flat.data_ptr(), network.grad.data_ptr())
        if is_borrowed or not tensor.is_floating_point():
            return array.copy()
        return np.asarray(array, order="C")
    if isinstance(value, Mapping) and all(isinstance(key, str | int) for key in value):
        return {key: export_state(part, network) for key, part in value.items()}
    if type(value) in (list, tuple):
        return type(value)(export_state(part, network) for part in value)
    if isinstance(value, int | float | str | np.number | None):
        return value
    raise make_algorithm_error(
        f"context.state holds a {type(value).__name__}, which a checkpoint cannot store",
        "keep tensors, numbers, strings, and lists or dictionaries of them, with strings or"
        " integers as keys. For a model, keep context.copy_weights()",
    )


def import_state(value: Any, network: FlatModule) -> Any:
    """Convert the NumPy arrays in a training algorithm's saved state back to tensors.

    This reverses `export_state`. The tensors have their own memory.
    """
    if isinstance(value, np.ndarray):
        return _view_as_tensor(value.copy(), network.layout).to(network.device)
    if isinstance(value, Mapping):
        return {key: import_state(part, network) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(import_state(part, network) for part in value)
    return value


def _view_as_tensor(stored: Vector, layout: ParameterLayout) -> Tensor:
    """View an array from the flat parameter vector as a tensor in PyTorch's axis order."""
    axes = layout.axes(stored.shape)
    return torch.from_numpy(stored.transpose(sorted(axes, key=axes.__getitem__)))
