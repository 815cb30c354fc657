"""A tiny network for the twin of `unlike.yaml` that can compute least."""

from torch import nn


def build(num_classes: int, width: int = 8) -> nn.Module:
    """Return two convolutions and a linear head, for grey images."""
    return nn.Sequential(
        *(nn.Conv2d(1, width, 5, 4), nn.BatchNorm2d(width), nn.ReLU()),
        *(nn.Conv2d(width, 2 * width, 3, 2), nn.BatchNorm2d(2 * width), nn.ReLU()),
        *(nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(2 * width, num_classes)),
    )
