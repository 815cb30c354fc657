"""Distinguish CT slices from the other files that a scanner or PACS writes."""

import re
from typing import Literal

from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.findings import make_not_a_slice_error

Kind = Literal["image", "report", "document", "scout", "screenshot", "index", "foreign"]

CT_STORAGE = "1.2.840.10008.5.1.4.1.1.2"
CT_IMAGE_CLASSES = (CT_STORAGE, f"{CT_STORAGE}.1", f"{CT_STORAGE}.2")  # enhanced, legacy converted
# X-ray radiation dose SR, then enhanced SR (GE) and comprehensive SR, which may hold dose reports.
DOSE_REPORT_CLASSES = tuple(f"1.2.840.10008.5.1.4.1.1.88.{end}" for end in (67, 22, 33))
_OTHER_CLASSES: dict[str, Kind] = {
    r"1\.2\.840\.10008\.1\.3\.10": "index",
    r"1\.2\.840\.10008\.5\.1\.4\.1\.1\.7(\.\d)?": "screenshot",
    r"1\.2\.840\.10008\.5\.1\.4\.1\.1\.(88|104)\.\d+": "document",
}
# ImageType (0008,0008) values that mark scouts and screenshots stored under the CT SOP class.
_SCOUT_TYPE = re.compile(r"LOCALIZER|SCOUT|TOPOGRAM")
_SCREENSHOT_TYPE = re.compile(r"SCREEN SAVE|DOSE[ _-]?(INFO|REPORT)|CT_SOM\d PROT")
_NAMES: dict[Kind, str] = {
    "report": "dose reports and other documents",
    "document": "dose reports and other documents",
    "scout": "scouts",
    "screenshot": "dose pictures and other screen captures",
    "index": "indexes of a CD (DICOMDIR)",
    "foreign": "other modalities and objects",
}


def classify_sop_class(uid: str) -> Kind:
    """Return the file kind for a SOP class UID. An empty UID counts as an image."""
    if uid in ("", *CT_IMAGE_CLASSES):
        return "image"
    if uid in DOSE_REPORT_CLASSES:
        return "report"
    return next(
        (kind for uids, kind in _OTHER_CLASSES.items() if re.fullmatch(uids, uid)), "foreign"
    )


def classify_elements(elements: DicomElements) -> Kind:
    """Classify a DICOM file or frame as a CT image, scout, screenshot, report and so on."""
    kind = classify_sop_class(elements.get_text("SOPClassUID"))
    image_type = read_image_type(elements)
    if kind in ("report", "document"):
        return kind
    if elements.get_text("Modality") != "CT":
        return "foreign"
    if any(map(_SCREENSHOT_TYPE.fullmatch, image_type)):
        return "screenshot"
    return "scout" if kind == "image" and any(map(_SCOUT_TYPE.fullmatch, image_type)) else kind


def read_image_type(elements: DicomElements) -> set[str]:
    """Return the upper-case values of FrameType, falling back to ImageType."""
    values = elements.get_text("FrameType") or elements.get_text("ImageType")
    return {value.strip() for value in values.upper().split("\\")}


def require_image(kind: Kind, where: str) -> None:
    """Raise NotASliceError (E319) unless the file kind is "image"."""
    if kind != "image":
        raise make_not_a_slice_error(_NAMES[kind], where)
