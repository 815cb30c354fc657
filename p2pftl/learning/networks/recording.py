"""Replay a network's forward and backward pass on a GPU as CUDA graphs.

With small batches, Python takes longer to launch the kernels of a pass than the GPU takes to run
them. A CUDA graph records the kernels once, and launches them all in one call. They are the same
kernels with the same random numbers, so recording changes only the speed of a run.

A replay runs none of the network's Python code. Only networks whose code is known to do the same in
every pass are therefore recorded. The loss and the optimizer are never recorded, so they may differ
between twins and rounds.
"""

from __future__ import annotations

import logging
import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import has_torch_function

logger = logging.getLogger(__name__)

KNOWN_CODE = (
    "torch.nn.",
    "torch._C.",
    "torchvision.models.",
    "torchvision.ops.",
    "timm.",
    "p2pftl.",
)
# The first pass creates the handles and plans of cuDNN, which a graph cannot. Recording costs about
# as much as ten passes, so a rare shape is not worth it.
PLAIN_PASSES = 2
MAX_RECORDINGS = 64  # one for each shape of a batch, in training and in scoring
_HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


def explain_unrecordable(network: nn.Module) -> str:
    """Return why a network's passes cannot be recorded, or "" if they can."""
    for layer in network.modules():
        for part in (type(layer), *filter(callable, vars(layer).values())):
            code = part.func if isinstance(part, partial) else part
            if not f"{getattr(code, '__module__', '')}.".startswith(KNOWN_CODE):
                return f"{type(layer).__name__} runs its own Python code"
    return "the network has hooks" if any(_list_hook_tables(network)) else ""


@dataclass(frozen=True)
class _Recording:
    """The graphs of one kind of pass, and the tensors that they read and write.

    Attributes:
        gradient: the gradient of `outputs`, which `backward` reads
        backward: adds to the gradients of the parameters; it is empty without gradients
    """

    inputs: Tensor
    outputs: Tensor
    gradient: Tensor
    forward: torch.cuda.CUDAGraph
    backward: torch.cuda.CUDAGraph

    def replay(self, inputs: Tensor) -> Tensor:
        self.inputs.copy_(inputs)
        self.forward.replay()
        outputs = self.outputs.detach()
        if self.outputs.requires_grad:
            outputs.requires_grad_().register_hook(self._replay_backward)  # type: ignore[no-untyped-call]
        return outputs.clone()

    def _replay_backward(self, gradient: Tensor) -> None:
        self.gradient.copy_(gradient)
        self.backward.replay()


class PassRecorder:
    """Runs the passes of one network, and records those that recur.

    The network's parameters and their gradients must keep their memory. All graphs share the memory
    of their activations, so a backward pass must come before the next forward pass.

    Args:
        network: all modules that a pass calls
    """

    def __init__(self, network: nn.Module) -> None:
        self.obstacle = explain_unrecordable(network)
        self.recordings: dict[Hashable, _Recording] = {}
        self._layers = list(network.modules())
        self._parameters = list(network.parameters())
        self._hook_tables = _list_hook_tables(network)
        self._passes = Counter[Hashable]()

    def run(self, forward: Callable[[Tensor], Any], inputs: Tensor, settings: Hashable) -> Any:
        """Return `forward(inputs)`, with gradients if they are on.

        Args:
            settings: all that `forward` depends on, besides the network's values and modes
        """
        # Hooks and function modes, such as those that collect embeddings, need the Python code.
        is_watched = any(self._hook_tables) or has_torch_function((inputs,))
        if self.obstacle or is_watched or not inputs.is_cuda or torch.is_inference_mode_enabled():
            return forward(inputs)
        key = settings, inputs.shape, inputs.stride(), inputs.dtype, self._describe_modes()
        self._passes[key] += 1
        if self._passes[key] == PLAIN_PASSES + 1 and len(self.recordings) < MAX_RECORDINGS:
            self._try_recording(key, forward, inputs)
        if key in self.recordings:
            return self.recordings[key].replay(inputs)
        outputs = forward(inputs)
        if not isinstance(outputs, Tensor):
            del self._passes[key]  # several outputs are never recorded
        elif outputs.requires_grad:
            # As in a replay, because the memory order of a gradient can change its rounding.
            outputs.register_hook(torch.empty_like(outputs).copy_)  # type: ignore[no-untyped-call]
        return outputs

    def _describe_modes(self) -> Hashable:
        modes = [layer.training for layer in self._layers]
        trained = [parameter.requires_grad for parameter in self._parameters]
        return torch.is_grad_enabled(), bytes(modes), bytes(trained)

    def _try_recording(
        self, key: Hashable, forward: Callable[[Tensor], Tensor], inputs: Tensor
    ) -> None:
        """Record a pass. Recording runs no kernel, so a failure leaves the network as it was."""
        graphs = torch.cuda.CUDAGraph(), torch.cuda.CUDAGraph()
        try:
            inputs = inputs.clone()
            with self._capture(graphs[0]):
                outputs = forward(inputs)
            gradient = torch.empty_like(outputs)
            if outputs.requires_grad:
                with self._capture(graphs[1]):
                    outputs.backward(gradient)  # type: ignore[no-untyped-call]
        except RuntimeError as error:  # such as a layer that reads a value, or a lack of memory
            self.obstacle = f"recording failed ({type(error).__name__})"
            logger.warning("the network runs without further CUDA graphs: %s", self.obstacle)
            return
        # Autograd's nodes belong to the stream that recorded them, and must not serve a plain pass.
        outputs = outputs.detach().requires_grad_(outputs.requires_grad)
        self.recordings[key] = _Recording(inputs, outputs, gradient, *graphs)

    @cached_property
    def _pool(self) -> Any:
        return torch.cuda.graph_pool_handle()

    @contextmanager
    def _capture(self, graph: torch.cuda.CUDAGraph) -> Iterator[None]:
        # Waiting for the GPU within a capture would damage torch's state. This mode refuses first.
        with (
            warnings.catch_warnings(action="ignore"),  # torch calls the mode a prototype
            torch.cuda.graph(graph, self._pool, capture_error_mode="thread_local"),
        ):
            mode = torch.cuda.get_sync_debug_mode()
            torch.cuda.set_sync_debug_mode("error")
            try:
                yield
            finally:
                torch.cuda.set_sync_debug_mode(mode)


def _list_hook_tables(network: nn.Module) -> list[dict[int, Any]]:
    """Return the tables of all hooks, which torch lists in no public way."""
    return [getattr(layer, name) for layer in network.modules() for name in _HOOK_TABLES]
