"""Parse and validate the DICOM header of one CT slice."""

import math
import re
from typing import NoReturn

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import PIXEL_DATA, UNDEFINED_LENGTH, BulkData, FileMeta
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.dicom.file_kinds import classify_elements, read_image_type, require_image
from p2pftl.data.dicom.kernels import (
    EFFECTIVE_EXPOSURE_VENDORS,
    ROTATION_TIME_VENDORS,
    Vendor,
    parse_kernel,
    parse_vendor,
)
from p2pftl.data.dicom.pixels import UNCOMPRESSED_SYNTAXES
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import SkipReason

SIDE_CAP = 4096  # pixels; the largest CT matrix on the market is 2048

# PS3.3 C.8.2.1.1.1: maps of multi-energy CT
_OTHER_QUANTITIES = frozenset(
    {"MAT_SPECIFIC", "MAT_FRACTIONAL", "MAT_VALUE_BASED", "EFF_ATOMIC_NUM", "ELECTRON_DENSITY"}
)
# Spellings of HU in RescaleType (PS3.3 C.11.1.1.2), in upper case without punctuation. An empty
# value means HU. GE's workstations write "Houndsfield".
_HU = re.compile(r"|HU|HOUND?S?FIELD(UNITS?)?(HU)?|CT(NUMBER|VALUE)S?")
_UNSPECIFIED = ("US", "UNSPECIFIED")
_NO_AGENT = ("", "NO", "NONE", "N/A")
_TRAILING_BYTES = SkipReason(
    codes.FRAME_COUNT_MISMATCH, "have bytes after their pixels, which are ignored"
)
_NO_META = SkipReason(
    codes.NOT_DICOM, "have no DICOM preamble; their encoding is guessed from the first bytes"
)


class HeaderParser:
    """A parser that validates the DICOM elements of one CT slice."""

    def __init__(self, elements: DicomElements, where: str) -> None:
        self._elements = elements
        self._where = where
        self._text = elements.get_text
        self._numbers = elements.get_numbers
        self._image_type = read_image_type(elements)
        self._unit = re.sub(r"[^A-Z0-9%]", "", elements.get_text("RescaleType").upper())

    def parse(
        self, meta: FileMeta, pixels: BulkData | None, frame: int, frames: int
    ) -> SliceHeader:
        """Validate the DICOM elements and return them as a `SliceHeader`.

        Args:
            pixels: location of the pixel data, or None if the file has none
            frame: number of the slice in its file, from 0
            frames: number of slices that the file describes

        Raises:
            DataError: E311..E326
        """
        require_image(classify_elements(self._elements), self._where)
        if pixels is None:
            problem = "the file has no PixelData (7FE0,0010)"
            self._refuse(codes.NO_PIXEL_DATA, problem, "remove the file or set broken: skip")
        rows, columns = self._parse_size(frames)
        stored, signed = self._parse_bits()
        slope, intercept = self._parse_rescale()
        vendor = parse_vendor(self._text("Manufacturer"))
        kernel_text = self._text("ConvolutionKernel").split("\\")[0]
        kernel, kernel_group = parse_kernel(vendor, kernel_text)
        orientation, corner, position = read_plane(self._elements)
        spacing = self._numbers("PixelSpacing", 2)
        thickness = self._numbers("SliceThickness", 1)
        number = self._numbers("InstanceNumber", 1)
        needed = rows * columns * 2
        length = self._check_pixel_length(pixels, meta.syntax, needed, frames)
        oddities = []
        if meta.guessed:
            oddities.append(_NO_META)
        if length > frames * needed:
            oddities.append(_TRAILING_BYTES)
        return SliceHeader(
            rows=rows,
            columns=columns,
            bits_stored=stored,
            signed=signed,
            slope=slope,
            intercept=intercept,
            padding=self._parse_padding(signed),
            transfer_syntax=meta.syntax,
            vendor=vendor,
            kernel=kernel,
            kernel_group=kernel_group,
            kernel_text=kernel_text,
            thickness=thickness[0] if thickness else None,
            kvp=self._read_positive("KVP"),
            effective_mas=self._read_effective_mas(vendor),
            spacing=(spacing[0], spacing[1]) if spacing and min(spacing) > 0 else None,
            orientation=orientation,
            position=position,
            corner=corner,
            instance_number=int(number[0]) if number else None,
            burned_in_unclear=self._check_burned_in_text(),
            phantom=self._text("QualityControlImage") == "YES",
            pixel_offset=pixels.offset,
            pixel_length=length,
            patient=self._text("PatientID"),
            study=self._text("StudyInstanceUID"),
            series=self._text("SeriesInstanceUID"),
            instance=self._text("SOPInstanceUID"),
            accession=self._text("AccessionNumber"),
            issuer=self._text("IssuerOfPatientID"),
            institution=self._text("InstitutionName"),
            birth_date=self._text("PatientBirthDate"),
            description=self._text("SeriesDescription"),
            body_part=self._text("BodyPartExamined"),
            contrast=self._names_contrast_agent(),
            derived="DERIVED" in self._image_type,
            unit_unspecified=self._unit in _UNSPECIFIED,
            frame=frame,
            frames=frames,
            oddities=tuple(oddities),
        )

    def _read_positive(self, keyword: str) -> float | None:
        numbers = self._numbers(keyword, 1)
        return numbers[0] if numbers and numbers[0] > 0 else None

    def _read_effective_mas(self, vendor: Vendor) -> float | None:
        if vendor in EFFECTIVE_EXPOSURE_VENDORS:
            return self._read_positive("Exposure")
        current = self._read_positive("XRayTubeCurrent")
        milliseconds = self._read_positive("ExposureTime")
        if not (current and milliseconds and vendor in ROTATION_TIME_VENDORS):
            return None
        pitch = float(self._elements.unpack_binary("SpiralPitchFactor", "d") or 1)
        return current * milliseconds / 1000 / pitch if 0.01 <= pitch <= 10 else None

    def _names_contrast_agent(self) -> bool:
        agent = self._text("ContrastBolusAgent").upper()
        return self._text("ContrastBolusAgentAdministered") == "YES" or agent not in _NO_AGENT

    def _parse_size(self, frames: int) -> tuple[int, int]:
        """Return (rows, columns) after validating the size, frame count and colour format."""
        rows = self._integer("Rows")
        columns = self._integer("Columns")
        if rows is None or columns is None:
            problem = f"Rows or Columns (0028,0010/0011) is missing; allowed: 16..{SIDE_CAP}"
            self._refuse(codes.INVALID_IMAGE_SIZE, problem)
        if not (16 <= rows <= SIDE_CAP and 16 <= columns <= SIDE_CAP):
            self._refuse(
                codes.INVALID_IMAGE_SIZE,
                f"Rows x Columns (0028,0010/0011) is {rows} x {columns}; allowed: 16..{SIDE_CAP}"
                " each",
            )
        declared = self._numbers("NumberOfFrames", 1) if self._text("NumberOfFrames") else (1,)
        if declared != (frames,):
            self._refuse(
                codes.FRAME_COUNT_MISMATCH,
                "NumberOfFrames (0028,0008) is not the number of slices that the header describes",
                "export the series again, as enhanced CT or with one file per slice",
            )
        is_grey = self._text("PhotometricInterpretation") in ("MONOCHROME1", "MONOCHROME2")
        if not is_grey or self._integer("SamplesPerPixel") not in (None, 1):
            self._refuse(
                codes.NOT_MONOCHROME,
                "the image is not greyscale (0028,0002/0004); allowed: MONOCHROME1, MONOCHROME2",
            )
        return rows, columns

    def _parse_bits(self) -> tuple[int, bool]:
        """Return (bits stored, whether values are signed)."""
        stored = self._integer("BitsStored") or 0
        signed = self._integer("PixelRepresentation")
        fits = self._integer("BitsAllocated") == 16 and 8 <= stored <= 16
        if not fits or self._integer("HighBit") not in (None, stored - 1) or signed not in (0, 1):
            self._refuse(
                codes.UNSUPPORTED_BIT_LAYOUT,
                "the bit layout (0028,0100..0103) is not valid for CT; allowed: 16 allocated, 8..16"
                " stored, lowest bits first",
            )
        return stored, signed == 1

    def _parse_rescale(self) -> tuple[float, float]:
        """Return the (slope, intercept) that converts stored values to HU."""
        if not self._text("RescaleSlope") or not self._text("RescaleIntercept"):
            self._refuse(
                codes.NOT_HOUNSFIELD,
                "RescaleSlope or RescaleIntercept (0028,1053/1052) is missing, so HU are unknown",
            )
        is_other_unit = not _HU.fullmatch(self._unit) and self._unit not in _UNSPECIFIED
        if is_other_unit or self._image_type & _OTHER_QUANTITIES:
            problem = "RescaleType (0028,1054) is not HU, or the image is a map of multi-energy CT"
            fix = "use the original CT series, or set broken: skip"
            self._refuse(codes.NOT_HOUNSFIELD, problem, fix)
        slope = self._numbers("RescaleSlope", 1, -1e3, 1e3)
        intercept = self._numbers("RescaleIntercept", 1, -1e5, 1e5)
        if not slope or not intercept or abs(slope[0]) < 1e-6:
            self._refuse(
                codes.INVALID_RESCALE,
                "RescaleSlope or RescaleIntercept (0028,1053/1052) is not a usable number; usual: 1"
                " and -1024",
            )
        return slope[0], intercept[0]

    def _check_burned_in_text(self) -> bool:
        """Reject an image with burnt-in text, and return whether such text is still possible.

        It is possible in a derived image whose header does not rule it out.
        """
        burned_in = self._text("BurnedInAnnotation")
        if burned_in == "YES":
            problem = "BurnedInAnnotation (0028,0301) is YES: burnt-in text can identify a patient"
            self._refuse(codes.BURNED_IN_TEXT, problem, "remove the file or set broken: skip")
        return burned_in != "NO" and bool(self._image_type & {"DERIVED", "SECONDARY"})

    def _parse_padding(self, signed: bool) -> tuple[int, int] | None:
        """Return the (lowest, highest) stored value that marks padding, or None."""
        value = self._integer("PixelPaddingValue", signed)
        if value is None:
            return None
        limit = self._integer("PixelPaddingRangeLimit", signed)
        # The range limit can be above or below the padding value.
        return (value, value) if limit is None else (min(value, limit), max(value, limit))

    def _check_pixel_length(
        self, pixels: BulkData, syntax: str, per_slice: int, frames: int
    ) -> int:
        """Validate and return the length of PixelData in bytes, or -1 if it is compressed.

        `per_slice` is the size of one uncompressed slice in bytes.
        """
        if pixels.tag != PIXEL_DATA:
            problem = "pixels are floating point (7FE0,0008/0009); allowed: 16-bit integers"
            self._refuse(codes.UNSUPPORTED_BIT_LAYOUT, problem)
        encapsulated = pixels.length == UNDEFINED_LENGTH
        if encapsulated != (syntax not in UNCOMPRESSED_SYNTAXES):
            problem = "PixelData does not match the transfer syntax"
            self._refuse(codes.MALFORMED_HEADER, problem, "export the file again")
        needed = per_slice * frames
        if encapsulated:
            if pixels.remaining > 2 * needed + 2**16:
                problem = (
                    f"compressed pixels are too long: {pixels.remaining} bytes for an image of"
                    f" {needed} bytes"
                )
                self._refuse(codes.FRAME_COUNT_MISMATCH, problem)
            return -1
        if pixels.length >= needed + per_slice:  # a smaller excess is padding (PS3.5 8.1.1)
            self._refuse(
                codes.FRAME_COUNT_MISMATCH,
                f"PixelData has more slices than the header: {pixels.length} bytes instead of"
                f" {needed}",
                "export the series again, as enhanced CT or with one file per slice",
            )
        available = min(pixels.length, pixels.remaining)
        if available < needed:
            code = codes.LAST_BYTE_MISSING if available == needed - 1 else codes.DAMAGED_PIXEL_DATA
            self._refuse(
                code,
                f"PixelData is truncated: {available} of {needed} bytes",
                "copy or export the file again",
            )
        return available

    def _integer(self, keyword: str, signed: bool = False) -> int | None:
        value: int | None = self._elements.unpack_binary(keyword, "h" if signed else "H")
        return value

    def _refuse(
        self, code: str, problem: str, fix: str = "set broken: skip to leave such files out"
    ) -> NoReturn:
        raise DataError(code, problem, where=self._where, fix=fix)


def read_plane(
    elements: DicomElements,
) -> tuple[tuple[float, ...] | None, tuple[float, ...] | None, float | None]:
    """Return a slice's `orientation`, `corner` and `position`, as defined in `SliceHeader`."""
    orientation = elements.get_numbers("ImageOrientationPatient", 6)
    corner = elements.get_numbers("ImagePositionPatient", 3, -1e5, 1e5)
    if orientation and not _is_orthonormal(orientation):
        orientation = None
    if orientation is None or corner is None:
        return orientation, corner, None
    a, b, c, d, e, f = orientation
    normal = (b * f - c * e, c * d - a * f, a * e - b * d)
    return orientation, corner, sum(n * p for n, p in zip(normal, corner, strict=True))


def _is_orthonormal(cosines: tuple[float, ...]) -> bool:
    row = cosines[:3]
    column = cosines[3:]
    unit = all(abs(math.hypot(*axis) - 1) < 1e-2 for axis in (row, column))
    return unit and abs(sum(a * b for a, b in zip(row, column, strict=True))) < 1e-2
