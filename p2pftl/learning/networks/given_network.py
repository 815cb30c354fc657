"""Build networks from a module, class or factory that was passed as a Python object."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.core.plugins.fingerprints import compute_fingerprint
from p2pftl.core.plugins.policy_files import MAX_ERROR_LENGTH
from p2pftl.learning.networks.copying import copy_and_check
from p2pftl.learning.networks.custom_model import CLASSES_ARGUMENTS, read_signature


def make_network_builder(model: Any, argument: str) -> tuple[Callable[[int], nn.Module], str]:
    """Return a function that builds a new CPU network for `num_classes`, and its fingerprint.

    The fingerprint covers the code and the initial weights, also those that are read from a file.

    Args:
        model: a module, which is copied now, or a class or function that returns a module
        argument: the key under which `model` was passed

    Raises:
        ScenarioError: E140 if no network can be built from `model`
    """
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        try:
            network = _build_network(model, 2)
        except P2pftlError:
            raise
        except Exception as error:
            text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"the network cannot be built or copied: {type(error).__name__}: {text}",
                where=argument,
                fix="pass a function that takes the number of classes, or nothing, and returns a"
                " new nn.Module; functools.partial can set its other arguments",
                quoted=text,
            ) from error
    source = network if isinstance(model, nn.Module) else model  # the caller may go on training it
    return partial(_build_network, source), compute_fingerprint((source, network))


def _build_network(model: Any, num_classes: int | None = None) -> nn.Module:
    network = model
    if not isinstance(model, nn.Module):
        key = _find_classes_argument(model)
        network = model(**{key: num_classes} if key and num_classes else {})
    if not isinstance(network, nn.Module):
        kind = type(network).__name__
        raise TypeError(f"the model factory returns a {kind}, not a torch.nn.Module")
    return copy_and_check(network).cpu()  # a factory may use a backbone that exists already


def _find_classes_argument(factory: Any) -> str | None:
    """Return the name of the argument that takes the number of classes, None if there is none."""
    if isinstance(factory, partial) and factory.keywords.keys() & CLASSES_ARGUMENTS:
        return None
    parameters = read_signature(factory).parameters.values()
    named = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    # Prefer a conventional name, then the first required argument, then **kwargs.
    keys = [key for key in CLASSES_ARGUMENTS if key in {p.name for p in named}]
    keys += [p.name for p in named if p.default is p.empty]
    is_bare_module = factory.__init__ is nn.Module.__init__
    if not is_bare_module and any(p.kind is p.VAR_KEYWORD for p in parameters):
        keys.append(CLASSES_ARGUMENTS[0])  # as torchvision's functions take it
    return keys[0] if keys else None
