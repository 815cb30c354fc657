"""The built-in backbones, each divided into layer groups from the input to the head."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pftl.learning.config import Embedding, ModelSpec
from p2pftl.learning.networks.adapters import insert_adapters
from p2pftl.learning.networks.multilevel_head import build_feature_levels, replace_with_linear_head

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)
_CONVOLUTIONS = {2: nn.Conv2d, 3: nn.Conv3d}
_BATCH_NORMS = {2: nn.BatchNorm2d, 3: nn.BatchNorm3d}


@dataclass(frozen=True)
class GroupedNetwork:
    """A network without values, divided into layer groups.

    Attributes:
        module: the network, on the meta device
        groups: module prefixes per layer group, input first, head last
        mean: mean of the training images per input channel; a grey image is repeated to as many
            channels
        std: their standard deviation per input channel
        flatten_after: prefix of the module after which the network's own forward pass flattens
            [B, C, 1, 1] to [B, C]
        output_channels: output channels of each group except the head
        embedding: input of the head, see `ModelSpec`
    """

    module: nn.Module
    groups: tuple[tuple[str, ...], ...]
    mean: tuple[float, ...] = IMAGENET_MEAN
    std: tuple[float, ...] = IMAGENET_STD
    flatten_after: str = ""
    output_channels: tuple[int, ...] = ()
    embedding: Embedding = "last"

    def group_modules(self) -> tuple[nn.Module, ...]:
        """Return one module per layer group, to be run one after the other.

        They share their parameters with `module`.
        """
        *body, head = (nn.Sequential(*self._submodules(prefixes)) for prefixes in self.groups)
        if self.embedding == "last":
            return (*body, head)
        return (*build_feature_levels(body, self.output_channels), head)

    def _submodules(self, prefixes: tuple[str, ...]) -> Iterator[nn.Module]:
        for prefix in prefixes:
            yield self.module.get_submodule(prefix)
            if prefix == self.flatten_after:
                yield nn.Flatten(1)

    def group_of(self, name: str) -> int:
        """Return the layer group of the module or parameter called `name`."""
        for depth, prefixes in enumerate(self.groups):
            if any(name == prefix or name.startswith(prefix + ".") for prefix in prefixes):
                return depth
        raise KeyError(name)


def build_backbone(spec: ModelSpec, classes: int) -> GroupedNetwork:
    """Return the backbone of `spec` with torch's initial values; for volumes it is `compact`."""
    return _build_compact(classes, 3) if spec.volume_slices else BACKBONES[spec.backbone](classes)


def build_network(spec: ModelSpec, classes: int) -> GroupedNetwork:
    """Return the network of `spec` without its weights, with a head for `classes` classes."""
    # The meta device holds no values, so this draws no random numbers and takes no time.
    with torch.device("meta"), _SkipNormalInit():
        network = build_backbone(spec, classes)
        if spec.adapters:
            groups = insert_adapters(network.module, network.groups, spec.adapters)
            network = replace(network, groups=groups)
        if spec.embedding == "all":
            head = replace_with_linear_head(
                network.module, network.groups[-1], sum(network.output_channels), classes
            )
            network = replace(network, groups=(*network.groups[:-1], (head,)), embedding="all")
        return network


class _SkipNormalInit(TorchFunctionMode):
    """Skip the drawing of normal numbers.

    It does nothing to a tensor on the meta device, but imports torch's compiler (0.9 s).
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if func in (Tensor.normal_, nn.init.normal_):
            return args[0] if args else kwargs["tensor"]
        return func(*args, **(kwargs or {}))


class _ResidualBlock(nn.Module):
    def __init__(self, width: int, dimensions: int) -> None:
        super().__init__()
        self.conv = _CONVOLUTIONS[dimensions](width, width, 3, padding=1, bias=False)
        self.norm = _BATCH_NORMS[dimensions](width, momentum=COMPACT_MOMENTUM)

    def forward(self, images: Tensor) -> Tensor:
        return images + torch.relu(self.norm(self.conv(images)))


class _MeanMaxPool(nn.Module):
    """Concatenate mean and maximum over the image: ground glass changes the mean, a nodule the max.

    Both are divided by 5, or the head would diverge at the learning rate that the body needs: peaks
    of normalised features are 3 to 10.
    """

    def forward(self, features: Tensor) -> Tensor:
        space = tuple(range(2, features.dim()))
        return torch.cat((features.mean(space), features.amax(space)), 1) / 5


# A gossip round is only a few dozen steps: running statistics must follow within a round, which
# they do not with torch's 0.1.
COMPACT_MOMENTUM = 0.3


def _conv_norm_relu(inputs: int, outputs: int, dimensions: int, kernel: int = 3) -> nn.Sequential:
    return nn.Sequential(
        _CONVOLUTIONS[dimensions](
            inputs, outputs, kernel, stride=2, padding=kernel // 2, bias=False
        ),
        _BATCH_NORMS[dimensions](outputs, momentum=COMPACT_MOMENTUM),
        nn.ReLU(inplace=True),
    )


def _build_compact(classes: int, dimensions: int = 2) -> GroupedNetwork:
    """Build our own network (about 89,000 parameters) for small grey images and short training.

    It uses BatchNorm, not GroupNorm: on synthetic CT slices (ground glass or not, 8 twins,
    Dirichlet 0.3, 60 steps each) BatchNorm reached AUROC 0.97, GroupNorm and no normalisation 0.65.
    A finding here is a shift in brightness, which normalising each image by itself removes.
    """
    module = nn.Sequential()
    module.add_module("stem", _conv_norm_relu(1, 16, dimensions, 5))
    module.add_module(
        "block1", nn.Sequential(_conv_norm_relu(16, 32, dimensions), _ResidualBlock(32, dimensions))
    )
    module.add_module("block2", _conv_norm_relu(32, 64, dimensions))
    module.add_module("block3", _conv_norm_relu(64, 96, dimensions))
    module.add_module("pool", _MeanMaxPool())
    module.add_module("head", nn.Linear(192, classes))
    groups = (("stem",), ("block1",), ("block2",), ("block3", "pool"), ("head",))
    return GroupedNetwork(
        module, groups, mean=(0.5,), std=(0.35,), output_channels=(16, 32, 64, 192)
    )


def _build_squeezenet(classes: int, linear: bool = False) -> GroupedNetwork:
    from torchvision.models import squeezenet1_1  # a second of imports, only where it is used

    module = squeezenet1_1(num_classes=classes)
    if linear:  # torchvision ends in ReLU: with few classes all logits can fall to 0 for good
        module.classifier[2] = nn.Identity()
    blocks = (("0", "1", "2"), ("3", "4", "5"), ("6", "7", "8"), ("9", "10"), ("11", "12"))
    groups = tuple(tuple(f"features.{layer}" for layer in block) for block in blocks)
    return GroupedNetwork(
        module,
        (*groups, ("classifier",)),
        flatten_after="classifier",
        output_channels=(64, 128, 256, 384, 512),
    )


def _build_mobilenet(classes: int) -> GroupedNetwork:
    from torchvision.models import mobilenet_v3_small

    module = mobilenet_v3_small(num_classes=classes)
    blocks = (("0",), ("1",), ("2", "3"), ("4", "5", "6"), ("7", "8"), ("9", "10", "11", "12"))
    groups = tuple(tuple(f"features.{layer}" for layer in block) for block in blocks)
    groups = (*groups, ("avgpool", "classifier.0", "classifier.1"))
    return GroupedNetwork(
        module,
        (*groups, ("classifier.2", "classifier.3")),
        flatten_after="avgpool",
        output_channels=(16, 16, 24, 40, 48, 576, 1024),
    )


def _build_resnet(classes: int) -> GroupedNetwork:
    from torchvision.models import resnet18

    stem = ("conv1", "bn1", "relu", "maxpool")
    groups = (stem, ("layer1",), ("layer2",), ("layer3",), ("layer4", "avgpool"), ("fc",))
    return GroupedNetwork(
        resnet18(num_classes=classes),
        groups,
        flatten_after="avgpool",
        output_channels=(64, 64, 128, 256, 512),
    )


BACKBONES: dict[str, Callable[[int], GroupedNetwork]] = {
    "compact": _build_compact,
    "squeezenet1_1": _build_squeezenet,
    "squeezenet1_1_linear": partial(_build_squeezenet, linear=True),
    "mobilenet_v3_small": _build_mobilenet,
    "resnet18": _build_resnet,
}
