"""Guess from a volume's values whether they are HU, which NIfTI files do not record."""

from collections.abc import Collection, Iterable

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Window
from p2pftl.data.findings import SkipReason
from p2pftl.data.volumes.geometry import Array

HU = "HU"
NO_AIR = "HU without air"
SHIFTED = "HU + 1024"
OTHER = "other"
NORMALISED = "normalised"  # read with `window: per_image`
SCALES = (HU, NO_AIR, SHIFTED, OTHER)
_DESCRIPTIONS = {
    HU: "HU",
    NO_AIR: "no air (cropped, clipped to a window, or rescaled?)",
    SHIFTED: "HU + 1024",
    OTHER: "values without the HU of fat or soft tissue (0..255, MR, PET or a mask?)",
    NORMALISED: "normalised values",
}
ADVICE_WITHOUT_HU = "MR and PET need training with data.window: per_image"
_AIR_TO_FAT = (-1100, -30)  # HU; not lower, as padding can be far below air on any scale
_AIR_OR_LUNG = (-1100, -500)  # HU
_SOFT_TISSUE = (-150, 150)  # HU
_SHIFTED_TISSUE = (850, 1200)  # fat to muscle in HU + 1024
_HIGHEST_BLACK = 200  # HU; a window that hides all soft tissue is meant for HU + 1024


def guess_intensity_scale(voxels: Array) -> str:
    """Guess a volume's intensity scale: HU, HU without air, HU + 1024, or other."""
    ranges = _AIR_TO_FAT, _SHIFTED_TISSUE, (500, np.inf), _AIR_OR_LUNG, _SOFT_TISSUE
    # slice by slice, so that a large array need not be in memory
    counts = [[_count_between(image, *limits) for limits in ranges] for image in voxels]
    air_or_fat, tissue, dense, air, soft = np.sum(counts, 0)
    # In HU + 1024, soft tissue makes up most values above 500. In HU, only a little bone lies in
    # the same range.
    if tissue > max(0.5 * dense, air_or_fat):
        return SHIFTED
    if air_or_fat <= 0.001 * voxels.size or soft <= 0.01 * voxels.size:
        return OTHER
    return HU if air > 0.001 * voxels.size else NO_AIR


def guess_common_scale(images: Iterable[Array]) -> str:
    """Guess the scale of a data set from a sample of its images: HU, HU + 1024, or other.

    One image with air and soft tissue in HU decides. Otherwise three in four images must agree,
    because some scans of an MR data set lie in the range of HU + 1024 by chance.
    """
    scales = []
    for voxels in images:
        scale = guess_intensity_scale(voxels)
        if scale == HU:
            return HU
        is_lung = _count_between(voxels, *_AIR_OR_LUNG) > voxels.size / 2  # without soft tissue
        scales.append(HU if scale == NO_AIR or (scale == OTHER and is_lung) else scale)
    return next((one for one in (HU, SHIFTED) if scales.count(one) >= 0.75 * len(scales)), OTHER)


def choose_expected_scale(scales: Collection[str], window: Window) -> str:
    """Choose a data set's intensity scale from its volumes' scales and the CT window."""
    order = (SHIFTED, HU, NO_AIR, OTHER) if _is_shifted(window) else SCALES
    return next((scale for scale in order if scale in scales), HU)


def find_window_scale(window: Window) -> str:
    """Return the intensity scale that a CT window is meant for."""
    return SHIFTED if _is_shifted(window) else HU


def check_intensity_scale(
    scale: str,
    expected: str,
    window: Window,
    assume_hu: bool,
    where: str,
    *,
    by_window: bool = False,
) -> list[SkipReason]:
    """Compare a volume's intensity scale with the expected scale, and return any warnings.

    Args:
        expected: intensity scale of the training volumes
        assume_hu: whether a volume on another scale is accepted with a warning
        by_window: whether `expected` comes from `find_window_scale` instead

    Raises:
        DataError: E320 for HU where HU + 1024 is expected, or the reverse. Other values give only a
            warning, because they can be HU of a body part with neither air nor fat.
    """
    found = _DESCRIPTIONS[scale]
    if {scale, expected} in ({HU, SHIFTED}, {NO_AIR, SHIFTED}) and not assume_hu:
        origin = "data.window is meant for" if by_window else "the training volumes hold"
        raise DataError(
            codes.NOT_HOUNSFIELD,
            f"the volume seems to hold {found}, but {origin} {_DESCRIPTIONS[expected]}",
            where=where,
            fix="export all volumes in HU; if they are, set assume_hu: true; else broken: skip",
        )
    if (scale, expected) in ((HU, HU), (HU, NO_AIR), (NO_AIR, NO_AIR), (NORMALISED, NORMALISED)):
        return []
    # A window from air at 0 to beyond water at 1024 suits shifted values too.
    centre, width = window
    spans_shifted_tissue = width / 2 <= centre and centre + width / 2 > 1024
    if scale == expected == SHIFTED and (_is_shifted(window) or spans_shifted_tissue):
        return []
    # All advice names the same remedy, because the guesses differ within one MR data set.
    problem = f"seem to hold {found}, unlike the training volumes"
    if scale == expected or by_window:
        fix = "add 1024 to the centre of data.window" if scale == SHIFTED else "check data.window"
        problem = f"seem to hold {found}; if they are CT, {fix}"
    return [SkipReason(codes.IMPLAUSIBLE_HU, f"{problem}; {ADVICE_WITHOUT_HU}")]


def _count_between(image: Array, low: float, high: float) -> int:
    return int(np.count_nonzero((image > low) & (image < high)))


def _is_shifted(window: Window) -> bool:
    return window[0] - window[1] / 2 > _HIGHEST_BLACK
