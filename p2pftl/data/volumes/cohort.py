"""CT volumes with masks of their structures, for segmentation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Volume = npt.NDArray[np.int16]
StructureMask = npt.NDArray[np.uint8]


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
    """

    volumes: Sequence[Volume]
    masks: Sequence[StructureMask]
    contoured: npt.NDArray[np.bool_]
    spacing_mm: tuple[float, float, float]
    window: tuple[float, float]
    structures: tuple[str, ...]

    def __len__(self) -> int:
        return len(self.volumes)

    def count_contours(self) -> tuple[int, ...]:
        """Return the number of volumes in which each structure was contoured."""
        return tuple(self.contoured.sum(0).tolist())
