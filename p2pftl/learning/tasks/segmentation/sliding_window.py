"""Sliding-window inference on whole volumes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import product
from operator import add

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.utils.progress import track_items
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.result_cache import Predictor
from p2pftl.learning.tasks.segmentation.patches import extract_input_patch, scale_to_window

OVERLAP = 0.25  # minimum overlap of neighbouring windows, as a fraction of a window
BATCH_VOXELS = 2**17  # voxels per batch; larger batches need more memory and are no faster
MAX_GPU_SHARE = 0.25  # of the free memory, for the probabilities of a volume; actors share a GPU


def segment_volumes(
    network: Callable[[Tensor], Tensor],
    cohort: VolumeCohort,
    window: tuple[int, ...],
    context: int = 0,
) -> Iterator[npt.NDArray[np.uint8]]:
    """Yield for each volume the most likely class of every voxel, [D, H, W].

    Where windows overlap, their probabilities are averaged; voxels near the border of a window
    count less. This happens on the device of a `Predictor`.

    Args:
        network: returns the logits [B, classes, ...] of patches [B, 1 + 2 context, ...]
        window: sides of the windows; two for slices, three for volumes
        context: neighbouring slices on each side that are further channels
    """
    box = (1,) * (3 - len(window)) + window
    device = torch.device(network.device if isinstance(network, Predictor) else "cpu")
    weights = _make_weights(box).to(device)
    for volume in track_items("segmenting volumes", cohort.volumes):
        corners = list(product(*map(_place_windows, volume.shape, box)))
        total: Tensor | None = None
        size = max(1, BATCH_VOXELS // weights.numel())
        for start in track_items("sliding window", range(0, len(corners), size)):
            batch = corners[start : start + size]
            patches = np.stack(
                [extract_input_patch(volume, corner, window, context) for corner in batch]
            )
            inputs = scale_to_window(torch.from_numpy(patches).to(device), cohort.window)
            probabilities = network(inputs).softmax(1)
            if total is None:
                padded = map(max, volume.shape, box)
                total = _allocate_sums((probabilities.shape[1], *padded), device)
            for corner, part in zip(batch, probabilities, strict=True):
                place = tuple(map(slice, corner, map(add, corner, box)))
                total[:, *place] += (part.reshape(-1, *box) * weights).to(total.device)
        assert total is not None
        inside = tuple(slice(side) for side in volume.shape)
        yield total.argmax(0)[inside].to(torch.uint8).cpu().numpy()


def _allocate_sums(shape: tuple[int, ...], device: torch.device) -> Tensor:
    """Return zeros on `device`, or on the CPU if they would crowd the network out of a GPU."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info()
        if math.prod(shape) * torch.float32.itemsize > MAX_GPU_SHARE * free:
            return torch.zeros(shape)
    return torch.zeros(shape, device=device)


def _place_windows(size: int, side: int) -> list[int]:
    """Return the start indices of evenly spaced, overlapping windows that cover an axis."""
    if size <= side:
        return [0]
    step = max(1, int(side * (1 - OVERLAP)))
    count = -(-(size - side) // step) + 1
    return [round(k * (size - side) / (count - 1)) for k in range(count)]


def _make_weights(box: tuple[int, ...]) -> Tensor:
    """Return the weight of each voxel of a window: 1 in the middle, less towards the border."""
    weights = torch.ones(box)
    for axis, side in enumerate(box):
        distance = (torch.arange(side) - (side - 1) / 2).abs() / side
        shape = [-1 if other == axis else 1 for other in range(len(box))]
        weights *= torch.exp(-8 * distance.square()).view(shape)
    return weights
