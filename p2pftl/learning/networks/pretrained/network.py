"""A pretrained backbone under a new linear head, for CT slices and volumes."""

from __future__ import annotations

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
from p2pftl.learning.networks.inputs import Normalise
from p2pftl.learning.networks.model_file import read_card
from p2pftl.learning.networks.multilevel_head import summarize_features
from p2pftl.learning.networks.pretrained.blocks import (
    choose_levels,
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
"""Path of a block in the backbone, and whether its input is meant; else its output."""


def build_pretrained_network(spec: PretrainedSpec, outputs: int) -> tuple[PretrainedNetwork, bool]:
    """Return the result of `load_pretrained_backbone`, with a head on the backbone."""
    backbone, lacks_weights = load_pretrained_backbone(spec)
    return PretrainedNetwork(backbone, spec, outputs), lacks_weights


def load_pretrained_backbone(spec: PretrainedSpec) -> tuple[Backbone, bool]:
    """Return the backbone of a pinned `spec`, and whether `spec.weights` is still to be loaded.

    That is so for a model of p2pftl; weights with the library's own names are loaded here.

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
        or any(n.startswith("backbone.") for n in weights or ())
    )
    if spec.head and not is_ours:
        problem = "these weights have no head for your classes"
        raise ScenarioError(codes.INVALID_WEIGHTS, problem, where="model.head", fix="leave it out")
    return build_library_backbone(spec, None if is_ours else weights), is_ours


def build_normalisation(backbone: Backbone, spec: PretrainedSpec) -> Normalise:
    """Return the layer that turns grey images into the channels that a backbone takes."""
    assert spec.mean is not None
    assert spec.std is not None
    layers = (part for part in backbone.module.modules() if isinstance(part, CONVOLUTIONS))
    channels = next((layer.in_channels for layer in layers), 3)
    return Normalise(spec.mean * (channels // len(spec.mean) or 1), spec.std)


class _LevelsReached(Exception):
    """Ends a forward pass of the backbone whose rest nobody needs."""


class PretrainedNetwork(GroupedNetwork):
    """Resize and normalise images from 0 to 1, embed them with a backbone, and apply a head.

    The embedding is the backbone's own, and with `embedding: all` also the mean over the image at
    several depths (Head2Toe, Evci et al. 2022), each scaled to a root mean square of 1. That of a
    volume is the mean and the maximum over its slices: a nodule shows in few of them.

    Its layer groups are the stem, each block, and the head. With `spec.levels` the blocks behind
    the last level have no effect and count as stem, and the input of a block can be cached.

    Attributes:
        image_size: side of the images that the backbone gets, pixels
        levels: the depths that the head sees
    """

    def __init__(self, backbone: Backbone, spec: PretrainedSpec, outputs: int) -> None:
        super().__init__()
        assert spec.size is not None
        self.normalise = build_normalisation(backbone, spec)
        self.backbone, self._embed = backbone.module.eval(), backbone.embed
        self.image_size = spec.size
        self.levels: list[Level] = []
        self._has_own_embedding = True
        self._channels_last = False
        groups, width = self._inspect(multilevel=spec.embedding == "all")
        if spec.levels is not None:
            width = self._keep_levels(spec.levels)
            last, is_input = self.levels[-1]
            groups = groups[: [paths[:1] for paths in groups].index([last]) + 1 - is_input]
        self._blocks = [paths[0] for paths in groups[1:]]
        self._cuts: dict[int, torch.Size] = {}
        if spec.levels is not None and not spec.volume_slices:
            self._find_cuts()
        self.head = nn.Linear(width * (2 if spec.volume_slices else 1), outputs)
        # A generator of its own: libraries draw different numbers of values for their layers.
        generator = torch.Generator().manual_seed(torch.initial_seed())
        nn.init.normal_(self.head.weight, std=HEAD_STD, generator=generator)
        nn.init.zeros_(self.head.bias)
        self.groups = (*(tuple(f"backbone.{path}" for path in g) for g in groups), ("head",))

    def nearest_cut(self, depth: int) -> int:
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

    def compute_last_map(self, images: Tensor) -> Tensor:
        """Return the features of the last level as [B, C, H, W]."""
        (features,) = self._read_levels(images, self.levels[-1:])
        if features.dim() == 3:  # class and register tokens come first
            side = math.isqrt(int(features.shape[1]))
            return features[:, -side * side :].mT.reshape(-1, features.shape[2], side, side)
        is_first = is_channels_first(features.shape, self._channels_last)
        return features if is_first else features.permute(0, 3, 1, 2)

    def _run_until(self, images: Tensor, depth: int) -> Tensor:
        """Return the input of a layer group and the summaries of earlier levels, as one matrix."""
        later = self._blocks[depth - 1 :]
        levels = [level for level in self.levels if level[0] in self._blocks[: depth - 1]]
        *earlier, inputs = self._read_levels(images, [*levels, (later[0], True)])
        return torch.cat([inputs.flatten(1), *map(self._summarize_level, earlier)], 1)

    def _run_from(self, values: Tensor, depth: int, shape: torch.Size) -> Tensor:
        """Return the embedding for a result of `_run_until` with features of `shape`."""
        features = values[:, : shape.numel()]
        parts = [values[:, shape.numel() :]]
        features = features.reshape(-1, *shape).clone()
        for block in self._blocks[depth - 1 :]:
            parts += [self._summarize_level(features)] if (block, True) in self.levels else []
            features = self.backbone.get_submodule(block)(features)
            parts += [self._summarize_level(features)] if (block, False) in self.levels else []
        return torch.cat(parts, 1)

    @torch.no_grad()
    def _find_cuts(self) -> None:
        """Note the input's shape of the last blocks, as far as each feeds only the next one."""
        levels = [(block, is_input) for block in self._blocks for is_input in (True, False)]
        if not levels or self.levels[-1] != levels[-1]:
            return
        noise = draw_noise(torch.empty(1, 1, self.image_size, self.image_size))
        *features, expected = self._read_levels(noise, levels)
        for depth in range(len(self._blocks), 0, -1):
            inputs = features[2 * depth - 2]
            try:
                output = self.backbone.get_submodule(self._blocks[depth - 1])(inputs.clone())
            except (TypeError, ValueError, RuntimeError):  # it needs further arguments
                return
            if not (isinstance(output, Tensor) and output.equal(expected)):
                return
            self._cuts[depth] = inputs.shape[1:]
            expected = inputs

    def _read_levels(self, images: Tensor, levels: Sequence[Level]) -> list[Tensor]:
        """Return the features of levels, given in the order of use; later layers do not run."""
        found: list[Tensor] = []

        def keep(features: Tensor) -> Tensor:
            found.append(features.clone())
            if len(found) == len(levels):
                raise _LevelsReached
            return features

        with suppress(_LevelsReached):
            self._run_backbone(images, levels, keep)
        return found

    def _embed_volumes(self, volumes: Tensor) -> Tensor:
        slices = self._embed_slices(volumes.transpose(1, 2).flatten(0, 1))
        slices = slices.view(-1, volumes.shape[2], slices.shape[1])
        return torch.cat((slices.mean(1), slices.amax(1)), 1)

    def _embed_slices(self, images: Tensor) -> Tensor:
        own, parts = self._run_backbone(images, self.levels, self._summarize_level)
        return torch.cat([*parts, summarize_features(own)] if self._has_own_embedding else parts, 1)

    def _run_backbone(
        self, images: Tensor, levels: Sequence[Level], reduce: Callable[[Tensor], Tensor]
    ) -> tuple[Tensor, list[Tensor]]:
        """Return the backbone's own embedding of images, and the reduced features of each level."""
        if images.shape[-1] != self.image_size:
            shrinks = bool(images.shape[-1] > self.image_size)
            images = interpolate(images, self.image_size, mode="bilinear", antialias=shrinks)
        found: dict[Level, Tensor] = {}

        def record(level: Level, _: nn.Module, *values: object) -> None:
            # The hook of an input gets arguments and keywords, that of an output the output too.
            found[level] = reduce(next(iter(iterate_tensors(values if level[1] else values[-1]))))

        with ExitStack() as hooks:
            for level in levels:
                block = self.backbone.get_submodule(level[0])
                hook = partial(record, level)
                add = block.register_forward_pre_hook if level[1] else block.register_forward_hook
                hooks.enter_context(add(hook, with_kwargs=True))
            own = self._embed(self.backbone, self.normalise(images))
        return own, [found[level] for level in levels]

    @torch.no_grad()
    def _inspect(self, *, multilevel: bool) -> tuple[list[list[str]], int]:
        """Choose the levels; return the paths in each layer group, and the embedding's width."""
        size = (1, 1, self.image_size, self.image_size)
        noise = torch.rand(size, generator=torch.Generator().manual_seed(0))
        owns: list[Tensor] = []
        used = list_used_modules(self.backbone, lambda: owns.append(self._embed_slices(noise)))
        blocks = find_blocks(self.backbone, used)
        (own,) = owns
        if not (multilevel and blocks):
            return group_modules(blocks, used), own.shape[1]
        candidates = [(block, is_input) for block in blocks for is_input in (True, False)]
        features = dict(
            zip(candidates, self._run_backbone(noise, candidates, torch.clone)[1], strict=True)
        )
        self._channels_last = has_channels_last(part.shape for part in features.values())
        numbers = choose_levels([features[block, False].shape for block in blocks])
        levels = [self._find_end(blocks, number) for number in numbers]
        stem = features[blocks[0], True].shape
        if is_channels_first(stem, self._channels_last) and stem[1] > len(self.normalise.mean):
            levels.insert(0, (blocks[0], True))
        chosen = {level: features[level] for level in levels if features[level].dim() > 2}
        self.levels, summaries = [*chosen], [*map(self._summarize_level, chosen.values())]
        # The own embedding of a ResNet is the mean of its last level once more.
        self._has_own_embedding = not any(
            part.shape == own.shape and torch.allclose(part, own, atol=1e-3) for part in summaries
        )
        width = sum(part.shape[1] for part in summaries) + self._has_own_embedding * own.shape[1]
        return group_modules(blocks, used), width

    @torch.no_grad()
    def _keep_levels(self, count: int) -> int:
        """Let the head see only the first levels, and return the embedding's width."""
        if count > len(self.levels):
            problem = f"the head sees {len(self.levels)} depths of this network, not {count}"
            fix = "use a smaller number with embedding: all, or leave it out"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where="model.levels", fix=fix)
        self.levels = self.levels[:count]
        self._has_own_embedding = False
        return self._embed_slices(torch.zeros(1, 1, self.image_size, self.image_size)).shape[1]

    def _find_end(self, blocks: Sequence[str], number: int) -> Level:
        """Return the output of a block; a bare convolution has its norm and ReLU behind it."""
        is_bare = isinstance(self.backbone.get_submodule(blocks[number]), CONVOLUTIONS)
        return (
            (blocks[number + 1], True)
            if is_bare and blocks[number + 1 :]
            else (blocks[number], False)
        )

    def _summarize_level(self, features: Tensor) -> Tensor:
        """Return the mean over the pixels or tokens, scaled to a root mean square of 1."""
        if is_channels_first(features.shape, self._channels_last):
            return summarize_features(features)
        # A few tokens of a transformer are far longer than all others, and would decide the mean.
        tokens = layer_norm(features.float(), features.shape[-1:]).flatten(1, -2)
        return summarize_features(tokens.mean(1))
