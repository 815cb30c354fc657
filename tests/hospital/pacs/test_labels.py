"""The hospital's table of labels, as it changes."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.data.sources.dicom import Dicom
from p2pftl.hospital.pacs.overview import read_overview
from p2pftl.hospital.pacs.training_data import (
    list_series,
    make_source_for_stored_studies,
    select_series,
)
from tests.support.cases import slow
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.pacs_studies import (
    PATIENT,
    SOURCE,
    TWIN,
    list_files,
    make_series,
    open_bench,
)

TABLE = f"PatientID,label\n{PATIENT},lung-Nodule\nB,healthy\n"


def test_stored_labels_follow_changes_to_label_csv(tmp_path: Path) -> None:
    path = tmp_path / "labels.csv"
    with open_bench(tmp_path, labels=path) as bench:
        bench.work()
        bench.work()
        assert bench.lines.pop().startswith(str(path))  # it is missing
        first, second = map(bench.store.pseudonymize_patient, (PATIENT, "B"))
        labels = {first: {"label": "Lung nodule"}, second: {"label": "healthy"}}
        assert write_table(bench, path, TABLE) == labels
        path.write_text("PatientID,label\n")  # half written, and not yet settled
        bench.work(later=0)
        assert len(bench.store.query("SELECT * FROM labels")) == 2
        assert [*write_table(bench, path, "PatientID,label\nB,healthy\n")] == [second]
        assert write_table(bench, path, "PatientID,label\n") == {}
        assert bench.lines == []


@pytest.mark.parametrize(
    ("text", "line", "left"),
    [
        (f"PatientID,label\nB,healthy\nC,{PATIENT}\nD,x\n", 3, 1),
        (f"PatientID,label\nB,healthy\n{PATIENT}", 3, 2),
        (f"PatientID,label\n{PATIENT},healthy\n{PATIENT},healthy\n", 3, 2),
        ("PatientID,label,split\nB,healthy,test\n", 1, 2),
        ("SOPInstanceUID,label\n1.2,healthy\n", 1, 2),
        (f"{PATIENT},healthy\n", 1, 2),
        ("", 1, 2),
    ],
)
def test_label_csv_error_is_logged_once_without_cell_contents(
    tmp_path: Path, text: str, line: int, left: int
) -> None:
    path = tmp_path / "labels.csv"
    with open_bench(tmp_path, labels=path) as bench:
        write_table(bench, path, TABLE)
        assert len(write_table(bench, path, text)) == left
        bench.work(later=20)
        (said,) = bench.lines
        assert said.startswith(f"{path}:{line}: ")
        assert PATIENT.lower() not in said.removeprefix(str(path)).lower()


def test_label_is_ignored_when_accession_number_matches_multiple_patients(tmp_path: Path) -> None:
    path, site = tmp_path / "labels.csv", tmp_path / "site"
    numbers = [("A", "0047110815"), ("A", "0047110815"), ("B", "47110815"), ("C", "X"), ("D", "X")]
    with open_bench(site, labels=path) as bench:
        for study, (patient, number) in enumerate(numbers):
            bench.receive(make_series(patient, study, AccessionNumber=number)[:1])
        bench.work()
        write_table(bench, path, "AccessionNumber,label\n0047110815,healthy\nX,healthy\n")
        labelled = select_series(bench.store, TWIN, by_mask=False)
        assert [one.patient for one in labelled] == [bench.store.pseudonymize_patient("A")] * 2
        studies = read_overview(bench.store, [TWIN], 0.0).studies
        assert (studies.unused, studies.waiting) == (2, 3)
    assert not any(b"47110815" in file.read_bytes() for file in list_files(site))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("column", "unit", "bags"),
    [("SeriesInstanceUID", "series", 3), slow("StudyInstanceUID", "study", 2),
     slow("AccessionNumber", "patient", 1), slow("PatientID", "patient", 1)],
)  # fmt: skip
def test_series_sharing_label_row_form_one_multiple_instance_bag(
    tmp_path: Path, column: str, unit: str, bags: int
) -> None:
    path, ids = tmp_path / "labels.csv", {}
    with open_bench(tmp_path / "site", labels=path) as bench:
        for number, study in enumerate((0, 0, 1)):
            images = make_series(
                "A", study, number, AccessionNumber="7", RescaleIntercept=-1024 + number
            )
            ids[images[0][column].value] = None
            bench.receive(images)
        bench.work()
        write_table(bench, path, f"{column},label\n" + "".join(f"{one},healthy\n" for one in ids))
        series = select_series(bench.store, TWIN, by_mask=False)
        catalogue = list_series(
            make_source_for_stored_studies(SOURCE, bench.store, TWIN), TWIN, series, 0
        )
    assert catalogue.label_unit == unit
    assert len({sample.place and sample.place.bag for sample in catalogue.samples}) == bags


def test_label_csv_numeric_targets_are_stored_under_configured_names(tmp_path: Path) -> None:
    path = tmp_path / "labels.csv"
    with open_bench(tmp_path, Dicom("", targets=("Age", "LVEF")), labels=path) as bench:
        labels = write_table(bench, path, "StudyInstanceUID;age;lvef\n1.2;61,5;\n1.3;;\n1.4;0;\n")
        assert labels == {
            bench.store.pseudonymize_uid("1.2"): {"Age": "61.5", "LVEF": ""},
            bench.store.pseudonymize_uid("1.4"): {"Age": "0.0", "LVEF": ""},
        }


@pytest.mark.parametrize(
    ("key", "column", "right", "wrong"),
    [
        ("AccessionNumber", "PatientID", "A", "B"),
        ("StudyInstanceUID", "AccessionNumber", "7", "8"),
        ("SeriesInstanceUID", "PatientName", "jane doe", "john doe"),
        ("PatientID", "PatientBirthDate", "1960-01-02", "1960-02-01"),
    ],
)
def test_label_is_unused_while_its_line_names_another_patient(
    tmp_path: Path, key: str, column: str, right: str, wrong: str
) -> None:
    path = tmp_path / "labels.csv"
    details = {"AccessionNumber": "7", "PatientName": "DOE^JANE", "PatientBirthDate": "19600102"}
    images = make_series("A", 0, 0, **details)
    with open_bench(tmp_path / "site", labels=path) as bench:
        bench.receive(images)
        bench.work()
        for value, usable in ((wrong, 0), (right, 1), (wrong, 0), ("", 1)):
            line = f"{images[0][key].value},{value},healthy"
            write_table(bench, path, f"{key},{column},label\n{line}\n")
            assert len(select_series(bench.store, TWIN, by_mask=False)) == usable
            assert read_overview(bench.store, [TWIN], 0).contradicted == 1 - usable


@pytest.mark.parametrize(
    ("text", "added"),
    [
        ("PatientID,label\n123.0,1\n124.0,1\n", "X9,1"),
        ("AccessionNumber,label\n123.0,1\n1e+05,2.0\n", "X9,1"),
        ("AccessionNumber,PatientID,label\nA,123.0,1\nB,124.0,1\n", "C,X9,1"),
        ("PatientID,label\nA,1.0\nB,2.0\n", "C,unsure"),
        ("PatientID,class_id,class_name\nA,7,other\nB,7,other\n", f"C,{'9' * 50},1"),
    ],
)
def test_added_line_changes_no_other_label(tmp_path: Path, text: str, added: str) -> None:
    path = tmp_path / "labels.csv"
    source = replace(SOURCE, classes=("1", "2.0", "other"))
    with open_bench(tmp_path, source, labels=path) as bench:
        labels = write_table(bench, path, text)
        details = {*map(tuple, bench.store.query("SELECT * FROM label_details"))}
        assert len(labels) == 2
        assert labels.items() <= write_table(bench, path, text + added).items()
        assert details <= {*map(tuple, bench.store.query("SELECT * FROM label_details"))}


def test_paired_stray_quotes_remove_no_label(tmp_path: Path) -> None:
    path = tmp_path / "labels.csv"
    text = "PatientID,label,note\nA,healthy,{0}\nB,healthy,\nC,healthy,{0}\n"
    with open_bench(tmp_path, labels=path) as bench:
        labels = write_table(bench, path, text.format(""))
        assert len(labels) == 3
        assert write_table(bench, path, text.format('"')) == labels
