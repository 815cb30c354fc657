"""Render axial slices of a synthetic patient, without noise."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.data.contrast import REFERENCE_KV

if TYPE_CHECKING:
    from p2pftl.scanner.synthetic.anatomy.lesions import Pathology
    from p2pftl.scanner.synthetic.anatomy.shapes import Plane


@dataclass(frozen=True)
class RenderRequest:
    """Request for axial slices of one patient: `size` pixels per side, `thickness` mm, `kvp` kV."""

    seed: int
    pathology: Pathology
    size: int
    slices: int
    thickness: float
    kvp: float = REFERENCE_KV


@dataclass(frozen=True)
class RenderedSlices:
    """Slices of one patient without noise.

    Attributes:
        hu: [k, n, n] float32
        levels: position of each slice in mm below the apex of the lung
    """

    hu: Plane
    levels: tuple[float, ...]
    pixel_mm: float
    sex: str
    age: int


def render_patient(request: RenderRequest) -> RenderedSlices:
    """Render the requested noise-free slices of a synthetic patient."""
    # Imported here because it loads scipy, which the requesting process does not need.
    from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient

    patient = SyntheticPatient(request.seed, request.pathology, request.size, kvp=request.kvp)
    levels = patient.choose_slice_positions(request.slices)
    hu = np.stack([patient.render_slice(z, request.thickness)[0] for z in levels])
    return RenderedSlices(hu, tuple(levels), patient.pixel_mm, patient.build.sex, patient.build.age)
