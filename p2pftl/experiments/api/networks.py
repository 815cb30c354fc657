"""Turn a module, class or factory function into the section `model` of a scenario."""

from __future__ import annotations

import ast
import copy
import hashlib
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.policy_files import MAX_ERROR_LENGTH, PolicyFile, import_policy_file
from p2pftl.data.colour import LUMA
from p2pftl.experiments.api.images import ValueRange
from p2pftl.learning import given_network
from p2pftl.learning.config import GIVEN_NETWORK
from p2pftl.learning.networks.custom_model import CLASSES_ARGUMENTS
from p2pftl.scenario.notebook_code import write_module

Builder = Callable[[int], nn.Module]
_FILE_STEM = "python_model"
_PLAIN_TYPES = (int, float, str, tuple, list, dict, Tensor, type(None))


class DatasetInput(nn.Module):
    """A wrapper that rescales dataset images [B, C, H, W] to a network's 0..1 input.

    Args:
        channels: 3 if the network takes colour images, else 1
    """

    black: Tensor
    span: Tensor

    def __init__(self, network: nn.Module, value_range: ValueRange, channels: int) -> None:
        super().__init__()
        self.network = network
        self.channels = channels
        black, white = torch.tensor(value_range, dtype=torch.float64).T[:, :, None, None]
        self.register_buffer("black", black.float(), persistent=False)
        self.register_buffer("span", (white - black).float(), persistent=False)

    def forward(self, images: Tensor) -> object:
        given = images.shape[1]
        images = (images - self.black[:given]) / self.span[:given]
        if given > self.channels:
            # This form of the luma is exact for equal channels.
            red = images[:, :1]
            weights = images.new_tensor(LUMA)[:, None, None]
            images = red + ((images - red) * weights).sum(1, keepdim=True)
        return self.network(images)


def describe_network(model: Any) -> tuple[dict[str, Any], PolicyFile | None]:
    """Return the `model` section for a Python object, and its generated source file if any.

    A class or function is written to a file if that builds the same network, so that other
    processes and model files can rebuild it. Anything else stays in this process.

    Raises:
        ScenarioError: E140 if no network can be built from `model`
    """
    if not isinstance(model, nn.Module):
        state = _hash_state(_try_builder(_make_builder(model)))
        name = f"build_{_get_name(model)}"
        with suppress(ScenarioError):  # the source is unavailable or cannot stand alone
            file = PolicyFile(f"{_FILE_STEM}.py", _write_builder(model, name).encode())
            if _hash_state(_try_builder(getattr(import_policy_file(file), name))) == state:
                return {"use": f"{_FILE_STEM}:{name}"}, file
    return register_network(model), None


def register_network(model: object) -> dict[str, object]:
    """Register a user's network for use in this process, and return its scenario settings.

    `model` is a factory or a module. A module is copied.

    Raises:
        ScenarioError: E140 if no network can be built from `model`
    """
    builder = _make_builder(model)
    if isinstance(model, nn.Module):  # the caller may go on training it
        builder = _make_builder(_try_builder(builder))
    fingerprint = compute_fingerprint(builder)
    given_network.BUILDERS[fingerprint] = builder
    return {"use": GIVEN_NETWORK, "name": _get_name(model), "fingerprint": fingerprint}


def compute_fingerprint(builder: Builder) -> str:
    """Return a hash of the layers, code and initial weights of a network."""
    network = _try_builder(builder)
    parts = [_hash_state(network)]
    for _, function in _list_attributes(network):
        if inspect.isfunction(function):
            code = function.__code__
            cells = [cell.cell_contents for cell in function.__closure__ or ()]
            values = [*cells, *map(function.__globals__.get, code.co_names)]
            constants = [value for value in values if isinstance(value, int | float | str | tuple)]
            parts.append(repr((code.co_code, code.co_names, code.co_consts, constants)))
    # addresses, and the file and line of inner functions, differ between sessions
    text = re.sub(r" at 0x[^>]*", "", "".join(parts))
    return f"sha256-{hashlib.sha256(text.encode()).hexdigest()[:16]}"


def _make_builder(model: Any) -> Builder:
    """Return a function that builds an independent CPU network for a number of classes."""
    if isinstance(model, nn.Module):
        return lambda _: copy.deepcopy(model).cpu()
    key = _find_classes_argument(model)

    def build_network_copy(classes: int) -> nn.Module:
        network = model(**{key: classes} if key else {})
        if not isinstance(network, nn.Module):
            kind = type(network).__name__
            raise TypeError(f"the model factory returns a {kind}, not a torch.nn.Module")
        return copy.deepcopy(network).cpu()  # it may contain a backbone that exists already

    return build_network_copy


def _find_classes_argument(factory: Any) -> str | None:
    """Return the name of the argument that takes the number of classes, None if there is none."""
    if isinstance(factory, partial) and factory.keywords.keys() & CLASSES_ARGUMENTS:
        return None
    parameters = inspect.signature(factory).parameters.values()
    named = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    # Prefer a conventional name, then the first required argument, then **kwargs.
    keys = [key for key in CLASSES_ARGUMENTS if key in {p.name for p in named}]
    keys += [p.name for p in named if p.default is p.empty]
    is_bare_module = factory.__init__ is nn.Module.__init__
    if not is_bare_module and any(p.kind is p.VAR_KEYWORD for p in parameters):
        keys.append(CLASSES_ARGUMENTS[0])  # as torchvision's functions take it
    return keys[0] if keys else None


def _try_builder(builder: Builder) -> nn.Module:
    """Build a two-class network with a fixed seed, preserving the caller's random state."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        try:
            return builder(2)
        except Exception as error:
            text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"the network cannot be built or copied: {type(error).__name__}: {text}",
                where="model",
                fix="pass a function that takes the number of classes, or nothing, and returns a"
                " new nn.Module",
            ) from error


def _hash_state(network: nn.Module) -> str:
    """Return a hash of a network's layers, attributes, tensors and `requires_grad` flags."""
    digest = hashlib.sha256(re.sub(r" at 0x[^>]*", "", repr(network)).encode())
    tensors = (*network.named_parameters(), *network.named_buffers())
    for name, value in (*tensors, *_list_attributes(network)):
        if isinstance(value, Tensor) and not nn.parameter.is_lazy(value):
            digest.update(value.detach().double().contiguous().numpy().tobytes())
            value = (value.shape, value.requires_grad)
        elif inspect.isfunction(value):
            value = value.__qualname__.split(".")[-2:]
        digest.update(re.sub(r" at 0x[^>]*", "", f"{name}={value!r}").encode())
    return digest.hexdigest()


def _list_attributes(network: nn.Module) -> Iterator[tuple[str, object]]:
    """Yield the plain attributes and functions of all layers and their user-defined classes."""
    for layer in network.modules():
        own = [cls for cls in type(layer).__mro__ if not _is_installed(cls.__module__)]
        for owner in (layer, *own):
            for name, value in vars(owner).items():
                is_plain = isinstance(value, _PLAIN_TYPES) and name[0] != "_" and name != "training"
                if is_plain or inspect.isfunction(value):
                    yield name, value


def _write_builder(factory: Callable[..., object], name: str) -> str:
    """Generate a Python file's source with a function that builds the user's network.

    Raises:
        ScenarioError: E139 if the file could not stand alone
    """
    key = _find_classes_argument(factory)
    call = factory if isinstance(factory, partial) else partial(factory)
    arguments = [*map(repr, call.args), *(f"{k}={value!r}" for k, value in call.keywords.items())]
    if key:
        arguments.append(f"{key}=num_classes")
    own_name = _get_name(factory)
    module = call.func.__module__ or "__main__"
    source = f"from {module} import {own_name}\n"
    if not _is_installed(module):
        source = write_module({own_name: call.func})
    if not all(map(_is_installed, _list_imports(source))):
        problem = "the model's code imports a module that is not installed"
        raise ScenarioError(codes.USER_CODE_NOT_LOADED, problem)
    return f"{source}\n\ndef {name}(num_classes):\n    return {own_name}({', '.join(arguments)})\n"


def _list_imports(source: str) -> Iterator[str]:
    with suppress(SyntaxError):  # the error surfaces when the file is imported
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                yield node.module or ""


def _is_installed(module: str) -> bool:
    """Return whether another process can import a module, wherever it was started."""
    package = module.partition(".")[0]
    spec = sys.modules[package].__spec__ if package in sys.modules else None
    folders = Path(spec.origin).parts if spec and spec.origin else ()
    return package in sys.stdlib_module_names or bool(
        {"site-packages", "dist-packages"} & {*folders}
    )


def _get_name(model: object) -> str:
    named = model.func if isinstance(model, partial) else model
    if not (inspect.isclass(named) or inspect.isroutine(named)):
        named = type(named)
    return re.sub(r"\W", "", named.__name__, flags=re.ASCII)
