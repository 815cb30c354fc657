"""Find the few images that keep a series from being a volume, such as an overview."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np

from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.volumes.dicom_series import MAX_COSINE_DIFFERENCE, MIN_GAP_MM

# More odd images than this are a second stack or phase, of which none is known to be the right one.
FEW_IMAGES = 2
FEW_SHARE = 0.05
MAX_SHARE = 0.2


def select_stack(
    slices: Sequence[SliceHeader], are_equal: Callable[[int, int], bool] = lambda *_: False
) -> list[int]:
    """Return the places of the slices without the odd ones, by position; none if many are odd.

    Odd is another plane, size or spacing than most have, and a later image at the same position.

    Args:
        are_equal: whether the slices at two places have the same pixels; copies may be many
    """
    stack: list[int] = []
    repeats: list[tuple[int, int]] = []
    for k in _select_alike(slices):
        gap = (slices[k].position or 0.0) - (slices[stack[-1]].position or 0.0) if stack else np.inf
        if gap < MIN_GAP_MM:
            repeats.append((stack[-1], k))
        else:
            stack.append(k)
    most = min(max(FEW_IMAGES, FEW_SHARE * len(slices)), MAX_SHARE * len(slices))
    odd = len(slices) - len(stack)
    is_few = odd <= most or (odd - len(repeats) <= most and all(are_equal(*two) for two in repeats))
    return stack if is_few else []


def _select_alike(slices: Sequence[SliceHeader]) -> list[int]:
    """Return the places of the slices with the usual grid and orientation, by position."""
    kinds = {
        k: (own.rows, own.columns, own.spacing, tuple(np.round(own.orientation, 2)))
        for k, own in enumerate(slices)
        if own.orientation and own.spacing and own.corner
    }
    if not kinds:
        return []
    usual = Counter(kinds.values()).most_common(1)[0][0]
    cosines = {k: np.array(slices[k].orientation) for k in kinds if kinds[k][:3] == usual[:3]}
    middle = np.median([own for k, own in cosines.items() if kinds[k] == usual], axis=0)
    alike = [k for k, own in cosines.items() if np.abs(own - middle).max() <= MAX_COSINE_DIFFERENCE]
    return sorted(alike, key=lambda k: (slices[k].position, slices[k].instance_number or 0))
