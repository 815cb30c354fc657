"""Values of DICOM elements, parsed from their raw bytes.

pydicom's own conversions put header text, which can identify a patient, into exceptions and
warnings. Here pydicom only opens sequences and decodes character sets, with its output silenced.
"""

import logging
import math
import struct
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from pydicom.charset import convert_encodings, decode_bytes
from pydicom.datadict import keyword_dict
from pydicom.dataelem import convert_raw_data_element
from pydicom.dataset import Dataset

from p2pftl.core import codes
from p2pftl.core.errors import DataError

Key = str | int
"""The keyword of an element, such as "Modality", or the tag of a private element."""

_FUNCTIONAL_GROUPS = (
    "CTAcquisitionDetailsSequence",
    "CTAcquisitionTypeSequence",
    "CTExposureSequence",
    "CTGeometrySequence",
    "CTImageFrameTypeSequence",
    "CTReconstructionSequence",
    "CTTableDynamicsSequence",
    "CTXRayDetailsSequence",
    "ContrastBolusUsageSequence",
    "FrameContentSequence",
    "IrradiationEventIdentificationSequence",
    "PixelMeasuresSequence",
    "PixelValueTransformationSequence",
    "PlaneOrientationSequence",
    "PlanePositionSequence",
    "UnassignedSharedConvertedAttributesSequence",
    "UnassignedPerFrameConvertedAttributesSequence",
)


@contextmanager
def silence_pydicom() -> Iterator[None]:
    """Suppress pydicom's warnings and log messages, which can quote header values."""
    loggers = [logging.getLogger(name) for name in ("pydicom", "pylibjpeg", "highdicom")]
    previous = [(logger.propagate, logger.handlers[:]) for logger in loggers]
    for logger in loggers:
        logger.propagate = False
        logger.handlers = [logging.NullHandler()]
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        for logger, (propagate, handlers) in zip(loggers, previous, strict=True):
            logger.propagate = propagate
            logger.handlers = handlers


def get_tag(key: Key) -> int:
    """Return the numeric DICOM tag for a keyword. An unknown keyword raises KeyError."""
    return keyword_dict[key] if isinstance(key, str) else key


def parse_decimal(text: str) -> float | None:
    """Parse a DICOM decimal or integer string, or return None if it is not a finite number."""
    try:
        number = float(text.strip(" \0"))
    except ValueError:
        return None
    # float() also accepts "1_0", "infinity" and the digits of other scripts
    return number if math.isfinite(number) and text.isascii() and "_" not in text else None


def make_header_error(where: str, failure: BaseException | None = None) -> DataError:
    """Build the error for a malformed DICOM header (E311 or E324), omitting pydicom's text."""
    code = codes.MALFORMED_HEADER
    problem = "the DICOM header is truncated or not well formed"
    # pydicom turns a RecursionError into an OSError if the stack overflows at an item's tag.
    if failure and RecursionError in (type(failure), type(failure.__context__)):
        code = codes.SEQUENCES_TOO_DEEP
        problem = "DICOM sequences are nested too deeply"
    return DataError(code, problem, where=where, fix="copy or export the file again")


class DicomElements:
    """The raw elements of a DICOM data set or of one sequence item.

    Args:
        found: pydicom's raw elements, by tag
        parent: the enclosing elements, whose character set applies if none is declared here
    """

    def __init__(self, found: dict[int, Any], parent: DicomElements | None = None) -> None:
        self._found = found
        self._items: dict[int, list[DicomElements]] = {}
        self._charset: bytes = self.get_bytes("SpecificCharacterSet")
        if parent is not None and not self._charset:
            self._charset = parent._charset

    @classmethod
    def from_dataset(cls, dataset: Dataset, parent: DicomElements | None = None) -> DicomElements:
        """Wrap a pydicom data set. Call this before any of its values is accessed."""
        return cls({int(tag): element for tag, element in dataset.items()}, parent)

    def __len__(self) -> int:
        return len(self._found)

    def __contains__(self, key: Key) -> bool:
        return get_tag(key) in self._found

    def get_bytes(self, key: Key) -> bytes:
        """Return the bytes of an element, b"" if it is missing."""
        element = self._found.get(get_tag(key))
        value = None if element is None else element.value
        return value if isinstance(value, bytes) else b""

    def get_text(self, key: Key) -> str:
        """Return the text of an element without padding, or "" if the element is missing."""
        raw = self.get_bytes(key).strip(b" \0")
        if b"\x1b" not in raw:
            try:  # UTF-8 is often written without being declared; little else is valid UTF-8
                return raw.decode()
            except UnicodeDecodeError:
                pass
        with suppress(Exception), silence_pydicom():
            names = [name.strip(" \0") for name in self._charset.decode().split("\\")]
            text = decode_bytes(raw, convert_encodings(names), set())
            if "\ufffd" not in text:  # lossy decoding could make two different ids equal
                return str(text)
        return raw.decode("latin-1")

    def get_numbers(
        self, key: Key, count: int = 0, low: float = -math.inf, high: float = math.inf
    ) -> tuple[float, ...] | None:
        """Parse a numeric element (DS or IS), or return None if a value is not in low..high.

        Args:
            count: required number of values, or 0 for any number
        """
        parts = self.get_text(key).split("\\", count or -1)
        numbers = tuple(n for n in map(parse_decimal, parts) if n is not None and low <= n <= high)
        return numbers if len(numbers) == len(parts) and count in (0, len(parts)) else None

    def unpack_binary(self, key: Key, layout: str) -> Any:
        """Unpack the first value of a binary element with a `struct` format, or return None."""
        raw = self.get_bytes(key)
        if not raw or len(raw) % struct.calcsize(layout):
            return None
        order = "<" if self._found[get_tag(key)].is_little_endian else ">"
        return struct.unpack_from(order + layout, raw)[0]

    def get_sequence_items(self, key: Key) -> list[DicomElements]:
        """Return the items of a sequence, or an empty list if it is missing or damaged.

        For a damaged sequence, `raw` still returns bytes.
        """
        with suppress(Exception):
            return self._open_sequence(get_tag(key))
        return []

    def split_frames(self, where: str) -> list[DicomElements]:
        """Return the DICOM elements of each frame of a single-frame or multi-frame image.

        An element is looked up in the per-frame functional groups, then in the shared groups, then
        in the data set itself (PS3.3 C.7.6.16). The first non-empty value is used.

        Raises:
            DataError: E311 or E324 if a functional group is damaged
        """
        try:
            shared = self
            for groups in self._open_sequence(get_tag("SharedFunctionalGroupsSequence")):
                shared = shared._add_groups(groups)
            frames = self._open_sequence(get_tag("PerFrameFunctionalGroupsSequence"))
            return [shared._add_groups(groups) for groups in frames] or [shared]
        except Exception as failure:
            error = make_header_error(where, failure)
        raise error

    def _add_groups(self, groups: DicomElements) -> DicomElements:
        found = dict(self._found)
        for keyword in reversed(_FUNCTIONAL_GROUPS):
            # With two X-ray sources, the first item describes the first source.
            for item in groups._open_sequence(get_tag(keyword))[:1]:
                found |= {tag: element for tag, element in item._found.items() if element.value}
        return DicomElements(found, self)

    def _open_sequence(self, tag: int) -> list[DicomElements]:
        if (element := self._found.get(tag)) is None:
            return []
        if tag not in self._items:
            with silence_pydicom():
                sequence = convert_raw_data_element(element) if element.is_raw else element
            self._items[tag] = [DicomElements.from_dataset(item, self) for item in sequence.value]
        return self._items[tag]
