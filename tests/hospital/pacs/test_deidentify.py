"""Test that de-identification removes identifiers and preserves images, geometry and masks."""

import logging
import shutil
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydicom import dcmread
from pydicom.datadict import DicomDictionary
from pydicom.dataset import Dataset
from pydicom.uid import ExplicitVRLittleEndian, ImplicitVRLittleEndian, RLELossless

from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.hospital.pacs.intake.deidentify import TABLE_EDITION
from p2pftl.hospital.pacs.intake.structure_names import clean_name
from p2pftl.hospital.pacs.settings import ScannerRule
from tests.support.data.hospital import make_enhanced
from tests.support.data.imports import list_patient_folders
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    CALLER,
    PATIENT,
    TWIN,
    encode,
    list_files,
    make_mask,
    make_series,
    open_bench,
)
from tests.support.real_data import REAL_DATA

ANY_SCANNER = {TWIN: ScannerRule(caller=CALLER)}
NAME, NUMBER = "CANARY", "19370419"
CANARIES = {
    **dict.fromkeys(("AE", "CS", "LO", "LT", "PN", "SH", "ST", "UC", "UR", "UT"), NAME),
    **dict.fromkeys(("DA", "DT", "DS", "IS"), NUMBER),
    **dict.fromkeys(("OB", "UN"), NAME.encode()),
    "TM": f"000000.{NUMBER[:6]}",
    "UI": f"1.2.{NUMBER}",
    "AS": "193Y",
}
STRUCTURES = {"liver": "(?i)liver.*", "tumour": "GTV.*"}


def plant_canaries(data: Dataset, depth: int) -> None:
    """Fill every element of table E.1-1, and others that it does not list."""
    from dicomanonymizer.dicomfields_selector import dicom_anonymization_database_selector

    table = dicom_anonymization_database_selector(TABLE_EDITION)["ALL_TAGS"]
    for tag in (own[0] << 16 | own[1] for own in table if own[0] >= 8):
        vr = DicomDictionary.get(tag, ("LO",))[0]
        if vr == "SQ":
            data.add_new(tag, vr, [item := Dataset()])
            item.PersonName, item.ReferencedSOPInstanceUID = NAME, CANARIES["UI"]
        elif vr in CANARIES:
            data.add_new(tag, vr, CANARIES[vr])
    data.private_block(0x0029, NAME, create=True).add_new(1, "LO", NAME)
    for tag in (0x60020022, 0x50000022, 0x00109999):  # overlay, curve, unknown
        data.add_new(tag, "LO", NAME)
    needed = ("Manufacturer", "ManufacturerModelName", "ConvolutionKernel", "RescaleType")
    for tag, (vr, *_, keyword) in DicomDictionary.items() if depth == 2 else ():
        is_free = vr in ("LO", "SH", "UC", "OB", "PN", "AS") or tag >> 16 == 0x0010
        if is_free and vr in CANARIES and 8 <= tag >> 16 < 0x7FE0 and keyword not in needed:
            data.add_new(tag, vr, CANARIES[vr])
    if depth:
        data.ProcedureCodeSequence = [item := Dataset()]
        plant_canaries(item, depth - 1)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("syntax", [ExplicitVRLittleEndian, ImplicitVRLittleEndian, RLELossless])
def test_deidentification_removes_identifiers_from_files_and_logs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, syntax: Any
) -> None:
    data = make_series()[0]
    with silence_pydicom():
        if syntax == RLELossless:
            data.compress(syntax, encoding_plugin="pydicom")
        plant_canaries(data, depth=2)
        data.preamble, data.file_meta.SourceApplicationEntityTitle = NAME.encode().ljust(128), NAME
        data.file_meta.TransferSyntaxUID = syntax
        original = encode(data)
    assert original.count(NAME.encode()) > 900
    with (
        caplog.at_level(logging.DEBUG),
        warnings.catch_warnings(record=True, action="always") as warned,
        open_bench(tmp_path, scanners=ANY_SCANNER, answers=ANSWERS) as bench,
    ):
        assert bench.receive([original]) == [0]
        assert bench.work() == [("complete", 1)]
    outside = [path for path in list_files(tmp_path) if "identified" not in path.parts]
    found = f"{list_files(tmp_path)} {bench.lines} {caplog.text} {[*map(str, warned)]}".encode()
    found += b"".join(path.read_bytes() for path in outside)
    assert [text for text in (NAME, NUMBER, "193Y", ".193704 ") if text.encode() in found] == []
    copy = dcmread(list_files(bench.store.studies)[0])
    assert (copy.PixelData, copy.file_meta.TransferSyntaxUID) == (data.PixelData, syntax)
    assert copy.PatientIdentityRemoved == "YES"
    assert copy.PatientID == bench.store.pseudonymize_patient(NAME, NAME)
    assert copy.file_meta.MediaStorageSOPInstanceUID == bench.store.pseudonymize_uid(CANARIES["UI"])


@pytest.mark.parametrize(
    ("name", "structures", "cleaned"),
    [
        ("Liver of Miller", STRUCTURES, "liver"),
        ("GTV Miller 1937", STRUCTURES, "GTV"),
        ("Miller", STRUCTURES, "REMOVED"),
        ("Miller", {"any": ".*"}, "any"),
        ("Miller_37", {"a": r"\w{6}_\d+"}, "xxxxxx_0"),
        ("Miller tumour", {"lesion": ".*tumour", "all": ".+"}, "tumour"),
        ("rib Miller", {"rest": "(?!rib).*"}, "rib"),
    ],
)
def test_deidentification_strips_free_text_from_structure_names(
    name: str, structures: dict[str, str], cleaned: str
) -> None:
    assert clean_name(name, structures) == cleaned


def copy_folder(originals: Path, site: Path, source: Any) -> Path:
    """Return a folder with the copies of all files in `originals`, masks beside their series."""
    with open_bench(site, source, ANY_SCANNER) as bench:
        assert not any(bench.receive([path.read_bytes() for path in originals.rglob("*.dcm")]))
        bench.work()
        for key, series in bench.store.query("SELECT key, series FROM masks"):
            shutil.copy(bench.store.masks / f"{key}.dcm", bench.store.studies / TWIN / series)
    return bench.store.studies / TWIN


def read_arrays(source: Any) -> list[bytes]:
    """Return the bytes of the images and masks that a source reads, in no order of files."""
    arrays = []
    for sample in source.list_samples({}, 0).samples:
        cohort = source.read([sample])
        own = (cohort.volumes, cohort.masks) if source.has_masks else (cohort.pixels,)
        assert all(np.any(array[0]) for array in own)
        arrays += [np.asarray(array[0]).tobytes() for array in own]
    return sorted(arrays)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["seg", "rtstruct"])
def test_deidentification_keeps_masks_aligned_and_removes_personal_names(
    tmp_path: Path, kind: str
) -> None:
    folder = tmp_path / "in" / "patient"
    mask = make_mask(kind, make_series(), [f"Liver {NAME}", f"GTV {NAME}"], folder)
    if kind == "seg":
        mask.ContentDescription = mask.ContentLabel = NAME
        segment = mask.SegmentSequence[0]
        segment.SegmentDescription = segment.TrackingID = NAME
        segment.SegmentedPropertyTypeCodeSequence[0].CodeMeaning = NAME
    mask.save_as(folder / "mask.dcm")
    source = list_patient_folders(folder.parent, structures=STRUCTURES)
    copies = copy_folder(folder, tmp_path / "site", source)
    assert read_arrays(list_patient_folders(copies, structures=STRUCTURES)) == read_arrays(source)
    content = b"".join(path.read_bytes() for path in list_files(copies))
    assert not any(text.encode() in content for text in (NAME, PATIENT, "Erika"))


@pytest.mark.slow
def test_deidentified_slices_and_volumes_load_identically_to_originals(tmp_path: Path) -> None:
    objects = {"a": make_series("A"), "b": [make_enhanced(make_series("B", study=1))]}
    for name, own in objects.items():
        (tmp_path / "in" / name).mkdir(parents=True)
        for k, data in enumerate(own):
            (tmp_path / "in" / name / f"{k}.dcm").write_bytes(encode(data))
    found = []
    for folder in (tmp_path / "in", copy_folder(tmp_path / "in", tmp_path / "site", Dicom(""))):
        table = tmp_path / "table.csv"
        rows = (f"{own.name},c{k}\n" for k, own in enumerate(folder.iterdir()))
        table.write_text("file,label\n" + "".join(rows))
        slices = Dicom(str(folder), 16, manifest=str(table))
        volumes = LabelledVolumes(str(table), str(folder), slices=8, size=16)
        found.append([read_arrays(slices), read_arrays(volumes)])
    assert found[0] == found[1]
    assert [*map(len, found[0])] == [12, 2]


@pytest.mark.slow
@pytest.mark.skipif(not REAL_DATA.is_dir(), reason="the real CT images are not here")
def test_deidentification_preserves_pixels_and_geometry_of_real_ct(tmp_path: Path) -> None:
    def read(folder: Path) -> list[str]:
        found = []
        for path in folder.rglob("*.dcm"):
            with open_slices(path, "") as ((own,), data):
                pixels = hash(read_hounsfield(own, data, "")[0].tobytes())
                found.append(repr((pixels, own.scanner, own.corner, own.spacing, own.thickness)))
        return sorted(found)

    originals = read(REAL_DATA / "dicom_ct")
    assert len(originals) > 50
    assert (
        read(copy_folder(REAL_DATA / "dicom_ct", tmp_path, Dicom("", assume_hu=True))) == originals
    )


@pytest.mark.slow
@pytest.mark.skipif(not REAL_DATA.is_dir(), reason="the real CT images are not here")
@pytest.mark.parametrize(("name", "mask"), [("dicom_seg", "liver_seg"), ("rtstruct", "rt")])
def test_deidentified_real_masks_load_identically_to_originals(
    tmp_path: Path, name: str, mask: str
) -> None:
    (folder := tmp_path / "in" / "patient").mkdir(parents=True)
    for path in (
        *(REAL_DATA / "volumes" / name).glob("ct_*"),
        REAL_DATA / "volumes" / name / f"{mask}.dcm",
    ):
        shutil.copy(path, folder)
    source = list_patient_folders(folder.parent, structures={"any": ".+"})
    copies = copy_folder(folder, tmp_path / "site", source)
    assert read_arrays(list_patient_folders(copies, structures={"any": ".+"})) == read_arrays(
        source
    )
