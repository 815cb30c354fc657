"""Tell from the values of a volume whether they are HU, as a NIfTI file does not say so."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from p2pftl import codes
from p2pftl.data.cohort import Window
from p2pftl.data.findings import Reason
from p2pftl.data.volumes.geometry import Array
from p2pftl.errors import DataError

HU, SHIFTED, OTHER = SCALES = ("HU", "HU + 1024", "other")
_DESCRIPTIONS = {
    HU: "HU",
    SHIFTED: "HU + 1024",
    OTHER: "values without the HU of air or fat (0..255, MR, PET or a mask?)",
}
_AIR_TO_FAT = (-1100, -30)  # HU; not lower, as padding can be far below air on any scale
_SHIFTED_TISSUE = (850, 1200)  # fat to muscle in HU + 1024
_HIGHEST_BLACK = 200  # HU; a window that hides all soft tissue is meant for HU + 1024


def find_scale(voxels: Array) -> str:
    """Return the one of SCALES on which the values of a volume seem to be."""
    air_or_fat = tissue = dense = 0
    for image in voxels:  # so that a large array need not be in memory
        air_or_fat += _count_between(image, *_AIR_TO_FAT)
        tissue += _count_between(image, *_SHIFTED_TISSUE)
        dense += _count_between(image, 500, np.inf)
    # most of a body is soft tissue; in HU only little of its bone has these values
    if tissue > max(0.5 * dense, air_or_fat):
        return SHIFTED
    return HU if air_or_fat > 0.001 * voxels.size else OTHER


def expect_scale(scales: Collection[str], window: Window) -> str:
    """Return the scale for which a window is meant, given those of all volumes of a data set."""
    order = (SHIFTED, HU, OTHER) if _is_shifted(window) else SCALES
    return next((scale for scale in order if scale in scales), HU)


def judge_scale(
    scale: str, expected: str, window: Window, assume_hu: bool, where: str
) -> list[Reason]:
    """Return what is in doubt about the values of a volume.

    Args:
        expected: that of the volumes on which the network is trained
        assume_hu: whether a volume on another scale is used, with a note

    Raises:
        DataError: E320 for HU among HU + 1024, or the reverse. Other values get only a note, as
            they can be HU of a part of the body that has neither air nor fat.
    """
    found = _DESCRIPTIONS[scale]
    if {scale, expected} == {HU, SHIFTED} and not assume_hu:
        raise DataError(
            codes.NOT_HOUNSFIELD,
            f"seems to hold {found}, but the training volumes {_DESCRIPTIONS[expected]}",
            where=where,
            fix="export all in HU; if they are, set assume_hu: true; else broken: skip",
        )
    if scale == expected and (scale == HU or (scale == SHIFTED and _is_shifted(window))):
        return []
    if scale != expected:
        return [Reason(codes.IMPLAUSIBLE_HU, f"seem to hold {found}, unlike the training ones")]
    fix = "add 1024 to the centre of data.window" if scale == SHIFTED else "check data.window"
    return [Reason(codes.IMPLAUSIBLE_HU, f"seem to hold {found}; {fix}")]


def _count_between(image: Array, low: float, high: float) -> int:
    return int(np.count_nonzero((image > low) & (image < high)))


def _is_shifted(window: Window) -> bool:
    return window[0] - window[1] / 2 > _HIGHEST_BLACK
