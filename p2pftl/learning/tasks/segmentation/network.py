"""Compact U-Nets for slices and for volumes.

The encoder halves the resolution level by level to gather context. The decoder doubles it again,
and recovers detail through a skip connection at each level. With width 8 and 4 levels, a 64 x 64
slice becomes maps of side 64, 32, 16 and 8 with 8, 16, 32 and 64 channels. The logits have the size
of the input.

See Ronneberger, Fischer and Brox 2015, https://arxiv.org/abs/1505.04597.
"""

from itertools import pairwise

import torch
from torch import Tensor, nn

GROUPS = 4  # for GroupNorm; a batch of few patches is too small for BatchNorm


class UNet(nn.Module):
    """A U-Net for slices: each level halves the resolution and doubles the channels.

    Attributes:
        down: the levels from the full resolution to the lowest
        up: the levels back to the full resolution
        head: logits of the classes
    """

    def __init__(self, width: int, levels: int, classes: int, inputs: int = 1) -> None:
        """Build the network.

        Args:
            width: channels of the first level, a multiple of `GROUPS`
            levels: number of levels; sides of the input are multiples of 2 ** (levels - 1)
            classes: number of classes, with the background
        """
        super().__init__()
        channels = [width * min(2**level, MAX_FACTOR) for level in range(levels)]
        self.down = nn.ModuleList(
            nn.Sequential(
                _build_layer(nn.Conv2d, before, after, stride=2 if level else 1),
                _build_layer(nn.Conv2d, after, after),
            )
            for level, (before, after) in enumerate(pairwise([inputs, *channels]))
        )
        self.up = nn.ModuleList(
            _build_layer(nn.Conv2d, below + here, here)
            for here, below in zip(channels[-2::-1], channels[:0:-1], strict=True)
        )
        self.head = nn.Conv2d(width, classes, 1)

    def forward(self, images: Tensor) -> Tensor:
        """Return logits [B, classes, ...] for images [B, inputs, ...] in [0, 1]."""
        values = 2 * images - 1
        skipped = []
        for level in self.down:
            values = level(values)
            skipped.append(values)
        values = skipped.pop()
        for level in self.up:
            values = level(torch.cat([_upsample(values), skipped.pop()], 1))
        logits: Tensor = self.head(values)
        return logits


class VolumeUNet(nn.Module):
    """A 3D U-Net whose first level runs at half the input resolution.

    This saves the full-resolution level, which takes most of a U-Net's time. The head upsamples
    each position to the logits of 2 x 2 x 2 voxels. Skip connections are added, not concatenated.

    Attributes:
        down: the levels from half the resolution to the lowest
        project: from the channels of each level to those of the next higher one
        up: the levels back to half the resolution
        head: logits of the classes, at the full resolution
    """

    def __init__(self, width: int, levels: int, classes: int) -> None:
        """Build the network.

        Args:
            width: channels of the first level, a multiple of `GROUPS`
            levels: number of levels; sides of the input are multiples of 2 ** levels
            classes: number of classes, with the background
        """
        super().__init__()
        channels = [width * 2**level for level in range(levels)]
        self.down = nn.ModuleList([_build_layer(nn.Conv3d, 1, width, stride=2)])
        self.down.extend(
            nn.Sequential(
                _build_layer(nn.Conv3d, before, after, stride=2),
                _build_layer(nn.Conv3d, after, after),
            )
            for before, after in pairwise(channels)
        )
        self.project = nn.ModuleList(
            nn.Conv3d(below, here, 1, bias=False) for here, below in pairwise(channels)
        )
        self.up = nn.ModuleList(_build_layer(nn.Conv3d, here, here) for here in channels[:-1])
        self.head = nn.ConvTranspose3d(width, classes, 2, 2)

    def forward(self, volumes: Tensor) -> Tensor:
        """Return logits [B, classes, D, H, W] for volumes [B, 1, D, H, W] in [0, 1]."""
        values = 2 * volumes - 1
        skipped = []
        for level in self.down:
            values = level(values)
            skipped.append(values)
        values = skipped.pop()
        for project, level in zip(reversed(self.project), reversed(self.up), strict=True):
            values = level(_upsample(project(values)) + skipped.pop())
        logits: Tensor = self.head(values)
        return logits


MAX_FACTOR = 8  # maximum ratio of a level's channels to those of the first level


def _build_layer(
    kind: type[nn.Conv2d | nn.Conv3d], before: int, after: int, stride: int = 1
) -> nn.Sequential:
    convolution = kind(before, after, 3, stride, 1, bias=False)
    nn.init.kaiming_normal_(convolution.weight, nonlinearity="relu")
    return nn.Sequential(convolution, nn.GroupNorm(GROUPS, after), nn.ReLU(inplace=True))


def _upsample(values: Tensor) -> Tensor:
    """Upsample by 2 by repeating values, which has a deterministic gradient on a GPU too."""
    for axis in range(2, values.dim()):
        values = values.repeat_interleave(2, axis)
    return values
