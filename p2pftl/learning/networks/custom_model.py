"""Build a custom network from the user's file or object, or from an installed package."""

import inspect
import json
import traceback
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from statistics import fmean
from typing import get_type_hints

from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError, suggest_name
from p2pftl.core.plugins.fingerprints import is_library
from p2pftl.core.plugins.given_objects import GivenObject
from p2pftl.core.plugins.policy_files import MAX_ERROR_LENGTH, import_policy_file
from p2pftl.core.plugins.trust import NETWORK_PACKAGES
from p2pftl.core.utils.optional import suggest_install
from p2pftl.learning.config import CustomModelSpec, ModelSpec
from p2pftl.learning.networks.inputs import (
    GREY_MEAN,
    GREY_STD,
    IMAGENET_MEAN,
    IMAGENET_STD,
    Normalise,
)
from p2pftl.learning.networks.structure import CONVOLUTIONS

CLASSES_ARGUMENTS = ("num_classes", "classes", "n_classes", "out_features", "out_channels")
"""Names of the argument that gets the number of classes if the scenario does not set it."""


def build_custom_module(spec: CustomModelSpec, classes: int | None) -> nn.Module:
    """Call the network constructor in `spec`, passing any number of classes if it accepts that.

    Raises:
        ScenarioError: E126, E139 or E140, see `_find_builder`; E140 if the arguments do not fit, or
            it returns no network
    """
    build = _find_builder(spec)
    arguments = json.loads(spec.arguments)
    signature = read_signature(build)
    parameters = signature.parameters
    # Pass the number of classes under a conventional name, unless the scenario sets it.
    wanted = next((key for key in CLASSES_ARGUMENTS if key in parameters), None)
    if wanted is None and any(item.kind is item.VAR_KEYWORD for item in parameters.values()):
        wanted = CLASSES_ARGUMENTS[0]
    if classes and wanted and not set(CLASSES_ARGUMENTS) & arguments.keys():
        arguments[wanted] = classes
    # A saved model has all its weights, so the library must not download any.
    if spec.is_saved and spec.file is None and "pretrained" in {*parameters, *arguments}:
        arguments["pretrained"] = False
    try:
        signature.bind(**arguments)
    except TypeError as error:
        allowed = ", ".join(key for key in parameters if key not in ("args", "kwargs"))
        fix = f"the network's arguments are: {allowed or 'none'}"
        raise ScenarioError(codes.USER_CODE_FAILED, str(error), fix=fix) from None
    network = build(**arguments)
    if not isinstance(network, nn.Module):
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"the network constructor returns {type(network).__name__}, not a torch.nn.Module",
            fix="name a subclass of nn.Module, or a function that returns an nn.Module",
        )
    return network


def read_signature(factory: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a network's class or function, without evaluating its annotations.

    Annotations may use names that are imported only under `TYPE_CHECKING`.
    """
    return inspect.signature(factory, annotation_format=Format.STRING)


def _find_builder(spec: CustomModelSpec) -> Callable[..., object]:
    """Return the class or function that `spec` names.

    Raises:
        ScenarioError: E126 if the name does not exist, E139 if its module cannot be imported, E140
            if it is in a known package and is not declared to return a network
    """
    if isinstance(spec.file, GivenObject):
        return spec.file.value
    module_name, _, name = spec.backbone.rpartition(":")
    try:
        module = import_policy_file(spec.file) if spec.file else import_module(module_name)
    except ImportError as error:
        text = " ".join(str(error).split())
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"the network's module cannot be imported: {text}",
            fix=suggest_install(error) or "install the package that contains the network",
            quoted=text,
        ) from None
    found: object = getattr(module, name, None)
    if not callable(found):
        names = [key for key, value in vars(module).items() if callable(value) and key[0] != "_"]
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"the module {module_name} has no class or function {name}",
            fix=suggest_name(name, names),
        )
    if module_name in NETWORK_PACKAGES:
        # These packages run without consent, but also have functions that download files.
        result = found if isinstance(found, type) else get_type_hints(found).get("return")
        if not (isinstance(result, type) and issubclass(result, nn.Module)):
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                "model.use is neither an nn.Module subclass nor a function annotated to return one",
                fix="name a network, or call the function in a file beside the scenario",
            )
    return found


def choose_normalisation(spec: CustomModelSpec, module: nn.Module) -> Normalise:
    """Return the input normalisation from the scenario, timm's configuration or the defaults.

    A grey image is repeated to as many channels as the first convolution has.
    """
    layers = (part.in_channels for part in module.modules() if isinstance(part, CONVOLUTIONS))
    given = max(len(spec.mean or ()), len(spec.std or ()))
    channels = given if given > 1 else next(layers, 0) or spec.image_channels
    check_input_channels(spec, channels)
    has_colours = channels == len(IMAGENET_MEAN)
    usual = (IMAGENET_MEAN, IMAGENET_STD) if has_colours else ((GREY_MEAN,), (GREY_STD,))
    configs = (getattr(part, "pretrained_cfg", None) for part in module.modules())
    config = next((c for c in configs if isinstance(c, dict) and c.keys() >= {"mean", "std"}), None)
    if config is not None:  # with in_chans=1, timm keeps the numbers of three channels
        mean, std = (
            tuple(config[key]) if len(config[key]) == channels else (fmean(config[key]),)
            for key in ("mean", "std")
        )
        usual = mean, std
    mean = spec.mean or usual[0]
    std = spec.std or usual[1]
    return Normalise(mean * (channels // len(mean)), std)


def check_input_channels(spec: ModelSpec, channels: int) -> None:
    """Raise E128 if the images are in colour and the network has another number of channels."""
    if spec.image_channels not in (1, channels):
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            f"colour images have 3 channels, but the network's first convolution takes {channels}",
            where=_describe_place(spec),
            fix="use a network with 3 input channels, or set data.colour: false",
        )


def describe_input(module: nn.Module, example: Tensor, advice: str) -> str:
    """Return the input shape and a suggested fix, for the error of a failed forward pass.

    The fix is `advice`, unless the network expects another number of spatial dimensions.
    """
    first = next((part for part in module.modules() if isinstance(part, CONVOLUTIONS)), None)
    dimensions = len(first.kernel_size) if first is not None else 0
    given = example.dim() - 2
    if dimensions and dimensions != given:
        advice = f"choose a {given}D network, because this one is {dimensions}D"
    return f"the network gets inputs {list(example.shape)}; {advice}"


@contextmanager
def translate_user_code_errors(spec: ModelSpec, fix: str) -> Iterator[None]:
    """Convert exceptions from the network's code into a `ScenarioError` with file and line.

    Raises:
        ScenarioError: E140
    """
    try:
        yield
    except P2pftlError as error:
        error.where = error.where or _describe_place(spec)
        raise error from None
    except (Exception, SystemExit) as error:
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"{type(error).__name__}{_find_line(spec, error)}: {text}",
            where=_describe_place(spec),
            fix=suggest_install(error) or fix,
            quoted=text,
        ) from None


def _find_line(spec: ModelSpec, error: BaseException) -> str:
    """Return " at FILE:LINE" of the innermost line in the user's code or the network's package."""
    package = spec.backbone.partition(":")[0].partition(".")[0]
    is_users = isinstance(spec, CustomModelSpec) and spec.file is not None
    lines = [
        f" at {Path(frame.f_code.co_filename).name}:{line}"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if (
            not is_library(frame.f_globals.get("__name__"))
            if is_users
            else package in Path(frame.f_code.co_filename).parts
        )
    ]
    return lines[-1] if lines else ""


def _describe_place(spec: ModelSpec) -> str:
    return f"model.use = {spec.backbone}"
