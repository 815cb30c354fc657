"""A pretrained backbone with a new linear head, for CT slices and volumes."""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, layer_norm

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.networks.backbones import HEAD_STD
from p2pftl.learning.networks.custom_model import check_input_channels
from p2pftl.learning.networks.inputs import Normalise
from p2pftl.learning.networks.model_file import read_card
from p2pftl.learning.networks.multilevel_head import STAGES, StagePooling, pool_feature_map
from p2pftl.learning.networks.pretrained.blocks import (
    choose_feature_levels,
    find_blocks,
    group_modules,
    has_channels_last,
    is_channels_first,
)
from p2pftl.learning.networks.pretrained.libraries import Backbone, build_library_backbone
from p2pftl.learning.networks.structure import (
    CONVOLUTIONS,
    GroupedNetwork,
    iterate_tensors,
    list_used_modules,
)
from p2pftl.learning.networks.trial import draw_noise
from p2pftl.learning.networks.weights import download_torchvision_weights, read_weights_file

Level = tuple[str, bool]
"""Where features are read: a block's path, and True for its input or False for its output."""


def build_pretrained_network(spec: PretrainedSpec, outputs: int) -> tuple[PretrainedNetwork, bool]:
    """Build a pretrained backbone with a new head; also return whether it still needs weights."""
    backbone, lacks_weights = load_pretrained_backbone(spec)
    return PretrainedNetwork(backbone, spec, outputs), lacks_weights


def load_pretrained_backbone(spec: PretrainedSpec) -> tuple[Backbone, bool]:
    """Build a pretrained backbone; also return whether the caller must still load its weights.

    Weights in the library's format are loaded here. Those from a p2pftl model file are left to the
    caller. `pin_model` must have completed `spec`.

    Raises:
        P2pftlError: E127 if configuration or weights do not fit, E139 if a package is missing
        Exception: whatever the library or a forward pass raises
    """
    weights = None
    where = f"model.weights = {spec.checkpoint}"
    if spec.checkpoint is not None and spec.checkpoint.endswith(".safetensors"):
        weights = read_weights_file(Path(spec.checkpoint), where)
    elif spec.checkpoint is not None:
        weights = download_torchvision_weights(spec, where)
    is_ours = spec.weights is not None and (
        read_card(Path(spec.weights)) is not None
        or any(name.startswith(("backbone.", "body.backbone.")) for name in weights or ())
    )
    if spec.head and not is_ours:
        problem = "the pretrained weights have no head for your classes"
        raise ScenarioError(
            codes.INVALID_WEIGHTS, problem, where="model.head", fix="remove model.head"
        )
    return build_library_backbone(spec, None if is_ours else weights), is_ours


def build_normalisation(backbone: Backbone, spec: PretrainedSpec) -> Normalise:
    """Return the layer that turns images into the channels that a backbone takes."""
    assert spec.mean is not None
    assert spec.std is not None
    layers = (part for part in backbone.module.modules() if isinstance(part, CONVOLUTIONS))
    channels = next((layer.in_channels for layer in layers), 3)
    check_input_channels(spec, channels)
    return Normalise(spec.mean * (channels // len(spec.mean) or 1), spec.std)


class _LevelsReached(Exception):
    """Raised to stop a forward pass early, once all requested features are recorded."""


class PretrainedNetwork(GroupedNetwork):
    """A network that resizes and normalises images, embeds them, and applies a linear head.

    The embedding consists of pooled features from several depths, called levels (see
    `multilevel_head`). With `embedding: all` it includes the backbone's final output, and with
    `last` it is that output alone. Each part is scaled to a root mean square of 1. A volume's
    embedding is the mean and the maximum over its slices, because a nodule appears in only a few.

    The layer groups are the stem, each block, and the head. If the final output is not used, the
    layers after the last level are `unread` and belong to no group, and the input of a block can be
    cached.

    Attributes:
        image_size: side of the images that the backbone gets, pixels
        levels: the depths that the head sees
    """

    has_plain_groups = True

    def __init__(self, backbone: Backbone, spec: PretrainedSpec, outputs: int) -> None:
        super().__init__()
        assert spec.size is not None
        self.normalise = build_normalisation(backbone, spec)
        self.backbone = backbone.module.eval()
        self._embed = backbone.embed
        self.image_size = spec.size
        self.levels: list[Level] = []
        self._has_own_embedding = True
        self._channels_last = False
        self._pooling = StagePooling.for_network(spec.embedding, self.backbone, spec.size)
        groups, width = self._inspect(multilevel=spec.embedding != "last")
        is_truncated = spec.levels is not None or self._pooling.is_spatial
        if is_truncated:
            width = self._keep_levels(spec.levels)
        self.groups = (*(tuple(f"backbone.{path}" for path in g) for g in groups), ("head",))
        if not self._has_own_embedding:
            blank = torch.zeros(1, 1, self.image_size, self.image_size)
            self.exclude_unread_layers(lambda: self._embed_slices(blank))
        self._blocks = [paths[0].removeprefix("backbone.") for paths in self.groups[1:-1]]
        self._cuts: dict[int, torch.Size] = {}
        if is_truncated and not spec.volume_slices:
            self._find_cuts()
        self.head = nn.Linear(width * (2 if spec.volume_slices else 1), outputs)
        # Use a separate generator: libraries consume different amounts of random numbers.
        generator = torch.Generator().manual_seed(torch.initial_seed())
        nn.init.normal_(self.head.weight, std=HEAD_STD, generator=generator)
        nn.init.zeros_(self.head.bias)

    def nearest_split_point(self, depth: int) -> int:
        return depth if depth == len(self.groups) - 1 or depth in self._cuts else 0

    def forward_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        if stop in self._cuts:
            return self._run_until(values, stop)
        if start in self._cuts:
            values = self._run_from(values, start, self._cuts[start])
        elif start == 0 < stop:
            values = (
                self._embed_volumes(values) if values.dim() == 5 else self._embed_slices(values)
            )
        return self.head(values) if stop == len(self.groups) else values

    def compute_last_feature_map(self, images: Tensor) -> Tensor:
        """Return the deepest feature map that feeds the head, as [B, C, H, W]."""
        (features,) = self._read_levels(images, self.levels[-1:])
        return self._view_as_map(features)

    def _view_as_map(self, features: Tensor) -> Tensor:
        """Return a feature map or a transformer's patch tokens as [B, C, H, W]."""
        if features.dim() == 3:  # class and register tokens come first
            side = math.isqrt(int(features.shape[1]))
            return features[:, -side * side :].mT.reshape(-1, features.shape[2], side, side)
        is_first = is_channels_first(features.shape, self._channels_last)
        return features if is_first else features.permute(0, 3, 1, 2)

    def _run_until(self, images: Tensor, depth: int) -> Tensor:
        """Run the layers before group `depth`, and return their output and pooled features."""
        later = self._blocks[depth - 1 :]
        levels = [level for level in self.levels if level[0] in self._blocks[: depth - 1]]
        *earlier, inputs = self._read_levels(images, [*levels, (later[0], True)])
        return torch.cat([inputs.flatten(1), *map(self._summarize_level, earlier)], 1)

    def _run_from(self, values: Tensor, depth: int, shape: torch.Size) -> Tensor:
        """Resume a forward pass from intermediate features, and return the embedding."""
        features = values[:, : shape.numel()]
        parts = [values[:, shape.numel() :]]
        features = features.reshape(-1, *shape).clone()
        for block in self._blocks[depth - 1 :]:
            if (block, True) in self.levels:
                parts.append(self._summarize_level(features))
            features = self.backbone.get_submodule(block)(features)
            if (block, False) in self.levels:
                parts.append(self._summarize_level(features))
        return torch.cat(parts, 1)

    @torch.no_grad()
    def _find_cuts(self) -> None:
        """Record the blocks at which a forward pass can resume from cached features.

        The search goes backwards, and stops at the first block that, run alone, does not reproduce
        the input of the next block.
        """
        levels = [(block, is_input) for block in self._blocks for is_input in (True, False)]
        if not levels or self.levels[-1] != levels[-1]:
            return
        noise = draw_noise(torch.empty(1, 1, self.image_size, self.image_size))
        *features, expected = self._read_levels(noise, levels)
        for depth in range(len(self._blocks), 0, -1):
            inputs = features[2 * depth - 2]
            try:
                output = self.backbone.get_submodule(self._blocks[depth - 1])(inputs.clone())
            except TypeError, ValueError, RuntimeError:  # it needs further arguments
                return
            if not (isinstance(output, Tensor) and output.equal(expected)):
                return
            self._cuts[depth] = inputs.shape[1:]
            expected = inputs

    def _read_levels(
        self,
        images: Tensor,
        levels: Sequence[Level],
        reduce: Callable[[Tensor], Tensor] = torch.clone,
    ) -> list[Tensor]:
        """Return the features at `levels`, given in execution order, and skip later layers."""
        found: list[Tensor] = []

        def store_output(features: Tensor) -> Tensor:
            found.append(reduce(features))
            if len(found) == len(levels):
                raise _LevelsReached
            return features

        with suppress(_LevelsReached):
            self._run_backbone(images, levels, store_output)
        return found

    def _embed_volumes(self, volumes: Tensor) -> Tensor:
        slices = self._embed_slices(volumes.transpose(1, 2).flatten(0, 1))
        slices = slices.view(-1, volumes.shape[2], slices.shape[1])
        return torch.cat((slices.mean(1), slices.amax(1)), 1)

    def _embed_slices(self, images: Tensor) -> Tensor:
        # An exporter cannot trace a pass that stops early.
        if not (self._has_own_embedding or torch.compiler.is_exporting()):
            return torch.cat(self._read_levels(images, self.levels, self._summarize_level), 1)
        own, parts = self._run_backbone(images, self.levels, self._summarize_level)
        return torch.cat([*parts, pool_feature_map(own)] if self._has_own_embedding else parts, 1)

    def _run_backbone(
        self, images: Tensor, levels: Sequence[Level], reduce: Callable[[Tensor], Tensor]
    ) -> tuple[Tensor, list[Tensor]]:
        """Run the backbone, and return its embedding and the requested intermediate features."""
        if images.shape[-1] != self.image_size:
            shrinks = bool(images.shape[-1] > self.image_size)
            images = interpolate(images, self.image_size, mode="bilinear", antialias=shrinks)
        found: dict[Level, Tensor] = {}

        def record_output(level: Level, _: nn.Module, *values: object) -> None:
            # A pre-hook receives (args, kwargs), and a forward hook (args, kwargs, output).
            found[level] = reduce(next(iter(iterate_tensors(values if level[1] else values[-1]))))

        with ExitStack() as hooks:
            for level in levels:
                block = self.backbone.get_submodule(level[0])
                hook = partial(record_output, level)
                add = block.register_forward_pre_hook if level[1] else block.register_forward_hook
                # If the pass stops at a block's input, other hooks must not see the block as used.
                hooks.enter_context(add(hook, with_kwargs=True, prepend=level[1]))
            own = self._embed(self.backbone, self.normalise(images))
        return own, [found[level] for level in levels]

    @torch.no_grad()
    def _inspect(self, *, multilevel: bool) -> tuple[list[list[str]], int]:
        """Choose the blocks that feed the head, and return the layer groups and embedding width."""
        size = (1, 1, self.image_size, self.image_size)
        noise = torch.rand(size, generator=torch.Generator().manual_seed(0))
        owns: list[Tensor] = []
        used = list_used_modules(self.backbone, lambda: owns.append(self._embed_slices(noise)))
        blocks = find_blocks(self.backbone, used)
        (own,) = owns
        if not (multilevel and blocks):
            return group_modules(blocks, used), own.shape[1]
        # Record the input and output of every block, and choose the levels by their shapes.
        candidates = [(block, is_input) for block in blocks for is_input in (True, False)]
        features = dict(
            zip(candidates, self._run_backbone(noise, candidates, torch.clone)[1], strict=True)
        )
        self._channels_last = has_channels_last(part.shape for part in features.values())
        numbers = choose_feature_levels([features[block, False].shape for block in blocks])
        levels = [self._find_end(blocks, number) for number in numbers]
        # Add the stem's output as a level if it is a feature map rather than the image itself.
        stem = features[blocks[0], True].shape
        if is_channels_first(stem, self._channels_last) and stem[1] > len(self.normalise.mean):
            levels.insert(0, (blocks[0], True))
        chosen = {level: features[level] for level in levels if features[level].dim() > 2}
        self.levels = [*chosen]
        summaries = [*map(self._summarize_level, chosen.values())]
        # Omit the final embedding if it duplicates a pooled level, as in a ResNet.
        self._has_own_embedding = not any(
            part.shape == own.shape and torch.allclose(part, own, atol=1e-3) for part in summaries
        )
        width = sum(part.shape[1] for part in summaries)
        if self._has_own_embedding:
            width += own.shape[1]
        return group_modules(blocks, used), width

    @torch.no_grad()
    def _keep_levels(self, count: int | None) -> int:
        """Feed only the first `count` feature maps to the head, and return the embedding width.

        None keeps four. If the network has more, these are the four before the deepest, which is
        specific to its original task.
        """
        if count is None and not self.levels:
            problem = "no stages with spatial features were found in this network"
            fix = "use embedding: last"
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS, problem, where="model.embedding", fix=fix
            )
        if count is None and len(self.levels) > STAGES:
            self.levels = self.levels[-STAGES - 1 : -1]
        if count and count > len(self.levels):
            problem = f"model.levels is {count}, but the network provides {len(self.levels)} depths"
            fix = "use a smaller number with embedding: stages, or remove model.levels"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where="model.levels", fix=fix)
        self.levels = self.levels[:count]
        self._has_own_embedding = False
        return self._embed_slices(torch.zeros(1, 1, self.image_size, self.image_size)).shape[1]

    def _find_end(self, blocks: Sequence[str], number: int) -> Level:
        """Return where to attach the hook that captures a backbone block's output.

        For a bare convolution this is the next block's input, to include the norm layer and ReLU.
        """
        is_bare = isinstance(self.backbone.get_submodule(blocks[number]), CONVOLUTIONS)
        return (
            (blocks[number + 1], True)
            if is_bare and blocks[number + 1 :]
            else (blocks[number], False)
        )

    def _summarize_level(self, features: Tensor) -> Tensor:
        """Pool the pixels or tokens of one level to inputs of the head, [B, width]."""
        if is_channels_first(features.shape, self._channels_last):
            return self._pooling(features)
        # A few tokens of a transformer are far longer than all others, and would decide the mean.
        tokens = layer_norm(features.float(), features.shape[-1:])
        if self._pooling.is_spatial:
            return self._pooling(self._view_as_map(tokens))
        return pool_feature_map(tokens.flatten(1, -2).mean(1))
