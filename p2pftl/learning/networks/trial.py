"""Run a network on noise before training, to check that it works and where it can be split."""

from collections.abc import Callable
from contextlib import ExitStack

import torch
from torch import Tensor, nn

from p2pftl.learning.networks.compilation import run_uncompiled
from p2pftl.learning.networks.deep_supervision import get_main_output
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.structure import GroupedNetwork, iterate_tensors, sum_outputs
from p2pftl.learning.standardisation import STATISTICS


@torch.enable_grad()
def dry_run_training_step(network: FlatModule, example: Tensor) -> None:
    """Run a forward and a backward pass in training mode, and undo what they change."""
    vector = network.to_vector()
    network.set_trainable(network.layout.names)
    try:
        sum_outputs(network(example)).backward()  # type: ignore[no-untyped-call]
    finally:
        network.load(vector)
        network.grad.zero_()
        network.freeze()


@torch.no_grad()
def find_head_layers(network: FlatModule, example: Tensor) -> nn.Sequential | None:
    """Return the head and any layers after it, or None if they cannot run on cached features.

    They can if they alone compute the output vector, if a sample's features do not depend on its
    batch, and if training the head enables no dropout or extra outputs.
    """
    tail = _list_tail(network)
    layout = network.layout
    head_names = layout.names_in_groups(layout.depth - 1)
    if network.head is network.module and layout.depth > 1:
        return None
    in_tail = {id(parameter) for parameter in tail.parameters()}
    if not example.is_floating_point() or any(
        id(network.parameters.get(name)) not in in_tail
        for name in head_names
        if not name.endswith(STATISTICS)
    ):
        return None
    # Trace the network twice: with the head in training mode, and fully frozen.
    noise = draw_noise(example)
    with torch.random.fork_rng(devices=[]):
        random_state = torch.get_rng_state()
        network.set_trainable(head_names)
        in_training = _trace_tail(network, tail, noise)
        draws = not torch.equal(random_state, torch.get_rng_state())
    network.freeze()
    frozen = _trace_tail(network, tail, noise)
    if draws or any(len(tensors) != 1 for tensors in (*in_training, *frozen)):
        return None
    # Check that the features are independent of the batch, and that the tail alone reproduces the
    # output in both modes.
    (features,), _, (output,) = frozen
    splits = (
        output.dim() <= 2
        and len(features) == len(noise)
        and torch.equal(_trace_tail(network, tail, noise[[0, 0]])[0][0][0], features[0])
        and torch.equal(in_training[2][0], output)
        and torch.equal(tail(features.clone()).flatten(), output.flatten())
        and _is_last_step(tail[-1], lambda: network(noise))
    )
    # Reproduce any reshaping that the network applies after its last layer.
    if splits and tail(features).shape != output.shape:
        tail.extend([nn.Flatten(0), nn.Unflatten(0, (-1, *output.shape[1:]))])
    return tail if splits else None


@torch.no_grad()
def returns_probabilities(network: FlatModule, example: Tensor) -> bool:
    """Return whether a network ends in a softmax or a sigmoid, in evaluation or in training.

    Its outputs then stay between 0 and 1 even if the head is forced to output extreme values. If
    the head is not called as a module, only a softmax is detected, by outputs that add up to 1.
    """
    vector = network.to_vector()
    found = False
    for trained in ((), network.layout.names):
        network.set_trainable(trained)
        usual = get_main_output(network(example))
        with ExitStack() as hooks:
            for layer in _list_head_layers(network):
                hooks.enter_context(layer.register_forward_hook(_force_extreme_output))
            extreme = get_main_output(network(example))
        adds_up = usual.shape[1] > 1 and bool((usual.sum(1) - 1).abs().max() < 1e-5)
        is_saturated = extreme.min() < 0.02 and extreme.max() > 0.98  # it may be clamped
        is_bounded = all(bool(part.min() >= 0 and part.max() <= 1) for part in (usual, extreme))
        found |= is_bounded and bool(adds_up or is_saturated)
    network.load(vector)
    network.freeze()
    return found


@torch.no_grad()
@run_uncompiled()
def has_embeddings(network: FlatModule, example: Tensor) -> bool:
    """Return whether the head is a single linear layer that produces the network's output."""
    if isinstance(network.module, GroupedNetwork):
        return True
    layers = _list_head_layers(network)
    layout = network.layout
    return (
        network.tail is not None
        and len(layers) == 1
        and isinstance(layers[0], nn.Linear | nn.Conv2d)
        and len(layout.names_in_groups(layout.depth - 1)) == 2  # weight and bias
        and _is_last_step(layers[0], lambda: network(example))
    )


def draw_noise(like: Tensor) -> Tensor:
    """Return uniform noise from 0 to 1, always the same for one shape."""
    return torch.rand(like.shape, generator=torch.Generator().manual_seed(0))


def _is_last_step(layer: nn.Module, run_network: Callable[[], Tensor]) -> bool:
    """Return whether a network returns the output of `layer` unchanged, apart from reshaping.

    The layer is forced to output extreme values, since a ReLU or clamp may not affect normal ones.
    """
    with layer.register_forward_hook(_force_extreme_output):
        (output,) = iterate_tensors(run_network())
    return torch.equal(output, _make_extreme(output))


def _list_head_layers(network: FlatModule) -> list[nn.Module]:
    layers = network.leaf_modules(network.layout.depth - 1)
    return [layer for layer in layers if any(True for _ in layer.parameters())]


def _force_extreme_output(layer: nn.Module, inputs: object, output: object) -> object:
    return _make_extreme(output) if isinstance(output, Tensor) else output


def _make_extreme(like: Tensor) -> Tensor:
    values = torch.linspace(-1e6, 1e6, like.numel()).bfloat16()  # equal in either precision
    return values.to(like).view(like.shape)


def _list_tail(network: FlatModule) -> nn.Sequential:
    """Return the head and any layers that follow it in the same `nn.Sequential`."""
    for parent in network.module.modules():
        layers = list(parent) if isinstance(parent, nn.Sequential) else []
        if network.head in layers:
            return nn.Sequential(*layers[layers.index(network.head) :])
    return nn.Sequential(network.head)


def _trace_tail(
    network: FlatModule, tail: nn.Sequential, inputs: Tensor
) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
    """Run a network, and return its last layers' inputs and outputs and its final outputs."""
    before: list[Tensor] = []
    after: list[Tensor] = []
    with (
        tail[0].register_forward_pre_hook(
            lambda _, given: before.extend(part.clone() for part in iterate_tensors(given))
        ),
        tail[-1].register_forward_hook(lambda _, __, output: after.extend(iterate_tensors(output))),
    ):
        outputs = network(inputs)
    return before, after, list(iterate_tensors(outputs))
