"""CT volumes with masks of their structures, for segmentation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from p2pftl.data.volumes.geometry import Geometry
from p2pftl.data.volumes.grid import Grid, restore_labels
from p2pftl.data.volumes.regions import Region, paint_label_map, split_label_map

Volume = npt.NDArray[np.int16]
StructureMask = npt.NDArray[np.uint8]
Nesting = Mapping[str, Sequence[str]]
"""Structure -> the structures that lie inside it; an answer of those counts for it too."""


def list_labels(nested: Nesting, structures: Sequence[str]) -> list[list[int]]:
    """Return for each structure the labels of an answer that it consists of, its own first."""
    numbers = {name: number for number, name in enumerate(structures, 1)}
    return [[numbers[own] for own in (name, *nested.get(name, ()))] for name in structures]


@dataclass(frozen=True)
class OriginalMasks:
    """The masks of one patient on the voxels on which they were drawn; answers are scored there.

    Attributes:
        regions: number from 1 -> voxels, of each structure that was contoured
        grid: the training grid, None if it has the same voxels
    """

    regions: Mapping[int, Region]
    geometry: Geometry
    grid: Grid | None = None

    def paint(self) -> StructureMask:
        """Return the true label map; see `paint_label_map`."""
        return paint_label_map(self.regions, self.geometry.shape)

    def restore(self, answer: StructureMask) -> StructureMask:
        """Bring a label map from the training grid to the original voxels, as `predict` does."""
        return restore_labels(answer, self.grid, self.geometry) if self.grid else answer


@dataclass(frozen=True)
class VolumeCohort:
    """CT volumes of some patients, and the masks of their structures.

    The axes [D, H, W] go from feet to head, from front to back, and from the patient's right to
    left.

    Attributes:
        volumes: one array [D, H, W] per patient, int16 HU (maybe memory-mapped)
        masks: one array [D, H, W] uint8 per patient: 0 background, k for structure k (1-based)
        contoured: [N, structures] bool: whether a structure was contoured in this volume; one that
            was not is unknown, not background
        spacing_mm: (z, y, x), the same for all volumes
        window: (centre, width) in HU, for scaling to [0, 1]
        originals: one per patient; empty if `masks` are the originals
        patients: [N], the number of each volume's patient, where one may have several volumes
    """

    volumes: Sequence[Volume]
    masks: Sequence[StructureMask]
    contoured: npt.NDArray[np.bool_]
    spacing_mm: tuple[float, float, float]
    window: tuple[float, float]
    structures: tuple[str, ...]
    originals: Sequence[OriginalMasks] = ()
    nested: Nesting = field(default_factory=dict)
    patients: npt.NDArray[np.int64] | None = None

    def __len__(self) -> int:
        return len(self.volumes)

    def get_patients(self) -> npt.NDArray[np.int64]:
        """Return `patients`, [N]; without them every volume counts as one."""
        return np.arange(len(self)) if self.patients is None else self.patients

    def get_original(self, row: int) -> OriginalMasks:
        """Return the masks against which the answer for a patient is scored."""
        if self.originals:
            return self.originals[row]
        mask = self.masks[row]
        numbers = np.flatnonzero(self.contoured[row]) + 1
        geometry = Geometry.from_affine(np.diag([*self.spacing_mm, 1]), mask.shape)
        return OriginalMasks(split_label_map(mask, numbers.tolist()), geometry)

    def count_contours(self) -> tuple[int, ...]:
        """Return the number of volumes in which each structure was contoured."""
        return tuple(self.contoured.sum(0).tolist())
