"""Reader for volumes and masks in NIfTI files, with nibabel."""

from __future__ import annotations

import gzip
import os
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl import codes
from p2pftl.data.dicom.slice_file import silence_pydicom
from p2pftl.data.files import check_regular_file
from p2pftl.data.volumes.grid import Affine, Array
from p2pftl.errors import DataError
from p2pftl.optional import require_extra

SIDE_CAP = 4096  # voxels
RAS_TO_LPS = np.diag([-1.0, -1.0, 1.0, 1.0])  # NIfTI counts to the right and front
_SUFFIX = re.compile(r"\.nii(\.gz)?$", re.IGNORECASE)


def require_volume_readers() -> None:
    """Check that the extra `volumes` is installed.

    Raises:
        DataError: E344
    """
    require_extra("volumes", "reading volumes", code=codes.VOLUMES_EXTRA_MISSING, kind=DataError)


def is_nifti(path: Path) -> bool:
    """Return whether a file has the header of a single NIfTI file, compressed or not."""
    if not os.path.isfile(path):  # opening a pipe would block
        return False
    with suppress(OSError, EOFError, zlib.error):
        with path.open("rb") as file:
            start = file.read(352)
        if start[:2] == b"\x1f\x8b":
            with gzip.open(path) as file:
                start = file.read(352)
        return start[344:347] == b"n+1" or start[4:7] == b"n+2"
    return False


def get_stem(path: Path) -> str:
    """Return the name of a NIfTI file without .nii or .nii.gz."""
    return _SUFFIX.sub("", path.name)


def read_nifti(path: Path, where: str) -> tuple[Array, Affine]:
    """Read the voxels of a NIfTI file and their affine in DICOM's coordinates.

    Voxels without a scale keep their type, and are memory-mapped if the file is not compressed.

    Raises:
        DataError: E301, E307, E308; E330 for a damaged file, or one that is no volume
    """
    require_volume_readers()  # an actor may run on another machine
    import nibabel

    check_regular_file(path, where)
    with silence_pydicom(), suppress(Exception):  # its messages contain the path
        image: Any = nibabel.load(path)
        affine = RAS_TO_LPS @ np.asarray(image.affine, np.float64)
        shape = image.shape[:3]
        is_volume = len(shape) == 3 and set(image.shape[3:]) <= {1} and max(shape) <= SIDE_CAP
        if is_volume and np.isfinite(affine).all() and np.linalg.det(affine[:3, :3]):
            voxels = np.asanyarray(image.dataobj).reshape(shape)
            if voxels.dtype.kind in "iuf":
                return voxels.astype(voxels.dtype.newbyteorder("="), copy=False), affine
    raise DataError(
        codes.UNREADABLE_IMAGE,
        "is no NIfTI file of one volume, or is damaged",
        where=where,
        fix="export it again",
    )


def read_nifti_volume(path: Path, where: str) -> tuple[Array, Affine]:
    """Read a volume as int16 HU; see `read_nifti`."""
    voxels, affine = read_nifti(path, where)
    if voxels.dtype != np.int16:
        voxels = np.clip(np.rint(np.nan_to_num(voxels)), -32768, 32767).astype(np.int16)
    return voxels, affine


def read_nifti_mask(path: Path, where: str) -> tuple[Array, Affine]:
    """Read a mask as uint8; see `read_nifti`.

    Raises:
        DataError: also E330 if the voxels are not whole numbers from 0 to 255
    """
    voxels, affine = read_nifti(path, where)
    numbers = voxels.astype(np.uint8) if voxels.dtype != np.uint8 else voxels
    if not np.array_equal(numbers, voxels):
        raise DataError(
            codes.UNREADABLE_IMAGE,
            "is no mask: its voxels are not whole numbers from 0 to 255",
            where=where,
        )
    return numbers, affine
