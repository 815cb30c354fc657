"""Check the calibration in patient slices, if no phantom is scanned: air, fat and descending aorta.

The result is a warning at most, because patients vary more than a phantom: subcutaneous fat has
-100 +- 10 HU, unenhanced blood 45 +- 10 HU. The aorta is not usable with contrast medium.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt
from scipy import ndimage

from p2pftl.data.dicom.padding import find_padding

BODY_HU = -400.0
FAT_HU = (-160.0, -50.0)
AORTA_MM, AORTA_HU = (14.0, 36.0), (0.0, 100.0)
MIN_TISSUE_PIXELS = 200
# usual value and largest allowed deviation of the median over slices, HU: air outside the patient,
# subcutaneous fat, and blood in the descending aorta without contrast medium
USUAL_HU = {"air": (-1000.0, 10.0), "fat": (-100.0, 15.0), "aorta": (45.0, 25.0)}


@dataclass(frozen=True)
class SurrogateReading:
    """Values measured in one slice, HU; None for a tissue that was not found."""

    air: float | None
    fat: float | None
    aorta: float | None


def measure_surrogates(hu: npt.ArrayLike, pixel_mm: float) -> SurrogateReading:
    """Measure one axial slice of the trunk of a supine patient.

    Args:
        hu: image [n, n], HU; padding (see `find_padding`) counts as neither air nor tissue
    """
    image = np.array(hu, dtype=np.float64)
    padding = find_padding(image)
    image[padding] = -1000  # outside the range of every tissue
    body = _segment_body(image)
    if body is None:
        return SurrogateReading(None, None, None)
    return SurrogateReading(
        _measure_outside_air(np.where(padding, np.nan, image), body, pixel_mm),
        _measure_fat(image, body, pixel_mm),
        _measure_aorta(image, body, pixel_mm),
    )


def judge_surrogates(
    readings: Sequence[SurrogateReading],
) -> tuple[Literal["pass", "warn"], tuple[str, ...]]:
    """Return "warn" and the reasons if a median over the slices is out of limits, else "pass"."""
    reasons = []
    for name, (usual, tolerance) in USUAL_HU.items():
        median = compute_surrogate_median(readings, name)
        if median is not None and not abs(median - usual) <= tolerance:
            reasons.append(f"{name} of patients {median:.0f} HU, usual {usual:g} +- {tolerance:g}")
    return ("warn" if reasons else "pass"), tuple(reasons)


def compute_surrogate_median(readings: Sequence[SurrogateReading], name: str) -> float | None:
    """Return the median of air, fat or aorta over the slices, None if it was never found."""
    values = [value for reading in readings if (value := getattr(reading, name)) is not None]
    return float(np.median(values)) if values else None


def _segment_body(image: npt.NDArray[np.float64]) -> npt.NDArray[np.bool_] | None:
    """Return the largest dense object with filled holes, None if it is under 10 % of the image."""
    labels, count = ndimage.label(ndimage.binary_opening(image > BODY_HU, iterations=2))
    if not count:
        return None
    sizes = np.bincount(labels.ravel())[1:]
    filled: npt.NDArray[np.bool_] = ndimage.binary_fill_holes(labels == sizes.argmax() + 1)
    return filled if filled.mean() > 0.1 else None


def _measure_outside_air(
    image: npt.NDArray[np.float64], body: npt.NDArray[np.bool_], pixel_mm: float
) -> float | None:
    """Return the median of the air at least 10 mm outside the body."""
    outside = image[~ndimage.binary_dilation(body, iterations=max(1, round(10 / pixel_mm)))]
    air = outside[(outside < -900) & (outside > -1100)]
    return float(np.median(air)) if len(air) >= MIN_TISSUE_PIXELS else None


def _measure_fat(
    image: npt.NDArray[np.float64], body: npt.NDArray[np.bool_], pixel_mm: float
) -> float | None:
    """Return the fat peak in the outer 3 mm to 25 mm of the body.

    It is the centroid of the histogram where that is above half of its maximum.
    """
    depth = ndimage.distance_transform_edt(body) * pixel_mm
    smooth = ndimage.uniform_filter(image, 3)
    rim = smooth[(depth > 3) & (depth < 25)]
    rim = rim[(rim > FAT_HU[0]) & (rim < FAT_HU[1])]
    if len(rim) < MIN_TISSUE_PIXELS:
        return None
    count, edges = np.histogram(rim, bins=22, range=FAT_HU)
    if count.argmax() in (0, len(count) - 1):
        return None  # the tail of another tissue
    high = count >= count.max() / 2
    middle = (edges[:-1] + edges[1:]) / 2
    return float((middle[high] * count[high]).sum() / count[high].sum())


def _measure_aorta(
    image: npt.NDArray[np.float64], body: npt.NDArray[np.bool_], pixel_mm: float
) -> float | None:
    """Return the median of the roundest disc with the HU of blood near the spine, None without one.

    The aorta lies left of the spine, so in the right half of the image, behind the middle.
    """
    rows, columns = np.nonzero(body)
    top, bottom, left, right = rows.min(), rows.max(), columns.min(), columns.max()
    smooth = ndimage.median_filter(image, 5)
    soft = (smooth > AORTA_HU[0]) & (smooth < AORTA_HU[1]) & body
    height, width = bottom - top, right - left
    window = np.zeros_like(body)
    window[
        top + height // 2 : top + int(0.85 * height),
        left + width // 2 - width // 20 : left + int(0.72 * width),
    ] = True
    reach = ndimage.distance_transform_edt(soft & window) * pixel_mm
    opened = ndimage.binary_opening(soft & window, iterations=max(1, round(4 / pixel_mm)))
    labels, count = ndimage.label(opened)
    best: tuple[float, float] | None = None
    for number in range(1, count + 1):
        part = labels == number
        mm = 2 * float(reach[part].max())
        area = float(part.sum()) * pixel_mm**2
        fill = _compute_roundness(area, mm)
        inner = image[part & (reach > 3)]
        is_aorta = AORTA_MM[0] <= mm <= AORTA_MM[1] and fill < 1.6 and len(inner) >= 30
        if is_aorta and (best is None or fill < best[0]):
            best = (fill, float(np.median(inner)))
    return best[1] if best else None


def _compute_roundness(area: float, diameter: float) -> float:
    """Return the area relative to that of the largest disc inside: 1 for a disc."""
    return area / (np.pi / 4 * diameter**2) if diameter > 0 else np.inf
