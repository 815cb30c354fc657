"""Find outlier images, such as an overview, that keep a series from forming a volume."""

from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np

from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.volumes.dicom_series import MAX_COSINE_DIFFERENCE, MIN_GAP_MM

# More outliers than this suggest a second stack or contrast phase, and it is unknown which is the
# right one.
FEW_IMAGES = 2
FEW_SHARE = 0.05
MAX_SHARE = 0.2


def select_consistent_slices(
    slices: Sequence[SliceHeader], are_equal: Callable[[int, int], bool] = lambda *_: False
) -> list[int]:
    """Return the indices of a series' slices without outliers, sorted by position.

    An outlier differs from most slices in plane, size or spacing, or repeats the position of an
    earlier slice. The result is empty if there are too many outliers.

    Args:
        are_equal: tests whether the slices at two indices have the same pixels. Any number of exact
            copies is tolerated.
    """
    stack: list[int] = []
    repeats: list[tuple[int, int]] = []
    for k in _select_alike(slices):
        gap = (slices[k].position or 0.0) - (slices[stack[-1]].position or 0.0) if stack else np.inf
        if gap < MIN_GAP_MM:
            repeats.append((stack[-1], k))
        else:
            stack.append(k)
    limit = min(max(FEW_IMAGES, FEW_SHARE * len(slices)), MAX_SHARE * len(slices))
    odd = len(slices) - len(stack)
    is_few = odd <= limit or (
        odd - len(repeats) <= limit and all(are_equal(*pair) for pair in repeats)
    )
    return stack if is_few else []


def _select_alike(slices: Sequence[SliceHeader]) -> list[int]:
    """Return the indices of the slices with the most common size, spacing and orientation.

    The indices are sorted by slice position.
    """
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
