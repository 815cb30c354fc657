"""Test the prediction reports (DICOM SR and SEG) that are made for complete series."""

import errno
import logging
import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import highdicom
import numpy as np
import pytest
from pydicom import dcmread
from pydicom.dataset import Dataset

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.volumes.dicom_masks import closing_segmentation
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.hospital.pacs.answers.answerer import RELOAD_S
from p2pftl.hospital.pacs.answers.series_list import RESEARCH, SeriesName, name_result_series
from p2pftl.hospital.pacs.model_files import locate_model, read_required_model_card
from p2pftl.twin.quarantine import ScannerStatus
from tests.support.cases import slow
from tests.support.data.ct_volume import SECRET, make_volume
from tests.support.data.hospital import make_enhanced, save
from tests.support.hospital.answering import (
    SEGMENTATION,
    TWIN,
    VOLUME,
    LoggedStore,
    Trained,
    train_model,
    write_images,
)
from tests.support.hospital.pacs_results import answer_all, make_answerer, read_values, walk
from tests.support.hub import save_timm_model
from tests.support.real_data import REAL_DATA

Models = Callable[[str], Trained]
KINDS = ("classifier", "regression", "multilabel", "volume", "segmentation")
BAD_HEADER = {
    **dict.fromkeys(("AccessionNumber", "ReferringPhysicianName", "SliceThickness"), None),
    "PatientBirthDate": "1960.02.01",
    "StudyDate": "00000000",
    "StudyTime": "12:30:05",
    "PatientSex": "Weiblich",
    "PatientAge": "60",
    "StudyID": SECRET * 2,
    "PatientName": "Mustermann",
    "PixelSpacing": ["2.00000000000000000001"] * 2,
    "FrameOfReferenceUID": "",
    "PositionReferenceIndicator": None,
}


def read_remarks(answer: Dataset) -> str:
    texts = (item.get("TextValue", "") for item in walk(answer))
    return str(answer.get("ImageComments", "")) + " ".join(texts)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [KINDS[0], *map(slow, KINDS[1:-1])])
def test_dicom_report_values_match_offline_prediction(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str
) -> None:
    model, files = trained(kind), write_images(tmp_path / "s")
    logged_store.serve(model)
    logged_store.receive("1", files)
    (file,) = answer_all(logged_store)
    report = highdicom.sr.srread(file)
    (row,) = predict_files(load_model(model.file), [tmp_path / "s"], tmp_path, "series").rows
    values, numbers = read_values(report), {k: v for k, v in row.items() if isinstance(v, float)}
    assert numbers
    assert {name: values[name] for name in numbers} == pytest.approx(numbers)
    assert (values.get("Class"), values["Images"]) == (row.get("prediction"), 6)
    assert ("Threshold for p(lesion)" in values) == (kind == "classifier")
    assert report.ContentTemplateSequence[0].TemplateIdentifier == "1500"
    assert report.VerificationFlag == "UNVERIFIED"
    evidence = {uids[2] for uids in report.get_evidence(current_procedure_only=True)}
    assert evidence == {dcmread(one).SOPInstanceUID for one in files}
    images = [one.ReferencedSOPSequence[0] for one in walk(report) if one.ValueType == "IMAGE"]
    named = [dcmread(one).SOPInstanceUID for one in row.get("key slices", "").split("; ") if one]
    assert [image.ReferencedSOPInstanceUID for image in images] == named
    assert bool(named) == (kind in ("classifier", "multilabel"))
    for file in filter(None, row.get("key slices", "").split("; ")):
        assert f"image {dcmread(file).InstanceNumber}" in read_remarks(report)


@pytest.mark.parametrize("kind", ["classifier", SEGMENTATION])
def test_dicom_prediction_is_marked_research_only_and_added_to_source_study(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str
) -> None:
    model, files = trained(kind), write_images(tmp_path / "s")
    logged_store.receive("1", files)
    logged_store.receive("2", files, "open")
    assert answer_all(logged_store) == []  # it waits for a model
    logged_store.serve(model)
    (answer,), source = map(dcmread, answer_all(logged_store)), dcmread(files[0])
    for keyword in ("PatientName", "PatientID", "StudyInstanceUID", "StudyDate", "StudyID"):
        assert answer[keyword] == source[keyword]
    assert answer.SeriesInstanceUID != source.SeriesInstanceUID
    assert (answer.Manufacturer, answer.ContentQualification) == ("p2pftl", "RESEARCH")
    assert answer.SeriesDescription == "RESEARCH, not for clinical use; #1 B40f 1.5 mm"
    assert answer.SeriesNumber == 9001
    assert model.hash in read_remarks(answer)
    assert "Unusual input: not checked" in read_remarks(answer)
    assert (len(answer_all(logged_store)), logged_store.lines) == (1, [])
    assert SECRET.encode() not in (logged_store.store.folder / "index.sqlite").read_bytes()


@pytest.mark.parametrize("kind", ["classifier", VOLUME, SEGMENTATION])
def test_pacs_inference_does_not_cache_identifiable_images(
    logged_store: LoggedStore,
    trained: Models,
    tmp_path: Path,
    kind: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    logged_store.serve(trained(kind))
    logged_store.receive("1", write_images(tmp_path / "s"))
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "cache"))
    before = {*tmp_path.rglob("*")}
    assert answer_all(logged_store) == [*{*tmp_path.rglob("*")} - before]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("limit", "flag"), [(1e9, "no"), (1e-9, "yes")])
def test_dicom_report_flags_out_of_distribution_input(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, limit: float, flag: str
) -> None:
    loaded = load_model(trained("classifier").file)
    with loaded.record_embeddings() as batches:
        loaded.measure_output_difference(loaded.network)
    width = batches[0].shape[1]
    familiar = {"mean": [9.0] * width, "std": [1.0] * width, "limit": limit}
    logged_store.serve(trained("classifier").change(tmp_path, familiar=familiar))
    logged_store.receive("1", write_images(tmp_path / "s"))
    report = dcmread(answer_all(logged_store)[0])
    assert read_values(report)["Unusual input"] == flag
    assert ("UNUSUAL" in report.SeriesDescription) == (flag == "yes")
    assert logged_store.store.query("SELECT is_unusual FROM answers")[0][0] == (flag == "yes")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_dicom_prediction_flags_miscalibrated_scan_for_each_task(
    logged_store: LoggedStore, tmp_path: Path, kind: str
) -> None:
    logged_store.serve(train_model(kind, tmp_path, 20, **{"topology.twins": 1}))
    hu = make_volume(99)[0]
    logged_store.receive("1", write_images(tmp_path / "usual", hu))
    logged_store.receive("2", write_images(tmp_path / "shifted", hu + 250))
    usual, shifted = map(dcmread, answer_all(logged_store))
    assert "Unusual input: no." in read_remarks(usual)
    assert "Unusual input: yes." in read_remarks(shifted)
    assert ["UNUSUAL" in one.SeriesDescription for one in (usual, shifted)] == [False, True]
    assert logged_store.store.query("SELECT sum(is_unusual) FROM answers")[0][0] == 1


@pytest.mark.parametrize(
    ("status", "is_marked"),
    [
        (ScannerStatus("quarantined", quarantines=((60.0, None),)), True),
        slow(ScannerStatus("operating", quarantines=((40.0, 60.0),)), True),
        slow(ScannerStatus("operating", quarantines=((10.0, 40.0),)), False),
    ],
)
def test_dicom_report_flags_series_from_quarantined_scanner(
    logged_store: LoggedStore,
    trained: Models,
    tmp_path: Path,
    status: ScannerStatus,
    is_marked: bool,
) -> None:
    logged_store.serve(trained("classifier"))
    logged_store.store.set_scanner_status(TWIN, status)
    logged_store.receive("1", write_images(tmp_path / "s"))
    report = dcmread(answer_all(logged_store)[0])
    assert ("QUARANTINE" in report.SeriesDescription) == is_marked
    assert ("scanner" in read_remarks(report)) == is_marked
    assert logged_store.store.query("SELECT in_quarantine FROM answers")[0][0] == is_marked


@pytest.mark.parametrize("kind", ["classifier", VOLUME, SEGMENTATION])
@pytest.mark.parametrize(
    ("charset", "name"),
    [
        ("ISO_IR 100", "Müller^Jürgen"),
        slow("ISO_IR 144", "Иванов^Пётр"),
        slow(["", "ISO 2022 IR 87"], "Yamada^Tarou=山田^太郎=やまだ^たろう"),
        slow("GB18030", "Wang^XiaoDong=王^小东"),
    ],
    ids=range(4),
)
def test_dicom_prediction_preserves_non_ascii_patient_names(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str, charset: Any, name: str
) -> None:
    logged_store.serve(trained(kind))
    logged_store.receive(
        "1", write_images(tmp_path / "s", SpecificCharacterSet=charset, PatientName=name)
    )
    answer = dcmread(answer_all(logged_store)[0])
    assert answer.PatientName == name
    has_own_umlaut = kind == "volume"
    assert answer.SpecificCharacterSet == ((not has_own_umlaut and charset) or "ISO_IR 192")
    assert not has_own_umlaut or "p(Läsion)" in read_values(answer)


@pytest.mark.parametrize("kind", ["classifier", VOLUME, SEGMENTATION])
@pytest.mark.parametrize(
    ("charset", "name"),
    [
        (None, "Выдумкин^Иван".encode("iso8859-5")),
        slow(None, "Müller^Jürgen".encode()),
        slow(None, "山田^太郎".encode("iso2022_jp")),
        slow("ISO_IR 6", "山田^表".encode("shift_jis")),
        slow("ISO_IR 192", "Müller^Jürgen".encode("latin-1")),
    ],
    ids=range(5),
)
def test_dicom_prediction_preserves_name_bytes_in_undeclared_character_set(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str, charset: Any, name: bytes
) -> None:
    logged_store.serve(trained(kind))
    stand_in, keywords = "Q" * len(name), ("PatientName", "PatientID", "AccessionNumber")
    tags = dict.fromkeys(keywords, stand_in)
    files = write_images(tmp_path / "s", SpecificCharacterSet=charset, **tags)
    for file in files:
        file.write_bytes(file.read_bytes().replace(stand_in.encode(), name))
    logged_store.receive("1", files)
    answer = dcmread(answer_all(logged_store)[0])
    assert [answer.get_item(keyword).value.rstrip(b" ") for keyword in keywords] == [name] * 3
    assert "SpecificCharacterSet" not in answer
    with silence_pydicom():
        assert kind != "volume" or "p(Lasion)" in read_values(answer)


@pytest.mark.parametrize("kind", ["classifier", SEGMENTATION])
def test_dicom_prediction_repairs_invalid_source_headers_without_logging(
    logged_store: LoggedStore,
    trained: Models,
    tmp_path: Path,
    kind: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    logged_store.serve(trained(kind))
    logged_store.receive("1", write_images(tmp_path / "s", **BAD_HEADER))
    with caplog.at_level(logging.INFO):
        answer = dcmread(answer_all(logged_store)[0])
    assert (answer.PatientBirthDate, answer.StudyTime) == ("19600201", "123005")
    assert answer.PatientSex == answer.StudyDate == answer.StudyID == answer.AccessionNumber == ""
    assert (answer.PatientName, caplog.text) == ("Mustermann", "")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["upwards", "downwards", "empty"])
def test_predicted_dicom_segmentation_aligns_with_source_series(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, case: str
) -> None:
    hu, mask = make_volume()
    if case == "empty":
        hu, mask = np.where(mask, -100, hu) - 50, 0 * mask
    files = write_images(tmp_path / "s", hu)
    for file in files if case == "downwards" else ():
        data = dcmread(file)
        data.ImagePositionPatient[2] *= -1
        data.save_as(file)
    logged_store.serve(trained("segmentation"))
    logged_store.receive("1", files)
    sources = {data.SOPInstanceUID: data for data in map(dcmread, files)}
    with closing_segmentation(highdicom.seg.segread(answer_all(logged_store)[0])) as segmentation:
        frames = segmentation.get_pixels_by_source_instance(
            [*sources], combine_segments=True, assert_missing_frames_are_empty=True
        )
    assert (frames != (mask > 0)).sum() <= 0.1 * (mask > 0).sum()
    for frame in segmentation.PerFrameFunctionalGroupsSequence:
        uid = frame.DerivationImageSequence[0].SourceImageSequence[0].ReferencedSOPInstanceUID
        position = frame.PlanePositionSequence[0].ImagePositionPatient
        assert position == sources[uid].ImagePositionPatient
    assert segmentation.FrameOfReferenceUID == sources[uid].FrameOfReferenceUID


@pytest.mark.slow
def test_unet_on_a_backbone_answers_with_a_dicom_segmentation(
    logged_store: LoggedStore, tmp_path: Path
) -> None:
    hu, mask = make_volume()
    files = write_images(tmp_path / "s", hu)
    save_timm_model(tmp_path / "encoder")
    logged_store.serve(
        train_model("segmentation", tmp_path, model=str(tmp_path / "encoder"), rounds=3)
    )
    logged_store.receive("1", files)
    with closing_segmentation(highdicom.seg.segread(answer_all(logged_store)[0])) as segmentation:
        frames = segmentation.get_pixels_by_source_instance(
            [dcmread(file).SOPInstanceUID for file in files],
            combine_segments=True,
            assert_missing_frames_are_empty=True,
        )
    assert (frames != (mask > 0)).sum() <= 0.1 * (mask > 0).sum()


@pytest.mark.parametrize("kind", ["classifier", SEGMENTATION])
def test_series_with_late_slices_gets_revised_prediction(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str
) -> None:
    files = write_images(tmp_path / "s")
    logged_store.serve(trained(kind))
    logged_store.receive("1", files[:5])
    content = answer_all(logged_store)[0].read_bytes()
    logged_store.receive("1", files[5:])
    assert answer_all(logged_store)[0].read_bytes() == content
    first, second = map(dcmread, answer_all(logged_store))
    assert first.SeriesInstanceUID != second.SeriesInstanceUID
    assert ["REVISED" in one.SeriesDescription for one in (first, second)] == [False, True]
    assert first.SOPInstanceUID in read_remarks(second)
    if kind == "classifier":
        (series,) = second.PredecessorDocumentsSequence[0].ReferencedSeriesSequence
        assert series.SeriesInstanceUID == first.SeriesInstanceUID


def test_dicom_report_references_frame_numbers_for_multi_frame_images(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.serve(trained("classifier"))
    enhanced = make_enhanced([*map(dcmread, write_images(tmp_path / "s"))])
    logged_store.receive("1", [save(enhanced, tmp_path / "enhanced.dcm")])
    report = dcmread(answer_all(logged_store)[0])
    (image,) = (one.ReferencedSOPSequence[0] for one in walk(report) if one.ValueType == "IMAGE")
    assert image.ReferencedSOPInstanceUID == enhanced.SOPInstanceUID
    assert 1 <= image.ReferencedFrameNumber <= 6


@pytest.mark.slow
def test_predictions_in_same_study_get_distinct_series_numbers(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.serve(trained("classifier"))
    sources = [(2, "Lunge dünn"), (2, "Lunge dünn"), (None, None), (301, "x" * 64)]
    for key, (number, text) in enumerate(sources):
        tags = {"SeriesNumber": number, "SeriesDescription": text}
        files = write_images(tmp_path / str(key), SpecificCharacterSet="ISO_IR 100", **tags)
        logged_store.receive(str(key), files, "doubtful" if number == 301 else "complete")
    found = [
        (one.SeriesNumber, one.SeriesDescription) for one in map(dcmread, answer_all(logged_store))
    ]
    assert found == [
        (9002, f"{RESEARCH}; #2 Lunge dunn"),
        (19002, f"{RESEARCH}; #2 Lunge dunn"),
        (9000, RESEARCH),
        (9301, f"{RESEARCH}; INCOMPLETE; #301 ".ljust(64, "x")),
    ]


def test_prediction_series_description_fits_all_warnings_in_64_characters() -> None:
    marks = ["QUARANTINE", "UNUSUAL", "INCOMPLETE", "REVISED"]
    _, description = name_result_series(SeriesName(999_999_999, "x" * 64), marks, ())
    assert len(description) <= 64
    assert all(word in description for word in ("RESEARCH", *marks, "#999999999"))


def test_prediction_regenerated_after_crash_keeps_same_uid(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.serve(trained("classifier"))
    logged_store.receive("1", write_images(tmp_path / "s"))
    before = answer_all(logged_store)
    logged_store.store.query("DELETE FROM answers")
    assert answer_all(logged_store) == before == [*logged_store.store.outgoing.iterdir()]


def test_corrupt_series_does_not_block_prediction_queue(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.serve(trained("classifier"))
    files = write_images(tmp_path / "s")
    logged_store.receive("1", write_images(tmp_path / "bad", PixelData=SECRET.encode()))
    shutil.rmtree(logged_store.receive("2", files))
    (logged_store.receive("3", files) / files[0].name).unlink()
    (logged_store.receive("4", files) / files[0].name).write_bytes(files[0].read_bytes()[:-99])
    report = dcmread(answer_all(logged_store)[0])
    assert logged_store.list_states() == ["failed", "expired", "expired", "queued"]
    assert (len(logged_store.lines), codes.DATA_NOT_FOUND in logged_store.lines[0]) == (2, True)
    assert read_values(report)["Images"] == 5
    assert "1 of 6" in read_remarks(report)


def test_prediction_failure_log_omits_exception_message(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logged_store.serve(trained("classifier"))
    logged_store.receive("1", write_images(tmp_path / "s"))
    monkeypatch.setattr(highdicom.sr, "ComprehensiveSR", lambda *_, **__: int(SECRET))
    assert answer_all(logged_store) == []
    assert (logged_store.list_states(), SECRET in logged_store.lines[0]) == (["failed"], False)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("change", ["DELETE FROM series", "UPDATE series SET state = 'open'"])
def test_prediction_is_discarded_when_series_changes_during_inference(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, change: str
) -> None:
    logged_store.serve(trained("classifier"))
    logged_store.receive("1", write_images(tmp_path / "s"))

    def run(job: Callable[[], Any]) -> Any:
        if result := job():
            logged_store.store.query(change)
        return result

    answer_all(logged_store, run)
    assert (
        logged_store.list_states(),
        [*logged_store.store.outgoing.iterdir()],
        logged_store.lines,
    ) == ([], [], [])


@pytest.mark.parametrize(("deaths", "state"), [(2, "queued"), slow(3, "failed")])
def test_prediction_is_retried_twice_after_worker_crash(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, deaths: int, state: str
) -> None:
    logged_store.serve(trained("classifier"))
    logged_store.receive("1", write_images(tmp_path / "s"))
    lives = iter(range(9))

    def run(job: Callable[[], Any]) -> Any:
        if (result := job()) and next(lives) < deaths:
            raise UsageError(codes.PROCESS_DIED, "died")
        return result

    answerer = make_answerer(logged_store, run)
    for now in range(5):
        answerer.process_pending(now)
    assert logged_store.list_states() == [state]


def test_predictions_wait_until_model_file_can_be_loaded(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.serve(model := trained("classifier"))
    logged_store.receive("1", write_images(tmp_path / "s"))
    copy, answerer = (
        locate_model(logged_store.store.models, TWIN, model.hash),
        make_answerer(logged_store),
    )
    copy.unlink()
    assert not any(answerer.process_pending(now * RELOAD_S) for now in range(3))
    assert (logged_store.list_states(), len(logged_store.lines)) == ([], 1)
    shutil.copy(model.file, copy)
    assert answerer.process_pending(3 * RELOAD_S)


def test_prediction_succeeds_on_retry_after_disk_full_error(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.serve(trained("classifier"))
    logged_store.receive("1", write_images(tmp_path / "s"))
    answerer = make_answerer(logged_store)

    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(CheckpointError, match=codes.DISK_FULL):
            answerer.process_pending(0)
    assert (logged_store.list_states(), [*logged_store.store.outgoing.iterdir()]) == ([], [])
    assert answerer.process_pending(1)


def list_real_series() -> list[Sequence[Path]]:
    series: dict[str, list[Path]] = {}
    for folder in ("dicom_ct", "volumes/totalseg_example", "volumes/dicom_seg"):
        for file in sorted((REAL_DATA / folder).rglob("*.dcm")):
            with silence_pydicom():
                data = dcmread(file, stop_before_pixels=True)
                if data.Modality == "CT":
                    series.setdefault(data.get("SeriesInstanceUID"), []).append(file)
    return [files for uid, files in series.items() if uid]


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["synthetic", "real"])
@pytest.mark.parametrize("kind", KINDS)
def test_dicom_predictions_pass_dciodvfy_validation(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str, origin: str
) -> None:
    if not shutil.which("dciodvfy") or (origin == "real" and not REAL_DATA.is_dir()):
        pytest.skip("needs dciodvfy, and for real CT the shared data")
    model = trained(kind)
    logged_store.serve(
        model.change(
            tmp_path, caveats=[*read_required_model_card(model.file)["caveats"], "a caveat"]
        )
    )
    logged_store.store.set_scanner_status(TWIN, ScannerStatus("quarantined"))
    plain = write_images(tmp_path / "plain", PatientName="Müller^Jürgen")
    synthetic: list[Sequence[Path]] = [plain[:5], write_images(tmp_path / "bad", **BAD_HEADER)]
    for key, files in enumerate(list_real_series() if origin == "real" else synthetic):
        logged_store.receive(str(key), files)
    if origin == "synthetic":
        enhanced = make_enhanced([*map(dcmread, write_images(tmp_path / "frames"))])
        logged_store.receive("enhanced", [save(enhanced, tmp_path / "enhanced.dcm")])
        answer_all(logged_store)
        logged_store.receive("0", plain)
    answers = answer_all(logged_store)
    assert len(answers) >= 3
    assert all("single slice" in line for line in logged_store.lines)  # which is no volume
    for file in answers:
        result = subprocess.run(["dciodvfy", file], capture_output=True, check=False)
        assert b"Error" not in result.stderr, result.stderr.decode(errors="replace")
