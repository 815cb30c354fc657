"""Preprocessing layers: normalisation, blur, centre crop and CT windows."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, pad

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)
GREY_MEAN = 0.5
GREY_STD = 0.35


class Normalise(nn.Module):
    """Computes (images - mean) / std, broadcasting a greyscale image to all channels."""

    mean: Tensor
    std: Tensor

    def __init__(self, mean: Sequence[float], std: Sequence[float]) -> None:
        super().__init__()
        channels = max(len(mean), len(std))
        for name, values in (("mean", mean), ("std", std)):
            tensor = torch.tensor(values, dtype=torch.float32, device="cpu")
            self.register_buffer(name, tensor.expand(channels).clone(), persistent=False)

    def forward(self, images: Tensor) -> Tensor:
        shape = (-1, *[1] * (images.dim() - 2))
        return (images - self.mean.view(shape)) / self.std.view(shape)

    def describe(self) -> dict[str, list[float]]:
        """Return `mean` and `std` per channel."""
        return {
            name: [round(value, 7) for value in values.tolist()]
            for name, values in self.named_buffers()
        }


class GaussianBlur(nn.Module):
    """Blurs each slice of images [B, C, ..., H, W] by `sigma` pixels, repeating the edge pixels."""

    def __init__(self, sigma: float) -> None:
        super().__init__()
        self.radius = round(3 * sigma)
        taps = [math.exp(-0.5 * (x / sigma) ** 2) for x in range(-self.radius, self.radius + 1)]
        self.taps = [tap / sum(taps) for tap in taps]

    def forward(self, images: Tensor) -> Tensor:
        planes = pad(images.flatten(1, -3), [self.radius] * 4, mode="replicate")
        # Under bfloat16, a convolution would round the CT numbers before the windows apply.
        for axis in (-2, -1):
            side = images.shape[axis]
            terms = (tap * planes.narrow(axis, k, side) for k, tap in enumerate(self.taps))
            planes = sum(terms, next(terms))
        return planes.reshape(images.shape)


class CentreCrop(nn.Module):
    """Crops `margin` pixels from each edge of an image, and resizes it to the original size."""

    def __init__(self, margin: int) -> None:
        super().__init__()
        self.margin = margin

    def forward(self, images: Tensor) -> Tensor:
        inner = slice(self.margin, -self.margin)
        centre = images[..., inner, inner].flatten(1, -3)
        enlarged: Tensor = interpolate(centre, images.shape[-2:], mode="bilinear")
        return enlarged.reshape(images.shape)


class CtWindowChannels(nn.Module):
    """Turns a CT image [B, 1, ...] into one channel from 0 to 1 for each window.

    Args:
        ranges: lowest and highest HU of each window. The input values 0 and 1 correspond to the
            lowest and highest HU over all windows.
    """

    low: Tensor
    width: Tensor

    def __init__(self, ranges: Sequence[tuple[float, float]]) -> None:
        super().__init__()
        limits = torch.tensor(ranges, dtype=torch.float64)
        low, high = ((limits - limits.min()) / (limits.max() - limits.min())).T
        self.register_buffer("low", low.float(), persistent=False)
        self.register_buffer("width", (high - low).float(), persistent=False)

    def forward(self, images: Tensor) -> Tensor:
        shape = (-1, *[1] * (images.dim() - 2))
        return ((images - self.low.view(shape)) / self.width.view(shape)).clamp(0, 1)
