"""A head that sees the output of every layer group, not only of the last one.

The last layers of a pretrained network are specific to its original task. For a new task, the
middle layers are often more useful. So the head receives the average-pooled output of every group.
For ResNet-18, that is 64 + 64 + 128 + 256 + 512 = 1,024 features instead of 512.

This is Head2Toe without its feature selection (Evci et al. 2022, https://arxiv.org/abs/2201.03529).

A mean hides texture, and dilutes a small finding. `embedding: stages` therefore pools four stages
three times each: the mean, the standard deviation over the positions, and a mean that is weighted
towards the centre. For ResNet-18 without its last stage, that is 3 x 512 = 1,536 features.
`embedding: centre` keeps only the last of the three.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from p2pftl.learning.config import Embedding

STAGES = 4
CENTRE_SPREAD = 1 / 16
"""Standard deviation of the centre mean's Gaussian weights, as a fraction of the image's side."""


@dataclass(frozen=True)
class StagePooling:
    """The rule that turns the feature map of one stage into inputs of the head.

    Attributes:
        padded_size: side of the network's input in pixels if its first convolution pads the image,
            otherwise 0. With padding, a cell lies over the first of its pixels instead of their
            middle.
    """

    embedding: Embedding = "all"
    padded_size: int = 0

    @classmethod
    def for_network(cls, embedding: Embedding, network: nn.Module, size: int) -> StagePooling:
        """Return the pooling for a network whose input is `size` pixels wide."""
        first = next((one for one in network.modules() if isinstance(one, nn.Conv2d)), None)
        is_padded = first is not None and first.padding not in ("valid", (0, 0))
        return cls(embedding, size if is_padded else 0)

    @property
    def values_per_channel(self) -> int:
        return 3 if self.embedding == "stages" else 1

    @property
    def is_spatial(self) -> bool:
        """Whether the pooling needs the positions of the features, and not just their mean."""
        return self.embedding in ("stages", "centre")

    def __call__(self, features: Tensor) -> Tensor:
        """Pool square features [B, C, H, H] to [B, values_per_channel x C].

        Each block of C values is scaled to a root mean square of 1.
        """
        if not self.is_spatial:
            return pool_feature_map(features)
        cells = features.float().permute(0, 2, 3, 1).flatten(1, 2)
        weights = self._compute_centre_weights(features.shape[2], cells.device)
        blocks = [(cells * weights[:, None]).sum(1)]
        if self.embedding == "stages":
            mean = cells.mean(1)
            variance = (cells - mean[:, None]).square().mean(1)
            # The constant keeps the gradient finite for a channel that does not vary.
            blocks = [mean, (variance + 1e-12).sqrt(), *blocks]
        return torch.cat([pool_feature_map(block) for block in blocks], 1)

    def _compute_centre_weights(self, side: int, device: torch.device) -> Tensor:
        """Return Gaussian weights [side x side] about the image's centre, which sum to 1."""
        cells = torch.arange(side, device=device)
        offsets = cells / side + 0.5 / (self.padded_size or side) - 0.5
        squared_distances = (offsets[:, None] ** 2 + offsets**2).flatten()
        return (-squared_distances / (2 * CENTRE_SPREAD**2)).softmax(0)


def forward_and_pool_features(
    group: Callable[[Tensor], Tensor],
    values: Tensor,
    widths: Sequence[int],
    pooling: StagePooling,
    *,
    last: bool,
) -> Tensor:
    """Run a layer group, and return its features with the pooled features of all groups so far.

    Groups pass on one matrix [B, H x W x channels + summaries]. Its features are channels-last as
    before, so it can be cached and batched like other features. Images must be square.

    Args:
        widths: output channels of each earlier group; empty if images come in
        last: whether it is the last group before the head, which returns only the summaries
    """
    summaries = []
    if widths:
        size = values.shape[1] - pooling.values_per_channel * sum(widths)
        side = math.isqrt(size // widths[-1])
        summaries.append(values[:, size:])
        values = values[:, :size].view(-1, side, side, widths[-1]).permute(0, 3, 1, 2)
    output = group(values)
    summaries.append(pooling(output))
    if last:
        return torch.cat(summaries, 1)
    return torch.cat([output.permute(0, 2, 3, 1).flatten(1), *summaries], 1)


def replace_with_linear_head(
    network: nn.Module, head: Sequence[str], width: int, classes: int
) -> str:
    """Replace the layer group `head` by one linear layer [classes, width].

    Returns:
        The path of the new layer: that of the last layer with weights in `head`.
    """
    leaves = [
        path
        for path, module in network.named_modules()
        if any(path == prefix or path.startswith(prefix + ".") for prefix in head)
        and not any(True for _ in module.children())
    ]
    with_weights = [
        path for path in leaves if any(True for _ in network.get_submodule(path).parameters())
    ]
    for path in leaves:
        parent, _, child = path.rpartition(".")
        delattr(network.get_submodule(parent), child)
    last: str = with_weights[-1]
    parent, _, child = last.rpartition(".")
    network.get_submodule(parent).add_module(child, nn.Linear(width, classes))
    return last


def pool_feature_map(features: Tensor) -> Tensor:
    """Return the mean over the pixels of features [B, C, H, W] or [B, C].

    It is scaled to a root mean square of 1, so that no level dominates the others.
    """
    mean = features.mean((2, 3), dtype=torch.float32) if features.dim() == 4 else features.float()
    return mean * torch.rsqrt(mean.square().mean(1, keepdim=True) + 1e-6)
