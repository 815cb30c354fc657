"""Read the pixels of a DICOM file for measuring, without resampling them."""

import math
from collections.abc import Callable, Sequence
from typing import BinaryIO

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.pixels import read_hu_with_nan_padding
from p2pftl.data.dicom.slice_file import parse_headers
from p2pftl.hospital.readers.headers import AcquisitionParameters

MIN_IMAGE_SIDE = 64


def measure_frames[Result](
    file: BinaryIO,
    where: str,
    frames: Sequence[AcquisitionParameters],
    measure: Callable[[npt.NDArray[np.float32], float, AcquisitionParameters], Result],
) -> list[Result]:
    """Apply `measure` to each frame of a file, skipping frames that cannot be measured.

    Args:
        measure: called with an image [n, m] in HU (NaN for marked padding), its pixel size in mm
            and its header values

    Raises:
        DataError: E31x to E33x if no slice can be read and measured; E338 if the pixels are not
            square, of unknown size or too few
    """
    headers, data = parse_headers(file, where)
    results = []
    problems = []
    for header, frame in zip(headers, frames, strict=False):
        if (
            header.spacing is None
            or not math.isclose(*header.spacing, rel_tol=1e-3)
            or min(header.rows, header.columns) < MIN_IMAGE_SIDE
        ):
            problem = (
                f"the image needs square pixels of known size, at least {MIN_IMAGE_SIDE} per side"
            )
            raise DataError(codes.UNKNOWN_PHANTOM, problem, where=where)
        try:
            hu = read_hu_with_nan_padding(header, data, where)
            results.append(measure(hu, header.spacing[0], frame))
        except DataError as error:
            problems.append(error)
    if not results:
        raise problems[0]
    return results
