"""Find the pixels of a CT image that hold no measurement, whether or not its header marks them."""

import numpy as np
import numpy.typing as npt
from scipy import ndimage

UNMEASURED_HU = -2000.0  # vendors pad with -2000, -2048 or -3024; noise is never this low
_PATCH = 5  # pixels per side; noise reaches any value, but not in whole patches


def find_padding(hu: npt.NDArray[np.floating]) -> npt.NDArray[np.bool_]:
    """Return a mask of the padding pixels of an image [n, m] in HU.

    A pixel is padding if it is NaN (see `read_hu_with_nan_padding`), is at most UNMEASURED_HU, or
    lies in a constant area that touches the border. Such areas are the outside of a reconstruction
    circle of any size and position, and air that is clipped to the lowest value. The mask is
    dilated by two pixels, because its edge is ragged.
    """
    padding = ~(hu > UNMEASURED_HU)
    corners = hu[[0, 0, -1, -1], [0, -1, 0, -1]]
    for value in {*corners[corners > UNMEASURED_HU], hu[~padding].min(initial=np.inf)}:
        padding |= _find_outer_patches(hu == value)
    return np.asarray(ndimage.binary_dilation(padding, iterations=2))


def _find_outer_patches(mask: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Return the solid regions of a mask that touch the image border."""
    labels, _ = ndimage.label(ndimage.grey_opening(mask, _PATCH, mode="nearest"))
    border = np.concatenate([labels[0], labels[-1], labels[:, 0], labels[:, -1]])
    patches = np.isin(labels, border[border > 0])
    rim = np.ones_like(mask)
    rim[_PATCH:-_PATCH, _PATCH:-_PATCH] = False
    return np.asarray(ndimage.binary_propagation(patches, mask=patches | (mask & rim)))
