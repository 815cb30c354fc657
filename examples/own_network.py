"""Custom network: it gets images [B, 1, H, W] and returns a score for each class."""

from torch import nn


def small_cnn(classes: int, width: int = 8) -> nn.Module:
    convs = (nn.LazyConv2d(width << level, 3, stride=2, padding=1) for level in range(3))
    layers = [layer for conv in convs for layer in (conv, nn.LazyBatchNorm2d(), nn.ReLU())]
    return nn.Sequential(*layers, nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.LazyLinear(classes))
