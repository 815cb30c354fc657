"""Scans of one ball from many directions; where it lies is known without the code under test."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
from scipy.spatial.transform import Rotation

from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.data.volumes.volume_reader import VolumeFiles
from tests.support.data.hospital import make_slice, save

CENTRE, RADIUS = np.array([9.0, -7.0, 5.0]), 14.0  # mm to the left, back and head
BALL_ML = 4 / 3 * np.pi * RADIUS**3 / 1000
BALL_HU, FAT_HU = 200, -100
ROWS, COLUMNS, PIXEL_MM = 40, 32, (2.0, 2.5)
AXIAL = (1, 0, 0, 0, 1, 0)
TILTED = (1, 0, 0, 0, 0.9483237, -0.3173047)  # by 18.5 degrees
EVEN = tuple(range(-30, 33, 3))
THIN_THEN_THICK = (*range(-30, 4, 2), *range(7, 33, 5))
OBLIQUE = Rotation.from_euler("xyz", (12, -20, 25), degrees=True).as_matrix()
SERIES = {
    "supine": {},
    "prone": {"orientation": (-1, 0, 0, 0, -1, 0)},
    "on the side, feet first": {"orientation": (0, 1, 0, 1, 0, 0)},
    "coronal": {"orientation": (1, 0, 0, 0, 0, -1), "direction": (0, 1, 0)},
    "oblique": {"orientation": OBLIQUE.T[:2].ravel().round(6), "direction": OBLIQUE[:, 2]},
    "tilted": {"orientation": TILTED},
    "uneven": {"positions": THIN_THEN_THICK},
    "tilted and uneven": {"orientation": TILTED, "positions": THIN_THEN_THICK},
}


def draw_ball(points: np.ndarray) -> np.ndarray:
    """Return the HU at points [..., 3] in mm."""
    inside = np.linalg.norm(points - CENTRE, axis=-1) < RADIUS
    return np.where(inside, BALL_HU, FAT_HU).astype(np.int16)


def scan_series(
    folder: Path,
    orientation: Sequence[float] = AXIAL,
    positions: Sequence[float] = EVEN,
    direction: Sequence[float] = (0, 0, 1),
) -> Path:
    """Write a DICOM series whose slices lie at `positions` along `direction` (PS3.3 C.7.6.2)."""
    steps = np.reshape(orientation, (2, 3))[::-1] * np.reshape(PIXEL_MM, (2, 1))
    pixels = np.moveaxis(np.indices((ROWS, COLUMNS)), 0, -1) @ steps
    for number, position in enumerate(positions, 1):
        corner = (np.multiply(direction, position) - pixels[ROWS // 2, COLUMNS // 2]).round(4)
        hu = draw_ball(corner + pixels)
        hu[0, 0] = -1000  # or a slice beside the ball would be blank
        tags = {
            "ImagePositionPatient": corner.tolist(),
            "ImageOrientationPatient": list(map(float, orientation)),
            "PixelSpacing": list(PIXEL_MM),
            "SliceThickness": 2,
            "FrameOfReferenceUID": "1.2.3",
        }
        save(make_slice(hu, 1, 1, number, **tags), folder / f"{number}.dcm")
    return folder


def scan_nifti(axes: Any = None, unit: str = "mm") -> Any:
    """Return a NIfTI image whose axes go along the columns of `axes` (left, back, head)."""
    shape, affine = (COLUMNS, ROWS, 21), np.eye(4)
    affine[:3, :3] = (np.eye(3) if axes is None else np.array(axes)) * (2.5, 2, 3)
    affine[:3, 3] = -affine[:3, :3] @ shape / 2
    hu = draw_ball(nibabel.affines.apply_affine(affine, np.moveaxis(np.indices(shape), 0, -1)))
    per_mm = {"meter": 1e-3, "micron": 1e3}.get(unit, 1)
    image = nibabel.Nifti1Image(hu, np.diag([-per_mm, -per_mm, per_mm, 1]) @ affine)
    image.header.set_xyzt_units(unit)
    return image


def find_volume(path: Path, image: Any = None) -> VolumeFiles:
    """Return the one volume at `path`, after saving a NIfTI image there."""
    if image is not None:
        nibabel.save(image, path)
    finder = VolumeFinder()
    volumes = finder.find_volumes(finder.identify_files(path, "here"), path, "here")
    finder.notes.raise_collected_errors()
    (volume,) = volumes
    return volume
