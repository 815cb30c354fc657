"""Cut the crops and slices out of a downloaded series."""

from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.slice_geometry import PADDING_HU
from studies.lidc.annotations import Nodule
from studies.lidc.series import Series

Array = npt.NDArray[Any]
STORED_SIDE = 512
SLICE_SIDE = 352
CROP_SIDE = 64
WINDOW_HU = -1000, 400
TAGS = {"kernel": "ConvolutionKernel", "kvp": "KVP", "tube_ma": "XRayTubeCurrent"}
_SAME_MM = 0.01


def apply_window(hu: Array) -> Array:
    """Convert HU to uint8."""
    return np.asarray(np.rint(np.interp(hu, WINDOW_HU, (0, 255))), np.uint8)


def extract_images(series: Series, folder: Path) -> dict[str, Array]:
    """Return all that is kept of a series, in the order of its `crops` and `slices`.

    Returns:
        `crops` [n, 64, 64] in int16 HU, `slices` [m, 352, 352] uint8, and the texts of `TAGS` as
        `crop_tags` [n, 3] and `slice_tags` [m, 3].

    Raises:
        DataError: if a file cannot be read, or the series does not fit its annotations
    """
    files = SliceFiles(folder, series.patient)
    return {
        "crops": np.array([_crop(files, nodule) for nodule in series.crops]),
        "slices": np.array([_shrink(files.read_hu(z)) for z in series.slices]),
        "crop_tags": np.array([files.read_tags(nodule.largest_z) for nodule in series.crops]),
        "slice_tags": np.array([files.read_tags(z) for z in series.slices]),
    }


class SliceFiles:
    """The files of a series by z. They are not stacked, so gaps and repeats do no harm."""

    def __init__(self, folder: Path, where: str) -> None:
        self._where = where
        self._files = []
        for path in folder.glob("*.dcm"):
            elements = read_elements(path, where, "InstanceNumber", "ImagePositionPatient")
            if corner := elements.get_numbers("ImagePositionPatient", 3):
                self._files.append(
                    (elements.get_numbers("InstanceNumber", 1) or (), corner[2], path)
                )

    def read_hu(self, z: float) -> Array:
        """Read a slice [512, 512] in the stored order, to which the outlines refer."""
        with open_slices(self.find_file(z), self._where) as (headers, data):
            hu, _ = read_hounsfield(headers[0], data, self._where)
        if hu.shape != (STORED_SIDE, STORED_SIDE):
            problem = f"a slice does not have {STORED_SIDE} x {STORED_SIDE} pixels"
            raise DataError(codes.INVALID_IMAGE_SIZE, problem, where=self._where)
        return headers[0].reorientation.restore_image(hu)

    def read_tags(self, z: float) -> list[str]:
        """Read the texts of `TAGS`, "" for one that is missing."""
        elements = read_elements(self.find_file(z), self._where, *TAGS.values())
        return [elements.get_text(keyword) for keyword in TAGS.values()]

    def find_file(self, z: float) -> Path:
        """Return the file at z; of several, that with the lowest InstanceNumber, as pylidc does."""
        found = [(number, path) for number, at, path in self._files if abs(at - z) < _SAME_MM]
        if not found:
            raise DataError(codes.DATA_NOT_FOUND, "an outlined slice is missing", where=self._where)
        return min(found)[1]


def _crop(files: SliceFiles, nodule: Nodule) -> Array:
    z = nodule.largest_z
    column, row = nodule.find_box(z).reshape(2, 2).mean(axis=0).astype(int)
    padded = np.pad(files.read_hu(z), CROP_SIDE // 2, constant_values=PADDING_HU)
    return np.asarray(np.rint(padded[row : row + CROP_SIDE, column : column + CROP_SIDE]), np.int16)


def _shrink(hu: Array) -> Array:
    image = Image.fromarray(apply_window(hu))
    return np.asarray(image.resize((SLICE_SIDE, SLICE_SIDE), Image.Resampling.BILINEAR))
