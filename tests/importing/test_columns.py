"""The importer finds the meaning of a table's columns, or asks, or is told."""

import re
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from p2pftl.scenario.load import load_scenario
from tests.support.cli.app import app
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.imports import read_rows
from tests.support.data.layouts import MASK, encode_png, make_noise, write_file

COUNT = 24


@pytest.fixture(autouse=True)
def pictures(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(COUNT):
        write_file(Path(f"data/scans/{number:03}.png"), make_noise(number))


def write_table(header, line, name="labels.csv"):
    """Write a line for each picture, in reverse order so that no row number fits by chance."""
    lines = [
        line.format(
            n=n, row=COUNT - 1 - n, ill=n % 2, old=n % 3 // 2, pair=n // 2, site="ab"[n // 12]
        )
        for n in reversed(range(COUNT))
    ]
    write_file(Path("data", name), "\n".join([header, *lines]))


def new(*options, code=0):
    result = CliRunner().invoke(app, ["new", "s", "--data", "data", *options])
    assert result.exit_code == code, result.output
    assert Path("s.yaml").exists() == (code == 0)
    return result.output


def read_column(name):
    """Return the cells of a column of the imported table, in the order of the pictures."""
    rows = sorted(read_rows("s.csv"), key=lambda row: row["file"])
    assert [row["file"] for row in rows] == [f"scans/{n:03}.png" for n in range(COUNT)]
    return [row[name] for row in rows]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("header", "line"),
    [
        ("id, hemorrhage", "{n},{ill}"),
        ("Befund;Aufnahme", "{ill};{n:03}.png"),
        (",scan,bleeding", "{row},{n},{ill}"),
        ("id,scan,diagnosis", "{row},{n:03}.png,{ill}"),
        ("where,class", "/home/author/scans/{n:03}.png,{ill}"),
        (",diagnosis", "{n:03}.png,{ill}"),
        ("id|path|image|class", "{row}|scans/{n:03}.png|{n:03}.png|{ill}"),
        ("where,class", "scans\\{n:03}.png,{ill}"),
    ],
)
def test_file_column_is_found_by_its_values_and_the_label_by_exclusion(header, line):
    write_table(header, line)
    assert "found 24 images of 2 classes" in new()
    assert read_column("label") == ["0", "1"] * 12


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("header", "line", "option"),
    [
        ("scan,bleeding,old", "{n:03}.png,{ill},{old}", "--label-column=Bleeding"),
        ("first,second,label", "{n},{row},{ill}", "--file-column=first"),
        ("scan,dx,diagnosis", "{n},{ill},{old}", "--label-column=dx"),
    ],
)
def test_several_possible_columns_stop_with_the_option_that_answers(header, line, option):
    write_table(header, line)
    assert re.search(f"(?s)E335.*{option.partition('=')[0]}", new(code=2))
    new(option)
    assert read_column("label") == ["0", "1"] * 12


def test_column_options_win_over_columns_with_the_standard_names():
    write_table("file,label,patient,site,ill,who,ward", "{n},{old},{n},x,{ill},p{pair},{site}")
    output = new("--label-column=ill", "--patient-column=who", "--site-column=ward")
    assert "of 12 patients" in output
    assert read_column("label") == ["0", "1"] * 12
    assert read_column("site") == ["a"] * 12 + ["b"] * 12


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("names", ["patient_id,hospital", "Patient.ID,centre", "mrn,institution"])
def test_synonyms_of_patient_and_site_are_recognised(names):
    write_table(f",filename,class,{names}", "{row},{n:03}.png,{ill},{pair}.0,{site}")
    assert "of 12 patients" in new()
    assert read_column("site") == ["a"] * 12 + ["b"] * 12


def test_second_table_gives_the_patients_and_sites_that_the_labels_lack():
    write_table("file,label", "{n},{ill}")
    write_table("picture,subject,hospital", "{n},p{pair},{site}", "meta.csv")
    output = new()
    assert "of 12 patients" in output
    assert "a (12), b (12)" in output


@pytest.mark.parametrize("option", ["--patient-column", "--site-column", "--file-column"])
def test_option_that_names_no_column_is_refused(option):
    write_table("file,label", "{n},{ill}")
    assert "E334" in new(f"{option}=missing", code=2)


def test_column_of_names_is_not_printed_as_classes():
    write_table("file,name", "{n},Meier{n}")
    output = new(code=2)
    assert "E335" in output
    assert "Meier" not in output


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("header", "line", "options", "targets"),
    [
        ("scan,age", "{n},{n}.5", ["--task=regression"], ("age",)),
        ("scan,a,b,age", "{n},{ill},{old},{n}.5", ["--task=multilabel"], ("a", "b")),
        ("scan,a,b,c", "{n},{ill},{old},{ill}", ["--label-column=a,c"], ("a", "c")),
    ],
)
def test_task_option_makes_targets_of_the_columns(header, line, options, targets):
    write_table(header, line)
    assert "E335" in new(code=2)
    new(*options)
    scenario = load_scenario(Path("s.yaml"))
    assert scenario.data.source.targets == targets
    assert type(scenario.task).__name__ == ("Regression" if "age" in targets else "Multilabel")


@pytest.mark.slow
def test_tables_of_classes_and_masks_give_classes_and_name_the_other_table():
    for number in range(COUNT):
        write_file(Path(f"data/outlines/{number}.png"), MASK)
    write_table("file,label", "scans/{n:03}.png,{ill}", "manifest.csv")
    write_table("image,mask", "scans/{n:03}.png,outlines/{n}.png", "masks.csv")
    assert re.search("E335.*masks.csv", new(code=2))
    output = new("--task=classification")
    assert re.search("2 classes(?s:.*)not used +masks.csv", output)
    output = new("--task=segmentation", "--force")
    assert re.search("1 structure(?s:.*)not used +manifest.csv", output)


@pytest.mark.slow
def test_class_that_is_never_tested_stops_until_the_classes_are_named():
    write_table("file,label", "{n},{ill}")
    table = Path("data/labels.csv")
    table.write_text(table.read_text().replace("\n5,1", "\n5,typo"))
    assert re.search("E335.*typo.*--classes", new(code=2))
    assert not [*Path().glob("s.*")]
    assert "found 23 images of 2 classes" in new("--classes=0,1")
    assert "found 24 images of 3 classes" in new("--classes=all", "--force")


@pytest.mark.slow
def test_structure_that_is_never_tested_stops_until_the_structures_are_named():
    for number in range(COUNT):
        mask = np.zeros((64, 80))
        mask[5:30, 5:30] = 1
        mask[40:60, 40:60] = number + 2 if number < 6 else 0
        write_file(Path(f"data/masks/{number:03}.png"), encode_png(mask))
    assert re.search("E335.*structures never occur", new(code=2))
    assert "masks of 1 structure" in new("--classes=1")


@pytest.mark.slow
def test_volumes_whose_masks_do_not_fit_are_reported_by_new():
    for number in range(8):
        volume, mask = make_volume(number)
        write_nifti(Path(f"volumes/volume-{number}.nii"), volume)
        write_nifti(
            Path(f"volumes/segmentation-{number}.nii"), mask[:, :-2] if number < 2 else mask
        )
    output = CliRunner().invoke(app, ["new", "s", "--data", "volumes"]).output
    assert re.search(r"found 6 volumes(?s:.*)left out +2 of .*E342", output)


@pytest.mark.slow
def test_contact_sheet_is_private_and_written_only_on_request():
    write_table("file,label", "{n},{ill}")
    new()
    assert not [*Path().glob("*.png")]
    new("--previews", "--force")
    assert not Path("s-cases.png").stat().st_mode & 0o077


def test_force_does_not_overwrite_a_table_of_the_user():
    write_table("file,label", "{n},{ill}")
    Path("s.csv").write_text("my work")
    assert "E601" in new("--force", code=2)
    assert Path("s.csv").read_text() == "my work"
