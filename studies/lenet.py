"""The network of conventional federated learning, which starts from random weights."""

from torch import nn


def build(num_classes: int) -> nn.Module:
    """Return a LeNet for grey images of 32 x 32 pixels."""
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(8, 16, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(400, 64), nn.ReLU(), nn.Linear(64, num_classes)),
    )
