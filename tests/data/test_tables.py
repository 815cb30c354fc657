"""Tables are read as meant, whether a spreadsheet, R or pandas wrote them."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue, number_patients
from p2pftl.data.manifest import read_manifest
from p2pftl.data.patients import make_sample_identity
from p2pftl.data.sources.images import Images
from p2pftl.data.tables import read_table
from p2pftl.importing.options import ImportOptions
from tests.support.data.image_folders import catch_image_error, table
from tests.support.data.imports import import_source


def list_images(root: Path, columns: str, lines: Sequence[str], **keys: Any) -> Catalogue:
    text = f"file,{columns}\n"
    for k, line in enumerate(lines):
        pixels = np.random.default_rng(k).integers(0, 256, (16, 16), np.uint8)
        Image.fromarray(pixels).save(root / f"{k}.png")
        text += f"{k}.png,{line}\n"
    return Images(manifest=table(root, text), **keys).list_samples({}, 0)


@pytest.mark.parametrize(
    "text",
    [
        ",file,label,patient,site,mm\n0,a.png,0.0,p,1.0,1.5\n1,b.png,1.0,q,1,NaN",
        '"file" "label" "Patient" "site" "mm"\n"1" a.png 0 p 1 1.5\n"2" b.png 1 q 1 NA',
        "Image;Label;Patient;Site;mm;;\r\na.png;0,0;p;1;1,5;;\r\nb.png;1;q;1;#N/A;;\r\n",
        "id|file|image|label|class|patient|site|mm\n1|a.png|a|0|x|p|1|1.5\n2|b.png|b|1|x|q|1|NULL",
    ],
)
def test_label_tables_in_different_csv_dialects_give_the_same_rows(
    tmp_path: Path, text: str
) -> None:
    name = table(tmp_path, text)
    rows = [(r.file.name, r.label, r.patient, r.site) for r in read_manifest(name, None).rows]
    assert rows == [("a.png", "0", "p", "1"), ("b.png", "1", "q", "1")]
    assert [row.targets for row in read_manifest(name, None, ["mm"]).rows] == [(1.5,), (None,)]


def test_true_and_false_in_label_table_are_read_as_one_and_zero(tmp_path: Path) -> None:
    lines = ["1", "1.0", "TRUE", "0", "False"]
    assert [s.label for s in list_images(tmp_path, "label", lines).samples] == [1, 1, 1, 0, 0]
    samples = list_images(tmp_path, "ill", lines, targets=("ill",)).samples
    assert [s.targets[0] for s in samples] == [1, 1, 1, 0, 0]


def test_label_table_rows_with_na_as_class_or_patient_are_skipped(tmp_path: Path) -> None:
    lines = ["None,1", "mild,2", "NA,3", "mild,NA"]
    catalogue = list_images(tmp_path, "label,patient", lines, broken="skip")
    assert [catalogue.classes[s.label] for s in catalogue.samples] == ["None", "mild"]


@pytest.mark.parametrize(
    ("header", "standard"),
    [
        ("filename,label,note", "file"),
        ("file,diagnosis,note", "label"),
        ("file,label,subject", "patient"),
        ("file,label,Patient ID", "patient"),
        ("file,label,hospital", "site"),
        ("file,label,scanner_id", "scanner"),
        ("file,label,subset", "split"),
    ],
)
def test_standard_column_under_another_name_is_refused(
    tmp_path: Path, header: str, standard: str
) -> None:
    name = table(tmp_path, f"{header}\na.png,a,test\nb.png,b,lung")
    error = catch_image_error(lambda: read_manifest(name, None), "E335")
    assert "p2pftl import" in error.fix
    assert f"rename the column to {standard}" in error.fix


def test_empty_standard_columns_mean_no_columns_and_allow_synonyms(tmp_path: Path) -> None:
    plain = list_images(tmp_path, "label,part", ["a,lung", "b,liver"])
    empty = list_images(tmp_path, "label,patient,site,split,subject", ["a,,,,1", "b,,,,1"])
    assert (empty.samples, empty.group) == (plain.samples, "image")


def test_cell_is_read_alike_whatever_the_other_lines_hold(tmp_path: Path) -> None:
    text = "PatientID,label,site\n7.0,1.0,north\n"
    alone = read_table(table(tmp_path, text)).lines[-1][1]
    among = read_table(table(tmp_path, text.replace("\n", "\nx,1.5,NORTH\n", 1))).lines[-1][1]
    assert alone == among == {"patientid": "7", "label": "1", "site": "north"}


def test_spellings_of_a_site_count_as_one_site(tmp_path: Path) -> None:
    catalogue = list_images(tmp_path, "label,site", ["a,North", "b,north", "a,1", "b,01"])
    assert [sample.site for sample in catalogue.samples] == ["North", "North", "1", "1"]


@pytest.mark.parametrize(
    ("cells", "patients"),
    [
        ("7,x 7.0,x 007,x 70,x", [0, 0, 0, 1]),
        ("1.1,x 1.10,x 12345678901234567890,x 12345678901234567891,x", [0, 1, 2, 3]),
        ("1,x 2,x 3,x 4,x 3,y 4,y", [0, 1, 2, 3, 2, 3]),
    ],
)
def test_differently_formatted_patient_ids_are_grouped_into_the_right_patients(
    tmp_path: Path, cells: str, patients: list[int]
) -> None:
    lines = [f"{k % 2},{cell}" for k, cell in enumerate(cells.split())]
    catalogue = list_images(tmp_path, "label,patient,site", lines)
    assert number_patients(catalogue.samples).tolist() == patients


def test_patient_ids_in_another_letter_case_are_other_patients_with_a_warning(
    tmp_path: Path,
) -> None:
    catalogue = list_images(tmp_path, "label,patient", ["0,aB", "1,Ab", "0,aB", "1,cd"])
    assert len({sample.patient for sample in catalogue.samples}) == 3
    (note,) = catalogue.notes
    assert "E306" in note
    assert "1 of 3" in note


def test_patient_ids_that_start_anew_at_each_site_are_divided_only_on_request(
    tmp_path: Path,
) -> None:
    lines = ["0,1,x", "1,2,x", "0,3,x", "1,1,y", "0,2,y", "1,2.0,y"]
    catalogue = list_images(tmp_path, "label,patient,site", lines)
    assert number_patients(catalogue.samples).tolist() == [0, 1, 2, 0, 1, 1]
    assert any(note.startswith("E306") for note in catalogue.notes)
    samples = (
        import_source(tmp_path, ImportOptions(patient_column="site,patient"))
        .list_samples({}, 0)
        .samples
    )
    assert number_patients(samples).tolist() == [0, 1, 2, 3, 4, 4]


def test_patient_ids_are_not_normalised_under_differential_privacy(tmp_path: Path) -> None:
    lines = ["a,007,x", "b,8,x", "a,7.0,y", "b,8,y"]
    catalogue = list_images(tmp_path, "label,patient,site", lines, independent_patients=True)
    assert number_patients(catalogue.samples).tolist() == [0, 1, 2, 1]
    names = tuple(identity.patient[0] for identity in catalogue.identities)
    assert names == make_sample_identity(["007", "8", "7.0", "8"], ()).patient


def test_private_table_accepts_line_breaks_that_cannot_hide_a_row(tmp_path: Path) -> None:
    file = tmp_path / "table.csv"
    file.write_text('file,note,patient\na,"one\ntwo, and\nthree",P1\nb,,P2\n')
    table = read_table(str(file))
    assert table.line_break is None
    assert [cells["patient"] for _, cells in table.lines] == ["P1", "P2"]


@pytest.mark.parametrize(
    "text",
    [
        'file,note,patient\na,"x,P1\nb,y",P2\n',
        'file,note,patient\na,x,"P1\nb",y,P2\n',
        'file,note,patient\n"a\nb",y,P2\n',
        'file,note,patient\na,"x\nb,y,P2\nz",P1\n',
        'patient\n"P1\nP2"\n',
    ],
)
def test_private_table_refuses_line_breaks_that_can_hide_a_row(tmp_path: Path, text: str) -> None:
    file = tmp_path / "table.csv"
    file.write_text(text)
    try:
        error = read_table(str(file), allow_ragged=True).line_break
    except DataError as ragged:
        error = ragged
    assert str(error).startswith("E334")
