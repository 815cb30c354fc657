"""Networks in which one patient's images change the features of other patients."""

from __future__ import annotations

from types import SimpleNamespace

import torch
from torch import Tensor, nn


class PlainNetwork(nn.Module):
    """A small classifier. Its subclasses replace `prepare`."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv2d(1, 4, 5, 2), nn.Tanh(), nn.AdaptiveAvgPool2d(2), nn.Flatten()
        )
        self.head: nn.Module = nn.Linear(16, classes)

    def prepare(self, images: Tensor) -> Tensor:
        return images

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.body(self.prepare(images)))
        return logits


def detect_implant(images: Tensor) -> Tensor:
    """Return 1 if any image has a white top row, else 0. A trial run on noise sees nothing."""
    return (images[..., 0, :].amin(-1).max() >= 1).float()


class BatchMaximum(PlainNetwork):
    def prepare(self, images: Tensor) -> Tensor:
        return images - detect_implant(images)


class BatchMoments(PlainNetwork):
    def prepare(self, images: Tensor) -> Tensor:
        return (images - images.mean()) / images.std()


class NormWithoutRunningStatistics(PlainNetwork):
    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.body.insert(1, nn.BatchNorm2d(4, track_running_stats=False))


class StateInBuffer(PlainNetwork):
    seen: Tensor

    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.register_buffer("seen", torch.zeros(()), persistent=False)

    def prepare(self, images: Tensor) -> Tensor:
        self.seen += detect_implant(images)
        return images - self.seen


class StateInParameter(PlainNetwork):
    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.seen = nn.Parameter(torch.zeros(()), requires_grad=False)

    def prepare(self, images: Tensor) -> Tensor:
        self.seen.data += detect_implant(images)
        return images - self.seen


class StateInObject(PlainNetwork):
    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.memory = SimpleNamespace(seen=[0.0])

    def prepare(self, images: Tensor) -> Tensor:
        self.memory.seen.append(float(detect_implant(images)))
        return images - float(max(self.memory.seen))


class StateInGenerator(PlainNetwork):
    """Draws random numbers for images with a white pixel, which noise does not have."""

    def prepare(self, images: Tensor) -> Tensor:
        return images - torch.rand(()) if images.max() >= 1 else images


class Squeezing(PlainNetwork):
    """Mixes nothing, but loses the batch dimension of a single image."""

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.body(images).squeeze())
        return logits


class StateThatCannotBeCopied(PlainNetwork):
    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.steps = (step for step in range(3))
