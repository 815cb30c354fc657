"""Classify a received DICOM object by its header."""

from dataclasses import dataclass
from io import BytesIO
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.derived_object import MANUFACTURER
from p2pftl.data.dicom.dicom_file import (
    UNDEFINED_LENGTH,
    DicomHeader,
    FileMeta,
    read_data_set,
    read_file_meta,
)
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.dicom.file_kinds import CT_IMAGE_CLASSES
from p2pftl.data.dicom.header_parser import HeaderParser
from p2pftl.data.dicom.patient_ids import is_placeholder_id
from p2pftl.data.dicom.pixels import can_decode
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.volumes.dicom_series import find_referenced_series_uids
from p2pftl.hospital.pacs.intake.inbox import ObjectPseudonyms
from p2pftl.hospital.pacs.intake.rejection import KEY_OBJECT_CLASS, is_rejection_note
from p2pftl.hospital.pacs.store import StudyStore

SEGMENTATION_CLASSES = ("1.2.840.10008.5.1.4.1.1.66.4", "1.2.840.10008.5.1.4.1.1.66.7")
MASK_CLASSES = (*SEGMENTATION_CLASSES, "1.2.840.10008.5.1.4.1.1.481.3")  # and RTSTRUCT


_END_OF_FRAGMENTS = b"\xfe\xff\xdd\xe0\0\0\0\0"
# Error code -> kind, for intact images that training cannot use. Other codes mean "broken".
_NOT_FOR_TRAINING: dict[str, Kind] = {
    codes.NOT_A_CT_SLICE: "scout",
    codes.BURNED_IN_TEXT: "burned_in",
    codes.NOT_HOUNSFIELD: "unusable",
    codes.NOT_MONOCHROME: "unusable",
    codes.UNSUPPORTED_BIT_LAYOUT: "unusable",
    codes.INVALID_RESCALE: "unusable",
}

Kind = Literal[
    "image", "mask", "report", "scout", "burned_in", "unusable", "rejection", "unneeded",
    "other", "own_answer", "mask_unplaced", "mismatch", "broken", "unreadable", "no_decoder",
]  # fmt: skip
"""Kinds of received objects. All except the first three are keys of `OUTCOMES`."""


@dataclass(frozen=True)
class ReceivedObject:
    """The kind and parsed header of a received DICOM object.

    Attributes:
        slices: slice headers if the object is an image usable for training, else empty
    """

    kind: Kind
    elements: DicomElements
    slices: tuple[SliceHeader, ...] = ()

    def make_pseudonyms(self, store: StudyStore) -> ObjectPseudonyms:
        """Return the object's pseudonymous identifiers.

        Without a PatientID, each study counts as one patient.
        """
        text = self.elements.get_text
        series = text("SeriesInstanceUID")
        study = text("StudyInstanceUID") or series
        patient = text("PatientID")
        if self.kind == "mask":
            (series,) = find_referenced_series_uids(self.elements)
        if is_placeholder_id(patient):
            person = store.pseudonymize_patient(f"\\{study}")  # no PatientID holds a backslash
        else:
            person = store.pseudonymize_patient(patient, text("IssuerOfPatientID"))
        return ObjectPseudonyms(
            person, *map(store.pseudonymize_uid, (study, series, text("SOPInstanceUID")))
        )


def inspect_object(data: bytes) -> ReceivedObject:
    """Classify a DICOM file and check it for truncation, without decoding pixels."""
    file = BytesIO(data)
    elements = DicomElements({})
    meta = FileMeta("")
    kind: Kind
    try:
        meta = read_file_meta(file, "")
        header = read_data_set(file, meta, "")
        elements = header.elements
        kind = "broken" if _is_cut_short(header, data) else _classify(header)
        if kind in ("image", "mask") and header.bulk and not can_decode(meta.syntax):
            kind = "no_decoder"
        if kind == "image":
            return ReceivedObject(kind, elements, _parse_slices(header, meta))
    except DataError as problem:
        kind = _NOT_FOR_TRAINING.get(problem.code, "broken")
    except Exception:  # a malformed header can raise anything, and the message may quote it
        kind = "broken"
    if kind == "broken" and meta.sop_class not in ("", *CT_IMAGE_CLASSES):
        kind = "unreadable"
    return ReceivedObject(kind, elements)


def _is_cut_short(header: DicomHeader, data: bytes) -> bool:
    if header.bulk is None:
        return header.elements.get_text("SOPClassUID") in SEGMENTATION_CLASSES
    if header.bulk.length == UNDEFINED_LENGTH:
        return data.rfind(_END_OF_FRAGMENTS, header.bulk.offset) < 0
    return header.bulk.remaining < header.bulk.length


def _classify(header: DicomHeader) -> Kind:
    text = header.elements.get_text
    if text("SOPClassUID") == KEY_OBJECT_CLASS:
        return "rejection" if is_rejection_note(header.elements) else "unneeded"
    is_ct = text("SOPClassUID") in CT_IMAGE_CLASSES
    if not is_ct and text("Manufacturer").casefold() == MANUFACTURER:
        return "own_answer"
    if text("SOPClassUID") in MASK_CLASSES:
        return "mask" if len(find_referenced_series_uids(header.elements)) == 1 else "mask_unplaced"
    match header.kind:
        case "image":
            return "image" if text("SeriesInstanceUID") else "broken"
        case "report":
            return "report"
        case "scout" | "screenshot":
            return "scout"
    return "mismatch" if is_ct else "other"


def _parse_slices(header: DicomHeader, meta: FileMeta) -> tuple[SliceHeader, ...]:
    frames = header.elements.split_frames("")
    return tuple(
        HeaderParser(elements, "").parse(meta, header.bulk, frame, len(frames))
        for frame, elements in enumerate(frames)
    )
