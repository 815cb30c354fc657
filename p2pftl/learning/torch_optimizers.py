"""Create any torch.optim optimizer by name, and save and restore its state."""

import inspect
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.adam import adam
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.params import Vector
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.device_memory import upload

CLASSES: Mapping[str, type[torch.optim.Optimizer]] = {
    name.lower(): cls
    for name, cls in vars(torch.optim).items()
    if isinstance(cls, type) and issubclass(cls, torch.optim.Optimizer) and name != "Optimizer"
}
ADAM_DEFAULTS: Mapping[str, Any] = {"beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "amsgrad": False}
UNUSABLE = {
    "lbfgs": "LBFGS computes the loss of a batch several times in a step, which is not supported",
    "sparseadam": "SparseAdam needs sparse gradients, but the network's gradients are dense",
}


class TorchOptimizer:
    """Wraps the torch.optim optimizer that a training configuration names.

    Muon takes only matrices; the other parameters get AdamW, as its documentation advises, with the
    same learning rate and weight decay.

    Args:
        state: what `collect_state` returned; parameters that are not in it start afresh
    """

    def __init__(
        self,
        training_config: TrainingConfig,
        parameters: Mapping[str, nn.Parameter],
        state: Mapping[str, Vector],
    ) -> None:
        cls = CLASSES[training_config.optimizer]
        arguments = training_config.optimizer_arguments
        self._state = state
        self._optimizers = []
        others = [
            n for n, p in parameters.items() if training_config.optimizer == "muon" and p.dim() != 2
        ]
        parts = [(cls, arguments, [name for name in parameters if name not in others])]
        if others:
            default = inspect.signature(cls).parameters["weight_decay"].default
            shared = {"weight_decay": arguments.get("weight_decay", default)}
            parts.append((torch.optim.AdamW, shared, others))
        for cls, arguments, names in parts:
            if names:
                named = [(name, parameters[name]) for name in names]
                self._optimizers.append(cls(named, **{"lr": training_config.lr, **arguments}))
                _load_state(self._optimizers[-1], state)

    def step(self) -> None:
        """Update the parameters with their gradients."""
        for optimizer in self._optimizers:
            optimizer.step()

    def collect_state(self) -> Mapping[str, Vector]:
        """Return the optimizer state as arrays with keys such as "head.weight/exp_avg"."""
        return dict(self._state) | {
            f"{name}/{key}": value.cpu().numpy().copy()
            for optimizer in self._optimizers
            for name, parameter in _list_parameters(optimizer)
            for key, value in optimizer.state[parameter].items()
        }


class FunctionalOptimizer:
    """SGD, Adam or AdamW through the functions of torch.optim. See `TorchOptimizer` for arguments.

    The results equal those of the optimizer classes bit for bit. The classes import torch's
    compiler, which costs each process two seconds and 80 MB.
    """

    def __init__(
        self,
        training_config: TrainingConfig,
        parameters: Mapping[str, nn.Parameter],
        state: Mapping[str, Vector],
    ) -> None:
        self._name = training_config.optimizer
        defaults = {"lr": training_config.lr, "weight_decay": 0.0, "maximize": False}
        self._arguments: dict[str, Any] = defaults | training_config.optimizer_arguments
        self._parameters = parameters
        self._initial_state = state
        self._states: dict[str, dict[str, Tensor]] = {name: {} for name in parameters}
        for path, values in state.items():
            name, _, key = path.rpartition("/")
            if name in parameters:
                tensor = _restore_tensor(values, parameters[name])
                self._states[name][key] = upload(tensor, parameters[name].device)

    @torch.no_grad()
    def step(self) -> None:
        """Update the parameters with their gradients."""
        gradients = {name: p.grad for name, p in self._parameters.items() if p.grad is not None}
        take_step = self._step_sgd if self._name == "sgd" else self._step_adam
        take_step(
            [self._parameters[name] for name in gradients],
            list(gradients.values()),
            [self._states[name] for name in gradients],
        )

    def collect_state(self) -> Mapping[str, Vector]:
        """Return the optimizer state as arrays with keys such as "head.weight/exp_avg"."""
        return dict(self._initial_state) | {
            f"{name}/{key}": value.cpu().numpy().copy()
            for name, state in self._states.items()
            for key, value in state.items()
        }

    def _step_sgd(
        self, parameters: list[Tensor], gradients: list[Tensor], states: list[dict[str, Tensor]]
    ) -> None:
        buffers = [state.get("momentum_buffer") for state in states]  # `sgd` creates missing ones
        sgd(parameters, gradients, buffers, dampening=0.0, nesterov=False, **self._arguments)
        for state, buffer in zip(states, buffers, strict=True):
            if buffer is not None:
                state["momentum_buffer"] = buffer

    def _step_adam(
        self, parameters: list[Tensor], gradients: list[Tensor], states: list[dict[str, Tensor]]
    ) -> None:
        for parameter, state in zip(parameters, states, strict=True):
            if not state:
                state["step"] = torch.zeros((), dtype=torch.float32, device=parameter.device)
                state["exp_avg"] = torch.zeros_like(parameter)
                state["exp_avg_sq"] = torch.zeros_like(parameter)
        take_step = adamw if self._name == "adamw" else adam
        take_step(
            parameters,
            gradients,
            exp_avgs=[state["exp_avg"] for state in states],
            exp_avg_sqs=[state["exp_avg_sq"] for state in states],
            max_exp_avg_sqs=[],
            state_steps=[state["step"] for state in states],
            fused=True,  # several times faster
            **ADAM_DEFAULTS,
            **self._arguments,
        )


def create_optimizer(
    training_config: TrainingConfig,
    parameters: Mapping[str, nn.Parameter],
    state: Mapping[str, Vector],
) -> FunctionalOptimizer | TorchOptimizer:
    """Create the optimizer that `training_config` names, continuing from `state`."""
    cls = FunctionalOptimizer if training_config.has_standard_optimizer else TorchOptimizer
    return cls(training_config, parameters, state)


def check_optimizer(training_config: TrainingConfig) -> None:
    """Check the name and the arguments of the optimizer, and try it on small tensors.

    Raises:
        ScenarioError: E126 if there is no such class, or it cannot be used; E118 if it does not
            take the arguments
    """
    if training_config.has_standard_optimizer:
        return  # a trial would import torch's compiler, which takes seconds
    name = training_config.optimizer
    where = f"training.optimizer = {training_config.optimizer}"
    if name in UNUSABLE or name not in CLASSES:
        problem = UNUSABLE.get(name, "torch.optim has no such class")
        fix = suggest_name(name, sorted(CLASSES.keys() - UNUSABLE.keys()))
        raise ScenarioError(codes.UNKNOWN_POLICY, problem, where=where, fix=fix)
    _check_arguments(CLASSES[name], training_config.optimizer_arguments, where)
    parameters = {
        "weight": nn.Parameter(torch.ones(2, 2)),
        "bias": nn.Parameter(torch.ones(2)),
    }
    for parameter in parameters.values():
        parameter.grad = torch.ones_like(parameter)
    try:
        TorchOptimizer(training_config, parameters, {}).step()
    except Exception as error:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            f"the optimizer fails with these arguments: {' '.join(str(error).split())}",
            where=where,
            fix=f"see the documentation of torch.optim.{CLASSES[name].__name__}",
        ) from None


def _check_arguments(cls: type, arguments: Mapping[str, object], where: str) -> None:
    known = inspect.signature(cls).parameters
    for key, value in arguments.items():
        if key == "params" or key not in known:
            problem = f"{cls.__name__} has no argument {key}"
            fix = suggest_name(key, [name for name in known if name not in ("params", "lr")])
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where=where, fix=fix)
        # torch would treat any non-empty string, even "false", as true.
        if isinstance(known[key].default, bool) and not isinstance(value, bool):
            problem = f"the optimizer argument {key} must be a boolean, but is {value!r}"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where=where, fix="use true or false")


def _list_parameters(optimizer: torch.optim.Optimizer) -> list[tuple[str, nn.Parameter]]:
    """Return names and parameters in the order in which `state_dict` numbers them."""
    return [
        pair
        for group in optimizer.param_groups
        for pair in zip(group["param_names"], group["params"], strict=True)
    ]


def _load_state(optimizer: torch.optim.Optimizer, state: Mapping[str, Vector]) -> None:
    parameters = {name: (k, p) for k, (name, p) in enumerate(_list_parameters(optimizer))}
    saved = optimizer.state_dict()
    for path, values in state.items():
        name, _, key = path.rpartition("/")
        if name in parameters:
            number, parameter = parameters[name]
            saved["state"].setdefault(number, {})[key] = _restore_tensor(values, parameter)
    optimizer.load_state_dict(saved)


def _restore_tensor(values: Vector, parameter: Tensor) -> Tensor:
    """Copy one array of a parameter's saved optimizer state into a tensor."""
    tensor = torch.from_numpy(np.array(values))
    if tensor.dim() and tensor.shape == parameter.shape:
        # Fused steps need the memory order of the parameter, which may be channels-last.
        return torch.empty_like(parameter).copy_(upload(tensor, parameter.device))
    return tensor
