"""A linear head on centred features, for DP-SGD with few patients (docs/privacy.md).

python docs/centered_probe.py SQUEEZENET.safetensors PUBLIC OUT.safetensors [--size 128]

The features of all images of one kind are nearly the same vector. That common part fills the
clipped gradient and carries most of the noise into the scores, so it is subtracted (Sun, Suresh
and Menon 2024). No noise covers the centre: PUBLIC, a folder with a folder of images for each
class, must hold no patient who is to be protected.
"""

from __future__ import annotations

import argparse
from collections import OrderedDict
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torchvision.models import squeezenet1_1

from p2pftl.data.cohort import Cohort
from p2pftl.data.sources.images import Images
from p2pftl.learning.networks.inputs import IMAGENET_MEAN, IMAGENET_STD, Normalise

LEVELS = {2: 64, 5: 128, 8: 256, 10: 384, 12: 512}  # layer of SqueezeNet: its channels
WIDTH = sum(LEVELS.values())


class CenteredFeatures(nn.Module):
    """SqueezeNet's features as with `embedding: all`, less the buffer `center`."""

    center: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.features = squeezenet1_1().features
        self.register_buffer("center", torch.zeros(WIDTH))

    def forward(self, values: Tensor) -> Tensor:
        levels = []
        for number, layer in enumerate(self.features):
            values = layer(values)
            if number in LEVELS:
                mean = values.mean((2, 3))
                levels.append(mean * torch.rsqrt(mean.square().mean(1, keepdim=True) + 1e-6))
        return torch.cat(levels, 1) - self.center


class CenteredProbe(nn.Sequential):
    """`CenteredFeatures` and a linear head that starts at 0 (Mehta et al. 2022)."""

    def __init__(self, num_classes: int) -> None:
        head = nn.Linear(WIDTH, num_classes)
        for parameter in head.parameters():
            nn.init.zeros_(parameter)
        super().__init__(OrderedDict(body=CenteredFeatures(), head=head))


@torch.no_grad()
def save_centered_weights(pretrained: Path, public: Cohort, out: Path) -> None:
    """Write the weights of `CenteredProbe`, without its head.

    Args:
        pretrained: weights of torchvision's squeezenet1_1
        public: images whose mean features become the centre
        out: the new file
    """
    body, weights = CenteredFeatures().eval(), load_file(pretrained)
    body.features.load_state_dict({k: weights[f"features.{k}"] for k in body.features.state_dict()})
    normalise = Normalise(IMAGENET_MEAN, IMAGENET_STD)
    images = torch.from_numpy(public.images(slice(None)))
    body.center = torch.cat([body(normalise(batch)) for batch in images.split(16)]).mean(0)
    save_file(body.state_dict(prefix="body."), out)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    for name in ("pretrained", "public", "out"):
        parser.add_argument(name, type=Path)
    parser.add_argument("--size", type=int, default=128)
    given = parser.parse_args(arguments)
    source = Images(path=str(given.public), size=given.size)
    public = source.read(source.list_samples({}, 0).samples)
    save_centered_weights(given.pretrained, public, given.out)


if __name__ == "__main__":
    main()
