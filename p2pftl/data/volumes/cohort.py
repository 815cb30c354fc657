"""CT volumes with masks of their structures, for segmentation."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.data.volumes.geometry import Geometry
from p2pftl.data.volumes.grid import Grid, restore_labels
from p2pftl.data.volumes.regions import Region, build_label_map, split_label_map

Volume = npt.NDArray[np.int16]
StructureMask = npt.NDArray[np.uint8]
Nesting = Mapping[str, Sequence[str]]
"""The structures nested in each structure. A predicted inner voxel also counts for the outer."""


def list_structure_labels(nested: Nesting, structures: Sequence[str]) -> list[list[int]]:
    """Return each structure's label, followed by the labels of the structures nested in it."""
    numbers = {name: number for number, name in enumerate(structures, 1)}
    return [[numbers[own] for own in (name, *nested.get(name, ()))] for name in structures]


@dataclass(frozen=True)
class OriginalMasks:
    """A patient's masks on their original voxel grid, where predictions are scored.

    Attributes:
        regions: voxels of each contoured structure, by structure number from 1
        grid: the training grid, or None if it equals the original grid
        undrawn: the voxels that nobody has drawn, or None
    """

    regions: Mapping[int, Region]
    geometry: Geometry
    grid: Grid | None = None
    undrawn: Region | None = None

    def to_label_map(self) -> StructureMask:
        """Return the ground-truth label map, see `build_label_map`."""
        return build_label_map(self.regions, self.geometry.shape)

    def resample_to_original(self, prediction: StructureMask) -> StructureMask:
        """Resample a predicted label map from the training grid to the original grid.

        Voxels that nobody has drawn are 0, as in `to_label_map`, so that they count in no score.
        """
        labels = restore_labels(prediction, self.grid, self.geometry) if self.grid else prediction
        if self.undrawn:
            labels = labels if self.grid else labels.copy()
            labels[self.undrawn.box][self.undrawn.to_mask()] = 0
        return labels


@dataclass(frozen=True)
class VolumeCohort:
    """The CT volumes and segmentation masks of a set of patients.

    The axes [D, H, W] go from feet to head, from front to back, and from the patient's right to
    left.

    Attributes:
        volumes: one array [D, H, W] per patient, int16 HU (maybe memory-mapped)
        masks: one array [D, H, W] uint8 per patient: 0 background, k for structure k (1-based),
            and `UNDRAWN` where nobody has drawn
        contoured: [N, structures] bool, whether each structure was contoured in each volume. A
            structure that was not contoured is unknown, not background.
        spacing_mm: (z, y, x), the same for all volumes
        window: (centre, width) in HU, for scaling to [0, 1]
        originals: masks on the original grid of each volume, or empty if `masks` are the originals
        patients: [N], patient number of each volume. A patient may have several volumes.
        unit: "grey" for pictures, whose values and window are grey values (int32 if they need it),
            and whose lengths are in pixels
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
    unit: Literal["HU", "grey"] = "HU"

    def __len__(self) -> int:
        return len(self.volumes)

    def select(self, rows: Sequence[int]) -> VolumeCohort:
        """Return a cohort with only the volumes in `rows`, without copying their voxels."""
        return replace(
            self,
            volumes=[self.volumes[row] for row in rows],
            masks=[self.masks[row] for row in rows],
            contoured=self.contoured[[*rows]],
            originals=[self.originals[row] for row in rows] if self.originals else (),
            patients=None if self.patients is None else self.patients[[*rows]],
        )

    def get_patients(self) -> npt.NDArray[np.int64]:
        """Return the patient number of each volume, [N].

        If patients are unknown, each volume counts as a separate patient.
        """
        return np.arange(len(self)) if self.patients is None else self.patients

    def get_original_masks(self, row: int) -> OriginalMasks:
        """Return the original masks of one volume, against which its prediction is scored."""
        if self.originals:
            return self.originals[row]
        mask = self.masks[row]
        numbers = np.flatnonzero(self.contoured[row]) + 1
        geometry = Geometry.from_affine(np.diag([*self.spacing_mm, 1]), mask.shape)
        return OriginalMasks(split_label_map(mask, numbers.tolist()), geometry)

    def get_drawn_labels(self, row: int) -> StructureMask:
        """Return one mask with 0 in the place of `UNDRAWN`, as for a picture of its contours."""
        return np.where(self.masks[row] > len(self.structures), 0, self.masks[row])

    def count_voxels_by_slice(self, row: int) -> npt.NDArray[np.int64]:
        """Return the number of voxels of each label in one mask, [1 + structures, D]."""
        if row not in self._voxel_counts:
            labels = len(self.structures) + 1
            counts = [
                np.bincount(image.ravel(), minlength=labels)[:labels] for image in self.masks[row]
            ]
            self._voxel_counts[row] = np.transpose(counts)
        return self._voxel_counts[row]

    @cached_property
    def _voxel_counts(self) -> dict[int, npt.NDArray[np.int64]]:
        return {}

    def count_contours(self) -> tuple[int, ...]:
        """Return the number of volumes in which each structure was contoured."""
        return tuple(self.contoured.sum(0).tolist())
