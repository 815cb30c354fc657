"""CT numbers of iodine and bone at each tube voltage.

Computed with the spectra and cross sections of XCIST/gecatsim 1.6.6: tungsten 7 deg, 3 mm Al, then
200 mm of water, weighted by the energy that 3 mm of Lumex absorb. Iodine is the element, bone the
cortical bone of ICRU 44. Other tissues are taken to be like water, though real fat is some 20 HU
darker at 80 kV.
"""

import numpy as np

REFERENCE_KV = 120.0  # the anatomy gives its CT numbers for this voltage
CONTRAST_KV = (70, 80, 90, 100, 110, 120, 130, 140)
IODINE_HU = (52.06, 44.62, 39.19, 34.90, 31.38, 28.43, 26.08, 24.09)  # per mg/ml
BONE_HU = (2565.0, 2269.0, 2062.0, 1904.0, 1777.0, 1674.0, 1592.0, 1524.0)


def compute_iodine_hu(kvp: float) -> float:
    """Return the contrast enhancement in HU of 1 mg/ml of iodine at a tube voltage."""
    return float(np.interp(kvp, CONTRAST_KV, IODINE_HU))


def compute_bone_hu(kvp: float) -> float:
    """Return the CT number of solid cortical bone in HU."""
    return float(np.interp(kvp, CONTRAST_KV, BONE_HU))
