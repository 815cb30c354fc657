"""Reader for volumes and masks in NIfTI files, with nibabel."""

import gzip
import math
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.optional import require_packages
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.files import check_regular_file
from p2pftl.data.findings import SkipReason
from p2pftl.data.volumes.geometry import Affine, Array

SIDE_CAP = 4096  # voxels
RAS_TO_LPS = np.diag([-1.0, -1.0, 1.0, 1.0])  # NIfTI's axes point to the right and front
_UNITS = {1: ("metres", 1000.0), 3: ("micrometres", 0.001)}  # by xyzt_units; all else is mm
_FORM_TOLERANCE = 0.5  # voxels
_FINEST_MM = 0.35  # CT pixel sizes are rarely below this in mm, and rarely above it in cm
_TINY = SkipReason(codes.INVALID_VOLUME, "have tiny voxels and no unit of length: are they mm?")
_NO_ORIENTATION = SkipReason(
    codes.INVALID_VOLUME,
    "have no orientation (neither qform nor sform): left, front and head are a guess",
)
IDENTITY_AFFINE = SkipReason(
    codes.INVALID_VOLUME, "have the identity as affine: were voxel size and orientation lost?"
)
_TWO_ORIENTATIONS = SkipReason(
    codes.INVALID_VOLUME,
    "have a qform and an sform that disagree on position or orientation: the sform is used",
)
UNRELIABLE_ORIENTATIONS = frozenset({_NO_ORIENTATION, _TWO_ORIENTATIONS})


def require_volume_readers() -> None:
    """Check that the packages that read volumes are installed.

    Raises:
        DataError: E344
    """
    require_packages("volumes", "reading volumes", code=codes.VOLUMES_EXTRA_MISSING, kind=DataError)


def read_nifti(
    path: Path, where: str, channel: int | None = None
) -> tuple[Array, Affine, list[SkipReason]]:
    """Read one volume of a NIfTI file.

    Voxels without a scale keep their type, and are memory-mapped if the file is not compressed.

    Args:
        channel: index of the volume to read if the file has several, or None to refuse such a file

    Returns:
        The voxels [slices, rows, columns], which are the file's axes in reverse order; their affine
        to mm in DICOM's coordinates; and warnings about the header.

    Raises:
        DataError: E301, E307, E308; E330 if the file is damaged or does not hold a volume
    """
    require_volume_readers()  # an actor may run on another machine
    import nibabel

    check_regular_file(path, where)
    problem = "the file is not a NIfTI file with one volume, or is damaged"
    fix = "export the file again"
    with silence_pydicom(), suppress(Exception):  # nibabel's messages contain the path
        image: Any = nibabel.load(path)
        affine, reasons = _read_affine(image.header)
        shape = _get_shape(image.header)
        channels = math.prod(image.shape[3:])
        index = choose_channel(channels, channel)
        if not np.isfinite(affine).all() or np.linalg.cond(affine[:3, :3]) > 1e4:
            problem = "the NIfTI sform or qform is singular or not finite"
        elif index is None:
            problem = (
                f"the NIfTI file has {channels} channels or time points, and it is not clear which"
                " to read"
            )
            fix = "store one as a 3-D file, or list the files in a CSV table with a column channel"
        elif len(shape) == 3 and 0 < min(shape) <= max(shape) <= SIDE_CAP:
            voxels = _read_voxels(image, path).reshape(*shape, -1)[..., index].T
            if voxels.dtype.kind in "iuf":
                native = voxels.astype(voxels.dtype.newbyteorder("="), copy=False)
                return native, affine[:, [2, 1, 0, 3]], reasons
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)


def choose_channel(count: int, channel: int | None) -> int | None:
    """Return which of a file's `count` volumes to read, or None if that is not clear."""
    if count == 1:  # nnU-Net, for example, keeps each channel in a file of its own
        return 0
    return channel if channel in range(count) else None


def count_nifti_voxels(path: Path, where: str) -> int:
    """Count the voxels of a NIfTI file. See `formats.count_voxels`."""
    import nibabel

    check_regular_file(path, where)
    with silence_pydicom(), suppress(Exception):
        image: Any = nibabel.load(path)
        return math.prod(map(int, image.shape))
    return 0


def _get_shape(header: Any) -> tuple[int, ...]:
    """Return the sides in space. A 2-D file is a volume of one slice."""
    return (*header.get_data_shape(), 1)[:3]


def _read_voxels(image: Any, path: Path) -> Array:
    """Read the voxels of a NIfTI file, verifying the gzip checksum if it is compressed.

    nibabel alone stops reading before the checksum, and so would accept damaged data.
    """
    if path.suffix.lower() != ".gz":
        return np.asarray(image.dataobj)
    with gzip.open(path) as file:
        voxels: Array = np.asanyarray(type(image).from_stream(file).dataobj)
        while file.read(2**20):
            pass
    return voxels


def _read_affine(header: Any) -> tuple[Affine, list[SkipReason]]:
    """Return the affine from NIfTI indices to DICOM coordinates in mm, and any warnings."""
    affine = np.asarray(header.get_best_affine(), np.float64)
    reasons = []
    if not header["sform_code"] and not header["qform_code"]:
        reasons.append(_NO_ORIENTATION)
    elif header["sform_code"] and header["qform_code"] and not _forms_agree(header):
        reasons.append(_TWO_ORIENTATIONS)
    elif np.array_equal(affine, np.eye(4)):  # typical of scripts that save a bare array
        reasons.append(IDENTITY_AFFINE)
    # The lowest three bits of xyzt_units hold the unit of length.
    unit, mm = _UNITS.get(int(header["xyzt_units"]) % 8, ("", 1.0))
    if unit:
        reasons.append(SkipReason(codes.IMAGE_CONVERTED, f"converted to mm: their unit is {unit}"))
    elif not int(header["xyzt_units"]) % 8 and min(header.get_zooms()[:3]) < _FINEST_MM:
        reasons.append(_TINY)
    return RAS_TO_LPS @ np.diag([mm, mm, mm, 1]) @ affine, reasons


def _forms_agree(header: Any) -> bool:
    """Return whether qform and sform put the corners of a volume at the same places."""
    corners = np.array([*product(*((0, size) for size in _get_shape(header)), [1])]).T
    with suppress(ValueError):  # the qform is not a rotation, or the sform is singular
        moved = np.linalg.solve(header.get_sform(), header.get_qform() @ corners)
        return bool(np.abs(moved - corners).max() <= _FORM_TOLERANCE)
    return False
