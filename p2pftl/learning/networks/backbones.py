"""The built-in backbones, each divided into layer groups from the input to the head."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.inputs import (
    GREY_MEAN,
    GREY_STD,
    IMAGENET_MEAN,
    IMAGENET_STD,
    Normalise,
)
from p2pftl.learning.networks.multilevel_head import (
    STAGES,
    StagePooling,
    forward_and_pool_features,
    replace_with_linear_head,
)
from p2pftl.learning.networks.structure import GroupedNetwork, read_structure

HEAD_STD = 0.01
"""Standard deviation of the initial weights of a head."""
_CONVOLUTIONS = {2: nn.Conv2d, 3: nn.Conv3d}
_BATCH_NORMS = {2: nn.BatchNorm2d, 3: nn.BatchNorm3d}


class StagedNetwork(GroupedNetwork):
    """A sequential network, divided into layer groups, for images with values from 0 to 1.

    Args:
        module: the network whose child modules are adopted under their existing names
        groups: paths of the modules of each layer group, input first, head last
        normalise: the input normalisation; by default that of ImageNet, with three channels
        flatten_after: path of the module after which [B, C, 1, 1] is flattened to [B, C]
        output_channels: output channels of each group except the head

    Attributes:
        pooling: how the head sees the output of every group, or None if it sees only the last
        removed_tensors: names of the original network's tensors that `model.embedding` left out
    """

    has_plain_groups = True

    def __init__(
        self,
        module: nn.Module,
        groups: tuple[tuple[str, ...], ...],
        *,
        normalise: Normalise | None = None,
        flatten_after: str = "",
        output_channels: tuple[int, ...] = (),
    ) -> None:
        super().__init__()
        self.normalise = normalise or Normalise(IMAGENET_MEAN, IMAGENET_STD)
        for name, child in module.named_children():
            self.add_module(name, child)
        self.groups = groups
        self.flatten_after = flatten_after
        self.output_channels = output_channels
        self.pooling: StagePooling | None = None
        self.removed_tensors: set[str] = set()

    def forward_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        head = len(self.groups) - 1
        for depth in range(start, stop):
            if self.pooling and depth < head:
                group = partial(self._run_group, depth)
                widths = self.output_channels[:depth]
                values = forward_and_pool_features(
                    group, values, widths, self.pooling, last=depth == head - 1
                )
            else:
                values = self._run_group(depth, values)
        return values

    def compute_last_feature_map(self, images: Tensor) -> Tensor:
        """Return the last features [B, C, H, W] before they are pooled."""
        values: Tensor = self.normalise(images)
        for layer in (self.get_submodule(path) for paths in self.groups[:-1] for path in paths):
            output = layer(values)
            if output.dim() < 4 or isinstance(layer, nn.AdaptiveAvgPool2d):
                break
            values = output
        return values

    def _run_group(self, depth: int, values: Tensor) -> Tensor:
        values = values if depth else self.normalise(values)
        for path in self.groups[depth]:  # by name, because LoRA replaces modules
            values = self.get_submodule(path)(values)
            values = values.flatten(1) if path == self.flatten_after else values
        return values


def build_backbone(spec: ModelSpec, classes: int) -> StagedNetwork:
    """Build a built-in network with torch's default initialisation.

    Volumes always use a 3D version of `compact`.
    """
    if spec.volume_slices:
        network = _build_compact(classes, dimensions=3)
    elif spec.backbone == "compact":
        network = _build_compact(classes, channels=spec.image_channels)
    else:
        network = BACKBONES[spec.backbone](classes)
    if spec.embedding == "last":
        return network
    pooling = StagePooling.for_network(spec.embedding, network, spec.image_size)
    depth = len(network.groups) - 1
    if pooling.is_spatial:
        # The last group is specific to the original task, and may have no positions left.
        depth = min(STAGES, depth - 1)
    width = pooling.values_per_channel * sum(network.output_channels[:depth])
    replaced = [path for paths in network.groups[depth:] for path in paths]
    original_tensors = set(network.state_dict())
    head = replace_with_linear_head(network, replaced, width, classes)
    network.groups = (*network.groups[:depth], (head,))
    network.pooling = pooling
    network.removed_tensors = original_tensors - network.state_dict().keys()
    return network


def build_empty_backbone(spec: ModelSpec, classes: int) -> StagedNetwork:
    """Build a built-in network on the meta device, without initialising any weights."""
    with torch.device("meta"), _SkipNormalInit():
        return build_backbone(spec, classes)


def build_seeded_backbone(spec: ModelSpec, classes: int, seed: int) -> StagedNetwork:
    """Build a built-in network whose weights depend only on `seed` and the parameter names.

    Weights are drawn from N(0, 2 / fan_in) (He et al. 2015, https://arxiv.org/abs/1502.01852), and
    those of the head from N(0, 0.01^2).
    """
    network = build_empty_backbone(spec, classes)
    layout = read_structure(network).layout
    deviations = dict.fromkeys(layout.names_in_groups(layout.depth - 1), HEAD_STD)
    initialise_network(network, seed, lambda name, he: deviations.get(name, he))
    return network


def initialise_network(
    network: nn.Module, seed: int, choose_std: Callable[[str, float], float]
) -> None:
    """Initialise a network, which may be on the meta device, with `draw_initial_values`."""
    values = {
        name: torch.from_numpy(draw_initial_values(name, tensor.shape, seed, choose_std))
        if tensor.is_floating_point()
        else torch.zeros(tensor.shape, dtype=tensor.dtype)
        for name, tensor in network.state_dict().items()
    }
    network.load_state_dict(values, assign=True)


def draw_initial_values(
    name: str, shape: tuple[int, ...], seed: int, choose_std: Callable[[str, float], float]
) -> Vector:
    """Return the initial values of one named tensor.

    Weights are normally distributed. A norm layer's scale and variance are 1, and all other vectors
    are 0.

    Args:
        choose_std: returns the standard deviation, given the tensor's name and the standard
            deviation of He initialisation
    """
    if len(shape) == 1:
        return np.full(shape, name.endswith((".weight", ".running_var")), np.float32)
    std = choose_std(name, math.sqrt(2 / math.prod(shape[1:])))
    if not std:
        return np.zeros(shape, np.float32)
    values = make_generator(seed, "init", name).standard_normal(math.prod(shape), np.float32)
    return (values * np.float32(std)).reshape(shape)


class _SkipNormalInit(TorchFunctionMode):
    """A torch function mode that turns `normal_` initialisation into a no-op.

    On the meta device, `normal_` has no effect but imports torch's compiler, which takes 0.9 s.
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
    """Global average pooling and global max pooling, concatenated.

    Ground-glass opacity changes the mean, and a nodule the maximum. Both are divided by 5, because
    normalised features peak at 3 to 10 and the head would diverge at the backbone's learning rate.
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


def _build_compact(classes: int, dimensions: int = 2, channels: int = 1) -> StagedNetwork:
    """Build the `compact` CNN (about 89,000 parameters) for small images.

    It uses BatchNorm, not GroupNorm. A finding in CT is often a shift in brightness, which
    normalising each image by itself removes.
    """
    module = nn.Sequential()
    module.add_module("stem", _conv_norm_relu(channels, 16, dimensions, 5))
    module.add_module(
        "block1", nn.Sequential(_conv_norm_relu(16, 32, dimensions), _ResidualBlock(32, dimensions))
    )
    module.add_module("block2", _conv_norm_relu(32, 64, dimensions))
    module.add_module("block3", _conv_norm_relu(64, 96, dimensions))
    module.add_module("pool", _MeanMaxPool())
    module.add_module("head", nn.Linear(192, classes))
    groups = (("stem",), ("block1",), ("block2",), ("block3", "pool"), ("head",))
    normalise = Normalise((GREY_MEAN,) * channels, (GREY_STD,))
    return StagedNetwork(module, groups, normalise=normalise, output_channels=(16, 32, 64, 192))


def _build_squeezenet(classes: int, linear: bool = False) -> StagedNetwork:
    from torchvision.models import squeezenet1_1  # imported late, because it takes a second

    module = squeezenet1_1(num_classes=classes)
    if linear:  # torchvision ends in ReLU: with few classes all logits can fall to 0 for good
        module.classifier[2] = nn.Identity()
    blocks = (("0", "1", "2"), ("3", "4", "5"), ("6", "7", "8"), ("9", "10"), ("11", "12"))
    groups = tuple(tuple(f"features.{layer}" for layer in block) for block in blocks)
    return StagedNetwork(
        module,
        (*groups, ("classifier",)),
        flatten_after="classifier",
        output_channels=(64, 128, 256, 384, 512),
    )


def _build_mobilenet(classes: int) -> StagedNetwork:
    from torchvision.models import mobilenet_v3_small

    module = mobilenet_v3_small(num_classes=classes)
    blocks = (("0",), ("1",), ("2", "3"), ("4", "5", "6"), ("7", "8"), ("9", "10", "11", "12"))
    groups = tuple(tuple(f"features.{layer}" for layer in block) for block in blocks)
    groups = (*groups, ("avgpool", "classifier.0", "classifier.1"))
    return StagedNetwork(
        module,
        (*groups, ("classifier.2", "classifier.3")),
        flatten_after="avgpool",
        output_channels=(16, 16, 24, 40, 48, 576, 1024),
    )


def _build_resnet(classes: int) -> StagedNetwork:
    from torchvision.models import resnet18

    stem = ("conv1", "bn1", "relu", "maxpool")
    groups = (stem, ("layer1",), ("layer2",), ("layer3",), ("layer4", "avgpool"), ("fc",))
    return StagedNetwork(
        resnet18(num_classes=classes),
        groups,
        flatten_after="avgpool",
        output_channels=(64, 64, 128, 256, 512),
    )


BACKBONES: dict[str, Callable[[int], StagedNetwork]] = {
    "compact": _build_compact,
    "squeezenet1_1": _build_squeezenet,
    "squeezenet1_1_linear": partial(_build_squeezenet, linear=True),
    "mobilenet_v3_small": _build_mobilenet,
    "resnet18": _build_resnet,
}
