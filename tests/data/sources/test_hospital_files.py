"""PACS exports: every DICOM file is read, or skipped with a note."""

import json
import os
import shutil
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydicom import dcmread, uid
from pydicom.dataset import Dataset

from p2pftl.core.errors import ScenarioError
from p2pftl.data.dicom.pixels import read_compressed_image_size
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.sources.boxes import DicomBoxes
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import keep_fast, slow
from tests.support.data.ct_file import SECRET
from tests.support.data.dicom_errors import catch_dicom_error
from tests.support.data.dicom_folders import (
    HU,
    count_patients,
    lay_patient,
    list_folder,
    make_scenario,
    write_table,
)
from tests.support.data.hospital import draw_slice, make_enhanced, make_slice, save, write_studies
from tests.support.data.wording import has_parts, list_counts
from tests.support.runs import run_locally, write_scenario


def read_beside_others(root: Path, data: Dataset, **keys: Any) -> tuple[np.ndarray, str]:
    """Return the pixels of one slice in a folder with sound ones, and all notes."""
    path = save(data, write_studies(root, 2) / "odd.dcm")
    catalogue = list_folder(root, **keys)
    own = [sample for sample in catalogue.samples if sample.file == str(path)]
    return Dicom(str(root), size=16).read(own).pixels[0], "\n".join(catalogue.notes)


# --- what lies in the folder


@pytest.mark.parametrize(
    ("tags", "kind"),
    [
        ({"ImageType": ["ORIGINAL", "PRIMARY", "LOCALIZER"]}, "scouts"),
        ({"ImageType": ["DERIVED", "SECONDARY", "SCREEN SAVE"]}, "dose pictures"),
        ({"ImageType": ["DERIVED", "SECONDARY", "OTHER", "CT_SOM5 PROT"]}, "dose pictures"),
        ({"SOPClassUID": uid.SecondaryCaptureImageStorage}, "dose pictures"),
        ({"SOPClassUID": uid.XRayRadiationDoseSRStorage}, "dose reports"),
        ({"SOPClassUID": uid.MediaStorageDirectoryStorage}, "indexes"),
        ({"Modality": "MR"}, "other modalities"),
        ({"QualityControlImage": "YES"}, "phantoms"),
    ],
)
def test_dicom_source_skips_and_counts_scouts_reports_and_other_modalities(
    tmp_path: Path, tags: dict[str, Any], kind: str
) -> None:
    save(make_slice(HU, 1, 9, **tags), write_studies(tmp_path) / SECRET)
    catalogue = list_folder(tmp_path)
    assert len(catalogue.samples) == 4
    (note,) = catalogue.notes
    assert has_parts(note, "E319 1 of 5 files", kind)


def test_error_for_folder_without_ct_slices_lists_file_types_found(tmp_path: Path) -> None:
    write_studies(tmp_path, ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"])
    (tmp_path / "viewer.exe").write_bytes(b"MZ" * 99)
    error = catch_dicom_error(lambda: list_folder(tmp_path), "E301")
    assert has_parts(error.problem, "4 ", "scouts", "1 ", "DICOM")


@pytest.mark.parametrize("implicit", [True, False])
def test_dicom_file_without_preamble_is_read_with_warning(tmp_path: Path, implicit: bool) -> None:
    data = make_slice(HU, 7)
    del data.file_meta
    data.save_as(write_studies(tmp_path, 2) / "IM7", implicit_vr=implicit, little_endian=True)
    catalogue = list_folder(tmp_path)
    np.testing.assert_array_equal(Dicom("", size=16).read(catalogue.samples).pixels[2], HU)
    assert catalogue.notes[0].startswith("E310 1 of 3 slices ")


def test_dicom_source_reads_zipped_studies_and_non_utf8_paths(tmp_path: Path) -> None:
    plain = write_studies(tmp_path / "plain", slices=2)
    mixed = tmp_path / "mixed"
    shutil.copytree(plain / "1", mixed / os.fsdecode(b"M\xfcller"))
    for study in "234":
        shutil.make_archive(str(mixed / f"{SECRET}{study}"), "zip", plain, study)
    whole = Path(shutil.make_archive(str(tmp_path / "whole"), "zip", plain))
    expected = Dicom("", size=16).read(list_folder(plain).samples).pixels
    for root in (mixed, whole):
        np.testing.assert_array_equal(
            Dicom("", size=16).read(list_folder(root).samples).pixels, expected
        )
    table = write_table(tmp_path, f"file,label\n{SECRET}2.zip,a\n{SECRET}3.zip/3,b\n")
    catalogue = list_folder(mixed, manifest=table)
    assert [sample.label for sample in catalogue.samples] == [0, 0, 1, 1]
    assert list_counts(catalogue.notes) == ["E333 4 of 8 files"]


def test_dicom_source_handles_corrupt_zip_and_blocks_path_traversal(tmp_path: Path) -> None:
    root = write_studies(tmp_path / "d")
    with zipfile.ZipFile(root / "climbs.zip", "w") as archive:
        archive.write(save(make_slice(HU, 9), tmp_path / "9.dcm"), "../../9.dcm")
    assert list_folder(root).samples[-1].file == str(root / "climbs.zip" / "9.dcm")
    (root / f"{SECRET}.zip").write_bytes(b"PK\3\4 cut short")
    catch_dicom_error(lambda: list_folder(root), "E330")
    assert "E330 1 of 6 files" in list_folder(root, broken="skip").notes[0]


@pytest.mark.slow
@pytest.mark.parametrize("syntax", [None, slow(uid.RLELossless)])
def test_multi_frame_enhanced_ct_reads_same_as_single_frame_files(
    tmp_path: Path, syntax: uid.UID | None
) -> None:
    single = write_studies(tmp_path / "single", 2, slices=8)
    for study in "12":
        data = make_enhanced([dcmread(path) for path in sorted((single / study).iterdir())[::-1]])
        if syntax:
            data.compress(syntax)
        save(data, tmp_path / "enhanced" / study / "all.dcm")
    slices, volumes = [], []
    for root in (single, tmp_path / "enhanced"):
        catalogue = list_folder(root)
        assert (catalogue.notes, catalogue.classes) == ((), ("SIEMENS B30f", "SIEMENS B70f"))
        slices.append(Dicom("", size=16).read(catalogue.samples).pixels)
        table = write_table(root, "file,label\n1,a\n2,b")
        source = LabelledVolumes(table, spacing=(5, 2, 2), slices=8, size=16)
        volumes.append(source.read(source.list_samples({}, 0).samples).pixels)
    np.testing.assert_array_equal(*slices)
    np.testing.assert_array_equal(*volumes)


# --- pixels


def test_rle_dicom_containing_jpeg_marker_bytes_decodes_correctly(tmp_path: Path) -> None:
    hu = HU.copy()
    hu[8, 4:8] = -1, -40, -1, -9  # their low bytes are FF D8 FF F7
    data = make_slice(hu, 7)
    data.compress(uid.RLELossless)
    np.testing.assert_array_equal(read_beside_others(tmp_path, data)[0], hu)


def test_jpeg_size_parser_ignores_jpeg_2000_marker_in_pixel_data() -> None:
    jpeg = b"\xff\xd8\xff\xf7\x00\x0b\x10\x02\x00\x01\x80\x01" + b"\xff\x4f\xff\x51" + b"\7" * 40
    assert read_compressed_image_size(jpeg) == (512, 384)


def test_dicom_reader_ignores_trailing_pixel_bytes_with_warning(tmp_path: Path) -> None:
    data = make_slice(HU, 7)
    data.PixelData += bytes(16)
    pixels, notes = read_beside_others(tmp_path, data)
    np.testing.assert_array_equal(pixels, HU)
    assert notes.startswith("E317 1 of 3 slices ")


@pytest.mark.parametrize(
    ("border", "tags", "note"),
    [
        (63536 - 1024, {}, "E325 1 of 3 slices filled"),  # -2000 in unsigned pixels
        (3071, {"PixelPaddingValue": 4095}, "E328 1 of 3 slices filled"),
        (-1024, {"RescaleIntercept": -3024, "RescaleSlope": 3}, ""),
    ],
)
def test_extreme_dicom_padding_values_are_mapped_to_air_hu(
    tmp_path: Path, border: int, tags: dict[str, Any], note: str
) -> None:
    hu = HU.copy()
    hu[:2] = border
    pixels, notes = read_beside_others(tmp_path, make_slice(hu, 7, **tags))
    assert (pixels[:2] == -1024).all()
    assert notes.startswith(note)
    assert bool(notes) == bool(note)


def test_dicom_source_warns_about_implausible_rescale_intercept(tmp_path: Path) -> None:
    _, notes = read_beside_others(tmp_path, make_slice(HU, 7, RescaleIntercept=0))
    assert "is RescaleIntercept right?" in notes


@pytest.mark.parametrize("unit", ["HU", "hu", "Houndsfield Unit", "HOUNSFIELD_UNITS", ""])
def test_dicom_rescale_type_accepts_hounsfield_spelling_variants(tmp_path: Path, unit: str) -> None:
    assert read_beside_others(tmp_path, make_slice(HU, 7, RescaleType=unit))[1] == ""


def test_unspecified_dicom_rescale_type_requires_assume_hu_option(tmp_path: Path) -> None:
    _, notes = read_beside_others(tmp_path, make_slice(HU, 7, RescaleType="US"), assume_hu=True)
    assert notes.startswith("E320 1 of 3 slices ")
    assert "assume_hu" in catch_dicom_error(lambda: list_folder(tmp_path), "E320").fix
    save(make_slice(HU, 7, RescaleType="100ug/cc"), tmp_path / "odd.dcm")
    catch_dicom_error(lambda: list_folder(tmp_path, assume_hu=True), "E320")


# --- geometry


@pytest.mark.parametrize("mirror", [False, slow(True)])
@pytest.mark.parametrize("turns", keep_fast(range(4), 0))
def test_slices_boxes_and_volumes_are_invariant_to_patient_orientation(
    tmp_path: Path, turns: int, mirror: bool
) -> None:
    upright = draw_slice(0, (32, 64))
    upright[4:8, 20:30] = 900
    hu, tags = lay_patient(upright, turns, mirror)
    for study, (image, geometry) in enumerate([(hu, tags), lay_patient(upright + 1, 0, False)]):
        for number in range(8):
            geometry["ImagePositionPatient"][2] = 5 * number
            data = make_slice(image + 2 * number, study, 1, number, **geometry)
            save(data, tmp_path / "d" / str(study) / f"{number}.dcm")
    rows, columns = np.nonzero(hu == 900)
    edges = columns.min() + 1, rows.min() + 1, columns.max() + 1, rows.max() + 1
    box = "".join(
        f"<{k}>{v}</{k}>" for k, v in zip(("xmin", "ymin", "xmax", "ymax"), edges, strict=True)
    )
    (tmp_path / "1.2.0.1.0.xml").write_text(f"<a><object><bndbox>{box}</bndbox></object></a>")
    source = DicomBoxes(str(tmp_path / "d"), str(tmp_path), size=64)
    catalogue = source.list_samples({}, 0)
    cohort = source.read([sample for sample in catalogue.samples if sample.label])
    np.testing.assert_array_equal(cohort.pixels[0, 16:48], upright)
    np.testing.assert_allclose(cohort.boxes[0], [[20, 20, 30, 24]], atol=1e-4)
    assert ("8 of 16 slices turned" in str(catalogue.notes)) == bool(turns or mirror)
    assert "not axial" not in str(catalogue.notes)
    table = write_table(tmp_path / "d", "file,label\n0,a\n1,b")
    volumes = LabelledVolumes(table, spacing=(5, 2, 2), slices=8, size=64)
    turned, plain = volumes.read(volumes.list_samples({}, 0).samples).pixels
    np.testing.assert_allclose(turned, plain, atol=1)


@pytest.mark.parametrize(
    ("shape", "spacing"), [((32, 64), [2, 2]), ((32, 64), [4, 2]), ((64, 64), [1, 2])]
)
def test_resizing_non_square_dicom_preserves_physical_aspect_ratio(
    tmp_path: Path, shape: tuple[int, int], spacing: list[int]
) -> None:
    y, x = (np.indices(shape).T - np.subtract(shape, 1) / 2).T * np.reshape(spacing, (2, 1, 1))
    disc = np.where(np.hypot(x, y) < 24, 40, -1000)
    pixels, notes = read_beside_others(tmp_path, make_slice(disc, 7, PixelSpacing=spacing))
    assert ((pixels > -500).any(0).sum(), (pixels > -500).any(1).sum()) == (6, 6)
    assert "not square" in notes


# --- patients


@pytest.mark.parametrize(
    ("tags", "is_doubtful"),
    [
        ({"InstitutionName": ("North", "South")}, True),
        ({"IssuerOfPatientID": ("N", "S")}, True),
        ({"InstitutionName": ("North", "NORTH")}, False),
        ({"InstitutionName": ("North", "")}, False),
        ({"InstitutionName": ("North", "South"), "IssuerOfPatientID": ("Trial", "Trial")}, False),
        ({"InstitutionName": ("North", "South"), "PatientBirthDate": ("19500301",) * 2}, False),
    ],
)
def test_patient_id_at_two_hospitals_is_one_patient_with_a_warning_if_in_doubt(
    tmp_path: Path, tags: dict[str, tuple[str, str]], is_doubtful: bool
) -> None:
    for study in range(4):
        own = {keyword: values[study // 2] for keyword, values in tags.items()}
        data = make_slice(draw_slice(study), study, PatientID=f"7{study % 2}", **own)
        save(data, tmp_path / f"{study}.dcm")
    catalogue = list_folder(tmp_path)
    assert count_patients(catalogue) == 2
    assert ("E306" in str(catalogue.notes)) == is_doubtful
    if is_doubtful:
        table = write_table(tmp_path, "PatientID,label\n70,a\n71,b")
        catch_dicom_error(lambda: list_folder(tmp_path, manifest=table), "E334")


@pytest.mark.parametrize(("shared", "others"), [(SECRET, 0), ("Anonymized", 1), ("000", 1)])
def test_placeholder_patient_id_does_not_merge_studies_into_one_patient(
    tmp_path: Path, shared: str, others: int
) -> None:
    write_studies(tmp_path, 4, slices=2, PatientID=shared)
    for study in range(others):
        save(make_slice(HU, 9 + study), tmp_path / "named.dcm")
    catalogue = list_folder(tmp_path)
    assert count_patients(catalogue) == 4 + others
    assert "everybody" in catalogue.notes[0]


def test_studies_with_same_pseudonym_count_as_one_patient(tmp_path: Path) -> None:
    save(make_slice(HU, 9), write_studies(tmp_path, PatientID="anon10") / "other.dcm")
    assert count_patients(list_folder(tmp_path)) == 2


def test_duplicate_images_under_different_ids_are_reported_and_merge_nobody(tmp_path: Path) -> None:
    write_studies(tmp_path, 2, slices=2)
    again = make_slice(lay_patient(draw_slice(101), 2, False)[0], 7, **lay_patient(HU, 2, False)[1])
    again.compress(uid.RLELossless)
    save(again, tmp_path / "7" / "copy.dcm")
    save(make_slice(HU, 7, number=2), tmp_path / "7" / "more.dcm")
    shutil.copy(tmp_path / "2" / "1.dcm", tmp_path / "twice.dcm")
    catalogue = list_folder(tmp_path)
    patients = {Path(s.file).parent.name: s.patient for s in catalogue.samples}
    assert len(catalogue.samples) == 5
    assert len({patients[name] for name in "172"}) == 3
    assert sum(note.startswith("E305 1 of 7 slices ") for note in catalogue.notes) == 2
    table = write_table(tmp_path, "file,label,split\n1,a,train\n2,b,train\n7,a,test")
    catch_dicom_error(lambda: list_folder(tmp_path, manifest=table), "E305")


def test_volumes_are_one_patient_by_their_id_and_equal_pixels_are_reported(tmp_path: Path) -> None:
    write_studies(tmp_path, 3, slices=3)
    for number in (1, 2, 3):
        save(make_slice(draw_slice(100 + number), 4, 1, number), tmp_path / "4" / f"{number}.dcm")
        follow_up = make_slice(draw_slice(number), 5, 1, number, PatientID=f"{SECRET}2")
        save(follow_up, tmp_path / "5" / f"{number}.dcm")
    table = write_table(tmp_path, "file,label\n1,a\n2,b\n3,a\n4,a\n5,b")
    catalogue = LabelledVolumes(table).list_samples({}, 0)
    assert [sample.patient[-1] for sample in catalogue.samples] == list("12342")
    assert any(note.startswith("E305") and "optimistic" in note for note in catalogue.notes)


# --- labels and series


@pytest.mark.parametrize(
    "table",
    [
        "file,label\n1,a\n2,b",
        "file;label\n.;a\n2\\1.dcm;b\n2\\2.dcm;b",
        f"Patient ID;label\n{SECRET}1;a\n{SECRET}2;b",
        "StudyInstanceUID,label\n1.2.1,a\n1.2.2,b",
        "PatientID,SeriesInstanceUID,label\n,1.2.1.1,a\n,1.2.2.1,b",
    ],
)
def test_manifest_label_applies_to_all_slices_of_patient_study_or_series(
    tmp_path: Path, table: str
) -> None:
    root = write_studies(tmp_path / "d", 2, slices=2)
    catalogue = list_folder(root, manifest=write_table(tmp_path, table))
    assert [sample.label for sample in catalogue.samples] == [0, 0, 1, 1]
    assert (count_patients(catalogue), catalogue.notes) == (2, ())


def test_manifest_ids_without_matching_dicom_are_rejected_or_skipped(tmp_path: Path) -> None:
    root = write_studies(tmp_path / "d", 3)
    table = write_table(tmp_path, f"PatientID,label\n{SECRET}1,a\n{SECRET}2,b\n{SECRET}8,b")
    assert catch_dicom_error(lambda: list_folder(root, manifest=table), "E334").where.endswith(":4")
    assert list_counts(list_folder(root, manifest=table, broken="skip").notes) == [
        "E333 1 of 3 slices",
        "E334 1 of 3 lines",
    ]


def test_manifest_rejects_accession_number_shared_by_two_patients(tmp_path: Path) -> None:
    for study, number in enumerate(("007", "7", "8", "8"), 1):
        data = make_slice(draw_slice(study), study, AccessionNumber=number)
        save(data, tmp_path / "d" / f"{study}.dcm")
    table = write_table(tmp_path, "Accession Number,label\n7,a\n007,b\n8,a")
    error = catch_dicom_error(lambda: list_folder(tmp_path / "d", manifest=table), "E334")
    assert error.where.endswith(":4")
    catalogue = list_folder(tmp_path / "d", manifest=table, broken="skip")
    assert {Path(s.file).name: s.label for s in catalogue.samples} == {"1.dcm": 1, "2.dcm": 0}


SERIES = {  # number -> kernel, thickness, description, slices, further elements
    1: ("B30f", 5, "Thorax nativ", 4, {"BodyPartExamined": "CHEST"}),
    2: ("B30f", 2.5, f"{SECRET} portal_venous", 8, {}),
    3: (
        "B70f",
        1,
        "Abd 1.0 B70f",
        3,
        {"ContrastBolusAgent": "iodine", "BodyPartExamined": "LIVER"},
    ),
    4: ("B30f", 2, "late arterial", 10, {"ImageType": ["DERIVED", "PRIMARY"]}),
    5: ("B30f", 1.5, "cor", 14, {"ImageOrientationPatient": [1, 0, 0, 0, 0, -1]}),
}


@pytest.fixture(scope="module")
def exams(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("exams")
    for study in (1, 2):
        for series, (kernel, mm, description, count, tags) in SERIES.items():
            for number in range(count):
                data = make_slice(
                    draw_slice(1000 * study + 100 * series + number), study, series, number, **tags
                )
                data.ConvolutionKernel, data.SliceThickness = kernel, mm
                data.SeriesDescription = description
                data.ImagePositionPatient = [
                    0,
                    mm * number * (series == 5),
                    mm * number * (series != 5),
                ]
                save(data, root / str(study) / str(series) / f"{number}.dcm")
    write_table(root, "file,label\n1,a\n2,b")
    return root


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("keys", "chosen"),
    [
        ({}, "12345"),
        slow({"kernel": "soft", "thickness": "<=3"}, "245"),
        slow({"kernel": ("lung", "b70F")}, "3"),
        ({"thickness": ">1, <2.5"}, "45"),
        slow({"thickness": 2.5}, "2"),
        slow({"phase": "native"}, "15"),
        ({"phase": "contrast"}, "234"),
        slow({"phase": "venous"}, "2"),
        slow({"phase": "arterial"}, "4"),
        ({"plane": "coronal"}, "5"),
        slow({"description": "^abd"}, "3"),
        slow({"body_part": "chest"}, "1"),
        ({"body_part": ("LIVER", "")}, "2345"),
        slow({"pick": "thinnest"}, "3"),
        slow({"pick": "best"}, "2"),  # thinner ones are short, derived or not axial
    ],
    ids=str,
)
def test_series_filter_selects_matching_dicom_series(
    exams: Path, keys: dict[str, Any], chosen: str
) -> None:
    table, choice = str(exams / "labels.csv"), SeriesChoice(**keys)
    catalogue = list_folder(exams, manifest=table, series=choice)
    assert {Path(sample.file).parent.name for sample in catalogue.samples} == set(chosen)
    left_out = sum(int(note.split()[1]) for note in catalogue.notes if "left out" in note)
    assert left_out + len(catalogue.samples) == 78
    assert ("guessed" in str(catalogue.notes)) == ("phase" in keys)
    assert len(LabelledVolumes(table, series=choice).list_samples({}, 0).samples) == 2 * len(chosen)


# --- the notes reach the user


@pytest.mark.slow
def test_data_warnings_appear_in_terminal_summary_and_report(tmp_path: Path) -> None:
    root = write_studies(tmp_path / "d", 8)
    save(make_slice(HU * 0, 1, number=2), root / os.fsdecode(b"blank\xff"))
    (root / "3").rename(root / os.fsdecode(b"M\xfcller"))
    scenario = make_scenario(root, series={"kernel": ["soft", "bone"], "thickness": "<=5"})
    ran = run_locally(write_scenario(tmp_path, scenario), out=tmp_path / "run")
    note = "1 of 9 slices left out: every pixel has the same value"
    assert f"note E332 {note}" in ran.out
    assert json.loads((tmp_path / "run/summary.json").read_text())["data_notes"] == [f"E332 {note}"]
    assert note in (tmp_path / "run/report.html").read_text()


def test_scanner_split_reports_count_of_unassigned_images(tmp_path: Path) -> None:
    root = write_studies(tmp_path / "d", 8, slices=2)
    for study in range(1, 9):
        save(
            make_slice(draw_slice(study), study, 2, ConvolutionKernel=("B70f", "B30f")[study % 2]),
            root / f"{study}.dcm",
        )
    scenario = make_scenario(root, split={"use": "scanner", "by": "scanner"})
    notes = build_federation(load_scenario(write_scenario(tmp_path, scenario))).data_notes
    assert notes[-1].startswith("E306 6 of 24 images ")


@pytest.mark.parametrize("series", [{"thickness": "thin"}, {"description": "("}, {"kernal": "x"}])
def test_invalid_series_filter_is_rejected_with_line_number(tmp_path: Path, series: Any) -> None:
    with pytest.raises(ScenarioError, match=r"\.yaml:\d+.*series"):
        load_scenario(write_scenario(tmp_path, make_scenario(tmp_path, series=series)))


def test_manifest_matches_issuer_with_spaces_and_punctuation(tmp_path: Path) -> None:
    for study, issuer in enumerate(("St. Mary", "HOSP_A")):
        data = make_slice(draw_slice(study), study, PatientID=f"7{study}", IssuerOfPatientID=issuer)
        save(data, tmp_path / f"{study}.dcm")
    table = write_table(tmp_path, "PatientID,IssuerOfPatientID,label\n70,St. Mary,a\n71,HOSP_A,b")
    assert count_patients(list_folder(tmp_path, manifest=table)) == 2
