"""Read chosen elements of any DICOM file, without pydicom's conversions."""

from pathlib import Path

import pytest
from pydicom.dataset import Dataset, FileMetaDataset

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import HEADER_CAP, read_elements
from tests.support.data.ct_file import (
    BIG_ENDIAN,
    DEFLATED,
    EXPLICIT,
    IMPLICIT,
    elements,
    text,
    write,
)


@pytest.mark.parametrize("syntax", [EXPLICIT, IMPLICIT, BIG_ENDIAN, DEFLATED])
def test_dicom_element_reader_reads_only_requested_tags(tmp_path: Path, syntax: str) -> None:
    path = write(tmp_path / "a", elements(), syntax)
    found = read_elements(path, "here", "Modality", "Rows", "PixelSpacing")
    assert (found.get_text("Modality"), found.unpack_binary("Rows", "H")) == ("CT", 32)
    assert found.get_numbers("PixelSpacing", 2) == (0.7, 0.7)
    assert "PatientID" not in found
    with pytest.raises(KeyError):
        found.get_text("Modalty")


def test_rtstruct_roi_names_are_read_without_loading_contours(tmp_path: Path) -> None:
    region, contour, data = Dataset(), Dataset(), Dataset()
    region.ROIName, contour.EncapsulatedDocument = "Печень", bytes(HEADER_CAP)
    data.SpecificCharacterSet, data.Modality = "ISO_IR 144", "RTSTRUCT"
    data.StructureSetROISequence, data.ROIContourSequence = [region], [contour]
    data["ROIContourSequence"].is_undefined_length = True
    data.file_meta = FileMetaDataset()
    data.save_as(tmp_path / "a", implicit_vr=True)
    found = read_elements(tmp_path / "a", "here", "Modality", "StructureSetROISequence")
    assert [
        item.get_text("ROIName") for item in found.get_sequence_items("StructureSetROISequence")
    ] == ["Печень"]
    with pytest.raises(DataError, match="E311"):
        read_elements(tmp_path / "a", "here")


@pytest.mark.parametrize("value", ["", "1", "1\\2\\3", "1\\x", "1\\1_0", "1\\inf", "1\\1e999"])
def test_malformed_dicom_pixel_spacing_parses_as_none(tmp_path: Path, value: str) -> None:
    path = write(tmp_path / "a", elements() | {0x00280030: ("DS", text(value))})
    assert read_elements(path, "here").get_numbers("PixelSpacing", 2) is None


def test_patient_ids_stay_distinct_when_declared_charset_is_wrong(tmp_path: Path) -> None:
    found = []
    for name in ("Müller", "Möller"):
        tags = {0x00080005: ("CS", b"ISO_IR 192"), 0x00100020: ("LO", name.encode("latin-1"))}
        found.append(read_elements(write(tmp_path / "a", tags), "here").get_text("PatientID"))
    assert found == ["Müller", "Möller"]
