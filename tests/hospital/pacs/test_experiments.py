"""Labels, selected series, masks and models belong to one experiment."""

import json
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.pacs.answers.answerer import PacsResultProducer
from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
from p2pftl.hospital.pacs.models import get_serving_model
from p2pftl.hospital.pacs.overview import read_overview
from p2pftl.hospital.pacs.reuse import reuse_received_studies
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import select_series
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    KEY,
    SOURCE,
    TWIN,
    make_mask,
    make_series,
    open_bench,
)
from tests.support.hospital.received_results import answer

CHEST = replace(SOURCE, series=SeriesChoice(body_part="CHEST"))
HEAD = replace(SOURCE, series=SeriesChoice(body_part="HEAD"))
TABLE = "PatientID,label\nA,healthy\nB,Lung nodule\n"


def list_labels(store: StudyStore) -> list[str]:
    series = select_series(store, TWIN, by_mask=False)
    return sorted(json.loads(one.label)["label"] for one in series)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A site whose experiment `chest` has a model, the chest of patient A and the head of B."""
    table = tmp_path / "labels.csv"
    with open_bench(tmp_path, CHEST, experiment="chest", labels=table, answers=ANSWERS) as bench:
        bench.receive(make_series("A", 0, BodyPartExamined="CHEST")[:2])
        bench.receive(make_series("B", 1, BodyPartExamined="HEAD")[:2])
        bench.work()
        write_table(bench, table, TABLE)
        bench.store.query("INSERT INTO serving VALUES (?, 'model', 1, this_experiment())", TWIN)
        assert list_labels(bench.store) == ["healthy"]
    return tmp_path


def test_new_experiment_starts_without_series_labels_or_model(site: Path) -> None:
    with open_bench(site, CHEST, experiment="next") as bench:
        overview = read_overview(bench.store, [TWIN], 0.0)
        assert (overview.studies.received, overview.other_studies) == (0, 2)
        assert get_serving_model(bench.store, TWIN) == ("", False)
        bench.receive(make_series("A", 0, BodyPartExamined="CHEST")[:2])
        assert bench.work() == [("complete", 2)]
        assert list_labels(bench.store) == []


def test_model_predicts_only_on_scans_selected_by_its_own_experiment(site: Path) -> None:
    with open_bench(site, HEAD, experiment="head", answers=ANSWERS) as bench:
        bench.receive(make_series("C", 2, BodyPartExamined="HEAD")[:2])
        bench.work()
        jobs: list[object] = []
        PacsResultProducer(bench.store, jobs.append, print, threading.Event()).process_pending(0)
        assert jobs == []
        # The chest of A still waits for an answer, but not for that of the head model.
        assert [result.PatientID for result in answer(bench)] == ["C"]


@pytest.mark.parametrize(
    ("file", "labels"), [("labels.csv", ["Lung nodule"]), ("heads.csv", ["Lung nodule", "healthy"])]
)
def test_old_rows_in_label_table_do_not_label_scans_of_next_experiment(
    site: Path, file: str, labels: list[str]
) -> None:
    with open_bench(site, HEAD, experiment="head", labels=site / file) as bench:
        for study, patient in enumerate("AC", 2):
            bench.receive(make_series(patient, study, BodyPartExamined="HEAD")[:2])
        bench.work()
        write_table(bench, site / file, f"{TABLE}C,Lung nodule\n")
        assert list_labels(bench.store) == labels
        assert any("site reuse" in line for line in bench.lines) == (file == "labels.csv")


def test_scans_reused_in_new_experiment_are_refiltered_and_get_no_predictions(site: Path) -> None:
    table = site / "labels.csv"
    with open_bench(site, HEAD, experiment="head", labels=table, answers=ANSWERS) as bench:
        assert reuse_received_studies(bench.store, "chest", HEAD) == []
        write_table(bench, table, TABLE)
        assert list_labels(bench.store) == ["Lung nodule"]
        assert answer(bench) == []
    with closing(StudyStore(site, KEY, "chest")) as store:
        assert list_labels(store) == ["healthy"]


def test_reusing_scans_drops_labels_of_unknown_classes_and_refuses_new_text_filters(
    site: Path,
) -> None:
    with closing(StudyStore(site, KEY, "next")) as store:
        venous = replace(SOURCE, series=SeriesChoice(phase="venous"))
        with pytest.raises(P2pftlError, match=codes.INVALID_OPTIONS):
            reuse_received_studies(store, "chest", venous)
        notes = reuse_received_studies(store, "chest", replace(SOURCE, classes=("healthy", "x")))
        assert (list_labels(store), len(notes)) == (["healthy"], 1)


@pytest.mark.parametrize(("pattern", "reused"), [("liver", 1), ("liver|lesion", 0)])
@pytest.mark.slow
def test_segmentation_masks_carry_to_new_experiment_only_on_request_for_same_organs(
    tmp_path: Path, pattern: str, reused: int
) -> None:
    images = make_series()
    mask = make_mask("rtstruct", images, ["liver", "lesion"], tmp_path / "mask")
    with open_bench(tmp_path, Volumes("", structures={"x": "liver"}), experiment="one") as bench:
        bench.receive([*images, mask])
        bench.work()
    source = Volumes("", structures={"x": pattern})
    with open_bench(tmp_path, source, experiment="two") as bench:
        bench.receive(images)
        bench.work()
        assert select_series(bench.store, TWIN, by_mask=True) == []
        reuse_received_studies(bench.store, "one", source)
        assert len(select_series(bench.store, TWIN, by_mask=True)) == reused


def test_patient_withdrawal_deletes_their_labels_from_all_experiments(site: Path) -> None:
    with closing(StudyStore(site, KEY, "next")) as store:
        reuse_received_studies(store, "chest", CHEST)
        for patient in "AB":
            withdraw_patient(store, store.pseudonymize_patient(patient))
        for table in ("labels", "matches", "selections"):
            assert store.query(f"SELECT * FROM {table}") == []
