"""Divide a backbone into blocks, and choose the blocks whose outputs feed the head."""

from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import nn

MIN_RESOLUTIONS = 3  # with fewer, as in a transformer, evenly spaced blocks feed the head
EVEN_STEPS = 4
_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)


def find_blocks(backbone: nn.Module, used: Sequence[str]) -> list[str]:
    """Return the paths of the residual or transformer blocks, in execution order.

    A block is an element of a layer container that has weights and is not itself a stage of several
    blocks. If a backbone repeats blocks without a container (GoogLeNet), each child with weights is
    a block.

    Args:
        used: paths of the modules that a forward pass calls, in order
    """
    children = {path: part for path, part in backbone.named_children() if _has_weights(part)}
    blocks = {*_iterate_blocks(backbone, "")}.intersection(used)
    kinds = [type(part) for part in children.values() if not _is_stage(part)]
    if len(blocks) < 2 or max(map(kinds.count, kinds), default=0) > 2:
        blocks = {*children}
    return [path for path in used if path in blocks]


def group_modules(blocks: Sequence[str], used: Sequence[str]) -> list[list[str]]:
    """Return the paths in each layer group: the stem, then each block with what follows it."""
    groups: list[list[str]] = [[]]
    for path in used:
        if path in blocks:
            groups.append([path])
        elif path and not any(
            f"{b}.".startswith(f"{path}.") or path.startswith(f"{b}.") for b in blocks
        ):
            groups[-1].append(path)
    return groups


def choose_feature_levels(shapes: Sequence[torch.Size]) -> list[int]:
    """Return the indices of the blocks whose outputs feed the head.

    These are the last block of each resolution or, with few resolutions, evenly spaced blocks.

    Args:
        shapes: output shape of each block. Blocks that output vectors are skipped.
    """
    maps = [number for number, shape in enumerate(shapes) if len(shape) in (3, 4)]
    last_by_resolution = {count_spatial_positions(shapes[number]): number for number in maps}
    if len(last_by_resolution) >= MIN_RESOLUTIONS:
        return sorted(last_by_resolution.values())
    steps = range(1, EVEN_STEPS + 1) if maps else ()
    return sorted({maps[-(-step * len(maps) // EVEN_STEPS) - 1] for step in steps})


def count_spatial_positions(shape: torch.Size) -> int:
    """Return the number of pixels or tokens in a square feature map of the given shape.

    Axis 2 is spatial in both channel orders.
    """
    return shape[2] ** 2 if len(shape) == 4 else shape[1]


def has_channels_last(shapes: Iterable[torch.Size]) -> bool:
    """Return whether a backbone's square feature maps are [B, H, W, C], as in Swin."""
    return any(len(shape) == 4 and shape[2] != shape[3] for shape in shapes)


def is_channels_first(shape: torch.Size, prefers_last: bool) -> bool:
    """Return whether features of a square image are [B, C, H, W], not [B, H, W, C] or tokens.

    Args:
        prefers_last: the order to assume if there are as many channels as rows
    """
    if len(shape) != 4:
        return False
    return bool(shape[2] == shape[3]) and not (prefers_last and shape[1] == shape[2])


def _iterate_blocks(module: nn.Module, path: str) -> Iterator[str]:
    for name, child in module.named_children():
        inner = f"{path}.{name}" if path else name
        if not isinstance(module, _CONTAINERS) or _is_stage(child):
            yield from _iterate_blocks(child, inner)
        elif _has_weights(child):
            yield inner


def _is_stage(module: nn.Module) -> bool:
    lists = (getattr(module, name, None) for name in ("blocks", "layers"))
    return (
        type(module) in _CONTAINERS
        or "Stage" in type(module).__name__
        or any(
            isinstance(part, _CONTAINERS) and len({*map(type, part.children())}) == 1
            for part in lists
        )
    )


def _has_weights(module: nn.Module) -> bool:
    return any(parameter.dim() > 1 for parameter in module.parameters())
