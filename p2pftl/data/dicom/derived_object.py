"""Headers of the DICOM objects that p2pftl derives from a series, such as a SEG or an SR.

They take from the series only what files them in its study and places them on its images. Real
headers lack required elements or have invalid values; these are repaired.
"""

from __future__ import annotations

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
from p2pftl.data.dicom.elements import Elements
from p2pftl.data.dicom.file_kinds import CT_STORAGE

MANUFACTURER = "p2pftl"
UTF_8 = "ISO_IR 192"
SHORT_TEXT, LONG_TEXT, COMMENT = 16, 64, 10_240  # most bytes of the VRs SH, LO and LT

# A PACS finds the patient by these, so they are kept even if they are invalid.
_IDENTITY = ("PatientID", "PatientName", "IssuerOfPatientID")
_TEXTS = (*_IDENTITY, "StudyID", "AccessionNumber", "StudyDescription", "ReferringPhysicianName")
_DEFAULT_SET = "ISO_IR 6"  # a common mistake for declaring none
_BACKSLASH = "\ue05c"  # stands in for this byte, which in Shift JIS or GBK is part of a letter
_REFERENCES = ("SOPClassUID", "SOPInstanceUID", "StudyInstanceUID", "SeriesInstanceUID")


@dataclass(frozen=True)
class ObjectLabel:
    """Identity and description of a derived object.

    Attributes:
        instance, series: its UIDs
        description: name of its series, at most 64 characters
        model: hash of the model that made it, "" if unknown
        remarks: sentences for those who read it
        number: of its series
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
            "transfer_syntax_uid": ImplicitVRLittleEndian,  # the one that every PACS must accept
        }


def read_source(path: Path, where: str, keywords: Sequence[str] = ()) -> Dataset:
    """Read patient, study and UIDs of an image, and repair them. Use within `silence_pydicom`.

    Texts whose character set is not declared, or does not fit, keep their bytes; see
    `encode_object`.

    Args:
        keywords: further elements to read, as they are

    Raises:
        DataError: as `open_dicom_file`
    """
    tags: list[Any] = [*_IDENTITY, *_REFERENCES, *_REPAIRS, *keywords]
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as stream:
        source = dcmread(stream, stop_before_pixels=True, force=True, specific_tags=tags)
    raw = Elements.from_dataset(source).raw
    texts = {keyword: _read_text(source, keyword) for keyword in (*_IDENTITY, *_REPAIRS)}
    is_undeclared = (source.get("SpecificCharacterSet") or _DEFAULT_SET) == _DEFAULT_SET
    if is_opaque := is_undeclared or any("\ufffd" in text for text in texts.values()):
        source.pop("SpecificCharacterSet", None)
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
    """Return the file of a derived object.

    It has the character set of its source, which the PACS is known to read, if that is valid and
    the object's own `texts` are ASCII; else UTF-8. If the source needs one and declares none, the
    PACS has a default that we do not know: it gets the same bytes, and our own texts in ASCII.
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


def fit_text(text: str, limit: int = LONG_TEXT) -> str:
    """Return a text as one DICOM value of at most `limit` bytes."""
    plain = re.sub(r"[\x00-\x1f\x7f]", " ", text).replace("\\", "/")
    return plain.encode()[:limit].decode(errors="ignore")


def _read_text(source: Dataset, keyword: str) -> str:
    value = source.get(keyword) or ""
    return "\\".join(map(str, value)) if isinstance(value, MultiValue) else str(value)


def _is_plain(text: str) -> bool:
    """Return whether a text is the same in all character sets; ESC switches between them."""
    return text.isascii() and "\x1b" not in text


def _spell_in_ascii(_: Dataset, element: DataElement) -> None:
    is_own = element.VR in CUSTOMIZABLE_CHARSET_VR and element.keyword not in _TEXTS
    if is_own and isinstance(element.value, str):
        letters = unicodedata.normalize("NFD", element.value)
        plain = "".join(own for own in letters if not unicodedata.combining(own))
        element.value = plain.encode("ascii", "replace").decode()


def _repair_moment(parse: Callable[[str], object], separators: str) -> Callable[[str], str]:
    def repair(text: str) -> str:
        digits = re.sub(separators, "", text)
        with suppress(ValueError):
            parse(digits)
            return digits
        return ""

    return repair


def _drop_if_invalid(text: str) -> str:
    """Return an identifier, or none: a part of it might be that of another study."""
    return text if len(text) <= SHORT_TEXT and text.isprintable() and "\\" not in text else ""


_REPAIRS: dict[str, Callable[[str], str]] = {
    "PatientBirthDate": _repair_moment(DA, "[-./ ]"),
    "PatientSex": lambda text: text.upper() if text.upper() in ("M", "F", "O") else "",
    "StudyDate": _repair_moment(DA, "[-./ ]"),
    "StudyTime": _repair_moment(TM, r"[: ]|(?<=\.\d{6})\d+"),
    "StudyID": _drop_if_invalid,
    "AccessionNumber": _drop_if_invalid,
    "StudyDescription": fit_text,
    "ReferringPhysicianName": lambda text: "^".join(fit_text(text).split("^")[:5]),
}
