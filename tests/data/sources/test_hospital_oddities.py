"""Regression tests for unusual but valid exports."""

import json
import os
import shutil
import struct
import zipfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.events import RunPlanned
from p2pftl.data.class_names import unify_spellings
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.volumes import Volumes
from p2pftl.experiments.runner.checkpoints import check_same_data
from p2pftl.experiments.runner.run_pass import make_run_planned_event
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.data.ct_file import SECRET
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.dicom_errors import catch_dicom_error
from tests.support.data.dicom_folders import (
    HU,
    count_patients,
    list_folder,
    make_scenario,
    write_table,
)
from tests.support.data.drawn_case import write_contours
from tests.support.data.hospital import draw_slice, make_slice, save, write_studies
from tests.support.data.image_folders import folder, levels
from tests.support.data.imports import list_patient_folders
from tests.support.data.wording import list_counts
from tests.support.runs import run_locally, write_scenario

# --- patients


@pytest.mark.parametrize(
    ("first", "second"),
    [("ANONKQZ", "ANONRTB"), ("0", "1"), ("Patient_000", "Patient_001"), ("0" * 60 + "7", "8")],
)
def test_pseudonymous_patient_id_is_not_mistaken_for_placeholder(
    tmp_path: Path, first: str, second: str
) -> None:
    save(make_slice(HU, 9, PatientID=second), write_studies(tmp_path, PatientID=first) / "9.dcm")
    catalogue = list_folder(tmp_path)
    assert (count_patients(catalogue), catalogue.notes) == (2, ())


def test_institution_name_spelling_variants_do_not_duplicate_patients(tmp_path: Path) -> None:
    spellings = [("St. Jürgen", "ISO_IR 100"), ("ST JÜRGEN", "ISO_IR 192")]
    for study in range(4):
        name, coding = spellings[study // 2]
        tags = {"SpecificCharacterSet": coding, "InstitutionName": name}
        data = make_slice(draw_slice(study), study, PatientID=f"7{study % 2}", **tags)
        save(data, tmp_path / f"{study}.dcm")
    assert count_patients(list_folder(tmp_path)) == 2


def test_dicom_deduplication_is_independent_of_file_names(tmp_path: Path) -> None:
    results = []
    for name in ("0.dcm", "z.dcm"):
        root = write_studies(tmp_path / name, 3)
        save(make_slice(draw_slice(101), 5), root / name)  # patient 1 again
        samples = list_folder(root).samples
        results.append([(Path(s.file).relative_to(root), s.patient) for s in samples])
    assert results[0] == results[1]


def test_manifest_refuses_patient_column_under_another_name(tmp_path: Path) -> None:
    table = write_table(folder(tmp_path, 2), "file,label,Patient ID\na,ill,1\nb,well,1")
    with pytest.raises(DataError, match="E335"):
        Images(manifest=table).list_samples({}, 0)


def test_table_ids_match_dicom_ids_as_numbers_only_if_unambiguous(tmp_path: Path) -> None:
    for k, patient in enumerate(("007", "7", "008")):
        save(make_slice(draw_slice(k), k, PatientID=patient), tmp_path / f"{k}.dcm")
    table = write_table(tmp_path, "patient_id,label\n7.0,a\n8.0,b")
    samples = list_folder(tmp_path, manifest=table).samples
    assert {Path(s.file).stem: s.label for s in samples} == {"1": 0, "2": 1}
    table = write_table(tmp_path, "file,label,patient\n0.dcm,a,007\n1.dcm,b,7\n2.dcm,b,8")
    assert count_patients(list_folder(tmp_path, manifest=table)) == 3


@pytest.mark.slow
def test_resume_accepts_moved_data_but_rejects_changed_data(tmp_path: Path) -> None:
    def plan(root: Path) -> RunPlanned:
        scenario = load_scenario(write_scenario(tmp_path, make_scenario(root)))
        return make_run_planned_event(compile_plan(scenario))

    root = write_studies(tmp_path / "d", 8)
    run = run_locally(write_scenario(tmp_path, make_scenario(root)), out=tmp_path / "run").folder
    root = root.rename(tmp_path / "moved")
    check_same_data(run, plan(root))
    save(make_slice(draw_slice(301), 3, PatientID="z"), root / "3" / "1.dcm")  # another split
    with pytest.raises(UsageError, match="E503"):
        check_same_data(run, plan(root))


# --- series


@pytest.mark.parametrize(
    ("description", "phase"),
    [
        ("CT CHEST WO CONTRAST", "native"),
        ("Thorax o. KM", "native"),
        ("Abdomen venös", "venous"),
        ("Spätphase", "delayed"),
        ("Temps artériel", "arterial"),
        ("Thorax avec injection", "contrast"),
        ("Coronary artery calcium", "native"),
    ],
)
@pytest.mark.parametrize("coding", ["ISO_IR 100", "ISO_IR 192"])
def test_contrast_phase_is_parsed_from_multilingual_series_descriptions(
    tmp_path: Path, description: str, phase: str, coding: str
) -> None:
    write_studies(tmp_path, 2, SpecificCharacterSet=coding, SeriesDescription=description)
    choice = SeriesChoice(phase=phase, description=description)  # type: ignore[arg-type]
    assert len(list_folder(tmp_path, series=choice).samples) == 2


def test_series_plane_is_determined_by_majority_of_slices(tmp_path: Path) -> None:
    """Reformats begin with a picture that shows where their slices lie."""
    overview = make_slice(HU, 1, number=0, ImageOrientationPatient=[1, 0, 0, 0, 0, -1])
    save(overview, write_studies(tmp_path, 2, slices=2) / "0.dcm")
    assert count_patients(list_folder(tmp_path, series=SeriesChoice(plane="axial"))) == 2


# --- files


@pytest.mark.parametrize("start", [(2, 0), (8, 0), (8, 77777)])
def test_binary_viewer_file_is_not_mistaken_for_dicom(
    tmp_path: Path, start: tuple[int, int]
) -> None:
    (write_studies(tmp_path, 2) / "viewer.dat").write_bytes(struct.pack("<II", *start) + bytes(200))
    assert list_counts(list_folder(tmp_path).notes) == ["E310 1 of 3 files"]


def test_zip_members_with_duplicate_names_are_all_read(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as archive, pytest.warns(UserWarning):  # noqa: PT030, PT031
        for path in write_studies(tmp_path / "d", 3).glob("*/1.dcm"):
            archive.write(path, "IM1")
    assert len(list_folder(tmp_path / "all.zip").samples) == 3


def test_dicom_source_warns_about_unread_tar_and_nested_zip_archives(tmp_path: Path) -> None:
    root, more = write_studies(tmp_path / "d", 2), write_studies(tmp_path / "more", 1)
    shutil.make_archive(str(root / "a"), "gztar", more)
    with zipfile.ZipFile(root / "outer.zip", "w") as archive:
        archive.write(shutil.make_archive(str(more), "zip", more), "inner.zip")
    zipfile.ZipFile(root / "empty.zip", "w").close()
    (note,) = list_folder(root).notes
    assert note.startswith("E330 2 of 4 files ")


def test_manifest_row_without_dicom_files_is_rejected_or_skipped(tmp_path: Path) -> None:
    (write_studies(tmp_path, 2) / "3").mkdir()
    table = write_table(tmp_path, "file,label\n1,a\n2,b\n3,b")
    error = catch_dicom_error(lambda: list_folder(tmp_path, manifest=table), "E301")
    assert (error.code, error.where[-2:]) == ("E301", ":4")
    assert list_counts(list_folder(tmp_path, manifest=table, broken="skip").notes) == [
        "E334 1 of 3 lines"
    ]


def test_image_source_reports_files_missing_from_manifest(tmp_path: Path) -> None:
    root = folder(tmp_path, 2)
    table = write_table(root, "file,label\na,ill\nb/" + min((root / "b").iterdir()).name + ",well")
    notes = Images(str(root), table).list_samples({}, 0).notes
    assert list_counts(notes)[0] == "E333 1 of 4 files"


# --- classes


def test_label_normalization_ignores_hyphens_except_between_digits() -> None:
    labels = ["non-covid", "non-covid", "NonCovid", "grade 1-2", "grade 12"]
    assert unify_spellings(labels, [""] * 5, None, "")[0] == ["non-covid"] * 3 + labels[3:]


@pytest.mark.parametrize("pair", [("hypodense", "hyperdense"), ("micronodule", "macronodule")])
def test_antonym_class_labels_are_not_flagged_as_typos(pair: tuple[str, str]) -> None:
    assert unify_spellings(pair, ["", ""], None, "")[1] == ()


# --- volumes


def write_masked_studies(root: Path) -> Volumes:
    for study in write_studies(root, 3, slices=4).iterdir():
        write_contours(study / "rs.dcm", {"liver": []})
    return list_patient_folders(root, structures={"liver": "liver"}, complete=("liver",))


def test_a_patient_without_a_usable_series_can_be_skipped(tmp_path: Path) -> None:
    source = write_masked_studies(tmp_path)
    for name in ("2.dcm", "3.dcm", "4.dcm"):
        (tmp_path / "2" / name).unlink()
    assert "broken: skip" in catch_dicom_error(lambda: source.list_samples({}, 0), "E341").fix
    catalogue = replace(source, broken="skip").list_samples({}, 0)
    assert [sample.index for sample in catalogue.samples] == [0, 2]
    assert "E341 1 of 3 cases" in list_counts(catalogue.notes)


def test_series_filter_raises_only_when_it_excludes_all_patients(tmp_path: Path) -> None:
    source = replace(write_masked_studies(tmp_path), series=SeriesChoice(kernel="B70f"))
    assert len(source.list_samples({}, 0).samples) == 2
    source = replace(source, series=SeriesChoice(kernel="lung"))
    assert "kernel B70f" in catch_dicom_error(lambda: source.list_samples({}, 0), "E301").problem


@pytest.mark.parametrize(
    ("name", "code"), [("2/4.dcm", "E311"), ("2/more.zip", "E330"), ("3.zip", "E330")]
)
def test_labelled_volumes_source_rejects_or_skips_corrupt_file(
    tmp_path: Path, name: str, code: str
) -> None:
    start = (write_studies(tmp_path, 2, slices=4) / "2/4.dcm").read_bytes()[:200]
    (tmp_path / name).write_bytes(start)
    lines = "file,label\n1,a\n2,b" + "\n3.zip,b" * (name == "3.zip")
    source = LabelledVolumes(write_table(tmp_path, lines))
    catch_dicom_error(lambda: source.list_samples({}, 0), code)
    assert replace(source, broken="skip").list_samples({}, 0).notes[0].startswith(f"{code} 1 of")


def test_labelled_volumes_source_reports_unused_nifti_and_rejects_zipped_nifti(
    tmp_path: Path,
) -> None:
    for number, name in enumerate(("1/ct", "1/ct_mask", "2/ct")):
        write_nifti(tmp_path / f"{name}.nii.gz", make_volume(number)[0])
    notes = LabelledVolumes(write_table(tmp_path, "file,label\n1,a\n2,b")).list_samples({}, 0).notes
    assert list_counts(notes) == ["E319 1 of 3 files", "E306"]
    assert "NIfTI" in notes[0]
    shutil.make_archive(str(tmp_path / "2"), "zip", tmp_path / "2")
    source = LabelledVolumes(write_table(tmp_path, "file,label\n1,a\n2.zip,b"))
    assert "unpack" in catch_dicom_error(lambda: source.list_samples({}, 0), "E330").fix


@pytest.mark.parametrize(("name", "code"), [("pipe.nii", "E308"), ("ct.nii.gz", "E330")])
def test_labelled_volumes_source_rejects_named_pipe_and_corrupt_gzip(
    tmp_path: Path, name: str, code: str
) -> None:
    os.mkfifo(tmp_path / "pipe.nii")
    (tmp_path / "ct.nii.gz").write_bytes(b"\x1f\x8b\x08" + bytes(7) + b"\xff" * 400)
    source = LabelledVolumes(write_table(tmp_path, f"file,label\n{name},a"))
    catch_dicom_error(lambda: source.list_samples({}, 0), code)


# --- boxes


def test_dicom_boxes_source_applies_filters_and_reports_unmatched_annotations(
    tmp_path: Path,
) -> None:
    root = write_studies(tmp_path / "d", 4, RescaleType="US")
    (root / f"{SECRET}.dcm").write_bytes(b"")
    box = "<bndbox><xmin>2</xmin><ymin>2</ymin><xmax>9</xmax><ymax>9</ymax></bndbox>"
    for study in (1, 2):
        (tmp_path / f"1.2.{study}.1.1.xml").write_text(f"<a><object>{box}</object></a>")
    choice = SeriesChoice(kernel="B70f")
    source = DicomBoxes(str(root), str(tmp_path), series=choice, broken="skip", assume_hu=True)
    catalogue = source.list_samples({}, 0)
    assert [sample.label for sample in catalogue.samples] == [1, 0]
    assert catalogue.notes[-1].startswith("E333 1 of 2 annotations ")


def write_coco(root: Path, images: list[np.ndarray]) -> CocoBoxes:
    entries = []
    for number, image in enumerate(images):
        Image.fromarray(image).save(root / f"{number}.png")
        rows, columns = image.shape
        entries += [{"id": number, "file_name": f"{number}.png", "width": columns, "height": rows}]
    document = {"images": entries, "annotations": [], "categories": [{"id": 1, "name": "a"}]}
    (root / "boxes.json").write_text(json.dumps(document))
    return CocoBoxes(str(root), str(root / "boxes.json"))


def test_coco_listing_detects_blank_duplicate_and_missing_images(tmp_path: Path) -> None:
    source = write_coco(tmp_path, [levels(1), levels(1), levels(2)[:12], levels(3) * 0])
    catalogue = source.list_samples({}, 0)
    assert [sample.patient for sample in catalogue.samples] == ["p0001", "p0001", "p0002"]
    *counted, no_patients = catalogue.notes
    assert [note[:11] for note in counted] == ["E332 1 of 4", "E305 1 of 3", "E328 1 of 3"]
    assert (no_patients[:4], catalogue.group) == ("E306", "image")
    (tmp_path / "0.png").unlink()
    catch_dicom_error(lambda: source.list_samples({}, 0), "E301")


def test_low_contrast_16_bit_coco_images_require_intensity_window(tmp_path: Path) -> None:
    source = write_coco(tmp_path, [levels(1).astype(np.uint16) * 8])
    assert "data.window" in catch_dicom_error(lambda: source.list_samples({}, 0), "E330").fix
    source = replace(source, window=(1024, 2048))
    assert source.read(source.list_samples({}, 0).samples).pixels.max() > 128
