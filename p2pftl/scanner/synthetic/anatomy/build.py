"""Body measurements of a synthetic patient, to which all organs are scaled."""

import math
from dataclasses import dataclass, replace
from typing import Literal

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.contrast import REFERENCE_KV, compute_bone_hu, compute_iodine_hu

NATIVE_BLOOD_HU = 44.0


@dataclass(frozen=True)
class BodyMeasurements:
    """Body measurements of one synthetic patient.

    Attributes:
        scale: body size relative to the average
        aspect: depth of the chest relative to its width
        heart: size of the heart relative to the average
        inspiration_hu: shift of the lung density in HU
        blood_hu: 38..50 HU without contrast agent, 150..280 HU with it at 120 kV
        lung_mm: height of the lungs from apex to base in mm
        rib_phase: offset of ribs and vertebrae along the body, in vertebrae, 0..1
        emphysema: severity of emphysema, 0..1
        dependent_hu: additional density of the dependent (lowest) lung in HU
        iodine: contrast of iodine relative to that at 120 kV
        bone: contrast of bone relative to that at 120 kV
    """

    sex: Literal["F", "M"]
    age: int
    scale: float
    aspect: float
    fat_mm: float
    muscle_mm: float
    heart: float
    inspiration_hu: float
    blood_hu: float
    lung_mm: float
    rib_phase: float
    emphysema: float
    dependent_hu: float
    iodine: float = 1.0
    bone: float = 1.0

    @property
    def contrast_enhancement(self) -> float:
        """Contrast enhancement of organs relative to 120 kV, or 0 without contrast agent."""
        return self.iodine if self.blood_hu > 100 else 0.0

    @property
    def chest_width(self) -> float:
        """Half of the largest width of the chest cavity in mm."""
        return 130 * self.scale

    @property
    def chest_depth(self) -> float:
        """Half of the depth of the chest cavity in mm."""
        return 92 * self.scale * self.aspect

    @property
    def body_width(self) -> float:
        """Half of the width of the body in mm."""
        return self.chest_width + self.muscle_mm + 10 + 0.9 * self.fat_mm

    @property
    def body_depth(self) -> float:
        """Half of the depth of the body in mm."""
        return self.chest_depth + 0.6 * self.muscle_mm + 17 + 0.8 * self.fat_mm

    @property
    def spine_y(self) -> float:
        """Distance of the vertebral bodies behind the centre of the chest in mm."""
        return 58 * self.scale * self.aspect

    @property
    def fov_mm(self) -> float:
        """Field of view in mm: the body and a margin, in steps of 10 mm."""
        return math.ceil(2 * max(self.body_width, self.body_depth + 20) / 10 + 1) * 10.0


def sample_body_measurements(seed: int, kvp: float = REFERENCE_KV) -> BodyMeasurements:
    """Sample a patient's body measurements, with CT numbers for tube voltage `kvp` in kV."""
    generator = make_generator(seed, "build")
    sex: Literal["F", "M"] = "F" if generator.random() < 0.5 else "M"
    age = int(min(max(generator.normal(58, 15), 18), 92))
    size = (0.95 if sex == "F" else 1.03) * generator.normal(1, 0.035)
    contrast = generator.random() < 0.2
    smoker = generator.random() < 0.2 and age > 40
    build = BodyMeasurements(
        sex=sex,
        age=age,
        scale=float(min(max(size, 0.85), 1.15)),
        fat_mm=float(min(max(generator.gamma(3.2, 5.0), 6), 38)),
        muscle_mm=float(min(max(generator.normal(15, 3), 9), 24)),
        aspect=float(min(max(generator.normal(1, 0.05), 0.88), 1.12)),
        heart=float(min(max(generator.normal(1, 0.07), 0.85), 1.2)),
        inspiration_hu=float(generator.normal(0, 18)),
        blood_hu=float(generator.uniform(150, 280) if contrast else generator.uniform(38, 50)),
        lung_mm=float(generator.uniform(230, 280)),
        rib_phase=float(generator.random()),
        emphysema=float(generator.uniform(0.2, 1.0)) if smoker else 0.0,
        dependent_hu=float(generator.uniform(20, 90)),
        iodine=compute_iodine_hu(kvp) / compute_iodine_hu(REFERENCE_KV),
        bone=compute_bone_hu(kvp) / compute_bone_hu(REFERENCE_KV),
    )
    # The tube voltage scales only the part of the blood's HU that is due to iodine.
    added = (build.iodine - 1) * (build.blood_hu - NATIVE_BLOOD_HU) if contrast else 0.0
    return replace(build, blood_hu=build.blood_hu + added)
