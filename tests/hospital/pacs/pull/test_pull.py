"""Pulling a cohort into the intake, by both protocols."""

import copy
import json
import logging
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pydicom.dataset import Dataset
from pydicom.uid import RLELossless

from examples.hospital.network import find_free_port, wait_until
from p2pftl.core.errors import P2pftlError
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.sources.dicom import Dicom
from p2pftl.hospital.pacs.answers.answerer import PacsResultProducer
from p2pftl.hospital.pacs.expiry import expire_unused_images
from p2pftl.hospital.pacs.intake import inbox, service, worker
from p2pftl.hospital.pacs.intake.service import IntakeService
from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
from p2pftl.hospital.pacs.pull import feeder, retries, web
from p2pftl.hospital.pacs.pull.cohort import read_cohort
from p2pftl.hospital.pacs.pull.dimse import FIND_ATTEMPTS
from p2pftl.hospital.pacs.pull.feeder import InboxFeeder
from p2pftl.hospital.pacs.pull.puller import StudyPuller
from p2pftl.hospital.pacs.settings import ArchiveSettings, PacsSettings, ScannerRule
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.twin.quarantine import ScannerStatus
from tests.support.cases import slow
from tests.support.hospital.archives import FakeArchive, serve_dimse, serve_web
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    CALLER,
    KEY,
    PATIENT,
    SCANNERS,
    SOURCE,
    TWIN,
    list_files,
    make_rejection_note,
    make_series,
    pynetdicom,
    send,
)

only_web = pytest.mark.parametrize("rig", [serve_web], indirect=True)
only_dimse = pytest.mark.parametrize("rig", [serve_dimse], indirect=True)


@dataclass
class Rig:
    """A site and its archive."""

    archive: FakeArchive
    settings: PacsSettings
    store: StudyStore
    source: Dicom = SOURCE
    scanners: dict[str, ScannerRule] = field(default_factory=lambda: SCANNERS)
    lines: list[str] = field(default_factory=list)

    def add(self, number: str, study: int, series: int = 0, **elements: Any) -> list[Dataset]:
        """Put a series of two images into the archive."""
        images = make_series(
            f"{PATIENT}-{study}", study, series, AccessionNumber=number, **elements
        )
        self.archive.series.append(images[:2])
        return images[:2]

    def say(self, line: str, tone: str) -> None:
        self.lines.append(line)

    def open_store(self) -> StudyStore:
        return StudyStore(self.store.site, KEY)

    def run_node(self) -> IntakeService:
        return IntakeService(
            self.settings, self.scanners, self.open_store, self.source, self.say, bool
        )

    def open_feeder(self) -> InboxFeeder:
        return InboxFeeder(self.settings, self.scanners, self.open_store, self.source, self.say)

    def pull(self, *rows: str, twin: str = TWIN, rate: float = 1e9) -> dict[str, str]:
        """Pull the table with these lines, and return id -> problem."""
        (file := self.store.site.with_name("cohort.csv")).write_text("\n".join(rows))
        cohort = read_cohort(file, self.source)
        with self.open_feeder() as opened:
            puller = StudyPuller(
                self.settings, self.source, self.store, opened, twin, rate, self.say
            )
            return {line.value: problem for line, problem in puller.pull(cohort, bool).items()}

    def list_series(self) -> list[tuple[str, int]]:
        return [*map(tuple, self.store.query("SELECT state, images FROM series ORDER BY rowid"))]

    def list_labels(self) -> list[str]:
        found = select_series(self.store, TWIN, by_mask=False)
        return [json.loads(one.label)["label"] for one in reversed(found)]


@pytest.fixture(params=[serve_dimse, serve_web])
def rig(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Rig]:
    monkeypatch.setattr(worker, "POLL_S", 0.02)
    monkeypatch.setattr(service, "GATHER_S", 0.01)
    archive = FakeArchive(port := find_free_port())
    with request.param(archive) as at, closing(StudyStore(tmp_path / "site", KEY)) as store:
        settings = PacsSettings((CALLER,), listen=f"127.0.0.1:{port}", answers=ANSWERS)
        yield Rig(archive, replace(settings, archive=ArchiveSettings(at)), store)


def test_pacs_pull_fetches_only_listed_studies_and_reports_failures(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    rig.source = replace(SOURCE, series=SeriesChoice(body_part="chest"))
    wanted = [rig.add("00471108", 0), rig.add("old", 1, StationName="SCRAPPED")]
    rig.add("00471108", 0, 1, BodyPartExamined="HEAD")
    rig.add("00471108", 0, 2, Modality="MR")
    for study, number in enumerate(("471108", "OLD", "twice", "twice", "gone"), 2):
        rig.add(number, study)
    rig.add("head", 7, BodyPartExamined="HEAD")
    withdraw_patient(rig.store, rig.store.pseudonymize_patient(f"{PATIENT}-6"))
    problems = {"twice": "ambiguous", "gone": "withdrawn", "head": "unselected", "no": "not_found"}
    problems |= dict.fromkeys(("*", "o?d", "old\\OLD"), "invalid")
    rows = "00471108,lung nodule", "old,healthy", *(f"{number}," for number in problems)
    assert rig.pull("AccessionNumber,label", *rows) == problems
    assert rig.archive.retrieved == [images[0].SeriesInstanceUID for images in wanted]
    assert not {"*", "o?d", "old\\OLD"} & {*rig.archive.asked}
    assert rig.list_series() == [("complete", 2)] * 2
    assert rig.list_labels() == ["Lung nodule", "healthy"]
    assert list_files(rig.store.identified) == []
    kept = b"".join(file.read_bytes() for file in list_files(rig.store.site))
    for secret in (PATIENT, "471108", wanted[0][0].StudyInstanceUID):
        assert secret.encode() not in kept
        assert secret not in f"{rig.lines} {caplog.text}"


@pytest.mark.slow
def test_pacs_pull_marks_truncated_series_incomplete_and_refetches_on_rerun(rig: Rig) -> None:
    cut, whole = rig.add("1", 0), rig.add("2", 1)
    rig.archive.withheld = {cut[-1].SOPInstanceUID}
    rows = "StudyInstanceUID", cut[0].StudyInstanceUID, whole[0].StudyInstanceUID
    assert rig.pull(*rows) == {cut[0].StudyInstanceUID: "transfer"}
    assert rig.list_series() == [("incomplete", 1), ("complete", 2)]
    rig.archive.withheld, rig.archive.retrieved = set(), []
    assert rig.pull(*rows) == {}
    assert rig.archive.retrieved == [cut[0].SeriesInstanceUID]
    assert rig.list_series() == [("complete", 2)] * 2


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The seconds that the pull would have waited for a busy archive."""
    noted: list[float] = []
    monkeypatch.setattr(retries, "time", SimpleNamespace(sleep=noted.append))
    return noted


@only_web
@pytest.mark.parametrize(
    "fault", [{"statuses": [206] * retries.ATTEMPTS}, {"ending": b"--end"}], ids=["206", "cut"]
)
def test_partial_series_is_incomplete_although_the_archive_lists_no_count(
    rig: Rig, fault: dict[str, Any]
) -> None:
    images = rig.add("1", 0)
    vars(rig.archive).update(copy.deepcopy(fault), counts_instances=False)
    rig.archive.withheld = {images[-1].SOPInstanceUID}
    assert rig.pull("AccessionNumber,label", "1,healthy") == {"1": "transfer"}
    assert (rig.list_series(), rig.list_labels()) == ([("incomplete", 1)], [])


@pytest.mark.parametrize(
    ("rig", "statuses", "problems", "requests", "waits"),
    [
        (serve_web, [503, 429], {}, 3, [1.0, 77.0]),
        slow(serve_web, [202], {}, 2, [1.0]),
        slow(serve_web, [500], {}, 2, []),
        slow(serve_web, [404], {"1": "transfer"}, 1, []),
        slow(serve_web, [503] * 7, {"1": "busy"}, 7, [*retries.PAUSES_S]),
        slow(serve_dimse, [0xA701], {}, 2, [1.0]),
        slow(serve_dimse, [0xB000, 0xFE00], {"1": "transfer"}, 2, []),
        slow(serve_dimse, [0xA900], {"1": "transfer"}, 1, []),
    ],
    indirect=["rig"],
)
def test_retrieval_is_repeated_as_far_as_its_status_gives_hope(
    rig: Rig,
    pauses: list[float],
    statuses: list[int],
    problems: dict[str, str],
    requests: int,
    waits: list[float],
) -> None:
    rig.add("1", 0)
    rig.archive.statuses = statuses.copy()
    assert rig.pull("AccessionNumber", "1") == problems
    assert (len(rig.archive.retrieved), pauses) == (requests, waits)


@only_dimse
def test_pull_waits_only_for_a_transient_rejection_and_not_for_ever(
    rig: Rig, pauses: list[float]
) -> None:
    rig.add("1", 0)
    rig.archive.rejections = [(2, 3, 2)]  # transient, local limit exceeded
    assert (rig.pull("AccessionNumber", "1"), pauses) == ({}, [1.0])
    rig.archive.rejections = [(1, 1, 3)]  # permanent, unknown calling AE title
    with pytest.raises(P2pftlError, match=r"E646 .*accept the AE title"):
        rig.pull("AccessionNumber", "1")
    rig.archive.rejections = [(2, 3, 1)] * 100
    with pytest.raises(P2pftlError, match=r"E646 .*stays unavailable"):
        rig.pull("AccessionNumber", *"12345")


@only_web
@pytest.mark.parametrize("accepted", [RLELossless, slow("transfer-syntax=*")])
def test_archive_that_cannot_decompress_delivers_its_images_as_they_are(
    rig: Rig, accepted: str
) -> None:
    for image in rig.add("1", 0):
        image.compress(RLELossless, generate_instance_uid=False)
    rig.archive.accepted = accepted
    assert rig.pull("AccessionNumber", "1") == {}
    assert rig.list_series() == [("complete", 2)]


@pytest.mark.slow
@only_web
def test_series_with_an_image_that_has_no_decoder_is_incomplete(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.add("1", 0)[-1].compress(RLELossless, generate_instance_uid=False)
    monkeypatch.setattr(web, "can_decode", lambda syntax: syntax != RLELossless)
    assert rig.pull("AccessionNumber", "1") == {"1": "transfer"}
    assert rig.list_series() == [("incomplete", 1)]
    assert any("RLE Lossless, which has no decoder" in line for line in rig.lines)


@only_dimse
def test_pacs_pull_retries_query_when_response_is_dropped(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider, dropped = pynetdicom.dimse.DIMSEServiceProvider, []
    get_message = provider.get_msg

    def lose_one(self: Any, block: bool = False) -> Any:
        found = get_message(self, block)
        if not dropped and getattr(found[1], "Status", None) == 0xFF00:
            dropped.append(found)
            return get_message(self, block)
        return found

    monkeypatch.setattr(provider, "get_msg", lose_one)
    rig.add("1", 0)
    assert (rig.pull("AccessionNumber", "1"), len(dropped)) == ({}, 1)


@only_dimse
@pytest.mark.parametrize(("losses", "problems"), [(1, {}), (FIND_ATTEMPTS, {"1": "query"})])
def test_pacs_pull_repeats_query_whose_final_response_is_dropped(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, losses: int, problems: dict[str, str]
) -> None:
    provider = pynetdicom.dimse.DIMSEServiceProvider
    get_message = provider.get_msg
    dropped = []

    def lose_final_response(self: Any, block: bool = False) -> Any:
        found = get_message(self, block)
        if len(dropped) < losses and getattr(found[1], "Status", None) == 0x0000:
            dropped.append(found)
            return None, None  # as after the time limit
        return found

    monkeypatch.setattr(provider, "get_msg", lose_final_response)
    rig.add("1", 0)
    assert rig.pull("AccessionNumber", "1") == problems
    assert len(dropped) == losses


def test_pacs_pull_marks_series_with_corrupt_image_incomplete(rig: Rig) -> None:
    rig.add("1", 0)[-1].PixelData = bytes(2)
    assert rig.pull("AccessionNumber", "1") == {"1": "transfer"}
    assert rig.list_series() == [("incomplete", 1)]


@pytest.mark.quick_cases(1)
def test_node_predicts_on_pushed_studies_but_not_on_pulled_studies(rig: Rig) -> None:
    rig.settings = replace(rig.settings, quiet_seconds=0.1)
    sent, _ = rig.add("sent", 0), rig.add("pulled", 1)
    with rig.run_node() as node:
        send(node.port, sent)
        wait_until(lambda: rig.list_series() == [("complete", 2)], "the sent study")
        assert rig.pull("AccessionNumber,label", "sent,healthy", "pulled,healthy") == {}
    assert (len(rig.archive.retrieved), rig.list_labels()) == (1, ["healthy"] * 2)
    assert node.twins.logs[TWIN].state.get("sync.images") == 2
    key = rig.store.pseudonymize_uid(sent[0].SeriesInstanceUID)
    assert [folder.name for folder in rig.store.originals.iterdir()] == [key]
    # Without originals, each series that awaits an answer gets an expired one.
    for file in list_files(rig.store.originals):
        file.unlink()
    rig.store.query("INSERT INTO serving VALUES (?, 'hash', 0, this_experiment())", TWIN)
    PacsResultProducer(rig.store, bool, rig.say, threading.Event()).process_pending(time.time())
    assert [row[0] for row in rig.store.query("SELECT series FROM answers")] == [key]


@only_web
def test_pulled_studies_are_excluded_only_by_known_quarantine_of_their_scanner(rig: Rig) -> None:
    rig.add("before", 0), rig.add("foreign", 1, StationName="OTHER"), rig.add("own", 2)
    rig.pull("AccessionNumber,label", "before,healthy")
    rig.store.set_scanner_status(TWIN, ScannerStatus(quarantines=((0.0, None),)))
    rig.pull("AccessionNumber,label", "foreign,healthy", "own,Lung nodule")
    assert (len(rig.list_series()), rig.list_labels()) == (3, ["healthy"] * 2)


@only_web
def test_pacs_pull_needs_explicit_twin_for_unknown_scanner_at_multi_twin_site(rig: Rig) -> None:
    rig.scanners = SCANNERS | {"ct-02": ScannerRule(station="TWO")}
    rig.add("own", 0), rig.add("foreign", 1, StationName="OTHER")
    assert rig.pull("AccessionNumber", "own", "foreign", twin="") == {"foreign": "unusable"}
    assert rig.pull("AccessionNumber", "own", "foreign", twin="ct-02") == {}
    twins = rig.store.query("SELECT twin FROM series ORDER BY rowid")
    assert [row[0] for row in twins] == [TWIN, "ct-02"]


@only_web
def test_pacs_pull_labels_are_overridden_by_label_table_and_erased_on_withdrawal(rig: Rig) -> None:
    rig.add("1", 0), rig.add("2", 1)
    rig.pull("AccessionNumber,label", "1,healthy", "2,healthy")
    rig.pull("AccessionNumber,label", "1,Lung nodule", "2,")
    assert (len(rig.archive.retrieved), rig.list_labels()) == (2, ["Lung nodule"])
    label = rig.store.pseudonymize_accession("1"), '{"label": "healthy"}'
    rig.store.query("INSERT INTO labels VALUES (?, ?, this_experiment())", *label)
    assert rig.list_labels() == ["healthy"]
    withdraw_patient(rig.store, rig.store.pseudonymize_patient(f"{PATIENT}-0"))
    tables = "labels", "cohort_labels", "accessions", "pulls"
    assert [len(rig.store.query(f"SELECT * FROM {table}")) for table in tables] == [0, 0, 1, 1]


@pytest.mark.slow
def test_pull_for_other_experiment_applies_its_rules_while_node_runs(rig: Rig) -> None:
    rig.source = replace(SOURCE, series=SeriesChoice(description="chest"))
    pushed = rig.add("pushed", 0, SeriesDescription="Head")
    rig.add("new", 1, SeriesDescription="Head")
    rig.add("both", 2, SeriesDescription="Head and chest")
    with rig.run_node() as node, closing(StudyStore(rig.store.site, KEY, "head")) as store:
        send(node.port, pushed)
        assert rig.pull("AccessionNumber,label", "both,healthy") == {}
        source = replace(SOURCE, series=SeriesChoice(description="head"))
        head = replace(rig, store=store, source=source)
        rows = [f"{number},Lung nodule" for number in ("pushed", "new", "both")]
        assert head.pull("AccessionNumber,label", *rows) == {}
        assert head.list_labels() == ["Lung nodule"] * 3
    assert rig.list_labels() == ["healthy"]
    assert len(list_files(rig.store.studies)) == 6


@only_web
def test_pacs_pull_respects_rate_limit(rig: Rig) -> None:
    rig.add("1", 0), rig.add("2", 1)
    rig.pull("AccessionNumber", "1", "2", rate=120)
    first, second = (row[0] for row in rig.store.query("SELECT arrived FROM series ORDER BY 1"))
    assert second - first > 0.35
    assert rig.pull("AccessionNumber", "1", "2", rate=1e-6) == {}  # nothing is left to wait for


@only_web
def test_pacs_pull_times_out_when_inbox_stays_full(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeder, "ROOM", 3)
    monkeypatch.setattr(feeder, "STALL_S", 0.2)
    monkeypatch.setattr(worker.IntakeWorker, "process_inbox", lambda *_: 0.02)
    for study in range(4):
        rig.add(str(study), study)
    with pytest.raises(P2pftlError, match="E646"):
        rig.pull("AccessionNumber", *"0123")
    assert len(inbox.Inbox(rig.store.incoming).list_entries()) == 4


@only_dimse
def test_pacs_pull_aborts_on_concurrent_pull_or_unknown_move_destination(rig: Rig) -> None:
    rig.add("1", 0)
    with rig.open_feeder(), pytest.raises(P2pftlError, match="E512"):
        rig.pull("AccessionNumber", "1")
    rig.archive.node_port = None
    with pytest.raises(P2pftlError, match=r"E646.*destination"):
        rig.pull("AccessionNumber", "1")


@only_web
@pytest.mark.parametrize(
    ("secret", "header"),
    [("me:se:sam", f"Basic {b64encode(b'me:se:sam').decode()}"), slow("sesam", "Bearer sesam")],
)
def test_dicomweb_credentials_are_read_from_owner_only_file(
    rig: Rig, tmp_path: Path, secret: str, header: str
) -> None:
    (file := tmp_path / "secret").write_text(f"{secret}\n")
    rig.settings = replace(rig.settings, archive=replace(rig.settings.archive, credentials=file))
    with rig.run_node():
        for mode, code in ((0o644, "E608"), (0o600, "E646")):
            file.chmod(mode)
            with pytest.raises(P2pftlError, match=code) as caught:
                rig.pull("AccessionNumber", PATIENT)
            assert "sam" not in str(caught.value).replace("same", "")
            assert PATIENT not in str(caught.value)
        rig.archive.authorization = header
        assert rig.pull("AccessionNumber", "1") == {"1": "not_found"}


@pytest.mark.parametrize(
    ("at", "credentials"),
    [
        ("pacs:104", None),
        ("https://me:sesam@pacs/web", None),
        ("https://pacs/web?token=sesam", None),
        ("http://pacs/web", Path("secret")),
        ("PACS@pacs:104", Path("secret")),
    ],
)
def test_insecure_or_malformed_pacs_archive_address_is_rejected(
    at: str, credentials: Path | None
) -> None:
    with pytest.raises(P2pftlError, match="E640") as caught:
        ArchiveSettings(at, credentials=credentials)
    assert "sesam" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("PatientID\n1", 1),
        ("AccessionNumber\n", 1),
        ("AccessionNumber,label,split\n1,healthy,test", 1),
        (f"AccessionNumber,label\n1,\n2,{PATIENT}", 3),
        ("AccessionNumber,label\n1,healthy\n1,Lung nodule", 3),
        ('AccessionNumber,note\n1,"\n2,\n3,"', 2),
    ],
)
def test_invalid_cohort_csv_is_rejected_with_line_number(
    tmp_path: Path, text: str, line: int
) -> None:
    (file := tmp_path / "cohort.csv").write_text(text)
    with pytest.raises(P2pftlError) as caught:
        read_cohort(file, SOURCE)
    assert caught.value.where == f"{file}:{line}"
    assert PATIENT not in caught.value.problem


def test_added_cohort_line_changes_no_other_study(tmp_path: Path) -> None:
    file = tmp_path / "cohort.csv"
    text = "AccessionNumber,PatientID,label\n1.0,11.0,healthy\n2.0,12.0,healthy\n"
    file.write_text(text)
    rows = read_cohort(file, SOURCE)
    assert [row.value for row in rows] == ["1", "2"]
    file.write_text(text + "A3,P13,healthy\n")
    assert read_cohort(file, SOURCE)[:2] == rows


@only_web
def test_pull_applies_rejection_note_in_archive(rig: Rig) -> None:
    rig.archive.series.append([make_rejection_note(rig.add("1", 0))])
    assert rig.pull("AccessionNumber", "1") == {"1": "unusable"}
    assert list_files(rig.store.studies) == []


@pytest.mark.parametrize(
    ("rig", "ignores_offset", "problems", "fetched"),
    [
        (serve_web, False, {}, 3),
        slow(serve_web, True, {"1": "query"}, 0),
        slow(serve_dimse, False, {"1": "unlisted"}, 2),
    ],
    indirect=["rig"],
)
def test_pull_reads_all_pages_or_reports_line_as_incomplete(
    rig: Rig, ignores_offset: bool, problems: dict[str, str], fetched: int
) -> None:
    rig.archive.page = 2
    rig.archive.ignores_offset = ignores_offset
    uids = [rig.add("1", 0, series)[0].SeriesInstanceUID for series in range(3)]
    assert rig.pull("AccessionNumber", "1") == problems
    assert rig.archive.retrieved == uids[:fetched]


@only_web
def test_second_patient_on_later_page_makes_accession_number_ambiguous(rig: Rig) -> None:
    rig.archive.page = 1
    rig.add("1", 0)
    rig.add("1", 1)
    assert rig.pull("AccessionNumber", "1") == {"1": "ambiguous"}


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("PatientID", "4711"),
        slow("MRN", "4711"),
        slow("Patient Name", "jane doe"),
        slow("PatientBirthDate", "1960-01-02"),
    ],
)
def test_pull_fetches_only_studies_of_patient_that_cohort_names(
    rig: Rig, column: str, value: str
) -> None:
    wanted = rig.add("1", 0, PatientID="4711", PatientName="DOE^JANE", PatientBirthDate="19600102")
    rig.add("1", 1)
    rig.add("typo", 2)
    rows = f"AccessionNumber,{column},label", f"1,{value},healthy", f"typo,{value},healthy"
    assert rig.pull(*rows) == {"typo": "other_patient"}
    assert rig.archive.retrieved == [wanted[0].SeriesInstanceUID]


@only_web
def test_expired_study_is_pulled_again(rig: Rig) -> None:
    rig.add("1", 0)
    for _ in range(2):
        assert not rig.pull("AccessionNumber,label", "1,healthy")
        assert rig.list_labels() == ["healthy"]
        assert len(list_files(rig.store.studies)) == 2
        assert expire_unused_images(rig.store, set(), time.time() + 10, 1) == 1
