"""Patients who share an id, and studies that come again under another identity."""

import hmac
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pydicom import dcmread
from typer.testing import CliRunner

from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.ledger.ledger_file import open_transaction
from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.pacs.answers.link import PacsLink
from p2pftl.hospital.pacs.answers.outbox import Outbox
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.hospital.privacy.patients import assign_patient_numbers
from p2pftl.hospital.received import list_received_studies, use_received_studies
from p2pftl.hospital.site_plan import load_site_scenario
from tests.support.cases import keep_fast, slow
from tests.support.cli.app import app
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    KEY,
    PATIENT,
    TWIN,
    Bench,
    list_files,
    make_mask,
    make_rejection_note,
    make_series,
    open_bench,
)
from tests.support.hospital.received_results import answer
from tests.support.hospital.withdrawal import withdraw

SITE = {"name": "a", "via": ["b"], "pacs": {"callers": ["PACS"]}}
SITE |= {"twins": {TWIN: {"scanner": {"station": "SYNTH"}}}}  # type: ignore[dict-item]
CORRECTIONS = [
    {"PatientID": "RIGHT"},
    {"IssuerOfPatientID": "NORTH"},
    {"PatientName": "Right^Name"},
    {"AccessionNumber": "RIGHT"},
]


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with open_bench(tmp_path, answers=ANSWERS, labels=tmp_path / "labels.csv") as opened:
        yield opened


def receive_namesakes(bench: Bench, *issuers: str) -> None:
    for study, issuer in enumerate(issuers):
        bench.receive(make_series(study=study, IssuerOfPatientID=issuer)[:1])
    bench.work()


def list_patients(bench: Bench) -> list[str]:
    return [row[0] for row in bench.store.query("SELECT patient FROM series ORDER BY rowid")]


def test_withdrawal_of_ambiguous_patient_id_requires_issuer(tmp_path: Path) -> None:
    site = create_site(tmp_path, SITE)
    command = ["site", "withdraw", PATIENT, "--site", str(tmp_path)]
    with open_bench(tmp_path, key=site.keys.exchange) as bench:
        receive_namesakes(bench, "NORTH", "EAST", "north.", "")
        east = list_patients(bench)[1]
        asked = CliRunner().invoke(app, command)
        assert (asked.exit_code, len(list_patients(bench))) == (2, 4)
        assert "--issuer" in f"{asked.output} {asked.exception}"
        assert CliRunner().invoke(app, [*command, "--issuer", "North"]).exit_code == 0
        for study, issuer in enumerate(("NORTH", "", "EAST"), 4):
            bench.receive(make_series(study=study, IssuerOfPatientID=issuer)[:1])
        bench.work()
        assert (list_patients(bench), bench.outcomes) == ([east] * 2, {"withdrawn": 2})


def test_patient_withdrawal_without_id_issuer_applies_to_all_issuers(bench: Bench) -> None:
    key = hmac.digest(KEY, b"pseudonyms", "sha256")
    earlier = hmac.digest(key, f"patient {PATIENT}".encode(), "sha256")[:12].hex()
    bench.store.query("INSERT INTO withdrawn VALUES (?)", earlier)  # from before issuers were read
    receive_namesakes(bench, "NORTH", "")
    assert list_patients(bench) == []


@pytest.mark.slow
def test_withdrawal_keeps_masks_of_other_patient_with_same_id(tmp_path: Path) -> None:
    east = make_series(study=1, IssuerOfPatientID="EAST")
    masks = [make_mask("rtstruct", east, ["liver"], tmp_path / "in") for _ in range(2)]
    for mask in masks:
        mask.PatientID = PATIENT
    with open_bench(tmp_path / "site", Volumes("", structures={"liver": "liver"})) as bench:
        bench.receive([*make_series(IssuerOfPatientID="NORTH"), *east, masks[0]])
        bench.work()
        assert withdraw(bench.store, issuer="NORTH").series == 1
        bench.receive(masks[1:])
        assert (len(bench.work()), len(list_files(bench.store.masks))) == (1, 2)


@pytest.mark.parametrize(
    ("issuers", "lines", "labels"),
    [
        (["NORTH", ""], [",healthy"], ["healthy", "healthy"]),
        slow([""], ["NORTH,healthy"], ["healthy"]),
        (["EAST"], ["NORTH,healthy"], [None]),
        slow(["NORTH", "EAST", ""], [",healthy"], [None] * 3),
        slow(["N", "E", ""], ["n,healthy", "E,Lung nodule"], ["healthy", "Lung nodule", None]),
    ],
)
def test_label_for_ambiguous_patient_id_requires_issuer(
    bench: Bench, tmp_path: Path, issuers: list[str], lines: list[str], labels: list[str | None]
) -> None:
    receive_namesakes(bench, *issuers)
    table = "PatientID,IssuerOfPatientID,label\n" + "".join(f"{PATIENT},{x}\n" for x in lines)
    write_table(bench, tmp_path / "labels.csv", table)
    found = select_series(bench.store, TWIN, by_mask=False)
    by_patient = {one.patient: json.loads(one.label)["label"] for one in found}
    assert [*map(by_patient.get, list_patients(bench))] == labels


@pytest.mark.parametrize("right", keep_fast(CORRECTIONS, {"PatientID": "RIGHT"}))
@pytest.mark.parametrize("state", ["not filed", slow("not made"), slow("queued"), slow("sent")])
def test_prediction_uses_corrected_patient_identity_after_study_is_resent(
    bench: Bench, right: dict[str, Any], state: str
) -> None:
    store = bench.store
    bench.receive(make_series())
    if state != "not filed":
        bench.work()
    if state in ("queued", "sent"):
        answer(bench)
        store.query("UPDATE answers SET state = ?", state)
    for file in list_files(store.outgoing) if state == "sent" else ():
        file.unlink()
    bench.receive(corrected := make_series(**right))
    assert bench.work() == [("complete", 6)]
    (made,) = answer(bench)
    assert {key: made.get(key) for key in right} == right
    assert len(store.query("SELECT DISTINCT uid FROM answers")) == 1 + (state in ("queued", "sent"))
    patient = store.pseudonymize_patient(corrected[0].PatientID, right.get("IssuerOfPatientID", ""))
    assert list_patients(bench) == [patient]
    assert {dcmread(file).PatientID for file in list_files(store.studies)} == {patient}


@pytest.mark.slow
@pytest.mark.parametrize("right", keep_fast(CORRECTIONS, {"PatientID": "RIGHT"}))
@pytest.mark.parametrize("is_filed", [True, slow(False)])
def test_predictions_are_withheld_while_patient_identity_correction_is_partial(
    bench: Bench, right: dict[str, Any], is_filed: bool
) -> None:
    bench.receive([*make_series(), *make_series(series=1)])
    if is_filed:
        bench.work()
        assert len(answer(bench)) == 2
    bench.receive(make_series(**right)[:2])
    assert (bench.work(), answer(bench)) == ([("complete", 6)] * 2, [])
    assert len(set(list_patients(bench))) == 1
    bench.receive([*make_series(**right), *make_series(series=1, **right)])
    bench.work()
    assert [{key: one.get(key) for key in right} for one in answer(bench)] == [right] * 2


@pytest.mark.slow
def test_patient_id_correction_during_inference_discards_prediction(bench: Bench) -> None:
    bench.receive(make_series())
    bench.work()
    assert not answer(bench, lambda: (bench.receive(make_series(PatientID="B")), bench.work()))


def test_pending_patient_id_correction_blocks_sending_of_prediction(bench: Bench) -> None:
    bench.receive(make_series())
    bench.work()
    answer(bench)
    bench.receive(make_series(PatientID="RIGHT")[:1])
    link = PacsLink.for_result_destination(PacsSettings(("PACS",), answers=ANSWERS))
    link.open_association = lambda: pytest.fail("it sends")  # type: ignore[method-assign]
    Outbox(bench.store, link, 100, lambda *_: None, threading.Event()).process_pending(1)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "later",
    [
        [{"PatientID": "RIGHT"}, {}],  # a late repeat of the wrong one
        [{"PatientID": "RIGHT", "StudyInstanceUID": "1.2.3"}],
    ],
)
def test_study_with_conflicting_patient_ids_is_withdrawable_and_not_predicted(
    bench: Bench, later: list[dict[str, Any]]
) -> None:
    bench.receive(make_series())
    bench.work()
    answer(bench)
    for elements in later:
        bench.receive(make_series(**elements))
    bench.work()
    assert answer(bench) == []
    assert withdraw(bench.store, "RIGHT").images == 6


@pytest.mark.slow
def test_differing_patient_names_across_series_are_not_treated_as_correction(bench: Bench) -> None:
    for _ in range(2):
        bench.receive([*make_series(), *make_series(series=1, AccessionNumber="", PatientName="X")])
        bench.work()
    assert (len(answer(bench)), bench.outcomes) == (2, {"repeated": 12})


@pytest.mark.parametrize("more", [{}, slow({"StudyInstanceUID": "1.2.3"})])
@pytest.mark.parametrize("is_withdrawn_first", [True, slow(False)])
def test_study_reassigned_to_withdrawn_patient_is_deleted(
    bench: Bench, is_withdrawn_first: bool, more: dict[str, Any]
) -> None:
    bench.receive([*make_series(PatientID="WRONG"), *make_series(series=1, PatientID="WRONG")])
    bench.work()
    answer(bench)
    if is_withdrawn_first:
        withdraw(bench.store)
    bench.receive(make_series(**more)[:1])
    if not is_withdrawn_first:
        withdraw(bench.store)
    assert bench.work() == []
    assert list_files(bench.store.studies) == list_files(bench.store.identified) == []


@pytest.mark.slow
def test_reassigned_study_survives_withdrawal_of_former_patient(bench: Bench) -> None:
    for patient in ("A", "B", "C"):
        bench.receive(make_series(PatientID=patient))
    bench.work()
    assert [withdraw(bench.store, patient).images for patient in "ABC"] == [0, 0, 6]


@pytest.mark.slow
def test_data_split_and_privacy_ledger_follow_patient_id_corrections(tmp_path: Path) -> None:
    site = create_site(tmp_path, SITE)
    data = {"use": "dicom", "path": None, "size": 16, "classes": ["a", "b"], "test": 0.4}
    values = {"name": "x", "rounds": 2, "topology": {"use": "complete", "twins": 2}, "data": data}
    scenario = use_received_studies(load_site_scenario(values, tmp_path / "x.yaml"), site, TWIN)

    def receive(study: int, **elements: Any) -> dict[int, tuple[bool, int]]:
        """Return for each study whether it is a test study, and its patient in the ledger."""
        with open_bench(tmp_path, key=site.keys.exchange) as bench:
            for k in range(8) if not studies else [study]:
                bench.receive(slices := make_series(f"P{k}", study=k, **elements))
                studies[key := bench.store.pseudonymize_uid(slices[0].SeriesInstanceUID)] = k
                bench.store.query(
                    "REPLACE INTO labels VALUES (?, ?, this_experiment())", key, '{"label": "a"}'
                )
            bench.work()
        found = list_received_studies(scenario, site, TWIN)
        samples = found.catalogue.samples
        with open_transaction(site) as ledger:
            patients = [sample.patient for sample in samples]
            numbers = assign_patient_numbers(ledger, b"k", patients, found.catalogue.identities)
            ledger.commit()
        return {
            studies[Path(sample.file).parent.name]: (sample in found.shard.test, number)
            for sample, number in zip(samples, numbers, strict=True)
        }

    studies: dict[str, int] = {}
    before = receive(0)
    tested, trained = (min(k for k in before if before[k][0] == test) for test in (True, False))
    assert receive(8, PatientID=f"P{tested}", IssuerOfPatientID="NORTH")[8] == before[tested]
    after = receive(trained, PatientID=f"P{tested}")
    assert after[trained] == after[tested] == (False, min(before[tested][1], before[trained][1]))


@pytest.mark.parametrize("state", ["queued", "sent"])
def test_rejection_note_deletes_images_and_unsent_predictions(bench: Bench, state: str) -> None:
    wrong = make_series("WRONG")[:2]
    bench.receive(wrong)
    bench.work()
    assert len(answer(bench)) == 1
    bench.store.query("UPDATE answers SET state = ?", state)
    bench.receive([make_rejection_note(wrong), *make_series("RIGHT")[:2]])
    assert bench.work() == [("complete", 2)]
    assert [result.PatientID for result in answer(bench)] == ["RIGHT"]
    assert len(list_files(bench.store.studies)) == 2
    assert not any(b"WRONG" in file.read_bytes() for file in list_files(bench.store.folder))
    assert bench.outcomes.get("rejected_answer", 0) == (state == "sent")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_note_first", [True, False])
@pytest.mark.parametrize(("title", "left"), [("113001", 2), ("113000", 3)])  # 113000: Of Interest
def test_only_rejected_images_are_dropped_in_any_order_of_arrival(
    bench: Bench, is_note_first: bool, title: str, left: int
) -> None:
    images = make_series()[:3]
    note = make_rejection_note(images[2:], title)
    bench.receive([note, *images] if is_note_first else [*images, note])
    assert bench.work() == [("complete", left)]
    assert len(list_files(bench.store.studies)) == len(list_files(bench.store.originals)) == left


def test_rejected_mask_is_no_longer_a_label(tmp_path: Path) -> None:
    images = make_series()
    mask = make_mask("rtstruct", images, ["liver", "lesion"], tmp_path / "mask")
    with open_bench(tmp_path, Volumes("", structures={"liver": "liver"})) as bench:
        for objects, count in (([*images, mask], 1), ([make_rejection_note([mask])], 0)):
            bench.receive(objects)
            bench.work()
            assert len(select_series(bench.store, TWIN, by_mask=True)) == count
            assert len(list_files(bench.store.masks)) == count
