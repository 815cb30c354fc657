"""`new` asks before it drops or merges data, and each option that it prints keeps its promise."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from p2pftl.core.errors import DataError
from p2pftl.importing.layouts.numbering import check_mask_numbers
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from p2pftl.scenario.load import load_scenario
from tests.support.cases import sweep
from tests.support.cli.app import app
from tests.support.data.answers import ask, list_answers, new
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.imports import read_rows
from tests.support.data.layouts import make_noise, write_file
from tests.support.data.mask_pictures import make_picture, save
from tests.support.data.workbook import write_workbook

DATA = Path("data")
COUNT = 16


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_images(template, numbers=range(COUNT)):
    for k in numbers:
        write_file(DATA / template.format(k, c="ab"[k % 2], part=k % 3), make_noise(k))


def write_masks(template, numbers=range(COUNT), value=1):
    for k in numbers:
        save(DATA / template.format(k), np.uint8(255 * (make_picture(k)[1] == value)))


def write_pairs(image, mask, shift=0):
    for k in range(1, COUNT + 1):
        pixels, labels = make_picture(k)
        save(DATA / image.format(k), pixels)
        save(DATA / mask.format(k + shift), np.uint8(255 * (labels == 1)))


def write_table(name, header, line, numbers=range(COUNT)):
    lines = (line.format(k, c="ab"[k % 2], part=k % 3) for k in numbers)
    write_file(DATA / name, "\n".join([header, *lines]))


def list_cells(rows, column):
    return {row["file"]: row[column] for row in rows if row[column]}


@pytest.mark.slow
@pytest.mark.parametrize("examples", [12, sweep(150)])
def test_layout_with_a_flaw_gives_the_right_table_or_a_question_with_true_answers(examples):
    @settings(max_examples=examples, database=None, phases=[Phase.generate], deadline=None)
    @given(
        st.sampled_from(["masks", "file table", "joined table"]),
        st.sampled_from(["{}", "scan_{:03}", "p{}_1"]),
        st.sets(st.sampled_from(["stray folder", "empty cell", "offset", "stated"]), min_size=1),
        st.sampled_from([-1, 1]),
    )
    def check(layout, name, flaws, offset):
        shutil.rmtree(DATA, ignore_errors=True)
        shift = offset if "offset" in flaws else 0
        numbers = range(1, COUNT + 1)
        image = f"img/{name}.png"
        field = re.sub(r"\{.*\}", "{id}", name)
        options = (
            [f"--files=img/{field}.png"] if "stated" in flaws or layout == "joined table" else []
        )
        if layout == "masks":
            column = "mask"
            write_pairs(image, f"gt/{name}.png", shift)
            expected = {image.format(k): f"gt/{name}.png".format(k + shift) for k in numbers}
            options += [f"--masks=gt/{field}.png"] if options else []
            if "stray folder" in flaws:
                write_masks(f"edge/{name}.png", [k + shift for k in numbers[:10]], 2)
        else:
            column = "label"
            write_images(image, numbers)
            expected = {image.format(k): "ab"[k % 2] for k in numbers}
            key = image if layout == "file table" else "{}"
            shift = 0 if layout == "file table" else shift
            stages = ["" if k == 3 and "empty cell" in flaws else k % 3 + 1 for k in range(99)]
            lines = (f"{key.format(k + shift)},{'ab'[k % 2]},{stages[k]}" for k in numbers)
            write_file(DATA / "list.csv", "\n".join(["id,label,stage", *lines]))
            if "stray folder" in flaws:
                write_images("old/x{}.png", range(50, 55))
        output, rows = new(*options)
        if rows is not None:
            assert "stray folder" not in flaws or layout == "masks"
            assert {
                f: cell.split(";")[-1] for f, cell in list_cells(rows, column).items()
            } == expected
            return
        tables = []
        for promise, answer in list_answers(output):
            output, rows = new(*answer)
            if rows is None:  # only a rare structure may need a further answer
                assert "never occur in the test set" in output
                continue
            filled = [row for row in rows if row.get("mask") or row.get("label")]
            assert promise.startswith(f"{len(filled)} rows")
            tables.append(list_cells(rows, column) if column in rows[0] else {})
        assert expected in tables

    check()


@pytest.mark.parametrize("options", [[], ["--files=images/{id}.png", "--masks=masks/{id}.png"]])
@pytest.mark.slow
def test_masks_counted_from_zero_are_paired_only_as_the_user_answers(options):
    write_pairs("images/{}.png", "masks/{}.png", -1)
    _, (shifted, equal) = ask(*options)
    assert list_cells(shifted, "mask")["images/7.png"] == "masks/6.png"
    assert list_cells(equal, "mask")["images/7.png"] == "masks/7.png"


@pytest.mark.parametrize(
    ("images", "masks", "shifts"),
    [
        (range(1, 21), range(20), [-1]),
        (range(20), range(1, 21), [1]),
        (range(1, 21), range(21), [-1]),
        (range(1, 21), range(6, 26), [5, 1]),
        (range(1, 21), range(4, 21), []),
        (range(1, 21), range(1, 23), []),
    ],
)
def test_only_a_shift_that_pairs_more_masks_is_asked_about(images, masks, shifts):
    found = []
    try:
        check_mask_numbers(
            [f"p{p}/v2_{k}_0000" for p in range(3) for k in images],
            [f"p{p}/m{k:03}" for p in range(3) for k in masks],
            "",
        )
    except DataError as error:
        found = error.shifts
    assert found == shifts


@pytest.mark.slow
def test_outlines_that_the_user_rejects_leave_the_table():
    write_pairs("Imgs/{}.png", "GT/{}.png")
    write_masks("Edge/{}.png", range(1, 11), 2)
    _, rows = new("--classes=label 255")
    assert {*list_cells(rows, "mask").values()} == {f"GT/{k}.png" for k in range(1, COUNT + 1)}


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["png", "nii"])
def test_masks_of_two_readers_are_joined_only_if_accepted(suffix):
    make, write = (make_picture, save) if suffix == "png" else (make_volume, write_nifti)
    for k in range(8):
        pixels, labels = make(k)
        write(DATA / f"images/{k}.{suffix}", pixels)
        write(DATA / f"gt/{k}_mask.{suffix}", np.uint8(labels == 1))
        write(DATA / f"gt/{k}_seg.{suffix}", np.uint8(labels > 0))
    output, tables = ask(
        f"--files=images/{{id}}.{suffix}", f"--masks=gt/{{id}}_*.{suffix}", "--classes=1"
    )
    assert "joins several masks" in output
    mask, seg = f"gt/0_mask.{suffix}", f"gt/0_seg.{suffix}"
    assert {rows[0]["mask"] for rows in tables} == {f"{mask};{seg}", mask, seg}


def test_empty_cell_does_not_make_a_column_the_key_of_the_slices():
    for k in range(24):
        write_file(DATA / f"img/p{k // 3}_{k % 3 + 1}.png", make_noise(k))
    lines = (f"p{p},{'ab'[p % 2]},{'' if p == 5 else p % 3 + 1}" for p in range(8))
    write_file(DATA / "clinical.csv", "\n".join(["patient,grade,stage", *lines]))
    options = ImportOptions(files="img/{patient}_{id}.png", label_columns=("grade",))
    data = import_folder(DATA, options)
    assert (len(data.rows), data.losses) == (24, {})


def test_numbered_folders_are_classes_only_if_stated():
    write_images("subset{part}/{}.png")
    output, (rows,) = ask()
    assert "differ only in a number" in output
    assert rows[0]["label"] == "subset0"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("clinical.csv", "who,age\n" + "\n".join(f"p{k},{40 + k}" for k in range(COUNT))),
        ("test.txt", "\n".join(f"p{k}_0.png" for k in range(4))),
        ("splits.json", json.dumps([{"val": [f"p{k}_0" for k in range(4)]}])),
        ("broken.csv", "a,b\n" + "\n".join(f"p{k}_0.png,1,2" for k in range(COUNT))),
    ],
    ids=["patients", "list", "json", "unreadable"],
)
def test_unused_table_or_list_that_names_the_cases_is_a_loss(name, text):
    write_images("{c}/p{}_0.png")
    write_file(DATA / "licences.csv", "author,licence\nDoe,MIT\nRoe,MIT")
    assert not import_folder(DATA, ImportOptions()).losses
    write_file(DATA / name, text)
    assert [*import_folder(DATA, ImportOptions()).losses] == ["unused"]


def test_unused_table_of_numbered_patients_is_a_loss():
    write_images("{c}/{:03}_0.png")
    write_table("clinical.csv", "Pat-Nr,age", "{0},4{0}")
    assert [*import_folder(DATA, ImportOptions()).losses] == ["unused"]


@pytest.mark.slow
def test_shift_is_offered_for_the_slices_and_not_for_the_patients():
    for p in range(3):
        write_pairs(f"p{p}/ct/{{}}.png", f"p{p}/gt/{{}}.png", -1)
    masks = [options[3] for _, options in list_answers(new()[0])]
    assert [mask for mask in masks if "-1" in mask] == ["p{id}/gt/{id2-1}.png"]


def test_table_of_details_beside_boxes_is_a_loss_only_while_the_patients_are_unknown():
    write_images("images/p{}.png")
    for k in range(COUNT):
        write_file(DATA / f"labels/p{k}.txt", "0 .5 .5 .4 .4")
    write_table("sources.csv", "file,who", "p{0}.png,{part}")
    assert [*import_folder(DATA, ImportOptions()).losses] == ["unused"]
    assert not import_folder(DATA, ImportOptions(files="images/{patient}.png")).losses


@pytest.mark.slow
def test_choice_between_two_tables_accepts_the_files_of_the_other():
    write_images("img/{}.png")
    write_table("Smith_all.csv", "file,label", "img/{}.png,{c}")
    write_table("labels.csv", "file,label", "img/{}.png,{c}", range(12))
    output, tables = ask()
    assert "Smith" not in output
    assert sorted(map(len, tables)) == [12, COUNT]
    assert "--accept" not in "".join(option for _, own in list_answers(output) for option in own)


def test_accepted_loss_is_remembered_by_import():
    write_images("img/{}.png")
    write_table("labels.csv", "file,label", "img/{}.png,{c}", range(12))
    assert "leaves out 4 of 16 files" in new("--labels=data/labels.csv")[0]
    assert len(new("--accept=left-out")[1]) == 12
    assert CliRunner().invoke(app, ["import", "s.yaml", "--task=classification"]).exit_code == 0
    assert "E613" in new("--accept=everything")[0]


@pytest.mark.parametrize("name", ["labels.csv", "labels.xlsx"])
def test_table_with_titles_and_totals_gives_the_clean_study(name):
    write_images("img/{}.png")
    rows = [[f"img/{k}.png", "ab"[k % 2], f"p{k}"] for k in range(COUNT)]
    rows = [["Nodules 2024", "", ""], [], ["file", "label", "patient"], *rows, ["Total", "16", ""]]
    write_file(DATA / name, "\n".join(map(",".join, rows)))
    if name.endswith("xlsx"):
        write_workbook(DATA / name, rows)
    output, _ = new(f"--labels=data/{name}")
    assert "found 16 images of 2 classes, of 16 patients" in output
    assert "left out" not in output


@pytest.mark.slow
def test_only_the_columns_that_an_option_or_the_scenario_names_are_copied():
    write_images("img/{}.png")
    header = "file;label;patient;cognome;MRN;AccessionNumber;age;mm"
    write_table("labels.csv", header, "img/{0}.png;{c};p{0};Rossi;48{0:03};A{0};4{0},5;1,250")
    standard = ["file", "label", "patient", "site", "split", "exclude"]
    assert [*new()[1][0]] == standard
    assert "E334" in new("--copy-columns=weight")[0]
    assert new("--copy-columns=MM")[1][0].keys() == {*standard, "mm"}
    Path("s.yaml").write_text(Path("s.yaml").read_text() + "\nevaluate: {subgroups: [age]}\n")
    assert CliRunner().invoke(app, ["import", "s.yaml"]).exit_code == 0
    row = read_rows("s.csv")[0]
    assert (row.keys(), row["age"], row["mm"]) == ({*standard, "mm", "age"}, "40.5", "1.2500")


def test_ambiguous_target_is_refused_in_the_users_own_table():
    write_images("img/{}.png")
    write_table("labels.csv", "file;volume", "img/{0}.png;1{0}.000")
    output, _ = new("--task=regression")
    assert re.search(r"E334 .*labels.csv:2: .*volume is ambiguous", output)


@pytest.mark.parametrize(("name", "part"), [("dataset_0.json", "Tr"), ("dataset.json", "Va")])
def test_data_list_gives_the_split_and_the_names_of_the_structures(name, part):
    folders = ["Tr"] * 4 + [part] * 2
    cases = [
        {"image": f"./images{own}/c{k}.nii", "label": f"/home/me/labels{own}/c{k}.nii"}
        for k, own in enumerate(folders)
    ]
    for k, own in enumerate(folders):
        for kind, voxels in zip(("images", "labels"), make_volume(k), strict=True):
            write_nifti(DATA / f"{kind}{own}/c{k}.nii", voxels)
    for k in range(4):
        write_nifti(DATA / f"imagesTs/t{k}.nii", make_volume(k)[0])
    content = {
        "labels": {"0": "background", "1": "spleen", "2": "cyst"},
        "training": cases[:4],
        "validation": cases[4:],
        "test": [f"imagesTs/t{k}.nii" for k in range(4)],
    }
    write_file(DATA / name, json.dumps(content))
    data = import_folder(DATA, ImportOptions())
    assert [row["split"] for row in data.rows] == ["train"] * 4 + ["val"] * 2
    assert data.rows[5]["mask"] == f"labels{part}/c5.nii"
    assert (data.keys["structures"], data.losses) == ({"spleen": "1", "cyst": "2"}, {})


def test_data_lists_of_classes_are_offered_one_by_one():
    write_images("img/{}.png")
    cases = [{"image": f"img/{k}.png", "label": k % 2} for k in range(COUNT)]
    for fold, own in enumerate((cases, cases[::-1])):
        content = {"labels": {"0": "well", "1": "ill"}, "training": own[4:], "test": own[:4]}
        write_file(DATA / f"fold_{fold}.json", json.dumps(content))
    _, tables = ask()
    assert [list_cells(rows, "split")["img/0.png"] for rows in tables] == ["test", "train"]
    assert list_cells(tables[0], "label")["img/0.png"] == "well"
    assert not load_scenario(Path("s.yaml")).data.source.targets
