"""Headers of the DICOM objects that p2pftl derives from a series, such as a SEG or an SR.

A derived object copies only the elements that attach it to the source's study and align it with the
images. Real headers often lack required elements or have invalid values, which are repaired here.
"""

import io
import re
import unicodedata
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydicom import dcmread
from pydicom.charset import python_encoding
from pydicom.dataelem import DataElement
from pydicom.dataset import Dataset
from pydicom.multival import MultiValue
from pydicom.uid import ImplicitVRLittleEndian, generate_uid
from pydicom.valuerep import CUSTOMIZABLE_CHARSET_VR, DA, TM

from p2pftl import __version__
from p2pftl.data.dicom.dicom_file import MULTI_FRAME_FILE_CAP, open_dicom_file
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.dicom.file_kinds import CT_STORAGE

MANUFACTURER = "p2pftl"
UTF_8 = "ISO_IR 192"
# Maximum lengths in bytes of the value representations SH, LO and LT.
SHORT_TEXT = 16
LONG_TEXT = 64
COMMENT = 10_240

# A PACS finds the patient by these elements, so they are kept even if they are invalid.
_IDENTITY = ("PatientID", "PatientName", "IssuerOfPatientID")
_TEXTS = (*_IDENTITY, "StudyID", "AccessionNumber", "StudyDescription", "ReferringPhysicianName")
_DEFAULT_SET = "ISO_IR 6"  # often written by mistake instead of declaring no character set
_BACKSLASH = "\ue05c"  # placeholder for byte 0x5C, which can be part of a Shift JIS or GBK letter
_REFERENCES = ("SOPClassUID", "SOPInstanceUID", "StudyInstanceUID", "SeriesInstanceUID")


@dataclass(frozen=True)
class DerivedObjectIdentity:
    """The UIDs and description of a derived DICOM object, such as a SEG or an SR.

    Attributes:
        instance, series: SOPInstanceUID and SeriesInstanceUID
        description: SeriesDescription, at most 64 characters
        model: hash of the model that produced the object, "" if unknown
        remarks: sentences shown to the reader of the object
        number: SeriesNumber
    """

    instance: str = field(default_factory=generate_uid)
    series: str = field(default_factory=generate_uid)
    description: str = "p2pftl, for research only"
    model: str = ""
    remarks: tuple[str, ...] = ()
    number: int = 900

    def to_arguments(self) -> dict[str, Any]:
        """Return the arguments that all SOP classes of highdicom take."""
        return {
            "sop_instance_uid": self.instance,
            "series_instance_uid": self.series,
            "series_description": self.description,
            "series_number": self.number,
            "instance_number": 1,
            "manufacturer": MANUFACTURER,
            "manufacturer_model_name": MANUFACTURER,
            "software_versions": __version__,
            "device_serial_number": self.model or "none",
            "content_qualification": "RESEARCH",
            "specific_character_set": UTF_8,
            "transfer_syntax_uid": ImplicitVRLittleEndian,  # every PACS must accept this syntax
        }


def read_source_header(path: Path, where: str, keywords: Sequence[str] = ()) -> Dataset:
    """Read and repair the patient, study and UID elements of a source DICOM image.

    Call this function inside `silence_pydicom`. Texts keep their raw bytes if their character set
    is undeclared or wrong, see `encode_object`.

    Args:
        keywords: additional elements to read, which are not repaired

    Raises:
        DataError: as `open_dicom_file`
    """
    tags: list[Any] = [*_IDENTITY, *_REFERENCES, *_REPAIRS, *keywords]
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as stream:
        source = dcmread(stream, stop_before_pixels=True, force=True, specific_tags=tags)
    raw = DicomElements.from_dataset(source).get_bytes
    texts = {keyword: _read_text(source, keyword) for keyword in (*_IDENTITY, *_REPAIRS)}
    # The texts are opaque if no character set is declared, or if decoding with it failed.
    is_undeclared = (source.get("SpecificCharacterSet") or _DEFAULT_SET) == _DEFAULT_SET
    if is_opaque := is_undeclared or any("\ufffd" in text for text in texts.values()):
        source.pop("SpecificCharacterSet", None)
    # Keep opaque non-ASCII text byte for byte, and repair all other values.
    for keyword, text in texts.items():
        source.pop(keyword, None)
        kept = raw(keyword).rstrip(b" \0").decode("latin-1")  # a character for each byte
        if is_opaque and keyword in _TEXTS and not _is_plain(kept):
            setattr(source, keyword, kept.replace("\\", _BACKSLASH))
        else:
            setattr(source, keyword, _REPAIRS.get(keyword, str)(text))
    source.SOPClassUID = source.get("SOPClassUID") or CT_STORAGE
    return source


def encode_object(derived: Dataset, source: Dataset, texts: Sequence[str]) -> bytes:
    """Serialise a derived DICOM object in a character set that the PACS can read.

    The source's character set is used if it is valid and the added `texts` are ASCII, because the
    PACS is known to read it. Otherwise UTF-8 is used.

    If the source has non-ASCII text but declares no character set, the PACS uses a default that is
    unknown here. The source's text is then copied byte for byte, and the added texts are reduced to
    ASCII.
    """
    declared = source.get("SpecificCharacterSet")
    terms = [declared] if isinstance(declared, str) else list(declared or ())
    if not declared and not all(_is_plain(_read_text(source, keyword)) for keyword in _TEXTS):
        derived.pop("SpecificCharacterSet", None)
        derived.walk(_spell_in_ascii)
        for keyword in filter(derived.__contains__, _TEXTS):
            text = _read_text(derived, keyword).replace(_BACKSLASH, "\\")
            setattr(derived, keyword, text)
    elif terms and all(map(str.isascii, texts)) and all(term in python_encoding for term in terms):
        derived.SpecificCharacterSet = declared
    content = io.BytesIO()
    derived.save_as(content)
    return content.getvalue()


def sanitize_dicom_text(text: str, limit: int = LONG_TEXT) -> str:
    """Sanitise and truncate a text to a single DICOM value of at most `limit` bytes."""
    plain = re.sub(r"[\x00-\x1f\x7f]", " ", text).replace("\\", "/")
    return plain.encode()[:limit].decode(errors="ignore")


def _read_text(source: Dataset, keyword: str) -> str:
    value = source.get(keyword) or ""
    return "\\".join(map(str, value)) if isinstance(value, MultiValue) else str(value)


def _is_plain(text: str) -> bool:
    """Return whether a text is ASCII without ESC, which would switch the character set."""
    return text.isascii() and "\x1b" not in text


def _spell_in_ascii(_: Dataset, element: DataElement) -> None:
    is_own = element.VR in CUSTOMIZABLE_CHARSET_VR and element.keyword not in _TEXTS
    if is_own and isinstance(element.value, str):
        letters = unicodedata.normalize("NFD", element.value)
        plain = "".join(own for own in letters if not unicodedata.combining(own))
        element.value = plain.encode("ascii", "replace").decode()


def _make_date_time_repairer(
    parse: Callable[[str], object], separators: str
) -> Callable[[str], str]:
    def repair_element(text: str) -> str:
        digits = re.sub(separators, "", text)
        with suppress(ValueError):
            parse(digits)
            return digits
        return ""

    return repair_element


def _drop_if_invalid(text: str) -> str:
    """Return the identifier if it is a valid DICOM short string, else "".

    A truncated identifier might match another study.
    """
    return text if len(text) <= SHORT_TEXT and text.isprintable() and "\\" not in text else ""


_REPAIRS: dict[str, Callable[[str], str]] = {
    "PatientBirthDate": _make_date_time_repairer(DA, "[-./ ]"),
    "PatientSex": lambda text: text.upper() if text.upper() in ("M", "F", "O") else "",
    "StudyDate": _make_date_time_repairer(DA, "[-./ ]"),
    "StudyTime": _make_date_time_repairer(TM, r"[: ]|(?<=\.\d{6})\d+"),
    "StudyID": _drop_if_invalid,
    "AccessionNumber": _drop_if_invalid,
    "StudyDescription": sanitize_dicom_text,
    "ReferringPhysicianName": lambda text: "^".join(sanitize_dicom_text(text).split("^")[:5]),
}
