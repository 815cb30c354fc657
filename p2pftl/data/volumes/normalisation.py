"""Give each image a window of its own, if its values have no common unit (`window: per_image`).

The values of MR images can differ by orders of magnitude between scans, so that any fixed window
shows some scans as black and others as white. Each image is instead converted to grey levels when
it is read, and then has the window of an 8-bit picture. The result does not depend on the scale and
offset of the stored values, nor on any other image.

Black is a low percentile of all values. White is a high percentile of the values above black, so
that the amount of empty background does not matter.
"""

from typing import Final, Literal

import numpy as np

from p2pftl.data.cohort import Window
from p2pftl.data.image_file import make_blank_image_error
from p2pftl.data.volumes.geometry import Array
from p2pftl.data.volumes.grid import allocate_array

PER_IMAGE: Final = "per_image"
GREY_WINDOW = (127.5, 255.0)
# Share of the values beyond black, and beyond white. The usual 0.005 is more than a lesion in PET.
OUTLIER_SHARE = 0.001

WindowSetting = Window | Literal["per_image"]


def resolve_window(setting: WindowSetting) -> Window:
    """Return the (centre, width) that applies to the images once they are read."""
    return GREY_WINDOW if isinstance(setting, str) else (setting[0], setting[1])


def normalise_intensities(voxels: Array, where: str) -> Array:
    """Map the values [slices, rows, columns] of an image linearly to grey levels.

    Returns:
        int16, with 0 for black and 255 for white; memory-mapped if large. Outliers lie beyond these
        limits, as CT numbers lie beyond a window. NaN and infinite values are black.

    Raises:
        DataError: E332, a NotASliceError, if all finite values are equal
    """
    black, white = _find_limits(voxels, where)
    levels = allocate_array(voxels.shape, np.int16)
    for k, image in enumerate(voxels):
        values = np.where(np.isfinite(image), image.astype(np.float64), black)
        levels[k] = np.rint((values - black) / (white - black) * 255).clip(-(2**15), 2**15 - 1)
    return levels


def _find_limits(voxels: Array, where: str) -> tuple[float, float]:
    """Return the values that become black and white, which differ."""
    values = voxels[np.isfinite(voxels)]
    values.sort()
    if not values.size or values[0] == values[-1]:
        raise make_blank_image_error(where)
    # In an image that is saturated almost everywhere, black is the highest of the other values.
    last_unsaturated = values.searchsorted(values[-1]) - 1
    black = values[min(int(OUTLIER_SHARE * values.size), last_unsaturated)]
    above = values[values.searchsorted(black, "right") :]
    return float(black), float(above[-1 - int(OUTLIER_SHARE * above.size)])
