"""The network of the universal encoder, with a decoder of masked images or a classifying head."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from p2pftl.learning.networks.backbones import StagedNetwork
from p2pftl.learning.networks.inputs import GREY_MEAN, GREY_STD
from p2pftl.learning.tasks.encoder.config import ENCODER_STRIDE, EncoderSpec

BODY_GROUPS = (("stem",), ("block1",), ("block2",), ("block3",))
NORM_GROUPS = 8


def build_encoder_with_decoder(spec: EncoderSpec) -> StagedNetwork:
    """Return the encoder with SimMIM's linear decoder as its last layer group.

    Its output are images, [B, 1, H, W].
    """
    with torch.device("meta"):
        module = _build_encoder(spec)
        module.add_module("decoder", Decoder(4 * spec.width))
    return StagedNetwork(module, (*BODY_GROUPS, ("decoder",)), grey=True)


def build_encoder_with_head(spec: EncoderSpec, classes: int) -> StagedNetwork:
    """Return the encoder with a linear head as its last layer group.

    The head classifies the mean and the maximum of the features.
    """
    with torch.device("meta"):
        module = _build_encoder(spec)
        module.add_module("pool", MeanMaxPool())
        module.add_module("head", nn.Linear(8 * spec.width, classes))
    return StagedNetwork(
        module,
        (*BODY_GROUPS[:-1], (*BODY_GROUPS[-1], "pool"), ("head",)),
        grey=True,
    )


class SavedEncoder(nn.Module):
    """A trained encoder outside its run, with its head if it has one.

    Args:
        classes: classes of the twin; 0 for no head
        outputs: outputs of the head, of which the first `classes` are used
    """

    def __init__(self, spec: EncoderSpec, classes: int, outputs: int) -> None:
        super().__init__()
        for name, part in _build_encoder(spec).named_children():
            self.add_module(name, part)
        self.pool, self.classes = MeanMaxPool(), classes
        self.head = nn.Linear(8 * spec.width, outputs) if classes else None

    def forward(self, images: Tensor) -> Tensor | tuple[Tensor, Tensor]:
        """Return the features [B, 8 width] of grey images [B, 1, H, W] in [0, 1].

        With a head: the features, and the logits [B, classes].
        """
        values = (images - GREY_MEAN) / GREY_STD
        for (name,) in BODY_GROUPS:
            values = self.get_submodule(name)(values)
        features: Tensor = self.pool(values)
        return features if self.head is None else (features, self.head(features)[:, : self.classes])


class ResidualBlock(nn.Module):
    """A residual block, x + conv(relu(norm(x))), with GroupNorm.

    x itself is never normalised: ground glass is a shift in brightness, which normalisation over an
    image would remove (see `compact` in backbones.py).
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.GroupNorm(NORM_GROUPS, width)
        self.conv = nn.Conv2d(width, width, 3, padding=1, bias=False)

    def forward(self, features: Tensor) -> Tensor:
        """Return the new features, with the shape of `features`, [B, width, H, W]."""
        return features + self.conv(torch.relu(self.norm(features)))  # type: ignore[no-any-return]


class Decoder(nn.Module):
    """Restores an image with one 1 x 1 convolution (Xie et al. 2022).

    Each cell of the features gives 8 x 8 pixels.

    Attributes:
        token: learnt value that replaces masked pixels, [1]
    """

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.token = nn.Parameter(torch.zeros(1))
        self.cells = nn.Conv2d(channels, ENCODER_STRIDE**2, 1)
        self.pixels = nn.PixelShuffle(ENCODER_STRIDE)

    def forward(self, features: Tensor) -> Tensor:
        """Return grey images [B, 1, 8 H, 8 W], about in [0, 1], of features [B, channels, H, W]."""
        return self.pixels(self.cells(features)) * GREY_STD + GREY_MEAN  # type: ignore[no-any-return]


class MeanMaxPool(nn.Module):
    """Computes mean and maximum of the features over the image.

    Ground glass changes the mean, a nodule the maximum. Both are halved, as features are near 2.
    """

    def forward(self, features: Tensor) -> Tensor:
        """Return the pooled features, [B, 2 C], of features [B, C, H, W]."""
        return torch.cat((features.mean((2, 3)), features.amax((2, 3))), 1) / 2


def _build_encoder(spec: EncoderSpec) -> nn.Sequential:
    narrow, middle, wide = spec.width, 2 * spec.width, 4 * spec.width
    module = nn.Sequential()
    module.add_module("stem", _conv_relu(1, narrow, 5))
    module.add_module("block1", nn.Sequential(_conv_relu(narrow, middle), ResidualBlock(middle)))
    module.add_module("block2", nn.Sequential(_conv_relu(middle, wide), ResidualBlock(wide)))
    module.add_module("block3", nn.Sequential(ResidualBlock(wide), ResidualBlock(wide)))
    return module


def _conv_relu(inputs: int, outputs: int, kernel: int = 3) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, kernel, stride=2, padding=kernel // 2), nn.ReLU()
    )
