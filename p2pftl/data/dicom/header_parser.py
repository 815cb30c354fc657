"""Parser and checks for the elements in the header of one CT slice.

The values are parsed here from raw bytes, because pydicom's own conversions put header text into
exceptions and warnings.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import NoReturn

from p2pftl import codes
from p2pftl.data.dicom.functional_groups import Elements
from p2pftl.data.dicom.kernels import parse_kernel, parse_vendor
from p2pftl.data.dicom.pixels import UNCOMPRESSED_SYNTAXES
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import Reason, make_not_a_slice_error
from p2pftl.errors import DataError

SIDE_CAP = 4096  # pixels; the largest CT matrix on the market is 2048

CT_STORAGE = "1.2.840.10008.5.1.4.1.1.2"
ENHANCED_CT_STORAGES = (f"{CT_STORAGE}.1", f"{CT_STORAGE}.2")  # the second is legacy converted
_OTHER_CLASSES = {
    r"1\.2\.840\.10008\.1\.3\.10": "indexes of a CD (DICOMDIR)",
    r"1\.2\.840\.10008\.5\.1\.4\.1\.1\.7(\.\d)?": "dose pictures and other screen captures",
    r"1\.2\.840\.10008\.5\.1\.4\.1\.1\.(88|104)\.\d+": "dose reports and other documents",
}
# values of ImageType (0008,0008) that vendors give to such images, though their class is CT
SCOUT_TYPE = re.compile(r"LOCALIZER|SCOUT|TOPOGRAM")
SCREEN_CAPTURE_TYPE = re.compile(r"SCREEN SAVE|DOSE[ _-]?(INFO|REPORT)|CT_SOM\d PROT")
_OTHER_IMAGE_TYPES = {
    SCOUT_TYPE: "scouts",
    SCREEN_CAPTURE_TYPE: "dose pictures and other screen captures",
}
# PS3.3 C.8.2.1.1.1: maps of multi-energy CT
_OTHER_QUANTITIES = frozenset(
    {"MAT_SPECIFIC", "MAT_FRACTIONAL", "MAT_VALUE_BASED", "EFF_ATOMIC_NUM", "ELECTRON_DENSITY"}
)
# RescaleType (PS3.3 C.11.1.1.2) in capitals without other signs; without one it is HU.
# GE's workstations write Houndsfield.
_HU = re.compile(r"|HU|HOUND?S?FIELD(UNITS?)?(HU)?|CT(NUMBER|VALUE)S?")
_UNSPECIFIED = ("US", "UNSPECIFIED")
_TRAILING_BYTES = Reason(
    codes.FRAME_COUNT_MISMATCH, "have bytes after their pixels, which are ignored"
)

TAGS = {
    "image type": 0x00080008,
    "SOP class": 0x00080016,
    "SOP instance": 0x00080018,
    "modality": 0x00080060,
    "manufacturer": 0x00080070,
    "institution": 0x00080080,
    "description": 0x0008103E,
    "frame type": 0x00089007,
    "patient": 0x00100020,
    "issuer": 0x00100021,
    "birth date": 0x00100030,
    "contrast agent": 0x00180010,
    "thickness": 0x00180050,
    "kernel": 0x00181210,
    "contrast given": 0x00189342,
    "study": 0x0020000D,
    "series": 0x0020000E,
    "instance number": 0x00200013,
    "position": 0x00200032,
    "orientation": 0x00200037,
    "samples": 0x00280002,
    "photometric": 0x00280004,
    "frames": 0x00280008,
    "rows": 0x00280010,
    "columns": 0x00280011,
    "spacing": 0x00280030,
    "allocated": 0x00280100,
    "stored": 0x00280101,
    "high bit": 0x00280102,
    "signed": 0x00280103,
    "padding": 0x00280120,
    "padding limit": 0x00280121,
    "quality control": 0x00280300,
    "burned in": 0x00280301,
    "intercept": 0x00281052,
    "slope": 0x00281053,
    "rescale type": 0x00281054,
}


@dataclass(frozen=True)
class PixelElement:
    """Location of the pixel data in a file.

    Attributes:
        syntax: transfer syntax UID
        is_integer: False for FloatPixelData and DoubleFloatPixelData
        offset: byte offset of the pixels
        length: their length in bytes, as the file gives it
        remaining: bytes from `offset` to the end of the file
    """

    syntax: str
    is_integer: bool
    offset: int
    length: int
    remaining: int


def check_ct_class(sop_class: str, where: str) -> None:
    """Check that a SOP class, if there is one, is that of a CT image.

    Raises:
        NotASliceError: E319
    """
    if sop_class not in ("", CT_STORAGE, *ENHANCED_CT_STORAGES):
        kinds = (kind for uid, kind in _OTHER_CLASSES.items() if re.fullmatch(uid, sop_class))
        raise make_not_a_slice_error(next(kinds, "other modalities and objects"), where)


class HeaderParser:
    """Parser and checks for the elements of one header."""

    def __init__(self, elements: Elements, where: str) -> None:
        self._elements, self._where = elements, where

    def parse(
        self, pixels: PixelElement | None, frame: int, frames: int, oddities: tuple[Reason, ...]
    ) -> SliceHeader:
        """Return the checked header.

        Args:
            pixels: place of the pixels, None if the file has none
            frame: number of the slice in its file, from 0
            frames: number of slices that the file describes

        Raises:
            DataError: E311..E326
        """
        self.check_ct_slice()
        if pixels is None:
            self._refuse(
                codes.NO_PIXEL_DATA,
                "there is no PixelData (7FE0,0010)",
                "remove it or set broken: skip",
            )
        rows, columns = self._parse_size(frames)
        stored, signed = self._parse_bits()
        slope, intercept = self._parse_rescale()
        vendor = parse_vendor(self._text("manufacturer"))
        kernel_text = self._text("kernel").split("\\")[0]
        kernel, kernel_group = parse_kernel(vendor, kernel_text)
        orientation = self._numbers("orientation", 6)
        spacing = self._numbers("spacing", 2)
        thickness = self._numbers("thickness", 1)
        number = self._numbers("instance number", 1)
        corner = self._numbers("position", 3)
        if orientation and not _is_orthonormal(orientation):
            orientation = None
        needed = rows * columns * 2
        length = self._check_pixel_length(pixels, needed, frames)
        return SliceHeader(
            rows=rows,
            columns=columns,
            bits_stored=stored,
            signed=signed,
            slope=slope,
            intercept=intercept,
            padding=self._parse_padding(signed),
            transfer_syntax=pixels.syntax,
            vendor=vendor,
            kernel=kernel,
            kernel_group=kernel_group,
            kernel_text=kernel_text,
            thickness=thickness[0] if thickness else None,
            spacing=(spacing[0], spacing[1]) if spacing and min(spacing) > 0 else None,
            orientation=orientation,
            position=_project_on_normal(orientation, corner),
            corner=corner,
            instance_number=int(number[0]) if number else None,
            burned_in_unclear=self._check_burned_in_text(),
            phantom=self._text("quality control") == "YES",
            pixel_offset=pixels.offset,
            pixel_length=length,
            patient=self._text("patient"),
            study=self._text("study"),
            series=self._text("series"),
            instance=self._text("SOP instance"),
            issuer=self._text("issuer"),
            institution=self._text("institution"),
            birth_date=self._text("birth date"),
            description=self._text("description"),
            contrast=self._names_contrast_agent(),
            derived="DERIVED" in self._image_type(),
            unit_unspecified=self._unit() in _UNSPECIFIED,
            frame=frame,
            frames=frames,
            oddities=(*oddities, *[_TRAILING_BYTES] * (length > frames * needed)),
        )

    def check_ct_slice(self) -> None:
        """Check that the file is meant to be a CT slice.

        Raises:
            NotASliceError: E319
        """
        check_ct_class(self._text("SOP class"), self._where)
        if self._text("modality") != "CT":
            raise make_not_a_slice_error("other modalities and objects", self._where)
        for pattern, kind in _OTHER_IMAGE_TYPES.items():
            if any(re.fullmatch(pattern, value) for value in self._image_type()):
                raise make_not_a_slice_error(kind, self._where)

    def _image_type(self) -> set[str]:
        values = self._text("frame type") or self._text("image type")
        return {value.strip() for value in values.split("\\")}

    def _unit(self) -> str:
        return re.sub(r"[^A-Z0-9%]", "", self._text("rescale type").upper())

    def _names_contrast_agent(self) -> bool:
        agent = self._text("contrast agent").upper()
        return self._text("contrast given") == "YES" or agent not in ("", "NO", "NONE", "N/A")

    def _parse_size(self, frames: int) -> tuple[int, int]:
        """Return (rows, columns) of a single grey image."""
        rows, columns = self._integer("rows"), self._integer("columns")
        if rows is None or columns is None:
            self._refuse(
                codes.INVALID_IMAGE_SIZE,
                f"Rows or Columns (0028,0010/0011) is missing; allowed: 16..{SIDE_CAP}",
            )
        if not (16 <= rows <= SIDE_CAP and 16 <= columns <= SIDE_CAP):
            self._refuse(
                codes.INVALID_IMAGE_SIZE,
                f"Rows x Columns (0028,0010/0011) is {rows} x {columns}; allowed: 16..{SIDE_CAP}"
                " each",
            )
        if (self._numbers("frames", 1) if self._text("frames") else (1,)) != (frames,):
            self._refuse(
                codes.FRAME_COUNT_MISMATCH,
                "NumberOfFrames (0028,0008) is not the number of slices that the header describes",
                "export it again, as enhanced CT or with one file per slice",
            )
        if self._integer("samples") not in (None, 1) or self._text("photometric") not in (
            "MONOCHROME1",
            "MONOCHROME2",
        ):
            self._refuse(
                codes.NOT_MONOCHROME,
                "pixels are not one grey value (0028,0002/0004); allowed: MONOCHROME1, MONOCHROME2",
            )
        return rows, columns

    def _parse_bits(self) -> tuple[int, bool]:
        """Return (bits stored, whether values are signed)."""
        allocated, stored, high, signed = (
            self._integer(tag) for tag in ("allocated", "stored", "high bit", "signed")
        )
        if (
            allocated != 16
            or stored is None
            or not 8 <= stored <= 16
            or high not in (None, stored - 1)
            or signed not in (0, 1)
        ):
            self._refuse(
                codes.UNSUPPORTED_BIT_LAYOUT,
                "bit layout (0028,0100..0103) is not that of CT; allowed: 16 allocated, 8..16"
                " stored, lowest bits first",
            )
        return stored, signed == 1

    def _parse_rescale(self) -> tuple[float, float]:
        """Return (slope, intercept) from stored values to HU."""
        if not self._text("slope") or not self._text("intercept"):
            self._refuse(
                codes.NOT_HOUNSFIELD,
                "RescaleSlope or RescaleIntercept (0028,1053/1052) is missing, so HU are unknown",
            )
        is_other_unit = not _HU.fullmatch(self._unit()) and self._unit() not in _UNSPECIFIED
        if is_other_unit or self._image_type() & _OTHER_QUANTITIES:
            self._refuse(
                codes.NOT_HOUNSFIELD,
                "RescaleType (0028,1054) is not HU, or the image is a map of multi-energy CT",
                "use the original CT series, or set broken: skip",
            )
        slope, intercept = self._numbers("slope", 1), self._numbers("intercept", 1)
        if (
            not slope
            or not intercept
            or not 1e-6 <= abs(slope[0]) <= 1e3
            or abs(intercept[0]) > 1e5
        ):
            self._refuse(
                codes.INVALID_RESCALE,
                "RescaleSlope or RescaleIntercept (0028,1053/1052) is not a usable number; usual: 1"
                " and -1024",
            )
        return slope[0], intercept[0]

    def _check_burned_in_text(self) -> bool:
        """Refuse images with burnt-in text; return whether a derived image leaves it open."""
        burned_in = self._text("burned in")
        if burned_in == "YES":
            self._refuse(
                codes.BURNED_IN_TEXT,
                "BurnedInAnnotation (0028,0301) is YES: text in the pixels can identify",
                "remove it or set broken: skip",
            )
        return burned_in != "NO" and bool(self._image_type() & {"DERIVED", "SECONDARY"})

    def _parse_padding(self, signed: bool) -> tuple[int, int] | None:
        """Return (lowest, highest) padding value; the limit can lie on either side."""
        value = self._integer("padding", signed)
        if value is None:
            return None
        limit = self._integer("padding limit", signed)
        return (value, value) if limit is None else (min(value, limit), max(value, limit))

    def _check_pixel_length(self, pixels: PixelElement, per_slice: int, frames: int) -> int:
        """Return the length of the pixels in bytes, -1 if encapsulated.

        Args:
            pixels: place of the pixels
            per_slice: bytes of one uncompressed slice
            frames: number of slices
        """
        if not pixels.is_integer:
            self._refuse(
                codes.UNSUPPORTED_BIT_LAYOUT,
                "pixels are floating point (7FE0,0008/0009); allowed: 16-bit integers",
            )
        encapsulated = pixels.length == 0xFFFFFFFF
        if encapsulated != (pixels.syntax not in UNCOMPRESSED_SYNTAXES):
            self._refuse(
                codes.MALFORMED_HEADER,
                "PixelData does not match the transfer syntax",
                "export the file again",
            )
        needed = per_slice * frames
        if encapsulated:
            if pixels.remaining > 2 * needed + 2**16:
                problem = f"compressed pixels are too long: {pixels.remaining} bytes for {needed}"
                self._refuse(codes.FRAME_COUNT_MISMATCH, problem)
            return -1
        if pixels.length >= needed + per_slice:  # less is filling, which PS3.5 8.1.1 allows
            self._refuse(
                codes.FRAME_COUNT_MISMATCH,
                f"PixelData has more slices than the header: {pixels.length} bytes for {needed}",
                "export it again, as enhanced CT or with one file per slice",
            )
        available = min(pixels.length, pixels.remaining)
        if available < needed:
            code = codes.LAST_BYTE_MISSING if available == needed - 1 else codes.DAMAGED_PIXEL_DATA
            self._refuse(
                code,
                f"PixelData is cut short: {available} of {needed} bytes",
                "copy or export the file again",
            )
        return available

    def _raw(self, name: str) -> tuple[bytes, bool]:
        """Return (raw value, whether it is little endian); b"" if the element is missing."""
        element = self._elements.get(TAGS[name])
        value = getattr(element, "value", b"")
        if not isinstance(value, bytes):
            return b"", True
        return value, bool(getattr(element, "is_little_endian", True))

    def _text(self, name: str) -> str:
        raw = self._raw(name)[0].strip(b" \0")
        try:  # Latin-1 with accents is hardly ever valid UTF-8
            return raw.decode()
        except UnicodeDecodeError:
            return raw.decode("latin-1")

    def _numbers(self, name: str, count: int) -> tuple[float, ...] | None:
        """Return the `count` finite numbers of an element, or None if it has anything else."""
        try:
            numbers = tuple(float(part) for part in self._text(name).split("\\")[: count + 1])
        except ValueError:
            return None
        return numbers if len(numbers) == count and all(map(math.isfinite, numbers)) else None

    def _integer(self, name: str, signed: bool = False) -> int | None:
        """Return a 16-bit integer, or None if the element is missing or malformed."""
        value, is_little_endian = self._raw(name)
        if len(value) != 2:
            return None
        return int.from_bytes(value, "little" if is_little_endian else "big", signed=signed)

    def _refuse(
        self, code: str, problem: str, fix: str = "set broken: skip to leave such files out"
    ) -> NoReturn:
        raise DataError(code, problem, where=self._where, fix=fix)


def _is_orthonormal(cosines: tuple[float, ...]) -> bool:
    row, column = cosines[:3], cosines[3:]
    unit = all(abs(math.hypot(*axis) - 1) < 1e-2 for axis in (row, column))
    return unit and abs(sum(a * b for a, b in zip(row, column, strict=True))) < 1e-2


def _project_on_normal(
    orientation: tuple[float, ...] | None, position: tuple[float, ...] | None
) -> float | None:
    """Return the coordinate of `position` along the slice normal, or None if unknown."""
    if orientation is None or position is None:
        return None
    (a, b, c), (d, e, f) = orientation[:3], orientation[3:]
    normal = (b * f - c * e, c * d - a * f, a * e - b * d)
    return sum(n * p for n, p in zip(normal, position, strict=True))
