"""What a user's training function knows about its round, and the state that it keeps.

This module imports torch lazily, because `p2pftl.policies` exports its class.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import OptimizerState

if TYPE_CHECKING:
    from torch import nn

    from p2pftl.learning.training_loop import TrainingKey

FUNCTION_KEY = "training.function"
_TENSOR = "torch.Tensor"  # the only key of a mapping that stands for a tensor in a checkpoint
_RAW_TENSOR = "torch.Tensor as bytes"  # likewise, with its type and bytes, if NumPy lacks the type
_COMPLEX = "builtins.complex"  # likewise for a complex number of Python


class TrainingRound:
    """The third argument of a user's `train(network, loader, round)`.

    Attributes:
        number: the round, counted from 1
        twin: name of the twin that trains
        device: the device that the network is on. The batches are on the CPU.
    """

    def __init__(
        self, key: TrainingKey, lr: float, network: nn.Module, saved: OptimizerState
    ) -> None:
        self.number = key[2] + 1
        self.twin = key[1]
        self.device = next(network.parameters()).device
        self._lr = lr
        self._network = network
        self._state = dict(saved)
        self._kept: Sequence[Any] | None = None
        self._is_lr_read = False

    @property
    def lr(self) -> float:
        """The twin's `training.lr`."""
        self._is_lr_read = True
        return self._lr

    def keep(self, *objects: Any) -> None:
        """Restore objects from this twin's previous round, and save them when `train` returns.

        Create all objects first, and pass them in one call, in the same order in every round. If
        an optimizer is created with another rate or setting than before, the new value holds.

        Args:
            objects: objects with `state_dict` and `load_state_dict`, such as an optimizer and its
                scheduler, or dictionaries of tensors, arrays, numbers and texts

        Raises:
            ScenarioError: E140 for a second call, another number of objects than before, or a
                part of the network
        """
        saved = self._state.get("kept", [])
        # A scheduler that is created after its optimizer was restored would reset the rate.
        if self._kept is not None or len(saved) not in (0, len(objects)):
            problem = "round.keep must be called once in each round, with the same objects"
            fix = "create all objects first, and then call round.keep(optimizer, scheduler)"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)
        self._refuse_network(objects)
        self._kept = objects
        created = _convert_to_arrays([*map(_drop_parameters, _list_groups(objects))])
        for kept, state in zip(objects, saved, strict=False):
            restore = kept.update if isinstance(kept, dict) else kept.load_state_dict
            restore(_convert_to_tensors(state))
        earlier = self._state.get("created", [])
        for group, now, before in zip(_list_groups(objects), created, earlier, strict=False):
            changed = {key: one for key, one in now.items() if repr(one) != repr(before.get(key))}
            group.update(_convert_to_tensors(changed))
        self._state["created"] = created

    def _refuse_network(self, objects: Sequence[Any]) -> None:
        from torch import nn

        own = {*self._network.parameters()}
        if any(own & {*one.parameters()} for one in objects if isinstance(one, nn.Module)):
            problem = "round.keep got the network or a part of it, which would undo each merge"
            fix = "leave it out; to keep layers at their twin, use transfer: fedper or fedbn"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)

    def finish(self) -> OptimizerState:
        """Return the state for the next round. p2pftl calls this after `train` has returned.

        Raises:
            ScenarioError: E140 if `train` has ignored `training.lr`, or its state cannot be saved
        """
        rate = self._lr
        if rate != TrainingConfig.lr and not self._is_lr_read:
            problem = f"the function does not read round.lr, so the rate {rate:g} has no effect"
            fix = "pass round.lr to the optimizer, or leave training.lr out"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)
        if self._kept is not None:
            states = [one if isinstance(one, dict) else one.state_dict() for one in self._kept]
            self._state["kept"] = _convert_to_arrays(states)
        return self._state


def _list_groups(objects: Sequence[Any]) -> list[dict[str, Any]]:
    """Return the parameter groups of all optimizers among `objects`."""
    return [group for one in objects for group in getattr(one, "param_groups", ())]


def _drop_parameters(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}


def _convert_to_arrays(state: object) -> Any:
    """Copy a nested state to the plain values and arrays that a checkpoint can hold."""
    import torch

    if isinstance(state, torch.Tensor):
        tensor = state.detach().cpu().to_dense()
        try:
            return {_TENSOR: tensor.numpy(force=True).copy()}
        except TypeError:  # such as bfloat16
            raw = tensor.contiguous()[..., None].view(torch.uint8).numpy().copy()
            return {_RAW_TENSOR: (str(tensor.dtype).removeprefix("torch."), raw)}
    if type(state) is complex:
        return {_COMPLEX: np.complex128(state)}
    if isinstance(state, Mapping):
        return {key: _convert_to_arrays(part) for key, part in state.items()}
    if isinstance(state, list | tuple):
        parts = [*map(_convert_to_arrays, state)]
        return parts if isinstance(state, list) else tuple(parts)
    is_array = isinstance(state, np.ndarray | np.generic) and state.dtype != object
    if is_array or isinstance(state, str | bytes | int | float | None):
        return copy.copy(state)
    problem = f"round.keep cannot save a {type(state).__name__}, since checkpoints hold no pickle"
    fix = "keep only tensors, arrays, numbers and texts, or objects whose state_dict holds them"
    raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)


def _convert_to_tensors(state: Any) -> Any:
    """Return a copy of the state that `_convert_to_arrays` has converted."""
    import torch

    if isinstance(state, dict):
        if state.keys() == {_TENSOR}:
            return torch.tensor(state[_TENSOR])
        if state.keys() == {_RAW_TENSOR}:
            kind, raw = state[_RAW_TENSOR]
            return torch.tensor(raw).view(getattr(torch, kind))[..., 0]
        if state.keys() == {_COMPLEX}:
            return complex(state[_COMPLEX])
        return {key: _convert_to_tensors(part) for key, part in state.items()}
    if isinstance(state, list | tuple):
        return type(state)(map(_convert_to_tensors, state))
    return copy.copy(state)
