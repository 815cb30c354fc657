"""A small CT volume with its mask."""

from tests.support.data.ct_volume import (
    PIXEL_MM,
    SLICE_MM,
    make_volume,
)

SPACING = (SLICE_MM, PIXEL_MM, PIXEL_MM)
HU, MASK = make_volume()
