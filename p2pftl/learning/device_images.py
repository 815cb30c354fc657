"""Turn a cohort's stored pixels into a network's inputs, on the device that computes.

A GPU gets a cohort once, in its stored type, if there is room. Otherwise it gets each batch in that
type. Conversion, windows, shifts and flips then run there, by the same code as on the CPU.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import default_collate

from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.learning.augmentation import ShiftsAndFlips
from p2pftl.learning.device_memory import get_device_memory, upload
from p2pftl.learning.interfaces import Batch

Rows = npt.NDArray[np.int64]


@dataclass(frozen=True)
class StoredBatch:
    """Images of a cohort as they are stored, and their targets. It is a `PendingBatch`.

    Attributes:
        values: the stored images at `rows`, or None if the device has the whole cohort
        moves: the shift and flip of each image, or None
    """

    cohort: Cohort
    rows: Rows
    values: npt.NDArray[Any] | None
    moves: ShiftsAndFlips | None = None
    targets: Any = None

    @classmethod
    def read(
        cls,
        cohort: Cohort,
        rows: Rows,
        device: torch.device,
        moves: ShiftsAndFlips | None = None,
        targets: Any = None,
    ) -> StoredBatch:
        """Read what the device lacks. After `keep_images`, another thread may do this."""
        is_kept = keep_images(cohort, device) is not None
        return cls(cohort, rows, None if is_kept else _read_stored(cohort, rows), moves, targets)

    def finish(self, device: torch.device) -> Batch:
        """Return the batch, with float32 images [B, C, ...] on `device`."""
        if self.values is None:
            kept = keep_images(self.cohort, device)
            assert kept is not None
            images = kept.index_select(0, upload(self.rows, device))
        else:
            images = upload(self.values, device)
        if _has_stored_pixels(self.cohort):
            images = self.cohort.scale_pixels(images.float())
        return Batch(self.moves.shift_and_flip(images) if self.moves else images, self.targets)


def keep_images(cohort: Cohort, device: torch.device) -> Tensor | None:
    """Return all stored images of a cohort on a GPU, or None if they do not stay there."""
    if _has_stored_pixels(cohort):
        size = cohort.pixels.nbytes
    elif _has_fixed_items(cohort):
        size = 4 * len(cohort) * math.prod(cohort.input_shape)
    else:
        return None

    def read(rows: Rows) -> Tensor:
        return upload(_read_stored(cohort, rows), device)

    return get_device_memory(device).keep(cohort, "images", size, lambda: join_parts(cohort, read))


def join_parts(cohort: Cohort, read: Callable[[Rows], Tensor]) -> Tensor:
    """Return what `read` gives for all rows of a cohort, [N, ...].

    It reads one batch at a time, because torch never releases pinned memory.
    """
    rows = np.arange(len(cohort))
    joined = torch.empty(0)
    for part in cohort.split_for_inference():
        values = read(rows[part])
        if not part.start:
            joined = values.new_empty((len(cohort), *values.shape[1:]))
        joined[part] = values
    return joined


def _read_stored(cohort: Cohort, rows: Rows) -> npt.NDArray[Any]:
    return cohort.pixels[rows] if _has_stored_pixels(cohort) else cohort.images(rows)


def _has_stored_pixels(cohort: Cohort) -> bool:
    return type(cohort).images is Cohort.images


def _has_fixed_items(cohort: Cohort) -> bool:
    """Return whether each item of a user's dataset is the same at any time and in any batch."""
    if not isinstance(cohort, DatasetCohort):
        return False
    return not cohort.is_random and cohort.collate_fn is default_collate
