"""From an acknowledged object to the index: statuses, states of series, restarts, masks."""

import errno
import os
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from pydicom.uid import MPEG2MPML, RLELossless, SecondaryCaptureImageStorage

from p2pftl.core.errors import CheckpointError
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.pacs.intake import filing, inbox
from p2pftl.hospital.pacs.intake.completion import has_missing_slices
from p2pftl.hospital.pacs.intake.outcomes import MAX_LINES
from p2pftl.hospital.pacs.receiver.receive import Association
from p2pftl.hospital.pacs.settings import ScannerRule
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.cases import slow
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    PATIENT,
    SOURCE,
    TWIN,
    Bench,
    encode,
    list_files,
    make_mask,
    make_series,
    open_bench,
)

WHOLE = [("complete", 6)]


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with open_bench(tmp_path / "site", answers=ANSWERS) as opened:
        yield opened


def test_received_series_completes_after_idle_timeout_and_ignores_duplicates(bench: Bench) -> None:
    slices = make_series()
    assert bench.receive(slices) == [0] * 6
    assert (bench.work(later=1), bench.completions) == ([("open", 6)], [])
    assert bench.work() == WHOLE
    assert bench.receive(slices) == [0] * 6
    assert (bench.work(later=0), len(bench.completions)) == (WHOLE, 1)
    assert (bench.outcomes, len(bench.lines)) == ({"repeated": 6}, 1)
    store, key = bench.store, bench.store.pseudonymize_uid(slices[0].SeriesInstanceUID)
    assert len(list_files(store.studies / TWIN / key)) == 6
    assert {p.read_bytes() for p in list_files(store.identified)} == {*map(encode, slices)}
    assert store.query("SELECT acquired FROM series")[0][0] == 1_577_880_000  # 2020-01-01 12:00
    assert load_twin_log(store.scanners, TWIN).state.get("sync.images") == 6
    scanner = store.get_scanner_status(TWIN)
    assert (scanner.quality, scanner.is_out_of_service) == (1, False)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("elements", "status", "outcome"),
    [
        ({"ImageType": ["ORIGINAL", "PRIMARY", "LOCALIZER"]}, 0, "scout"),
        ({"ImageType": ["DERIVED", "SECONDARY", "SCREEN SAVE"]}, 0, "scout"),
        ({"BurnedInAnnotation": "YES"}, 0, "burned_in"),
        ({"RescaleType": "US"}, 0, "unusable"),
        ({"RescaleType": "MGML"}, 0, "unusable"),
        ({"Modality": "MR"}, 0, "mismatch"),
        ({"PixelData": bytes(100)}, 0xC000, "broken"),
        ({"SeriesInstanceUID": ""}, 0xC000, "broken"),
        ({"StationName": "CT02"}, 0, "unrouted"),
    ],
)
def test_dicom_intake_discards_unusable_images_and_logs_once(
    bench: Bench, elements: dict[str, Any], status: int, outcome: str
) -> None:
    assert bench.receive(make_series(**elements)) == [status] * 6
    assert bench.work() == []
    assert (bench.outcomes, len(bench.lines)) == ({outcome: 6}, 1)
    assert list_files(bench.store.studies) == list_files(bench.store.identified) == []


def test_received_images_are_readable_only_by_owner(bench: Bench) -> None:
    store = bench.store
    bench.receive(make_series())
    assert {file.stat().st_mode & 0o777 for file in list_files(store.incoming)} == {0o600}
    bench.work()
    for folder in (store.identified, store.studies):
        assert folder.stat().st_mode & 0o777 == 0o700
        assert {file.stat().st_mode & 0o777 for file in list_files(folder)} == {0o600}


def test_dicom_intake_rejects_truncated_files(bench: Bench) -> None:
    plain, packed = make_series()[:2]
    packed.compress(RLELossless, encoding_plugin="pydicom")
    files = [encode(plain)[:-2], encode(plain)[:700], encode(packed)[:-20], encode(packed)]
    assert bench.receive(files) == [0xC000, 0xC000, 0xC000, 0]


def test_dicom_intake_acknowledges_corrupt_non_ct_object(bench: Bench) -> None:
    picture = make_series(SOPClassUID=SecondaryCaptureImageStorage)[0]
    picture.file_meta.MediaStorageSOPClassUID = SecondaryCaptureImageStorage
    assert (bench.receive([encode(picture)[:-2]]), bench.outcomes) == ([0], {"unreadable": 1})


def test_missing_image_decoder_logs_install_hint_and_leaves_series_incomplete(bench: Bench) -> None:
    *slices, last = make_series()
    last.compress(RLELossless, encoding_plugin="pydicom")
    last.file_meta.TransferSyntaxUID = MPEG2MPML
    assert bench.receive([*slices, last]) == [0] * 6
    assert (bench.work(), bench.outcomes) == ([("incomplete", 5)], {"no_decoder": 1})
    assert "extra hospital" in bench.lines[0]


def test_scanner_routing_prefers_most_specific_rule_and_skips_ties(tmp_path: Path) -> None:
    long = "c_" * 32
    rules = {
        "a": ScannerRule(station="synth"),
        "b": ScannerRule(caller="B"),
        long: ScannerRule(station="SYNTH", caller="C"),
    }
    with open_bench(tmp_path, scanners=rules) as bench:
        statuses = [bench.receive(make_series(name)[:1], caller=name) for name in "ABC"]
        bench.work()
        assert statuses == [[0], [0], [0]]
        assert bench.outcomes == {"ambiguous": 1}
        assert [row[0] for row in bench.store.query("SELECT twin FROM series")] == ["a", long]


@pytest.mark.parametrize(
    ("numbers", "positions", "lacks"),
    [
        ([1], [0], False),
        ([3, 1, 2, 4], [2, 0, 1, 9], False),
        ([1, 2, 4, 5], [0, 1, 3, 4], True),
        ([1, 2, 4], [0, 1, 3], True),
        ([1, 4], [0, 3], True),
        ([10, 20, 30, 40], [0, 1, 2, 3], False),
        ([1, 2, 4], [None] * 3, True),
        ([None] * 4, [0, 1, 2, 4], True),
        ([1, 1, 1, 1], [0, 1, 2, 3], False),
        ([1, 1], [None, None], False),
    ],
)
def test_missing_slices_are_detected_from_instance_numbers_and_positions(
    numbers: list[int | None], positions: list[float | None], lacks: bool
) -> None:
    assert has_missing_slices(numbers, positions) == lacks


@pytest.mark.parametrize(("first", "is_cut"), [((0, 1, 4, 5), False), ((0, 1, 2, 3), True)])
def test_partial_series_stays_incomplete_until_remaining_slices_arrive(
    bench: Bench, first: tuple[int, ...], is_cut: bool
) -> None:
    slices = make_series()
    bench.receive([slices[k] for k in first], is_cut)
    assert bench.work() == bench.work() == [("incomplete", 4)]
    assert (sum(line.startswith(TWIN) for line in bench.lines), bench.completions) == (1, [])
    bench.receive([slices[k] for k in range(6) if k not in first])
    assert bench.work() == WHOLE


def test_aborted_dicom_transfer_does_not_affect_complete_series(bench: Bench) -> None:
    bench.receive([*make_series(), *make_series(series=1)[:2]], is_cut=True)
    assert bench.work() == [*WHOLE, ("incomplete", 2)]
    bench.receive(make_series()[:2], is_cut=True)
    assert bench.work() == [*WHOLE, ("incomplete", 2)]


def test_late_transfer_abort_is_ignored_after_series_was_resent(bench: Bench) -> None:
    dead = Association("")
    bench.reception.store(encode(make_series()[0]), dead)
    bench.receive(make_series())
    bench.reception.end_association(dead, is_cut=True)
    assert bench.work() == WHOLE


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("answers", [ANSWERS, None])
def test_late_slice_reopens_completed_series(tmp_path: Path, answers: Any) -> None:
    with open_bench(tmp_path, answers=answers) as bench:
        bench.receive(make_series()[:5])
        assert bench.work() == [("complete", 5)]
        bench.receive(make_series()[5:])
        assert bench.work(later=0) == [("open", 6)]
        assert (bench.work(), len(bench.completions)) == (WHOLE, 2)
        assert len(list_files(bench.store.identified)) == (6 if answers else 0)


def test_identifiable_originals_expire_after_7_days_including_late_slices(bench: Bench) -> None:
    bench.receive(make_series()[:5])
    bench.work(later=6.9 * 86_400)
    assert len(list_files(bench.store.identified)) == 5
    bench.work(later=7.1 * 86_400)
    assert list_files(bench.store.identified) == []
    bench.work(later=0)
    bench.receive(make_series()[5:])
    assert (bench.work(), list_files(bench.store.identified)) == (WHOLE, [])


@pytest.mark.parametrize(
    ("state", "kept"),
    [("expired", 6), slow("refused", 6), slow("failed", 6), slow("void", 6), slow("sent", 0)],
)
def test_resent_series_is_eligible_for_prediction_unless_already_delivered(
    tmp_path: Path, state: str, kept: int
) -> None:
    with open_bench(tmp_path) as bench:  # without answers, so that no original is kept
        bench.receive(make_series())
        bench.work()
        sql = "INSERT INTO answers SELECT 'a', key, images, '', 0, ?, 0, 0 FROM series"
        bench.store.query(sql, state)
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        bench.receive(make_series())
        assert bench.work() == WHOLE
        assert len(list_files(bench.store.originals)) == kept
        assert len(bench.store.query("SELECT * FROM answers")) == (state in ("sent", "void"))


def test_unsent_predictions_expire_even_when_sending_is_disabled(tmp_path: Path) -> None:
    with open_bench(tmp_path) as bench:
        store = bench.store
        (store.outgoing / "a.dcm").write_text(PATIENT)
        store.query("INSERT INTO answers VALUES ('a', '', 6, '', ?, 'queued', 0, 0)", time.time())
        for days, state, files in ((6.9, "queued", 1), (7.1, "expired", 0)):
            bench.work(later=days * 86_400)
            assert store.query("SELECT state FROM answers")[0][0] == state
            assert len(list_files(store.identified)) == files


def test_dicom_intake_rejects_images_on_full_backlog_and_limits_logging(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "MAX_BACKLOG", 3)
    slices = make_series()
    assert bench.receive(slices) == [0] * 3 + [0xA700] * 3
    for _ in range(2 * MAX_LINES):
        assert bench.receive(slices[3:4]) == [0xA700]
    assert (len(bench.lines), bench.outcomes) == (MAX_LINES, {"backlog": 3 + 2 * MAX_LINES})
    assert bench.work() == bench.work() == [("incomplete", 3)]
    assert bench.receive(slices[3:]) == [0] * 3
    assert bench.work() == WHOLE


def test_dicom_intake_rejects_images_when_disk_space_is_low(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "RESERVE_BYTES", shutil.disk_usage(bench.store.folder).total)
    assert bench.receive(make_series()) == [0xA700] * 6
    assert (bench.work(), bench.outcomes) == ([], {"disk_full": 6})


def test_series_interrupted_by_full_disk_is_marked_incomplete(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "")

    bench.receive(make_series()[:3])
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        assert bench.receive(make_series()[3:]) == [0xA700] * 3
    assert bench.work() == [("incomplete", 3)]


@pytest.mark.parametrize("step", ["fsync", slow("replace")])
@pytest.mark.parametrize("survived", [0, slow(2), slow(3), slow(5)])
def test_dicom_intake_recovers_from_write_failure_without_loss_or_duplicates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, survived: int
) -> None:
    real, calls = getattr(os, step), iter(range(survived))

    def fail(*arguments: Any) -> None:
        if next(calls, None) is None:
            raise OSError(errno.ENOSPC, "")
        real(*arguments)

    with open_bench(tmp_path, answers=ANSWERS) as bench:
        bench.receive(make_series()[:3])
        with monkeypatch.context() as patch:
            patch.setattr(os, step, fail)
            with pytest.raises((CheckpointError, OSError)):
                bench.work()
        (bench.store.incoming / ".x.dcm.0123abcd.part").write_text(PATIENT)
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        assert bench.work() == [("open", 3)]  # its sender may come back
        assert bench.work(later=301) == [("complete", 3)]
        assert len(list_files(bench.store.studies)) == len(list_files(bench.store.identified)) == 3
        assert load_twin_log(bench.store.scanners, TWIN).state.get("sync.images") == 3


def test_unreadable_file_does_not_block_dicom_intake_queue(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.receive([*make_series("A")[:2], *make_series()])
    first, second, *_ = bench.worker.inbox.list_entries()
    first.path.write_bytes(b"noise")
    real = filing.deidentify

    def fail(data: bytes, patient: str, *more: Any) -> bytes | None:
        if patient == second.keys.patient:
            raise ValueError(PATIENT)
        return real(data, patient, *more)

    monkeypatch.setattr(filing, "deidentify", fail)
    assert (bench.work(), bench.outcomes) == (WHOLE, {"unreadable": 2})
    assert PATIENT not in str(bench.lines)


def test_dicom_intake_does_not_merge_patients_with_blank_or_placeholder_ids(bench: Bench) -> None:
    for study, patient in enumerate(["", "", "ANONYMOUS", "ANONYMOUS", "P0", "P0"]):
        bench.receive(make_series(study=study, PatientID=patient)[:1])
    bench.receive(make_series(study=5, PatientID="P1", StudyInstanceUID="1.2")[1:2])
    assert (len(bench.work()), bench.outcomes) == (6, {"conflict": 1})
    assert len(bench.store.query("SELECT DISTINCT patient FROM series")) == 5


def test_series_selection_uses_headers_from_before_deidentification(tmp_path: Path) -> None:
    choice = SeriesChoice(description="thorax", pick="thinnest")
    with open_bench(tmp_path, replace(SOURCE, series=choice)) as bench:
        bench.receive(make_series(series=0, SeriesDescription="Head", SliceThickness=1))
        bench.receive(make_series(series=1, SeriesDescription="Thorax", SliceThickness=5))
        assert bench.work() == [("unselected", 6), *WHOLE]
        bench.receive(make_series(series=2, SeriesDescription="Thorax", SliceThickness=2))
        assert bench.work() == [("unselected", 6), ("unselected", 6), *WHOLE]


@pytest.mark.parametrize("kind", ["rtstruct", slow("seg")])
def test_dicom_intake_links_masks_to_series_and_ignores_own_predictions(
    tmp_path: Path, kind: str
) -> None:
    slices = make_series()
    mask, other, answer = (
        make_mask(kind, slices, [name, "x"], tmp_path / "in") for name in ("liver", "rib", "liver")
    )
    answer.Manufacturer = "p2pftl"
    with open_bench(tmp_path, Volumes("", structures={"liver": "liver"})) as bench:
        assert bench.receive([mask, mask, other, answer, *slices]) == [0] * 10
        assert bench.work() == WHOLE
        assert bench.outcomes == {"repeated": 1, "mask_unmatched": 1, "own_answer": 1}
        (row,) = bench.store.query("SELECT masks.key FROM masks JOIN series ON series = series.key")
        assert list_files(bench.store.masks) == [bench.store.masks / f"{row[0]}.dcm"]


def test_edited_mask_with_same_uid_is_stored_as_new_version(tmp_path: Path) -> None:
    mask = make_mask("rtstruct", make_series(), ["liver", "x"], tmp_path / "in")
    first = encode(mask)
    del mask.ROIContourSequence[0].ContourSequence[0]
    newest = []
    with open_bench(tmp_path, Volumes("", structures={"liver": "liver"})) as bench:
        for data in (first, encode(mask), first):
            bench.receive([data])
            bench.work()
            newest.append(bench.store.query("SELECT key, max(arrived) FROM masks")[0][0])
    assert newest[0] == newest[2] != newest[1]
