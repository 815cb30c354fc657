"""Images that no cohort uses expire, and nothing else is deleted."""

import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path

import pytest
from pydicom.dataset import Dataset

from p2pftl.core.errors import CheckpointError
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital import retention
from p2pftl.hospital.consortium.experiments import find_experiment, select_experiment
from p2pftl.hospital.consortium.restore import describe_ledger, end_hold
from p2pftl.hospital.consortium.sealing import list_cohorts
from p2pftl.hospital.membership.decisions import DecisionStore, Seal
from p2pftl.hospital.membership.site import Site, open_site
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.monitor.ingest_store import DeviceRecord
from p2pftl.hospital.pacs import expiry
from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
from p2pftl.hospital.pacs.study_history import describe_study
from p2pftl.hospital.pacs.training_data import (
    list_series,
    make_source_for_stored_studies,
    select_series,
)
from p2pftl.hospital.pacs.watch.history import read_labelled_answers
from p2pftl.hospital.site_alerts import list_alerts
from tests.support.hospital.nodes import find_free_port, p2pftl, read_fingerprint
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    PATIENT,
    SOURCE,
    TWIN,
    Bench,
    encode,
    list_files,
    make_mask,
    make_rejection_note,
    make_series,
    open_bench,
)
from tests.support.hospital.received_results import answer
from tests.support.hospital.site_link import set_label

DAY = 86_400
SCENARIO = """
name: lung
rounds: 1
live: {new_studies: 1}
method: gossip_lda
topology: {use: complete, twins: 1}
data: {use: dicom, classes: [healthy, Lung nodule], size: 16}
model: {backbone: compact}
"""


@dataclass
class Hospital:
    site: Site
    bench: Bench

    def receive(self, study: int, *, is_labelled: bool = False) -> None:
        self.bench.receive(images := make_series(study=study))
        self.bench.work()
        if is_labelled:
            self.label(images)

    def label(self, images: list[Dataset]) -> None:
        store = self.bench.store
        key = store.pseudonymize_uid(images[0].StudyInstanceUID)
        store.query(
            "INSERT INTO labels VALUES (?, ?, this_experiment())", key, '{"label": "healthy"}'
        )

    def count_after(self, days: float) -> int:
        """Let images expire so many days from now, and count the remaining ones."""
        retention.expire_images(self.site, time.time() + days * DAY)
        return len(list_files(self.bench.store.studies))


@pytest.fixture(scope="module")
def joined(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("joined")
    options = "--scanner=ct-01=SYNTH", "--caller=PACS", "--allow-non-private"
    p2pftl(home, "site", "init", "north", f"--url=https://127.0.0.1:{find_free_port()}", *options)
    file = home / "site/site.yaml"
    file.write_text(file.read_text().replace("\npacs:\n", "\npacs:\n  unused_days: 10\n"))
    (home / "lung.yaml").write_text(SCENARIO)
    fingerprint = read_fingerprint(p2pftl(home, "federate", "lung.yaml", "north.card"))
    checked = p2pftl(home, "site", "check", "lung.federation", "--accept", fingerprint)
    assert "after 10 days" in checked.output
    return home / "site"


@pytest.fixture
def hospital(joined: Path, tmp_path: Path) -> Iterator[Hospital]:
    site = select_experiment(open_site(shutil.copytree(joined, tmp_path / "site")))
    with open_bench(
        site.folder, key=site.secret, experiment=site.experiment, answers=ANSWERS
    ) as bench:
        yield Hospital(site, bench)


@pytest.mark.slow
def test_unlabelled_study_expires_and_labelled_cohort_stays(hospital: Hospital) -> None:
    hospital.receive(0, is_labelled=True)
    hospital.receive(1)
    assert [*map(hospital.count_after, (9, 11, 80))] == [12, 6, 6]
    assert hospital.bench.work() == [("complete", 6), ("expired", 0)]
    version = hospital.bench.store.version
    hospital.count_after(81)
    assert hospital.bench.store.version == version  # or the twins would wake every minute


@pytest.mark.parametrize(("is_continuous", "kept"), [(False, 6), (True, 12)])
@pytest.mark.slow
def test_study_labelled_after_seal_stays_only_for_continuous_seal(
    hospital: Hospital, is_continuous: bool, kept: int
) -> None:
    hospital.receive(0, is_labelled=True)
    (sealed,) = select_series(hospital.bench.store, TWIN, by_mask=False)
    seal = Seal(digests={TWIN: frozenset({sealed.digest})}, is_continuous=is_continuous)
    DecisionStore(hospital.site.folder, hospital.site.experiment).record_cohort_seal(seal)
    hospital.receive(1, is_labelled=True)
    assert hospital.count_after(11) == kept


@pytest.mark.parametrize("cause", ["end date", "labels removed"])
@pytest.mark.slow
def test_former_cohort_and_its_cache_expire_a_full_period_after_its_last_use(
    hospital: Hospital, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    store = hospital.bench.store
    hospital.receive(0, is_labelled=True)
    source = make_source_for_stored_studies(SOURCE, store, TWIN)
    list_series(source, TWIN, select_series(store, TWIN, by_mask=False), 0)
    assert hospital.count_after(30) == 6
    assert list_files(store.site / "cache/decoded")
    if cause == "end date":
        monkeypatch.setattr(retention, "get_today", lambda: date.max)
    else:
        store.query("DELETE FROM labels")
    assert [*map(hospital.count_after, (31, 40, 42))] == [6, 6, 0]
    assert not list_files(store.site / "cache/decoded")


def seal_first_of_two_studies(hospital: Hospital) -> None:
    hospital.receive(0, is_labelled=True)
    (sealed,) = select_series(hospital.bench.store, TWIN, by_mask=False)
    seal = Seal(digests={TWIN: frozenset({sealed.digest})}, is_continuous=False)
    DecisionStore(hospital.site.folder, hospital.site.experiment).record_cohort_seal(seal)
    hospital.receive(1, is_labelled=True)


@pytest.mark.slow
def test_study_that_a_seal_has_listed_stays_for_a_full_period(hospital: Hospital) -> None:
    seal_first_of_two_studies(hospital)
    list_cohorts(find_experiment(hospital.site, None), "seal")
    assert [*map(hospital.count_after, (11, 20, 22))] == [12, 12, 6]


@pytest.mark.slow
def test_labelled_study_raises_an_alert_before_it_expires_unsealed(hospital: Hospital) -> None:
    seal_first_of_two_studies(hospital)
    commands = []
    for days in (4, 6, 11):
        hospital.count_after(days)
        alerts = list_alerts(hospital.site, None, time.time() + days * DAY)["disk"]
        commands.append([alert.command for alert in alerts if alert.command])
    assert commands == [[], ["p2pftl site seal"], []]


def test_cohort_of_other_open_experiment_stays(hospital: Hospital) -> None:
    hospital.receive(0, is_labelled=True)
    hospital.site = replace(hospital.site, experiment="next")
    assert hospital.count_after(30) == 6


def test_label_after_expiry_judges_answer_until_patient_withdraws(hospital: Hospital) -> None:
    store = hospital.bench.store
    hospital.receive(0)
    answer(hospital.bench)
    store.query("UPDATE answers SET state = 'sent'")
    assert hospital.count_after(11) == 0
    hospital.label(make_series())
    assert [one.truth for one in read_labelled_answers(store, TWIN)] == ["healthy"]
    assert not select_series(store, TWIN, by_mask=False)
    ((study,),) = store.query("SELECT study FROM series")
    assert "state: expired" in "".join(describe_study(store, study, are_answers_on=True))
    withdraw_patient(store, store.pseudonymize_patient(PATIENT))
    assert not store.query("SELECT 1 FROM predictions")


@pytest.mark.slow
def test_expired_series_returns_only_when_it_is_sent_again(hospital: Hospital) -> None:
    hospital.receive(0)
    assert hospital.count_after(11) == 0
    hospital.bench.receive(make_series(series=1))
    assert hospital.bench.work() == [("expired", 0), ("complete", 6)]
    hospital.receive(0, is_labelled=True)
    assert hospital.bench.work() == [("complete", 6)] * 2
    assert hospital.count_after(11) == 12


def test_interrupted_expiry_leaves_no_partial_series_and_is_completed(
    hospital: Hospital, monkeypatch: pytest.MonkeyPatch
) -> None:
    unlink = Path.unlink

    def crash(path: Path, missing_ok: bool = False) -> None:
        if path.suffix == ".dcm":
            raise KeyboardInterrupt
        unlink(path, missing_ok)

    hospital.receive(0)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", crash)
        with pytest.raises(KeyboardInterrupt):
            hospital.count_after(11)
    assert hospital.bench.work() == [("expired", 0)]
    assert hospital.count_after(11) == 0


@pytest.mark.slow
def test_masks_expire_unless_their_series_is_used(tmp_path: Path) -> None:
    with open_bench(tmp_path / "site", Volumes("", structures={"liver": "liver"})) as bench:
        studies = [make_series(study=k) for k in range(3)]
        for k, images in enumerate(studies):
            bench.receive([make_mask("seg", images, ["liver", "other"], tmp_path / f"{k}")])
        bench.receive(studies[0] + studies[1])
        bench.work()
        used = {bench.store.pseudonymize_uid(studies[0][0].SeriesInstanceUID)}
        for days, masks in ((0, 3), (2, 1)):
            expiry.expire_unused_images(bench.store, used, time.time() + days * DAY, DAY)
            assert len(list_files(bench.store.masks)) == masks


def test_expiry_deletes_only_own_copies_despite_links_and_forged_index(
    hospital: Hospital, tmp_path: Path
) -> None:
    store = hospital.bench.store
    hospital.receive(0)
    hospital.receive(1)
    linked, mixed = store.studies.glob("*/*")
    archive = linked.rename(tmp_path / "archive")
    theirs = list_files(archive)
    cached = store.site / "cache/decoded" / ("a" * 16)
    cached.parent.mkdir(parents=True, exist_ok=True)
    for link in (linked, mixed / "folder", store.originals / "2.25.1", cached):
        link.symlink_to(archive)
    (mixed / "2.25.2.dcm").symlink_to(theirs[0])
    (mixed / "2.25.3.dcm").hardlink_to(theirs[1])
    theirs += [shutil.copy(theirs[0], folder / "my-scan.dcm") for folder in (mixed, store.masks)]
    for key in (str(archive), "../../../../archive", "..", "*", str(theirs[0].with_suffix(""))):
        store.query("INSERT INTO series VALUES (?, '', '', ?, 1, 0, 0, 'complete')", key, TWIN)
        store.query("INSERT INTO masks VALUES (?, ?, '', 0, '')", key, key)
    before = [file.read_bytes() for file in theirs]
    hospital.count_after(11)
    assert [file.read_bytes() for file in theirs] == before
    assert {path.name for path in mixed.iterdir()} == {"folder", "my-scan.dcm"}


def test_sealed_series_stays_when_another_patient_gets_its_accession_number(
    hospital: Hospital,
) -> None:
    bench = hospital.bench
    set_label(bench.store, bench.store.pseudonymize_accession("A1"), "healthy")
    bench.receive(make_series("first", 0, AccessionNumber="A1"))
    bench.work()
    (sealed,) = select_series(bench.store, TWIN, by_mask=False, is_private=True)
    seal = Seal(digests={TWIN: frozenset({sealed.digest})})
    DecisionStore(hospital.site.folder, hospital.site.experiment).record_cohort_seal(seal)
    bench.receive(make_series("second", 1, AccessionNumber="A1"))
    bench.work()
    hospital.count_after(11)
    assert bench.work() == [("complete", 6), ("expired", 0)]


def test_old_series_get_a_full_period_after_restore(hospital: Hospital) -> None:
    hospital.receive(0)
    end_hold(hospital.site)
    assert [*map(hospital.count_after, (30, 39, 41))] == [6, 6, 0]


def test_index_of_version_0_4_0_is_refused_and_keeps_its_series(hospital: Hospital) -> None:
    hospital.receive(0)
    hospital.bench.store.query("DROP TABLE uses")
    hospital.bench.store.query("PRAGMA user_version = 0")
    for _ in range(2):  # the first attempt must not create the missing table
        with pytest.raises(CheckpointError, match="E505"):
            hospital.site.open_store()
    assert len(hospital.bench.store.query("SELECT key FROM series")) == 1


def test_rejection_note_does_not_reopen_expired_series_of_its_study(hospital: Hospital) -> None:
    hospital.receive(0)
    hospital.count_after(11)
    hospital.bench.receive(images := make_series(series=1))
    hospital.bench.work()
    hospital.bench.receive([make_rejection_note([*images, *make_series()])])
    assert hospital.bench.work() == [("expired", 0)]


@pytest.mark.parametrize("is_labelled", [False, True])
@pytest.mark.slow
def test_index_forgets_expired_series_after_90_days_unless_labelled(
    hospital: Hospital, is_labelled: bool
) -> None:
    store = hospital.bench.store
    hospital.receive(0)
    answer(hospital.bench)
    store.query("UPDATE answers SET state = 'sent'")
    (pseudonyms,) = store.query("SELECT key, study, patient FROM series")
    hospital.count_after(11)
    hospital.count_after(100)
    assert store.query("SELECT 1 FROM predictions")
    if is_labelled:
        hospital.label(make_series())
    hospital.count_after(102)
    assert {one.encode() in store.serialize() for one in pseudonyms} == {is_labelled}
    assert len(read_labelled_answers(store, TWIN)) == is_labelled


def test_closed_study_loses_its_details_and_is_not_counted_twice(tmp_path: Path) -> None:
    studies: list[str] = []

    def send(images: list[Dataset], now: float) -> set[str]:
        outcomes = set()
        for image in images:
            (tmp_path / "image.dcm").write_bytes(encode(image))
            outcomes.add(ingest.ingest_file(tmp_path / "image.dcm", "", now, twin=TWIN).outcome)
        studies.extend(one.series_summary.study for one in store.unfinished_series())
        ingest.finish_series(now)
        ingest.commit()
        return outcomes

    with DicomIngest(tmp_path / "scanners") as ingest:
        store = ingest.store
        send(make_series(), 0)
        send(make_series(study=1)[:3], 2 * DAY)
        exams = [*store.all_exams(TWIN)]
        store.close_studies(DAY)
        assert [len(store.series_of_study(TWIN, study)) for study in studies] == [0, 1]
        assert send(make_series() + make_series(StudyInstanceUID="1.2.3"), 3 * DAY) == {"again"}
        assert [*store.all_exams(TWIN)] == exams
        assert send(make_series(study=1)[3:], 3 * DAY) == {"image"}


def test_closed_exams_shrink_to_their_loads_and_keep_the_newest_dose(tmp_path: Path) -> None:
    with DicomIngest(tmp_path / "scanners") as ingest:
        store = ingest.store
        store.add_device(DeviceRecord(TWIN, "GE", None, None, anonymous=True))
        loads = [[float(k), 0, 120, 200, 5, "rdsr"] for k in range(20)]
        for k, load in enumerate(loads):
            store.save_study(f"s{k}", TWIN)
            store.mark_exam_changed(TWIN, f"s{k}", k)
            store.save_exam(TWIN, f"s{k}", k, {"dose": {"ctdi": k}, "loads": [load]})
        for oldest in (10, 20, 30):
            store.close_studies(oldest)
        exams = [*store.all_exams(TWIN)]
        assert len(exams) == 3
        assert sorted(load for exam in exams for load in exam["loads"]) == loads
        assert [exam["dose"] for exam in store.newest_exams(TWIN)] == [{"ctdi": 19}]


def test_confirming_a_restore_names_the_stopped_model_and_the_way_out(hospital: Hospital) -> None:
    sql = "INSERT INTO stops VALUES (?, 'abc123', 3, 1, 2, 20, '', 1, 0, this_experiment())"
    hospital.bench.store.query(sql, TWIN)
    (line,) = (one for one in describe_ledger(open_site(hospital.site.folder)) if "abc123" in one)
    assert "site pin" in line


@pytest.mark.slow
def test_series_that_the_first_seal_missed_is_reported_as_unsealed(hospital: Hospital) -> None:
    def list_commands() -> list[str]:
        hospital.count_after(0)
        alerts = list_alerts(hospital.site, None, time.time())["disk"]
        return [alert.command for alert in alerts if "expire" in alert.advice]

    hospital.receive(0, is_labelled=True)
    (sealed,) = select_series(hospital.bench.store, TWIN, by_mask=False)
    hospital.receive(1, is_labelled=True)
    assert not list_commands()
    seal = Seal(digests={TWIN: frozenset({sealed.digest})})
    DecisionStore(hospital.site.folder, hospital.site.experiment).record_cohort_seal(seal)
    assert list_commands() == ["p2pftl site seal"]
    hospital.bench.store.query("DELETE FROM labels WHERE key = ?", sealed.study)
    assert list_commands() == ["", "p2pftl site seal"]


@pytest.mark.slow
def test_seal_counts_lost_labelled_studies_by_cause(hospital: Hospital) -> None:
    for study in range(5):
        hospital.receive(study)
    hospital.count_after(11)
    for study in range(2):
        hospital.label(make_series(study=study))
    hospital.receive(5, is_labelled=True)
    hospital.bench.store.query("UPDATE series SET state = 'incomplete' WHERE state = 'complete'")
    hospital.receive(6, is_labelled=True)
    cohorts, _ = list_cohorts(find_experiment(hospital.site, None), "seal")
    counts = [note.partition("left out for ")[2] for note in cohorts[TWIN].catalogue.notes]
    assert [*filter(None, counts)] == ["expired images: 2", "missing slices: 1", "no label: 3"]


@pytest.mark.slow
def test_databases_level_off_during_eight_months_of_daily_intake(
    hospital: Hospital, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = hospital.bench
    start = time.time()
    sizes = {}
    monkeypatch.setattr(time, "time_ns", lambda: int(time.time() * 1e9))
    for day in range(241):
        monkeypatch.setattr(time, "time", lambda now=start + day * DAY: now)
        study_date = time.strftime("%Y%m%d", time.gmtime(time.time()))
        dates = dict.fromkeys(("StudyDate", "SeriesDate", "AcquisitionDate"), study_date)
        for study in range(2):
            images = make_series(f"P{day}", study, 0, AccessionNumber=f"A{day}-{study}", **dates)
            bench.receive(images)
        bench.work()
        answer(bench)
        bench.store.query("UPDATE answers SET state = 'sent'")
        hospital.count_after(0)
        files = hospital.site.folder.rglob("*.sqlite")
        sizes[day] = sum(file.stat().st_size for file in files)
    early_growth = sizes[90] - sizes[0]
    late_growth = sizes[240] - sizes[150]
    assert late_growth < early_growth / 10
