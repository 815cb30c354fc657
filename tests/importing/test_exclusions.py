"""A case that the user has excluded stays excluded through every import."""

import json
from pathlib import Path

import pytest

from p2pftl.scenario.load import load_scenario
from tests.support.data.imports import read_rows, write_rows
from tests.support.data.layouts import MASK, make_noise, write_file
from tests.support.stored import call


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_labels(labels):
    """Write a picture for each number, and the user's table. Numbers 7 and 107 are one patient."""
    for number in labels:
        write_file(Path(f"data/img/{number}.png"), make_noise(number))
    lines = [f"img/{number}.png,{label},p{number % 100}\n" for number, label in labels.items()]
    Path("data/labels.csv").write_text("".join(["file,label,patient\n", *lines]))


def exclude(file):
    rows = read_rows("s.csv")
    write_rows(
        "s.csv", [row | {"exclude": "withdrew"} if row["file"] == file else row for row in rows]
    )


def list_excluded():
    return {row["file"]: row["exclude"] for row in read_rows("s.csv") if row["exclude"]}


def list_used():
    samples = load_scenario(Path("s.yaml")).data.source.list_samples({}, 0).samples
    return {Path(sample.file).name for sample in samples}


@pytest.fixture
def labels():
    labels = {number: "ab"[number % 2] for number in range(40)}
    write_labels(labels)
    call(".", "new s --data data")
    exclude("img/7.png")
    return labels


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import s.yaml --replace", "new s --data data --force"])
def test_corrected_label_arrives_and_excluded_patient_stays_out(labels, command):
    write_labels(labels | {20: "b"})
    call(".", command)
    assert {row["file"]: row["label"] for row in read_rows("s.csv")}["img/20.png"] == "b"
    assert list_excluded() == {"img/7.png": "withdrew"}
    assert len(list_used()) == 39


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("option", ["", "--keep", "--replace"])
def test_new_file_of_excluded_patient_is_excluded(labels, option):
    write_labels(labels | {107: "b", 108: "a"})
    assert "kept your exclusion of" in call(".", f"import s.yaml {option}")
    assert list_excluded().keys() == {"img/7.png", "img/107.png"}


@pytest.mark.slow
def test_exclusion_outlasts_the_absence_of_its_file(labels):
    Path("data/img/7.png").unlink()
    write_labels({number: label for number, label in labels.items() if number != 7})
    call(".", "import s.yaml --replace")
    assert len(list_used()) == 39
    write_labels(labels)
    call(".", "import s.yaml --replace")
    assert list_excluded() == {"img/7.png": "withdrew"}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("option", ["", "--replace"])
def test_exclusion_follows_a_file_into_another_class_folder(option):
    for number in range(40):
        write_file(Path(f"data/{'ab'[number % 2]}/{number}.png"), make_noise(number))
    call(".", "new s --data data")
    exclude("b/7.png")
    Path("data/b/7.png").rename("data/a/7.png")
    call(".", f"import s.yaml {option}")
    assert "7.png" not in list_used()
    assert len(list_used()) == 39


@pytest.mark.slow
def test_exclusion_that_the_source_lifts_is_lifted(labels):
    source = Path("data/labels.csv")
    for cell, count in (("yes", 39), ("", 40)):
        rows = [
            row | {"exclude": cell if row["patient"] == "p7" else ""} for row in read_rows(source)
        ]
        write_rows(source, rows)
        call(".", "import s.yaml --replace")
        assert len(list_used()) == count


@pytest.mark.slow
def test_excluded_mask_stays_out_after_its_files_were_removed():
    for number in range(24):
        write_file(Path(f"data/images/{number}.png"), make_noise(number))
        write_file(Path(f"data/masks/{number}.png"), MASK)
    call(".", "new s --data data")
    exclude("images/7.png")
    for folder in ("images", "masks"):
        Path(f"data/{folder}/7.png").unlink()
    call(".", "import s.yaml --replace")
    assert list_excluded() == {"images/7.png": "withdrew"}
    assert len(list_used()) == 23


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_removed", [False, True])
def test_excluded_picture_with_boxes_stays_out_after_a_box_was_corrected(is_removed):
    for number in range(24):
        write_file(Path(f"data/images/{number}.png"), make_noise(number))
        write_file(Path(f"data/labels/{number}.txt"), "0 .5 .5 .4 .4")
    call(".", "new s --data data")
    coco = json.loads(Path("s.coco.json").read_text())
    for image in coco["images"]:
        image["exclude"] = image["file_name"] == "images/7.png"
    Path("s.coco.json").write_text(json.dumps(coco))
    Path("data/labels/3.txt").write_text("0 .5 .5 .2 .2")
    if is_removed:
        Path("data/images/7.png").unlink()
        Path("data/labels/7.txt").unlink()
    assert "changed 1 row" in call(".", "import s.yaml --replace")
    assert list_used() == {f"{number}.png" for number in range(24) if number != 7}


@pytest.mark.slow
def test_column_named_original_does_not_change_the_split():
    for number in range(40):
        write_file(Path(f"{number}.png"), make_noise(number))
    lines = [f"{number}.png,{'ab'[number % 2]},set-{number // 10}\n" for number in range(40)]
    for name in ("note", "original"):
        Path(f"{name}.csv").write_text("".join([f"file,label,{name}\n", *lines]))
        data = f"{{use: images, path: ., manifest: {name}.csv, size: 16}}"
        Path("s.yaml").write_text(
            f"seed: 1\nrounds: 1\ntopology: {{use: ring, twins: 3}}\ndata: {data}"
        )
        call(".", f"plan s.yaml --partition {name}-parts.csv")
    assert read_rows("note-parts.csv") == read_rows("original-parts.csv")
