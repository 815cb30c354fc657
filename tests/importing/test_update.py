"""`p2pftl import` keeps a table up to date, and converts scenarios that relied on a guess."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.hospital.membership.site import create_site, open_site
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.imports import read_rows, write_rows
from tests.support.data.layouts import MASK, make_noise, write_file

REST = "topology: {use: ring, twins: 2}\nrounds: 2\n"
NEW_FILES = "p2pftl import adds new files"


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(template, patients=range(12), content=None):
    """Write two files for each patient. Odd patients are ill."""
    for p in patients:
        for z in range(2):
            name = template.format(p=p, z=z, c=("well", "ill")[p % 2])
            write_file(Path("data", name), content or make_noise(2 * p + z))


def invoke(*words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    return result.output


def refuse(*words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 2, result.output
    return result.output


def list_samples(name="s.yaml"):
    return load_scenario(Path(name)).data.source.list_samples({}, 0)


@pytest.mark.parametrize(
    ("image", "label", "content"),
    [
        ("{c}/p{p}_{z}.png", "{c}/p{p}_{z}_mask.png", MASK),
        slow("images/p{p}_{z}.png", "masks/p{p}_{z}.png", MASK),
        slow("images/p{p}_{z}.png", "labels/p{p}_{z}.txt", "0 .5 .5 .4 .4"),
    ],
    ids=["classes", "masks", "boxes"],
)
def test_run_reports_new_files_until_they_are_imported(image, label, content):
    write(image)
    write(label, content=content)
    invoke("new", "s", "--data", "data", "--accept=left-out")
    assert NEW_FILES not in str(list_samples().notes)
    write(image, [12])
    write(label, [12], content)
    catalogue = list_samples()
    assert (len(catalogue.samples), NEW_FILES in str(catalogue.notes)) == (24, True)
    assert "added 2 cases" in invoke("import", "s.yaml")
    catalogue = list_samples()
    assert (len(catalogue.samples), NEW_FILES in str(catalogue.notes)) == (26, False)
    assert len({sample.patient for sample in catalogue.samples}) == 13
    assert "added 0 cases" in invoke("import", "s.yaml")


def test_import_keeps_edits_and_repeats_none_in_new_rows():
    write("{c}/p{p}_{z}.png")
    invoke("new", "s", "--data", "data", "--files", "{label}/{patient}_{id}.png")
    rows = read_rows("s.csv")
    for row in rows:
        row["label"] = row["label"].replace("well", "healthy")
        row["patient"] = row["patient"].replace("p4", "p2")
        row["site"] = "north"
        row["age"] = "50"
    write_rows("s.csv", rows)
    write_file(Path("data/well/p4_7.png"), make_noise(99))
    invoke("import", "s.yaml")
    *kept, added = read_rows("s.csv")
    assert kept == rows
    assert [*filter(None, added.values())] == ["well/p4_7.png", "well", "p4"]


def test_excluded_case_stays_out_but_a_missing_row_comes_back():
    write("{c}/p{p}_{z}.png")
    invoke("new", "s", "--data", "data")
    deleted, excluded, *rows = read_rows("s.csv")
    write_rows("s.csv", [excluded | {"exclude": "yes"}, *rows])
    assert "added 1 case" in invoke("import", "s.yaml")
    files = {Path(sample.file).name for sample in list_samples().samples}
    assert len(files) == 23
    assert Path(deleted["file"]).name in files
    assert Path(excluded["file"]).name not in files


@pytest.mark.slow
def test_masks_that_arrive_in_the_folders_of_patients_are_never_cases():
    write("{c}/patient{p}/{z}.png")
    invoke("new", "s", "--data", "data")
    write("{c}/patient{p}/{z}_mask.png", content=MASK)
    assert len(list_samples().samples) == 24
    assert "added 0 cases" in invoke("import", "s.yaml")
    assert len(list_samples().samples) == 24


def write_own_table(patients):
    lines = [
        f"p{p}_{z}.png,{('well', 'ill')[p % 2]},{'xy'[p // 2 % 2]},f{p // 2}"
        for p in patients
        for z in range(2)
    ]
    Path("data/cases.csv").write_text("\n".join(["file,diagnosis,method,family", *lines]))


@pytest.mark.slow
def test_options_of_a_later_import_change_the_table():
    write("p{p}_{z}.png")
    write_own_table(range(12))
    invoke("new", "s", "--data", "data")
    output = invoke("import", "s.yaml", "--label-column", "method", "--patient-column", "family")
    rows = read_rows("s.csv")
    assert "changed 24 rows" in output
    assert {row["label"] for row in rows} == {"x", "y"}
    assert {row["patient"] for row in rows} == {f"f{k}" for k in range(6)}


@pytest.mark.slow
def test_later_import_for_another_task_is_refused():
    write("{c}/p{p}_{z}.png")
    write("{c}/p{p}_{z}_mask.png", content=MASK)
    invoke("new", "s", "--data", "data", "--task=classification")
    before = Path("s.csv").read_text()
    assert CliRunner().invoke(app, ["import", "s.yaml", "--task", "segmentation"]).exit_code == 2
    assert Path("s.csv").read_text() == before


@pytest.mark.slow
def test_file_gets_its_row_once_the_own_table_has_a_line_for_it():
    write("p{p}_{z}.png")
    write_own_table(range(12))
    invoke("new", "s", "--data", "data", "--patient-column", "family")
    write("p{p}_{z}.png", [12])
    assert "2 of 26 files" in invoke("import", "s.yaml")
    write_own_table(range(13))
    invoke("import", "s.yaml")
    rows = read_rows("s.csv")
    assert [(row["label"], row["patient"]) for row in rows[24:]] == [("well", "f6")] * 2


@pytest.mark.slow
def test_import_keeps_edited_boxes():
    write("p{p}_{z}.png")
    write("p{p}_{z}.txt", content="0 .5 .5 .4 .4")
    invoke("new", "s", "--data", "data")
    document = json.loads(Path("s.coco.json").read_text())
    document["annotations"][0]["bbox"] = [1, 2, 30, 40]
    del document["annotations"][1]
    Path("s.coco.json").write_text(json.dumps(document))
    write("p{p}_{z}.png", [12])
    write("p{p}_{z}.txt", [12], "0 .5 .5 .4 .4")
    invoke("import", "s.yaml")
    updated = json.loads(Path("s.coco.json").read_text())
    assert updated["annotations"][:23] == document["annotations"]
    assert [box["image_id"] for box in updated["annotations"][23:]] == [25, 26]


@pytest.mark.slow
def test_mask_that_arrives_later_completes_its_row():
    write("images/{p}{z}.png")
    write("masks/{p}{z}.png", range(11), MASK)
    invoke("new", "s", "--data", "data")
    write("masks/{p}{z}.png", [11], MASK)
    invoke("import", "s.yaml")
    assert len(list_samples().samples) == 24


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "data",
    [
        "data: {use: images, group_pattern: 'x(\\d+)_', path: data, size: 16}  # mine",
        "data: {use: images, path: data, size: 16, group_pattern: 'x(\\d+)_'}  # mine",
        "data:\n  use: images  # mine\n  path: data\n  group_pattern: 'x(\\d+)_'  # a\n  size: 16",
    ],
)
def test_older_scenario_names_the_import_which_takes_a_template_and_keeps_comments(data):
    write("{c}/x{p}_{z}.png", range(4))  # too few patients for a guess
    Path("s.yaml").write_text(f"{data}\n{REST}")
    with pytest.raises(ScenarioError, match="p2pftl import"):
        list_samples()
    assert "--files" in refuse("import", "s.yaml")
    invoke("import", "s.yaml", "--files", "{label}/x{patient}_{id}.png")
    assert len({sample.patient for sample in list_samples().samples}) == 4
    scenario = load_scenario(Path("s.yaml"))
    assert (scenario.rounds, scenario.data.source.size) == (2, 16)
    assert "# mine" in Path("s.yaml").read_text()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("template", "header", "line"),
    [
        ("scans/{p}{z}.png", "file,label,patient", "{p}{z},{c},{p}"),
        ("{c}/{p}{z}.png", "file,label,subject", "{c}/{p}{z}.png,{c},{p}"),
    ],
)
def test_table_that_needs_a_guess_is_refused_until_it_is_imported(template, header, line):
    write(template)
    lines = [line.format(p=p, z=z, c=("well", "ill")[p % 2]) for p in range(12) for z in range(2)]
    write_file(Path("data/own.csv"), "\n".join([header, *lines]))
    Path("s.yaml").write_text(REST + "data: {use: images, manifest: data/own.csv, broken: skip}")
    with pytest.raises(DataError, match=r"E335.*p2pftl import"):
        list_samples()
    invoke("import", "s.yaml")
    assert len({sample.patient for sample in list_samples().samples}) == 12


def test_site_imports_the_folder_of_each_twin():
    write("download/{c}/p{p}_{z}.png")
    twins = {"ct-01": {"path": str(Path("data").absolute())}}
    create_site(Path("site"), {"name": "a", "via": ["b"], "twins": twins})
    invoke("import", "site/site.yaml", "--files", "download/{label}/{patient}_{id}.png")
    rows = read_rows(open_site(Path("site")).config.twins["ct-01"].manifest)
    assert (len(rows), len({row["patient"] for row in rows})) == (24, 12)


def test_import_of_a_scenario_without_files_is_refused():
    invoke("new", "s")
    result = CliRunner().invoke(app, ["import", "s.yaml"])
    assert (result.exit_code, "E613" in result.output) == (2, True)


@pytest.mark.parametrize(
    ("image", "mask"),
    [("imagesTr/a{}_0000.nii", "labelsTr/a{}.nii"), ("p{}/ct.nii", "p{}/liver.nii")],
    ids=["nnU-Net", "folder per patient"],
)
def test_volumes_without_a_table_are_refused_until_they_are_imported(image, mask):
    for k in range(2):
        hu, labels = make_volume(k)
        write_nifti(Path("data", image.format(k)), hu)
        write_nifti(Path("data", mask.format(k)), labels.clip(0, 1))
    write_file(Path("data/dataset.json"), '{"labels": {"liver": 1}}')
    data = "data: {use: volumes, path: data, structures: {organ: liver}}\n"
    Path("s.yaml").write_text(f"{REST}task: segmentation\n{data}")
    with pytest.raises(DataError, match=r"E335 .*p2pftl import"):
        list_samples()
    invoke("import", "s.yaml")
    assert [sample.present for sample in list_samples().samples] == [{"organ"}] * 2


def test_declared_folder_levels_are_refused_until_they_are_imported():
    write("{p}/{c}/{z}.png")
    Path("s.yaml").write_text(REST + "data: {use: images, path: data, folders: patient/class}")
    with pytest.raises(ScenarioError, match="p2pftl import"):
        list_samples()
    invoke("import", "s.yaml", "--files", "{patient}/{label}/{id}.png")
    catalogue = list_samples()
    assert catalogue.classes == ("ill", "well")
    assert len({sample.patient for sample in catalogue.samples}) == 12


def replace_text(file, old, new):
    text = Path(file).read_text()
    assert old in text
    Path(file).write_text(text.replace(old, new))


def start_with_own_table():
    write("p{p}_{z}.png")
    write_own_table(range(12))
    invoke("new", "s", "--data", "data", "--patient-column", "family")


def count_cases():
    """Count the images, the images of the class `ill`, and the patients."""
    samples = list_samples().samples
    ill = sum(sample.label == 0 for sample in samples)
    return len(samples), ill, len({sample.patient for sample in samples})


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("old", "new", "counts"),
    [
        ("p2_0.png,well", "p2_0.png,ill", (24, 13, 6)),
        (",f1", ",f0", (24, 12, 5)),
        ("p2_0.png,well,y,f1\n", "", (23, 12, 6)),
    ],
    ids=["label", "patient", "deleted line"],
)
def test_corrected_own_table_stops_a_run_and_reaches_the_study_by_import(old, new, counts):
    start_with_own_table()
    replace_text("data/cases.csv", old, new)
    with pytest.raises(DataError, match=r"E337.*p2pftl import"):
        list_samples()
    invoke("import", "s.yaml")
    assert count_cases() == counts


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("stem", ["p2_0", "p12_0"], ids=["corrected", "added"])
def test_changed_box_file_stops_a_run_and_reaches_the_study_by_import(stem):
    write("p{p}_{z}.png", range(13))
    write("p{p}_{z}.txt", content="0 .5 .5 .4 .4")
    invoke("new", "s", "--data", "data")
    write_file(Path(f"data/{stem}.txt"), "0 .5 .5 .25 .25")
    with pytest.raises(DataError, match="E337"):
        list_samples()
    invoke("import", "s.yaml")
    list_samples()
    boxes = [box["bbox"] for box in json.loads(Path("s.coco.json").read_text())["annotations"]]
    assert boxes.count([30, 24, 20, 16]) == 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("choice", "counts"), [("--keep", (24, 12, 5)), ("--replace", (24, 13, 6))]
)
def test_edited_table_with_a_corrected_source_lists_the_rows_and_needs_a_choice(choice, counts):
    start_with_own_table()
    replace_text("s.csv", ",f5", ",f4")
    assert count_cases() == (24, 12, 5)
    replace_text("data/cases.csv", "p2_0.png,well", "p2_0.png,ill")
    edited = Path("s.csv").read_text()
    output = refuse("import", "s.yaml")
    assert all(text in output for text in ("E337", "label in 1 line (6)", "patient in 4 lines"))
    assert Path("s.csv").read_text() == edited
    with pytest.raises(DataError, match="E337"):
        list_samples()
    invoke("import", "s.yaml", choice)
    assert count_cases() == counts


@pytest.mark.slow
def test_edits_that_were_kept_survive_every_later_import():
    start_with_own_table()
    replace_text("s.csv", ",f5", ",f4")
    for count in (13, 14):
        write("p{p}_{z}.png", range(count))
        write_own_table(range(count))
        invoke("import", "s.yaml")
    assert count_cases() == (28, 14, 6)


def test_ids_that_a_spreadsheet_has_rounded_are_refused():
    start_with_own_table()
    replace_text("s.csv", ",f5", ",2.02400E+11")
    with pytest.raises(DataError, match=r"E306.*lost digits"):
        list_samples()
