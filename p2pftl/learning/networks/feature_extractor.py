"""Truncate the scenario's backbone after the feature maps that a detector or a U-Net uses."""

import math
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import CustomModelSpec, ModelSpec, PretrainedSpec
from p2pftl.learning.networks.backbones import build_backbone
from p2pftl.learning.networks.custom_model import build_custom_module, choose_normalisation
from p2pftl.learning.networks.pretrained.blocks import find_blocks, group_modules
from p2pftl.learning.networks.pretrained.libraries import Backbone
from p2pftl.learning.networks.pretrained.network import (
    build_normalisation,
    load_pretrained_backbone,
)
from p2pftl.learning.networks.structure import list_used_modules
from p2pftl.learning.networks.weights import check_weights, read_weights

TRIAL_SIZE = 128  # pixels


class _LastMapReachedError(Exception):
    """Raised to stop a forward pass early. Unlike torch.fx, this works with any library."""


class FeatureExtractor(nn.Module):
    """The first blocks of a CNN, which turn images of any size into feature maps.

    Attributes:
        levels: stride -> path of the module whose output is used: `stride`, and those of
            `other_strides` that the network has
        channels: number of channels at each level
        groups: paths in `backbone` of the modules of each layer group

    Raises:
        ScenarioError: E128 if the network has no feature map of this stride
    """

    def __init__(self, spec: ModelSpec, stride: int, other_strides: Sequence[int]) -> None:
        super().__init__()
        source, self.normalise, self._lacks_weights = _build_classifier(spec)
        self.backbone = source.module.eval()
        self._embed = source.embed
        image = torch.zeros(1, spec.image_channels, TRIAL_SIZE, TRIAL_SIZE)
        with torch.no_grad():
            shapes = self._measure_outputs(image)
            blocks = find_blocks(self.backbone, [*shapes])
            ends = _find_feature_maps(blocks, shapes)
            _check_stride(stride, sorted(ends))
            self.levels = {step: ends[step] for step in sorted({stride, *other_strides} & {*ends})}
            used = list_used_modules(self.backbone, lambda: self(image))
        self.channels = [shapes[path][1] for path in self.levels.values()]
        self.groups = [group for group in group_modules(blocks, used) if group]
        _remove_unused(self.backbone, "", used)

    def forward(self, images: Tensor) -> list[Tensor]:
        """Return a feature map [B, channels, n / stride, n / stride] for each stride."""
        maps: list[Tensor] = []

        def record(stride: int, _: nn.Module, __: object, output: Tensor) -> None:
            # Layers without padding lose a row, which would shift the levels against each other.
            lost = math.ceil(int(images.shape[-1]) / stride) - int(output.shape[-1])
            maps.append(pad(output, (0, lost, 0, lost)) if lost else output)
            if torch.compiler.is_exporting():  # torch.export cannot trace an exception
                maps[-1] = maps[-1].clone()  # what is left of the network may work in place
            elif len(maps) == len(self.levels):
                raise _LastMapReachedError

        with ExitStack() as hooks, suppress(_LastMapReachedError):
            for stride, path in self.levels.items():
                block = self.backbone.get_submodule(path)
                hooks.enter_context(block.register_forward_hook(partial(record, stride)))
            inputs = self.normalise(images).contiguous(memory_format=torch.channels_last)
            self._embed(self.backbone, inputs)
        return maps

    def load_weights(self, spec: ModelSpec) -> None:
        """Load backbone weights from a model of any task, or raise E127 on a mismatch."""
        if not self._lacks_weights:
            return
        state = self.backbone.state_dict()
        shapes = {name: tuple(t.shape) for name, t in state.items() if t.is_floating_point()}
        tensors = {
            own: tensor
            for name, tensor in read_weights(spec).items()
            for own in (name, name.removeprefix("body.").removeprefix("backbone."))
            if own in shapes
        }
        checked = check_weights(tensors, shapes, spec.backbone, f"model.weights = {spec.weights}")
        self.backbone.load_state_dict(checked, strict=False)

    def _measure_outputs(self, image: Tensor) -> dict[str, tuple[int, ...]]:
        """Return the shape of each module's output, in the order in which they finish."""
        shapes: dict[str, tuple[int, ...]] = {}

        def record(path: str, _: nn.Module, __: object, output: object) -> None:
            shapes[path] = tuple(output.shape) if isinstance(output, Tensor) else ()

        with ExitStack() as hooks:
            for path, part in self.backbone.named_modules():
                hooks.enter_context(part.register_forward_hook(partial(record, path)))
            self._embed(self.backbone, self.normalise(image))
        return shapes


def _build_classifier(spec: ModelSpec) -> tuple[Backbone, nn.Module, bool]:
    """Return the backbone, its input normalisation, and whether weights must still be loaded."""
    if isinstance(spec, PretrainedSpec):
        source, lacks_weights = load_pretrained_backbone(replace(spec, size=TRIAL_SIZE))
        return source, build_normalisation(source, spec), lacks_weights
    if isinstance(spec, CustomModelSpec):
        module = build_custom_module(spec, 2).float()
        return Backbone(module), choose_normalisation(spec, module), spec.weights is not None
    return Backbone(build_backbone(spec, 2)), nn.Identity(), spec.weights is not None


def _find_feature_maps(blocks: Sequence[str], shapes: dict[str, tuple[int, ...]]) -> dict[int, str]:
    """Map each stride to the path of the last block with that stride."""
    ends = {}
    for path in blocks:
        if len(shape := shapes[path]) == 4 and shape[2] == shape[3]:
            end = path  # a bare convolution has its norm and ReLU in the module around it
            while "." in end and shapes.get(end.rpartition(".")[0]) == shape:
                end = end.rpartition(".")[0]
            ends[2 ** round(math.log2(TRIAL_SIZE / shape[2]))] = end
    # In a ResNet, only the stem has stride 2.
    halved = [path for path, shape in shapes.items() if shape[2:] == (TRIAL_SIZE // 2,) * 2]
    stem = [path for path in halved if not path.startswith(tuple(f"{block}." for block in blocks))]
    if stem:
        ends[2] = stem[-1]
    return ends


def _check_stride(stride: int, available: list[int]) -> None:
    if stride in available:
        return
    problem = f"the network has no convolutional feature map of stride {stride}"
    fix = "use a convolutional network, such as timm/resnet18.a1_in1k"
    if available:
        fix = f"choose one of {available} by task.stride, or for segmentation by model.levels"
    raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, fix=fix)


def _remove_unused(module: nn.Module, prefix: str, used: Sequence[str]) -> None:
    for name, child in module.named_children():
        if any(f"{path}.".startswith(f"{prefix}{name}.") for path in used):
            _remove_unused(child, f"{prefix}{name}.", used)
        elif child.state_dict():
            module.set_submodule(name, nn.Identity())
