"""The emphysema index: the percentage of the lung below -950 HU (Gevenois et al. 1995)."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import numpy.typing as npt
from scipy import ndimage

EMPHYSEMA_HU = -950.0
LUNG_HU = -400.0  # what is darker and lies inside the body is lung
SMOOTHING_MM = 1.5  # so that the noise of a sharp kernel hardly changes the mask


def segment_lungs(hu: npt.NDArray[Any], pixel_mm: float) -> npt.NDArray[np.bool_]:
    """Return the air inside the body in an axial slice [n, m] in HU: lungs and large airways."""
    air = ndimage.gaussian_filter(hu.astype(np.float64), SMOOTHING_MM / pixel_mm) < LUNG_HU
    parts, count = ndimage.label(~air)
    if not count:
        return np.zeros(hu.shape, bool)
    body = parts == 1 + np.bincount(parts.ravel())[1:].argmax()
    lungs: npt.NDArray[np.bool_] = air & ndimage.binary_fill_holes(body)
    return lungs


def compute_emphysema_index(hu: npt.NDArray[Any], pixel_mm: float) -> float:
    """Return the percentage of the lung below -950 HU in slices [k, n, m], HU; NaN without lung."""
    lung = np.concatenate([image[segment_lungs(image, pixel_mm)] for image in hu])
    return 100 * float(np.mean(lung < EMPHYSEMA_HU)) if lung.size else math.nan
