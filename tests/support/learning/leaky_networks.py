"""Networks in which one patient's images change the features of other patients."""

from types import SimpleNamespace

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint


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


class StateInCheckpoint(StateInBuffer):
    """Changes its buffer a second time, when the backward pass repeats the forward pass."""

    def prepare(self, images: Tensor) -> Tensor:
        self.seen += detect_implant(images)
        return images - 3 * self.seen.clamp(max=1)

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = checkpoint(super().forward, images, use_reentrant=False)
        return logits


class Recorder:
    def __init__(self, layer: nn.Module) -> None:
        self.output = torch.zeros(())
        layer.register_forward_hook(self.record)

    def record(self, layer: nn.Module, inputs: object, output: Tensor) -> None:
        self.output = output


class RecordingHook(PlainNetwork):
    """Mixes nothing, but passes its features through an object that a hook fills."""

    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.recorder = Recorder(self.body)

    def forward(self, images: Tensor) -> Tensor:
        self.body(images)
        logits: Tensor = self.head(self.recorder.output)
        return logits


class ParameterInList(PlainNetwork):
    """Mixes nothing, but reaches the weights of its head through a plain list."""

    def __init__(self, classes: int) -> None:
        super().__init__(classes)
        self.aliases = [*self.head.parameters()]

    def forward(self, images: Tensor) -> Tensor:
        features = self.body(images)
        logits: Tensor = nn.functional.linear(features, *self.aliases) + self.head(features)
        return logits / 2
