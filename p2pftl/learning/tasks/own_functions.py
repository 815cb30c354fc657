"""Validate a custom loss and augmentation before a run begins."""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.policy_files import MAX_ERROR_LENGTH, UserFunction
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.tasks.network_task import NetworkTask


def check_custom_functions(
    training_config: TrainingConfig, network: object, data: DataShape
) -> None:
    """Test the custom loss and augmentation by calling each once on a batch of noise.

    Args:
        training_config: the training settings, whose `loss` and `augment` may be custom functions
        network: the task, or settings of a classifier

    Raises:
        ScenarioError: E139 or E126 if a function cannot be loaded, E140 if it fails or returns an
            invalid result
    """
    with torch.random.fork_rng(devices=[]):
        images, outputs, targets = _make_batch(network, data)
        if isinstance(training_config.loss, UserFunction):
            outputs.requires_grad_()
            loss = _call(training_config.loss, "loss", outputs, targets)
            if targets is not None and not (
                isinstance(loss, Tensor) and loss.dim() == 0 and loss.requires_grad
            ):
                raise _make_error(
                    training_config.loss,
                    "loss",
                    f"the loss function returns {_describe(loss)}, not a scalar that depends on the"
                    " outputs",
                    "return a scalar tensor, such as losses.mean()",
                )
        if training_config.augment is not None:
            result = _call(
                training_config.augment, "augment", images, targets, np.random.default_rng(0)
            )
            if targets is not None and not (
                isinstance(result, tuple)
                and len(result) == 2
                and isinstance(result[0], Tensor)
                and result[0].shape[1:] == images.shape[1:]
            ):
                raise _make_error(
                    training_config.augment,
                    "augment",
                    f"the augmentation returns {_describe(result)}, not valid (images, targets)",
                    f"return images of the original shape, {list(images.shape)}, and the targets",
                )


def _make_batch(network: object, data: DataShape) -> tuple[Tensor, Tensor, object]:
    """Return example images, outputs and targets, with None if the task offers no targets."""
    # The default network of a task takes images, which the items of a dataset need not be.
    if isinstance(network, NetworkTask) and data.model.item_shape is None:
        images = torch.rand_like(network.make_example(data))
        outputs = network.build_network(data).eval()(images).detach()
        return images, outputs, network.make_example_targets(outputs)
    classes = len(data.classes)
    images = torch.rand(4, *data.model.get_input_shape(data.size))
    return images, torch.randn(4, classes), torch.arange(4) % classes


def _call(function: UserFunction, key: str, *arguments: object) -> object:
    """Load and call a custom function. The call is skipped if there are no example targets."""
    call: Callable[..., object] = function.import_function()
    if arguments[1] is None:
        return None
    try:
        return call(*arguments)
    except Exception as error:
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
        shapes = ", ".join(map(_describe, arguments))
        raise _make_error(
            function,
            key,
            f"{type(error).__name__}: {text}",
            f"the function is called with {shapes}",
            text,
        ) from None


def _make_error(
    function: UserFunction, key: str, problem: str, fix: str, quoted: str = ""
) -> ScenarioError:
    where = f"training.{key} = {function.file.stem}:{function.name}"
    return ScenarioError(codes.USER_CODE_FAILED, problem, where=where, fix=fix, quoted=quoted)


def _describe(value: object) -> str:
    if isinstance(value, Tensor):
        return f"a tensor {list(value.shape)}"
    return type(value).__name__
