"""Inspect a network before training, in a process that has torch."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.learning.config import ComputeSettings, CustomModelSpec, ModelSpec, TrainingConfig
from p2pftl.learning.distillation.extension import (
    extend_layout,
    has_extra_parameters,
)
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy

if TYPE_CHECKING:
    from p2pftl.learning.networks.flat_module import FlatModule


# The function is valid Python even on the command line, which prints an error on one line.
_USE_TRAINER = """pass this function as train=, or name it in training.function:

def train(network, loader, round):
    lightning.Trainer(
        max_epochs=1, logger=False, enable_checkpointing=False, accelerator=round.device.type,
        devices=1,
    ).fit(network, loader)"""


@dataclass(frozen=True)
class NetworkInfo:
    """Facts about the network of a run, for a process without torch.

    Attributes:
        layout: parameter layout of a twin: its model, followed by the extra parameters of the
            knowledge policy
        compute: settings of the computation; "auto" is replaced by a precision, because all
            processes of a run must use the same one
        normalisation: `mean` and `std` of the network's input per channel, if it has any
        has_constants: whether it has frozen parameters or constant buffers
        compute_device: the device that `compute` selects on this machine
        device_note: why this machine's GPU is not used, or ""
        number_types: the names of the network's floating-point types other than float32
    """

    layout: ParameterLayout
    compute: ComputeSettings
    normalisation: Mapping[str, list[float]]
    has_constants: bool
    compute_device: str
    device_note: str
    number_types: tuple[str, ...] = ()


def inspect_network(
    task: TaskPolicy,
    data: DataShape,
    knowledge: DistillationPolicy | None,
    compute: ComputeSettings,
    training_config: TrainingConfig,
) -> NetworkInfo:
    """Build and test a run's network once, and return its properties. Imports torch.

    Args:
        knowledge: knowledge policy, which may add parameters
        training_config: the training settings. A custom loss or augmentation is tested too.

    Raises:
        ScenarioError: E127 if the weights do not fit the network; E126, E139 or E140 if a custom
            network cannot be used; E128 if the knowledge policy does not work with the network;
            E118 or E126 if the optimizer cannot be used
    """
    from p2pftl.learning.networks.build import describe_normalisation
    from p2pftl.learning.networks.copying import copy_and_check
    from p2pftl.learning.networks.device import explain_cpu_fallback, resolve_device_name
    from p2pftl.learning.networks.precision import choose_precision
    from p2pftl.learning.torch_optimizers import check_optimizer

    check_optimizer(training_config)
    if training_config.function is None:
        _check_training_step(data)
    if isinstance(training_config.loss, UserFunction) or training_config.augment is not None:
        from p2pftl.learning.tasks.own_functions import check_custom_functions

        check_custom_functions(training_config, task, data)
    network = task.build_inference_network(data, 0)
    number_types = () if network is None else network.number_types.names
    if number_types and training_config.function is None:
        problem = (
            f"the network has tensors of the type {' and '.join(number_types)}, but p2pftl's"
            " training loop needs float32"
        )
        fix = "convert it by .float(), or pass your own `train`, which gets the network's own types"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="model", fix=fix)
    if network is not None and training_config.function is not None:
        copy_and_check(network.module)  # the function gets a copy
    if network is not None and knowledge is not None and knowledge.uses_embeddings:
        check_embeddings(network, data.model)
    layout = task.get_layout(data) if network is None else network.layout
    if has_extra_parameters(knowledge) and any(
        name.startswith(knowledge.prefix) for name in layout.names
    ):
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"the module name {knowledge.prefix[:-1]} is reserved for values sent with the model",
            where=f"model.use = {data.model.backbone}",
            fix="rename that module in the network",
        )
    if not task.supports_bf16:
        compute = replace(compute, precision="fp32")
    else:
        compute = replace(compute, precision=choose_precision(compute, data.model.backbone))
    normalisation = {} if network is None else describe_normalisation(network)
    has_constants = network is not None and bool(network.list_constants())
    layout = extend_layout(layout, data.model, knowledge)
    device = resolve_device_name(compute.device)
    note = explain_cpu_fallback(compute.device)
    return NetworkInfo(layout, compute, normalisation, has_constants, device, note, number_types)


def _check_training_step(data: DataShape) -> None:
    """Raise E128 if a custom network has a `training_step`, which p2pftl's loop would ignore."""
    import torch

    from p2pftl.learning.networks.custom_model import build_custom_module

    if not isinstance(data.model, CustomModelSpec):
        return
    module = torch.nn.Module()
    # An error is explained when the task builds the network.
    with torch.random.fork_rng(devices=[]), suppress(Exception):
        module = build_custom_module(data.model, len(data.classes))
    if any(hasattr(part, "training_step") for part in module.modules()):
        problem = (
            "the network has its own training_step, which p2pftl's training loop does not call"
        )
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="model", fix=_USE_TRAINER)


def read_constants(task: TaskPolicy, data: DataShape, seed: int) -> dict[str, Vector]:
    """Return the frozen parameters and constant buffers, which are not in a twin's vector."""
    network = task.build_inference_network(data, seed)
    constants = {} if network is None else network.list_constants()
    return {name: tensor.detach().contiguous().numpy() for name, tensor in constants.items()}


def check_embeddings(network: FlatModule, spec: ModelSpec, key: str = "knowledge") -> None:
    """Check that a network ends in a linear layer, whose input can serve as an embedding.

    `key` is the scenario key to name in the error.

    Raises:
        ScenarioError: E128 if its head is not one linear layer
    """
    import torch

    from p2pftl.learning.networks.trial import has_embeddings

    if spec.backbone == "squeezenet1_1" and spec.embedding == "last":
        problem = "squeezenet1_1 ends in a ReLU"
        fix = "use squeezenet1_1_linear"
    elif not has_embeddings(network, torch.zeros(2, *spec.get_input_shape(spec.image_size))):
        problem = f"{spec.backbone} does not"
        fix = "use another policy, or let the network end in nn.Linear(width, classes)"
    else:
        return
    problem = f"this policy needs a network that ends in a linear layer, but {problem}"
    raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where=key, fix=fix)
