"""Tube current modulation by the size of the patient, slice by slice.

The current is constant during a rotation: angular modulation is not modelled.
"""

import math

import numpy as np
import numpy.typing as npt

from p2pftl.data.acquisition_settings import AcquisitionSettings

# assumed range of the generator, relative to the protocol: 40 to 1000 mA around 200 mA
MIN_FACTOR = 0.2
MAX_FACTOR = 5.0


def measure_water_diameter(hu: npt.NDArray[np.number], pixel_mm: float) -> npt.NDArray[np.float64]:
    """Return the water-equivalent diameter in mm of each [B, n, n] HU slice (AAPM 220)."""
    area = (np.maximum(hu, -1000) / 1000 + 1).sum((1, 2), dtype=np.float64) * pixel_mm**2
    diameter: npt.NDArray[np.float64] = 2 * np.sqrt(area / math.pi)
    return diameter


def compute_tube_current_factor(
    scanner: AcquisitionSettings, diameter_mm: float, mu: float
) -> float:
    """Return the tube current multiplier for a patient's size, or 1 without modulation.

    The current follows the attenuation relative to that of the reference patient, to the power of
    `scanner.modulation` (Gies et al., Med Phys 1999; 26: 2235).

    Args:
        diameter_mm: water equivalent diameter of the patient in mm
        mu: attenuation of water in 1/mm
    """
    factor = math.exp(scanner.modulation * mu * (diameter_mm - scanner.reference_mm))
    return min(max(factor, MIN_FACTOR), MAX_FACTOR)
