"""De-identify CT images and masks by the basic profile of DICOM PS3.15, annex E.

The profile's table of actions (E.1-1) comes from the library dicom-anonymizer. The library's own
anonymisation routine is not used: it keeps every UID in a global dictionary, and empties the
references from a segmentation to its slices.

This module is stricter than the table. It removes all private and unknown elements, curves,
overlays, and elements that describe a patient, trial, order or visit. It also removes or replaces
every other person name, date, time, free text, binary block and UID that the standard does not
define. Only the texts in `_NEEDED_TEXTS` are kept. Pixel data are copied byte for byte.
"""

from collections.abc import Callable, Mapping
from functools import cache
from io import BytesIO
from pathlib import Path
from typing import Literal

from pydicom import dcmread, dcmwrite
from pydicom.datadict import DicomDictionary  # type: ignore[attr-defined]
from pydicom.dataelem import DataElement
from pydicom.dataset import Dataset, FileMetaDataset

from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.data.dicom.elements import get_tag, silence_pydicom
from p2pftl.data.volumes.mask_choice import NAME_MARK, MaskAnnotation
from p2pftl.hospital.pacs.intake.structure_names import DUMMY_TEXT, clean_name

TABLE_EDITION = "dicomfields_2026c"
STANDARD_ROOT = "1.2.840.10008."

Action = Literal["remove", "empty", "dummy", "uid", "foreign uid", "descend", "keep"]
# Where the table offers a choice, take the action that keeps every object conformant.
_TABLE_ACTIONS: dict[str, Action] = {
    "X_TAGS": "remove",
    "Z_TAGS": "empty",
    "X_Z_TAGS": "empty",
    "D_TAGS": "dummy",
    "Z_D_TAGS": "dummy",
    "X_D_TAGS": "dummy",
    "X_Z_D_TAGS": "dummy",
    "U_TAGS": "uid",
    "X_Z_U_STAR_TAGS": "descend",
}
_OTHER_ACTIONS: dict[str, Action] = {
    "SQ": "descend",
    "UI": "foreign uid",
    **dict.fromkeys(("PN", "DA", "DT", "TM", "LO", "SH", "UC"), "dummy"),
    **dict.fromkeys(("AE", "AS", "LT", "ST", "UT", "UR", "UN"), "remove"),
    **dict.fromkeys(("OB", "OW", "OB or OW"), "remove"),
}
_PERSONAL_GROUPS = (0x0010, 0x0012, 0x0032, 0x0038)  # patient, trial, order, visit
_NEEDED_TEXTS = ("Manufacturer", "ManufacturerModelName", "ConvolutionKernel", "RescaleType")
_DUMMIES = {
    **dict.fromkeys(("AE", "CS", "LO", "LT", "SH", "ST", "UC", "UT"), DUMMY_TEXT),
    "PN": f"{DUMMY_TEXT}^",
    "DA": "19000101",
    "DT": "19000101000000",
    "TM": "000000",
}
_BASIC_PROFILE = ("113100", "DCM", "Basic Application Confidentiality Profile")
_CLEAN_DESCRIPTORS = ("113105", "DCM", "Clean Descriptors Option")
_TISSUE = ("85756007", "SCT", "Tissue")
_NAMES = {"StructureSetROISequence": "ROIName", "SegmentSequence": "SegmentLabel"}


def deidentify(
    data: bytes,
    patient: str,
    pseudonymize_uid: Callable[[str], str],
    structures: Mapping[str, str] | None = None,
) -> bytes:
    """Return the de-identified copy of a DICOM file.

    Args:
        patient: pseudonym to write as PatientID
        structures: for a mask, structure -> regular expression for its names; None for an image

    Raises:
        Exception: whatever pydicom raises for a damaged file; its text may identify the patient
    """
    with silence_pydicom():
        dataset = dcmread(BytesIO(data))
        drawings = [MaskAnnotation.from_item(item) for item, _ in _list_structures(dataset)]
        _apply_profile(dataset, pseudonymize_uid)
        methods = [_BASIC_PROFILE]
        if structures is not None:
            _describe_structures(dataset, drawings, structures, pseudonymize_uid)
            methods.append(_CLEAN_DESCRIPTORS)
        dataset.PatientID = patient
        dataset.PatientIdentityRemoved = "YES"
        dataset.DeidentificationMethod = "p2pftl, PS3.15 basic profile, keyed pseudonyms"
        dataset.DeidentificationMethodCodeSequence = [_make_code(*code) for code in methods]
        dataset.LongitudinalTemporalInformationModified = "REMOVED"
        meta = FileMetaDataset()
        meta.TransferSyntaxUID = dataset.file_meta.TransferSyntaxUID
        dataset.file_meta = meta
        dataset.preamble = bytes(128)
        dcmwrite(copy := BytesIO(), dataset, enforce_file_format=True)
    return copy.getvalue()


def list_mask_regions(data: bytes) -> list[MaskAnnotation]:
    """Return the regions or segments in a mask file. Errors are the same as in `deidentify`."""
    with silence_pydicom():
        dataset = dcmread(BytesIO(data), specific_tags=[*_NAMES])
        return [MaskAnnotation.from_item(item) for item, _ in _list_structures(dataset)]


def replace_patient(path: Path, patient: str) -> None:
    """Replace the patient pseudonym in a de-identified file."""
    with silence_pydicom():
        dataset = dcmread(path)
        dataset.PatientID = patient
        dcmwrite(copy := BytesIO(), dataset, enforce_file_format=True)
    write_atomically(path, copy.getvalue(), mode=0o600, durable=True)


@cache
def _load_actions() -> dict[int, tuple[Action, str]]:
    """Map each DICOM tag to its de-identification action and value representation.

    Unlisted tags (private elements, curves and overlays) are removed.
    """
    from dicomanonymizer.dicomfields_selector import dicom_anonymization_database_selector

    table = dicom_anonymization_database_selector(TABLE_EDITION)
    listed = {
        tag[0] << 16 | tag[1]: action
        for category, action in _TABLE_ACTIONS.items()
        for tag in table[category]
    }
    listed[get_tag("ReferencedStudySequence")] = "remove"  # X/Z, but it must not be empty
    for keyword in (*_NEEDED_TEXTS, "PixelData"):
        listed[get_tag(keyword)] = "keep"
    return {
        tag: (listed.get(tag) or _choose_action(tag, vr), vr)
        for tag, (vr, *_) in DicomDictionary.items()
        if tag >> 16 >= 8  # below are commands, file meta information and directories
    }


def _choose_action(tag: int, vr: str) -> Action:
    """Choose the de-identification action for a tag that the DICOM profile does not list."""
    return "remove" if tag >> 16 in _PERSONAL_GROUPS else _OTHER_ACTIONS.get(vr, "keep")


def _apply_profile(dataset: Dataset, pseudonymize_uid: Callable[[str], str]) -> None:
    """De-identify a DICOM data set in place, without decoding the elements that are kept."""
    actions = _load_actions()
    for tag, found in list(dataset.items()):
        action, vr = actions.get(int(tag), ("remove", ""))
        if action == "keep" and found.VR != "SQ":
            continue
        if action == "descend" and dataset[tag].VR == "SQ":
            for item in dataset[tag].value:
                _apply_profile(item, pseudonymize_uid)
        elif vr == "UI" and action in ("uid", "foreign uid", "dummy"):
            uids = [
                uid if action == "foreign uid" and _is_standard(uid) else pseudonymize_uid(uid)
                for uid in _read_uids(found.value)
            ]
            dataset[tag] = DataElement(tag, vr, uids)
        elif action == "empty" or (action == "dummy" and vr in _DUMMIES):
            value = _DUMMIES[vr] if action == "dummy" and found.value else None
            dataset[tag] = DataElement(tag, vr, value)
        else:
            del dataset[tag]


def _read_uids(value: object) -> list[str]:
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value or "")
    return [uid for part in text.split("\\") if (uid := part.strip(" \0"))]


def _is_standard(uid: str) -> bool:
    return uid.startswith(STANDARD_ROOT) and uid.replace(".", "").isdigit()


def _list_structures(dataset: Dataset) -> list[tuple[Dataset, str]]:
    """Return each region or segment item, with the DICOM keyword that holds its name."""
    return [(item, name) for key, name in _NAMES.items() for item in dataset.get(key) or ()]


def _describe_structures(
    dataset: Dataset,
    drawings: list[MaskAnnotation],
    structures: Mapping[str, str],
    pseudonymize: Callable[[str], str],
) -> None:
    """De-identify the names and other descriptors of a mask's regions or segments."""
    for (item, keyword), drawing in zip(_list_structures(dataset), drawings, strict=True):
        if keyword == "SegmentLabel":
            number = item.SegmentNumber
            item.clear()
            item.SegmentNumber = number
            item.SegmentAlgorithmType = "MANUAL"
            if drawing.is_automatic:
                item.SegmentAlgorithmType = "AUTOMATIC"
                item.SegmentAlgorithmName = DUMMY_TEXT
            item.SegmentedPropertyCategoryCodeSequence = [_make_code(*_TISSUE)]
            item.SegmentedPropertyTypeCodeSequence = [_make_code(*_TISSUE)]
        setattr(item, keyword, name := clean_name(drawing.name, structures))
        # A pseudonym of the original name keeps differently named regions distinguishable.
        if name.casefold() != drawing.key:
            description = "ROIDescription" if keyword == "ROIName" else "SegmentDescription"
            setattr(item, description, NAME_MARK + pseudonymize(f"name {drawing.key}"))
    if "SegmentSequence" in dataset:
        dataset.ContentLabel = DUMMY_TEXT
        dataset.ContentDescription = ""
    if "RTROIObservationsSequence" in dataset:
        dataset.RTROIObservationsSequence = []


def _make_code(value: str, scheme: str, meaning: str) -> Dataset:
    code = Dataset()
    code.CodeValue = value
    code.CodingSchemeDesignator = scheme
    code.CodeMeaning = meaning
    return code
