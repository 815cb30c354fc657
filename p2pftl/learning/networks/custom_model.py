"""Classify images with a custom network, or one from an installed library."""

from __future__ import annotations

import inspect
import json
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any, get_type_hints

import torch
from torch import Tensor, nn

from p2pftl import codes
from p2pftl.errors import P2pftlError, ScenarioError, suggest_name
from p2pftl.learning.config import Compute, CustomModelSpec, ModelSpec
from p2pftl.learning.networks.backbones import IMAGENET_MEAN, IMAGENET_STD, build_network
from p2pftl.learning.networks.deep_supervision import choose_outputs
from p2pftl.learning.networks.flat_module import (
    CONVOLUTIONS,
    FlatModule,
    is_last_step,
    iterate_tensors,
    normalise_input,
)
from p2pftl.learning.networks.models import CPU_FP32, Model, Normalise, get_model_layout
from p2pftl.learning.networks.precision import autocast_compute, resolve_compute
from p2pftl.learning.networks.weights import load_pretrained_weights
from p2pftl.optional import suggest_install
from p2pftl.params import ParameterLayout
from p2pftl.policy_files import MAX_ERROR_LENGTH, import_policy_file
from p2pftl.rng import derive_seed

CLASSES_ARGUMENTS = ("num_classes", "classes", "n_classes", "out_features", "out_channels")
"""Names of the argument that gets the number of classes if the scenario does not set it."""
_GREY_MEAN, _GREY_STD = 0.5, 0.35


def build_model(spec: ModelSpec, classes: int, seed: int, compute: Compute = CPU_FP32) -> Model:
    """Return the model of `spec`, a built-in network or another one.

    Raises:
        ScenarioError: E127 for unusable weights, E138 without a GPU, E139 and E140 for a network
            that cannot be built or used
    """
    if isinstance(spec, CustomModelSpec):
        return CustomModel(spec, classes, seed, compute)
    return Model(spec, classes, seed, compute)


def find_layout(spec: ModelSpec, classes: int) -> ParameterLayout:
    """Return the parameter layout of the model of `spec`.

    Raises:
        ScenarioError: as `build_model`, for a network of one's own
    """
    if isinstance(spec, CustomModelSpec):
        return _inspect_custom_model(spec, classes)[0]
    return get_model_layout(spec, classes)


def find_normalisation(spec: ModelSpec, classes: int) -> dict[str, list[float]]:
    """Return `mean` and `std` per channel: the network gets (image from 0 to 1 - mean) / std."""
    if not isinstance(spec, CustomModelSpec):
        network = build_network(spec, classes)
        return {"mean": list(network.mean), "std": list(network.std)}
    with torch.random.fork_rng(devices=[]):
        mean, std = _find_normalisation(spec, _build_module(spec, classes), torch.empty(0, 0))
    return {
        "mean": [round(x, 7) for x in mean.tolist()],
        "std": [round(x, 7) for x in std.tolist()],
    }


@lru_cache
def _inspect_custom_model(spec: CustomModelSpec, classes: int) -> tuple[ParameterLayout, bool]:
    """Return the parameter layout, and whether the network has embeddings under a linear head."""
    model = CustomModel(spec, classes, 0)
    return model.layout, model.has_embeddings


class _Apply(nn.Module):
    """A function without parameters as a layer."""

    def __init__(self, function: Callable[[Any], Tensor]) -> None:
        super().__init__()
        self.function = function

    def forward(self, values: Any) -> Tensor:
        return self.function(values)


class CustomModel(Model):
    """Any `nn.Module` that returns one score per class, with everything that a `Model` has.

    Attributes:
        splits_at_head: whether it can be computed in two parts, so that the features below the head
            are computed once if only the head is trained
        has_embeddings: whether the head is one linear layer with a vector or image as its input
    """

    def __init__(
        self, spec: CustomModelSpec, classes: int, seed: int, compute: Compute = CPU_FP32
    ) -> None:
        """Build the network with the same random numbers in every process, and try it.

        Raises:
            ScenarioError: E118, E127, E138, E139 or E140, see `build_model`
        """
        # Model.__init__ is not called, because it builds only the built-in networks.
        self.compute = resolve_compute(compute, spec.backbone)
        self._output = spec.output
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(derive_seed(seed, "init"))
            with _explain_errors(spec, "correct the error"):
                module = _build_module(spec, classes)
            images = torch.rand(2, *spec.get_input_shape(spec.image_size))
            self._mean, self._std = _find_normalisation(spec, module, images)
            example = (images - self._mean) / self._std
            hint = _describe_input(module, example, "data.size is the side of an image")
            with _explain_errors(spec, hint):
                FlatModule.__init__(self, module, [example], spec.layers, self.compute.device)
                self._mean, self._std = self._mean.to(self.device), self._std.to(self.device)
                if self.compute.precision == "bf16":
                    _keep_in_32_bits(self.head, self.device)
                self._inspect_output(spec, classes, images)
        if spec.weights is not None:
            load_module_weights(self, spec)

    def __call__(self, images: Tensor) -> Tensor:
        """Return the logits [B, classes] of grey images [B, 1, H, W] in [0, 1]."""
        return self._select_output(self._run_network(images)).float()

    def to_module(self) -> nn.Module:
        self._release_tensors()
        normalise = Normalise(self._mean, self._std)
        return nn.Sequential(normalise, self.module, _Apply(self._select_output)).eval()

    def nearest_cut(self, depth: int) -> int:
        return depth if self.splits_at_head and depth == self.layout.depth - 1 else 0

    def forward_until(self, images: Tensor, depth: int) -> Tensor:
        """Return the input of the head; `depth` must be one that `nearest_cut` returns."""
        features: list[Tensor] = []
        hook = self.head.register_forward_pre_hook(
            lambda _, inputs: features.append(inputs[0].clone())  # dropout may change it in place
        )
        try:
            self._run_network(images)
        finally:
            hook.remove()
        return features[0]

    def forward_from(self, features: Tensor, depth: int) -> Tensor:
        """Return the logits [B, classes] float32 for features of `forward_until`."""
        return self._select_output(self.head(features)).float()

    def _run_network(self, images: Tensor) -> object:
        values = self.prepare_input((images.to(self.device) - self._mean) / self._std)
        with autocast_compute(self.compute):
            return self.module(values)

    def _select_output(self, outputs: object) -> Tensor:
        """Return the logits among the outputs.

        A network that returns several in training only (inception_v3) has the logits first.
        """
        if isinstance(outputs, Tensor):
            return outputs
        if self._output is None:
            return next(iter(iterate_tensors(outputs)))
        return outputs[self._output]  # type: ignore[index,no-any-return]

    @torch.no_grad()
    def _inspect_output(self, spec: CustomModelSpec, classes: int, images: Tensor) -> None:
        """Check that the network returns logits, and find out what can be done with its head.

        Raises:
            ScenarioError: E140 if it does not return [B, classes]
        """
        calls: list[tuple[tuple[object, ...], object]] = []
        hook = self.head.register_forward_hook(
            lambda _, inputs, output: calls.append((inputs, output))
        )
        outputs = self._run_network(images)
        hook.remove()
        if not isinstance(outputs, Tensor) and spec.output is None:
            shapes = ", ".join(str(list(part.shape)) for part in iterate_tensors(outputs))
            first = next(iter(outputs)) if isinstance(outputs, Mapping) else 0
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"returns several outputs: {shapes}",
                fix=f"choose the one with the scores of the classes, for example output: {first}",
            )
        logits, expected = self._select_output(outputs), [len(images), classes]
        if list(logits.shape) != expected:
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"returns {list(logits.shape)} for {len(images)} images, but the data have"
                f" {classes} classes, so it must be {expected}",
                fix=f"give the network {classes} outputs",
            )
        (inputs, output), *more = calls or [((), None)]
        features = inputs[0] if len(inputs) == 1 else None
        ends_in_head = (
            not more
            and output is logits
            and isinstance(features, Tensor)
            and len(features) == len(images)
            # A head that changes its input in place would change what is kept of it.
            and torch.equal(self.head(features), logits)
            and is_last_step(self.head, lambda: self(images))
        )
        self.splits_at_head = ends_in_head and self.layout.depth > 1
        names = self.layout.names_in_groups(self.layout.depth - 1)
        self.has_embeddings = (
            ends_in_head
            and isinstance(features, Tensor)
            and features.dim() in (2, 4)
            and [shape[:1] for shape in self.layout.shapes[-len(names) :]] == [(classes,)] * 2
        )


def load_module_weights(network: FlatModule, spec: ModelSpec, name: str = "") -> None:
    """Load `spec.weights`; tied weights and constants may be missing there.

    Args:
        spec: source of the weights
        name: what an error calls the network; by default its backbone

    Raises:
        ScenarioError: E127
    """
    head = frozenset(network.layout.names_in_groups(network.layout.depth - 1))
    state = network.module.state_dict()
    ignored = frozenset(name for name in state if not state[name].is_floating_point())
    ignored |= frozenset() if spec.head else head
    shapes = {name: tuple(state[name].shape) for name in state if name not in ignored}
    optional = shapes.keys() - set(network.layout.names)
    tensors = load_pretrained_weights(spec, shapes, ignored, optional, name)
    network.module.load_state_dict(tensors, strict=False)


def check_embeddings(spec: ModelSpec, classes: int) -> None:
    """Check that a network has the embeddings that some knowledge policies need.

    Raises:
        ScenarioError: E128 if its head is not one linear layer
    """
    if spec.backbone == "squeezenet1_1" and spec.embedding == "last":
        problem = "this policy needs a network that ends in a linear layer, not in a ReLU"
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS, problem, where="knowledge", fix="use squeezenet1_1_linear"
        )
    if isinstance(spec, CustomModelSpec) and not _inspect_custom_model(spec, classes)[1]:
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            "this policy needs a network whose output is that of a linear layer, and"
            f" {spec.backbone} has another one",
            where="knowledge",
            fix="use another policy, or let the network end in nn.Linear(width, classes)",
        )


def _build_module(spec: CustomModelSpec, classes: int) -> nn.Module:
    """Call the class or function that `spec` names, with the number of classes if it wants it.

    Raises:
        ScenarioError: E126, E139 or E140, see `_find_builder`; E140 if the arguments do not fit, or
            it returns no network
    """
    build, arguments = _find_builder(spec), json.loads(spec.arguments)
    signature = inspect.signature(build)
    parameters = signature.parameters
    wanted = next((key for key in CLASSES_ARGUMENTS if key in parameters), None)
    if wanted is None and any(item.kind is item.VAR_KEYWORD for item in parameters.values()):
        wanted = CLASSES_ARGUMENTS[0]
    if wanted is not None and not set(CLASSES_ARGUMENTS) & arguments.keys():
        arguments[wanted] = classes
    try:
        signature.bind(**arguments)
    except TypeError as error:
        allowed = ", ".join(key for key in parameters if key not in ("args", "kwargs"))
        fix = f"its arguments are: {allowed or 'none'}"
        raise ScenarioError(codes.USER_CODE_FAILED, str(error), fix=fix) from None
    network = build(**arguments)
    if not isinstance(network, nn.Module):
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"returns {type(network).__name__}, not a torch.nn.Module",
            fix="name a class of networks, or a function that returns one",
        )
    return network


def _find_builder(spec: CustomModelSpec) -> Callable[..., object]:
    """Return the class or function that `spec` names.

    Raises:
        ScenarioError: E126 if there is none, E139 if its module cannot be imported, E140 if it is
            one of a package that does not build networks
    """
    module_name, _, name = spec.backbone.rpartition(":")
    try:
        module = import_policy_file(spec.file) if spec.file else import_module(module_name)
    except ImportError as error:
        text = " ".join(str(error).split())
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"cannot be imported: {text}",
            fix=suggest_install(error) or "install the package that contains it",
        ) from None
    found: object = getattr(module, name, None)
    if not callable(found):
        names = [key for key, value in vars(module).items() if callable(value) and key[0] != "_"]
        raise ScenarioError(
            codes.UNKNOWN_POLICY, f"{module_name} has no {name}", fix=suggest_name(name, names)
        )
    if spec.file is None:
        # A scenario alone must not be able to run any function, such as torch.load.
        result = found if isinstance(found, type) else get_type_hints(found).get("return")
        if not (isinstance(result, type) and issubclass(result, nn.Module)):
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                "neither a class of networks nor a function that says it returns one",
                fix="annotate it with -> nn.Module, or call it in a file beside the scenario",
            )
    return found


def _find_normalisation(
    spec: CustomModelSpec, module: nn.Module, images: Tensor
) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation for inputs like `images`, [channels, 1, ...] each.

    A grey image is repeated to as many channels as the first convolution has.
    """
    layers = (part.in_channels for part in module.modules() if isinstance(part, CONVOLUTIONS))
    given = max(len(spec.mean or ()), len(spec.std or ()))
    channels = given if given > 1 else max(next(layers, 1), 1)
    has_colours = channels == len(IMAGENET_MEAN)
    mean = spec.mean or (IMAGENET_MEAN if has_colours else (_GREY_MEAN,))
    std = spec.std or (IMAGENET_STD if has_colours else (_GREY_STD,))
    values = (torch.tensor(numbers, dtype=torch.float32) for numbers in (mean, std))
    axes = [1] * (images.dim() - 2)
    first, second = (numbers.expand(channels).view(-1, *axes) for numbers in values)
    return first, second


def _describe_input(module: nn.Module, example: Tensor, advice: str) -> str:
    """Say what a network gets, for an error; `advice` unless it is for other images altogether."""
    first = next((part for part in module.modules() if isinstance(part, CONVOLUTIONS)), None)
    dimensions = len(first.kernel_size) if first is not None else 0
    given = example.dim() - 2
    if dimensions and dimensions != given:
        advice = f"choose a network for {given} dimensions, for this one is for {dimensions}"
    return f"it gets images {list(example.shape)}; {advice}"


def _keep_in_32_bits(head: nn.Module, device: torch.device) -> None:
    """Let a module compute in float32 also under autocast.

    Logits with 8 bits would tie, and spoil the AUROC.
    """
    forward = head.forward

    def forward_in_32_bits(*inputs: Any, **options: Any) -> Any:
        inputs = tuple(part.float() if isinstance(part, Tensor) else part for part in inputs)
        with torch.autocast(device.type, enabled=False):
            return forward(*inputs, **options)

    head.forward = forward_in_32_bits


@contextmanager
def _explain_errors(spec: CustomModelSpec, fix: str) -> Iterator[None]:
    """Turn an exception of the network's code into one error that names the line.

    Raises:
        ScenarioError: E140
    """
    try:
        yield
    except P2pftlError as error:
        raise type(error)(
            error.code, error.problem, where=error.where or _describe_place(spec), fix=error.fix
        ) from None
    except (Exception, SystemExit) as error:
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"{type(error).__name__}{_find_line(spec, error)}: {text}",
            where=_describe_place(spec),
            fix=suggest_install(error) or fix,
        ) from None


def _find_line(spec: CustomModelSpec, error: BaseException) -> str:
    """Return " at FILE:LINE" of the innermost line in the network's file or package."""
    package = spec.backbone.partition(":")[0].partition(".")[0]
    lines = [
        f" at {Path(frame.filename).name}:{frame.lineno}"
        for frame in traceback.extract_tb(error.__traceback__)
        if (
            frame.filename == spec.file.path
            if spec.file is not None
            else package in Path(frame.filename).parts
        )
    ]
    return lines[-1] if lines else ""


def _describe_place(spec: CustomModelSpec) -> str:
    return f"model.use = {spec.backbone}"


def build_task_network(
    spec: CustomModelSpec, example: Tensor, answer: Tensor, device: str = "cpu"
) -> FlatModule:
    """Return the network of `spec` for a task with outputs of its own, such as masks.

    It gets its images normalised as a classifier does. Of several outputs that fit, the others help
    to train it, see `p2pftl.learning.networks.deep_supervision`.

    Args:
        example: input with two samples, from 0 to 1
        answer: what the task's own network returns for it

    Raises:
        ScenarioError: E118, E126, E139 or E140, if it cannot be built or returns something else
    """
    with _explain_errors(spec, "correct the error"):
        module = _build_module(spec, answer.shape[1]).eval()
    normalise_input(module, *_find_normalisation(spec, module, example))

    def choose(_: nn.Module, __: tuple[Tensor], outputs: object) -> object:
        found = choose_outputs(outputs, answer, spec.output)
        return (found if module.training else found[0]) if found else outputs

    module.register_forward_hook(choose)
    hint = _describe_input(module, example, "larger or other sides may suit it")
    with _explain_errors(spec, hint):
        with torch.no_grad():
            output = module(example)
        if not isinstance(output, Tensor) or output.shape != answer.shape:
            shapes = ", ".join(str(list(part.shape)) for part in iterate_tensors(output))
            fix = f"give the network {answer.shape[1]} outputs"
            if isinstance(output, Tensor) and output.dim() != answer.dim():
                whole = "the whole image" if answer.dim() == 2 else "each pixel"
                fix = f"choose a network that answers for {whole}"
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"returns {shapes or type(output).__name__} for images {list(example.shape)}, but"
                f" the task needs {list(answer.shape)}",
                fix=fix,
            )
        return FlatModule(module, [example], spec.layers, device)
