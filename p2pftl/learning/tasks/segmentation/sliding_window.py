"""Sliding-window inference on whole volumes.

The probabilities of a whole volume would not fit into memory: 118 classes on 512 x 512 x 500 voxels
take 62 GB. So the volume is cut into bands wherever a window begins or ends along the slices or the
rows. A band holds probabilities only from its first window to its last, and then keeps the most
likely class. Open at any time are one row of windows and, in 3D, the slices in which two layers of
windows overlap.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise, product

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.utils.progress import track_items
from p2pftl.data.volumes.cohort import Volume, VolumeCohort
from p2pftl.learning.device_memory import upload
from p2pftl.learning.result_cache import Predictor
from p2pftl.learning.tasks.segmentation.patches import Corner, extract_input_patch, scale_to_window

OVERLAP = 0.25  # minimum overlap of neighbouring windows, as a fraction of a window
BATCH_VOXELS = 2**17  # voxels per batch; larger batches need more memory and are no faster
MAX_GPU_SHARE = 0.25  # of the free memory, for the open bands; actors share a GPU

Span = tuple[int, int]  # start and stop along an axis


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
    weights = _make_weights(box).to(device)[..., None]
    size = max(1, BATCH_VOXELS // weights.numel())

    def predict_windows(volume: Volume, corners: Sequence[Corner]) -> Iterator[Tensor]:
        for start in track_items("sliding window", range(0, len(corners), size)):
            batch = corners[start : start + size]
            patches = np.stack(
                [extract_input_patch(volume, corner, window, context) for corner in batch]
            )
            inputs = scale_to_window(upload(patches, device), cohort.window)
            probabilities = network(inputs).softmax(1).movedim(1, -1)
            yield from probabilities.reshape(len(batch), *box, -1).mul_(weights)

    for volume in track_items("segmenting volumes", cohort.volumes):
        corners = list(product(*map(_place_windows, volume.shape, box, strict=True)))
        labels = _stitch_windows(predict_windows(volume, corners), corners, box)
        yield labels[tuple(map(slice, volume.shape))].cpu().numpy()


def _stitch_windows(windows: Iterable[Tensor], corners: Sequence[Corner], box: Corner) -> Tensor:
    """Return the class [D, H, W] with the highest sum over the windows [*box, classes]."""
    shape = np.add(corners[-1], box).tolist()
    slices, rows = (_cut_windows({own[axis] for own in corners}, box[axis]) for axis in (0, 1))
    pending = Counter(band for z, y, _ in corners for band in product(slices[z], rows[y]))
    sums: dict[tuple[Span, Span], Tensor] = {}
    labels = None
    for (z, y, x), scores in zip(corners, windows, strict=True):
        classes = scores.shape[-1]
        if labels is None:
            device = _choose_device(scores.device, (box[0], *shape[1:], classes))
            labels = torch.zeros(shape, dtype=torch.uint8, device=device)
        for band in product(slices[z], rows[y]):
            (first, last), (top, bottom) = band
            part = scores[first - z : last - z, top - y : bottom - y].to(labels.device)
            if band not in sums:
                sums[band] = part.new_zeros((last - first, bottom - top, shape[2], classes))
            sums[band][:, :, x : x + box[2]] += part
            pending[band] -= 1
            if not pending[band]:
                labels[first:last, top:bottom] = sums.pop(band).argmax(-1)
    assert labels is not None
    return labels


def _cut_windows(starts: set[int], side: int) -> dict[int, list[Span]]:
    """Cut an axis at both ends of every window, and return each window's parts by its start."""
    spans = list(pairwise(sorted(starts | {start + side for start in starts})))
    return {start: [own for own in spans if start <= own[0] < start + side] for start in starts}


def _choose_device(device: torch.device, shape: tuple[int, ...]) -> torch.device:
    """Return `device`, or the CPU if sums of this shape would crowd the network out of a GPU."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info()
        if math.prod(shape) * torch.float32.itemsize > MAX_GPU_SHARE * free:
            return torch.device("cpu")
    return device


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
