"""Adapters: narrow residual layers in front of the layer groups.

With them only few parameters have to be trained and sent.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn


class Adapter(nn.Module):
    """A bottleneck with a residual connection at every pixel: h + U relu(D h).

    D maps `channels` to `width` channels and U maps them back (Houlsby et al. 2019; as a 1x1
    convolution: Rebuffi et al. 2018). While U is 0 the output equals the input bit for bit.
    """

    def __init__(self, channels: int, width: int) -> None:
        super().__init__()
        self.down = nn.Conv2d(channels, width, 1, bias=False)
        self.up = nn.Conv2d(width, channels, 1, bias=False)

    def forward(self, features: Tensor) -> Tensor:
        """Return features of the same shape as the input, [B, channels, H, W]."""
        return features + self.up(torch.relu(self.down(features)))  # type: ignore[no-any-return]


def insert_adapters(
    network: nn.Module, groups: tuple[tuple[str, ...], ...], width: int
) -> tuple[tuple[str, ...], ...]:
    """Put an adapter in front of every layer group except the first and the head.

    The adapter of group k is named adapter<k> and is registered right before the first module of
    that group, so the parameters stay in the order of the groups. The forward pass of a torchvision
    network may skip it; that of a `StagedNetwork` does not.

    Args:
        network: the network; it is changed in place
        groups: module prefixes per layer group, input first
        width: channels inside the adapter

    Returns:
        `groups` with the prefixes of the adapters added.
    """
    first, *body, head = groups
    extended = [first]
    for depth, prefixes in enumerate(body, 1):
        channels = _find_input_channels(network.get_submodule(prefix) for prefix in prefixes)
        adapter = Adapter(channels, width)
        path = _insert_before(network, prefixes[0], f"adapter{depth}", adapter)
        extended.append((path, *prefixes))
    return (*extended, head)


def _find_input_channels(modules: Iterable[nn.Module]) -> int:
    """Return the number of channels that go into the first of these modules.

    Normalisation and pooling in front of its first layer do not change their number.
    """
    return next(
        _count_input_channels(layer)
        for module in modules
        for layer in module.modules()
        if isinstance(layer, nn.Conv2d | nn.Linear)
    )


def _count_input_channels(layer: nn.Conv2d | nn.Linear) -> int:
    return layer.in_channels if isinstance(layer, nn.Conv2d) else layer.in_features


def _insert_before(network: nn.Module, path: str, name: str, module: nn.Module) -> str:
    """Register `module` as `name` right before the module at `path`, and return its own path."""
    parent_path, _, successor = path.rpartition(".")
    parent = network.get_submodule(parent_path)
    children = list(parent.named_children())
    later = children[[child for child, _ in children].index(successor) :]
    for child, _ in later:
        delattr(parent, child)
    for child, moved in ((name, module), *later):
        parent.add_module(child, moved)
    return f"{parent_path}.{name}" if parent_path else name
