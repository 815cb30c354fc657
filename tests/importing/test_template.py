"""Test that `p2pftl new --data` generates a valid starter scenario for a data folder."""

import json
import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

from p2pftl.core.errors import DataError, UsageError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.data.ct_volume import (
    SECRET,
    make_volume,
    write_nifti,
    write_rtstruct,
    write_series,
)
from tests.support.data.imports import ACCEPTING, get_detail, read_rows, write_rows
from tests.support.hub import require_hub_model
from tests.support.scenario.alternatives import FINE_TUNING, FROM_SCRATCH, take_alternative

DATA = Path("NAME: $1 #größe")
CLASSES = ("clear", "spot")
NO_OPTIONS = ImportOptions()
BACKBONE = "timm/resnet18.a1_in1k"


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("scenarios").mkdir()
    DATA.mkdir()


def write_pictures(pattern, count=8, kind=np.uint8, top=100):
    """Write pictures for both classes, of which the second is brighter."""
    for label, name in enumerate(CLASSES):
        for number in range(count):
            path = DATA / pattern.format(name, number)
            path.parent.mkdir(parents=True, exist_ok=True)
            noise = np.random.default_rng(list(bytes(path))).integers(0, top, (16, 16))
            Image.fromarray((noise + top * label).astype(kind)).save(path)


def write_dicom(pattern, count=4, suffix=".dcm"):
    for label, name in enumerate(CLASSES):
        for number in range(count):
            hu = make_volume(label * count + number)[0][2:4]
            for file in write_series(DATA / pattern.format(name, number), hu, f"{name}-{number}"):
                file.rename(file.with_suffix(suffix))


def write_volumes(image, mask="", count=8, offset=0):
    pytest.importorskip("nibabel")
    for number in range(count):
        hu, labels = make_volume(number)
        write_nifti(DATA / image.format(number, CLASSES[number % 2]), hu + np.int16(offset))
        if mask:
            write_nifti(DATA / mask.format(number), labels)


def load_without_download(path):
    """Check a starter as it was written; return it without its pretrained model."""
    scenario = load_scenario(path)
    if scenario.data.source.has_masks:
        path.write_text(path.read_text().replace(f"model: {BACKBONE}", ""))
    elif scenario.model.is_pretrained:
        take_alternative(path, FROM_SCRATCH)
    return load_scenario(path)


def plan_starter(data=DATA, options=NO_OPTIONS):
    """Write and plan the starter, and return its data source, catalogue and number of twins."""
    starter = write_starter_scenario("scenarios/mine", data, options)
    assert not starter.todo
    assert SECRET not in starter.found + str(starter.details) + starter.path.read_text()
    scenario = load_without_download(starter.path)
    twins = len(compile_plan(scenario).shards)
    return scenario.data.source, scenario.data.source.list_samples({}, 0), twins


def assert_window_fits_tissues(window, offset):
    """Check that a window shows the tissues of `make_volume`, with good contrast."""
    centre, width = window
    assert centre - width / 2 <= offset - 100 < offset + 130 <= centre + width / 2
    assert width <= 400


def count_patients(catalogue):
    return len({sample.patient for sample in catalogue.samples})


@pytest.mark.parametrize(
    ("patterns", "count", "patients", "twins"),
    [
        (["{}/{}.png"], 3, 6, 2),
        slow(["wrapper/{}/{}.png"], 20, 40, 4),
        slow([f"{{0}}/{SECRET} {{0}}{{1}}/{k}.png" for k in (1, 2)], 6, 12, 2),
        slow(["train/{}/{}.png", "test/{}/{}.png"], 6, 24, 3),
        slow(["{}/{}/1.png"], 21, 42, 4),
        slow(["Training/{}/{}.png", "Testing/{}/{}.png"], 6, 24, 3),
        slow(["train_set/{}/{}.png", "test_set/{}/{}.png"], 6, 24, 3),
        slow([f"{site}/{{}}/{{}}.png" for site in ("siteA", "Site 2", "west_clinic")], 4, 24, 3),
    ],
)
def test_starter_scenario_labels_images_by_class_folder(patterns, count, patients, twins):
    for pattern in patterns:
        write_pictures(pattern, count)
    _, catalogue, planned = plan_starter()
    assert (catalogue.classes, count_patients(catalogue), planned) == (CLASSES, patients, twins)


def cut_short(file):
    file.write_bytes(file.read_bytes()[:-200])


@pytest.mark.slow
def test_dicom_starter_skips_and_counts_damaged_slice():
    write_dicom("{0}/{0}{1}")
    cut_short(DATA / "clear/clear0/00.dcm")
    _, catalogue, _ = plan_starter()
    assert len(catalogue.samples) == 15
    assert any(" 1 of 16 " in note for note in catalogue.notes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("image", "mask", "damaged"),
    [
        ("{1}/{0}.nii", "", "clear/0.nii"),
        slow("images/{}.nii", "masks/{}.nii", "images/0.nii"),
        slow("images/{}.nii", "masks/{}.nii", "masks/0.nii"),
        slow("{}/ct.nii", "{}/mask.nii", "0/ct.nii"),
        slow("{}/ct.nii", "{}/mask.nii", "0/mask.nii"),
    ],
)
def test_volume_starter_skips_damaged_first_case_and_keeps_settings(image, mask, damaged):
    write_volumes(image, mask, offset=1024)
    cut_short(DATA / damaged)
    source, catalogue, _ = plan_starter()
    assert count_patients(catalogue) == 7
    if mask:
        assert_window_fits_tissues(source.window, 1024)
    else:
        assert source.window == (750, 1500)
    assert not getattr(source, "complete", ())


@pytest.mark.parametrize("kept_bytes", [0, 900])
@pytest.mark.slow
def test_starter_skips_damaged_rtstruct_without_declaring_structures_complete(kept_bytes):
    for number in range(8):
        hu, mask = make_volume(number)
        series = write_series(DATA / f"{number}", hu, f"patient {number}")
        write_rtstruct(DATA / f"{number}/rs.dcm", series, mask, ["liver", "tumour"])
    damaged = DATA / "0/rs.dcm"
    damaged.write_bytes(damaged.read_bytes()[:kept_bytes])
    source, catalogue, _ = plan_starter(options=ACCEPTING)
    assert (count_patients(catalogue), catalogue.classes) == (7, ("liver", "tumour"))
    assert not source.complete


def test_starter_scenario_supports_zipped_16_bit_images():
    write_pictures("{}/{}.png", kind=np.uint16, top=1000)
    source, catalogue, _ = plan_starter(Path(shutil.make_archive("all", "zip", DATA)))
    assert catalogue.classes == CLASSES
    assert source.window is not None


def test_starter_scenario_reads_labels_and_patients_from_csv_in_data_folder():
    write_pictures("{}-{}.png")
    lines = [f"{name}-{k}.png,{name},{name}{k // 2}" for name in CLASSES for k in range(8)]
    (DATA / "truth.csv").write_text("\n".join(["file,label,patient", *lines]))
    (DATA / "other.csv").write_text("file,label\nelsewhere.png,a")
    _, catalogue, _ = plan_starter()
    assert (catalogue.classes, count_patients(catalogue)) == (CLASSES, 8)


@pytest.mark.slow
def test_starter_scenario_ignores_csv_outside_data_folder():
    write_pictures("train/{}/{}.png")
    write_pictures("test/{}/{}.png")
    write_starter_scenario("mine", data=DATA)
    Path("old.csv").write_text("file,label\ntrain/clear/0.png,a\ntrain/spot/0.png,b")
    write_pictures("val/{}/{}.png")
    Path("old.csv").rename("scenarios/mine-labels.csv")
    assert len(plan_starter()[1].samples) == 48


def test_starter_scenario_reports_coverage_of_partial_label_csv():
    write_pictures("{}/{}.png")
    lines = [f"{name}/{k}.png,{name}" for name in CLASSES for k in range(5)]
    (DATA / "some.csv").write_text("\n".join(["file,label", *lines]))
    starter = write_starter_scenario("mine", DATA, ACCEPTING)
    assert starter.found.startswith("10 images")
    assert get_detail(starter, "left out").startswith("6 of 16 files")
    assert "without stated patients" in starter.found


def write_folders(folders):
    for folder in folders.split():
        write_pictures(folder + "/{}{}.png", 3)


@pytest.mark.slow
def test_starter_scenario_reports_folder_depth_of_sites_and_classes():
    write_folders("siteA/0 siteA/1 siteB/0 siteB/1 siteC/0")
    assert "'{site}/{label}/{id}.png'" in dict(write_starter_scenario("mine", DATA).layout)["files"]
    assert plan_starter()[1].classes == ("0", "1")


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize(
    "folders",
    [
        "ill/axial ill/coronal well/axial well/coronal",
        "east/0 east/1 west/0 west/1",
        "east/ill east/well north/ill north/well west/ill",
        "site1/ill site1/well site2/sick site2/healthy",
        "train/ill train/well test/ill test/well extra/ill",
        "train/Smith train/Jones test/Miller",
        "siteA siteB",
        "HAM_images_part_1 HAM_images_part_2",
        "patient1 patient2 patient3",
        "Smith Jones Miller Brown Davis",
        "ct_scans lung_masks",
    ],
)
def test_starter_scenario_does_not_infer_classes_from_ambiguous_folders(folders):
    write_folders(folders)
    with pytest.raises(DataError, match=r"E335.*\?.*--files"):
        write_starter_scenario("mine", data=DATA)


@pytest.mark.parametrize(
    ("folders", "template", "classes"),
    [
        ("a b c d e", "{label}/*", 5),
        slow("east/a east/b west/a west/b", "{site}/{label}/*", 2),
        slow(" ".join(f"{k}/{'ab'[k % 2]}" for k in range(10)), "{patient}/{label}/*", 2),
    ],
)
def test_new_command_reads_ambiguous_folders_as_option_says(folders, template, classes):
    write_folders(folders)
    CliRunner().invoke(app, ["new", "mine", "--data", str(DATA), "--files", template])
    scenario = load_without_download(Path("mine.yaml"))
    compile_plan(scenario)
    assert len(scenario.data.source.list_samples({}, 0).classes) == classes


@pytest.mark.parametrize("count", [3, 8])
def test_starter_scenario_does_not_mistake_patient_volume_folders_for_classes(count):
    write_volumes(SECRET + "{}/t1.nii.gz", count=count)
    write_volumes(SECRET + "{}/t2.nii.gz", count=count)
    starter = write_starter_scenario("mine", data=DATA)
    assert "without labels" in starter.found
    assert {row["label"] for row in read_rows(starter.table)} == {""}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", ["$HOME", "${X}y"])
def test_new_command_rejects_data_path_resembling_environment_variable(name):
    write_pictures("train/{}/{}.png")
    write_pictures("test/{}/{}.png")
    DATA.rename(name)
    result = CliRunner().invoke(app, ["new", "mine", "--data", name])
    assert result.exit_code == 2
    assert "E613" in result.output
    assert not list(Path().glob("mine*"))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("write", "windows"),
    [
        (lambda: write_pictures("{}/{}.png"), 0),
        slow(lambda: write_dicom("{0}/{0}{1}"), 3),
        (lambda: write_volumes("{1}/{0}.nii.gz"), 3),
        slow(lambda: write_volumes("{1}/{0}.nii.gz", offset=1024), 0),
    ],
)
def test_starter_classifier_uses_frozen_pretrained_backbone_and_windows_hu_data(write, windows):
    write()
    scenario = load_scenario(write_starter_scenario("mine", data=DATA).path)
    assert (scenario.model.backbone, len(scenario.model.windows)) == (BACKBONE, windows)
    assert type(scenario.transfer).__name__ == "Head"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("has_masks", [False, True])
def test_new_command_suggests_installing_timm_for_pretrained_model(monkeypatch, has_masks):
    if has_masks:
        write_volumes("images/{}.nii.gz", "masks/{}.nii.gz")
    else:
        write_pictures("{}/{}.png")
    monkeypatch.setitem(sys.modules, "timm", None)
    result = CliRunner().invoke(app, ["new", "mine", "--data", str(DATA)])
    assert result.exit_code == 0
    assert re.search("pip install .*timm", result.output)
    assert BACKBONE in Path("mine.yaml").read_text()
    assert ("  patch: " in Path("mine.yaml").read_text()) == has_masks


@pytest.mark.slow
@pytest.mark.parametrize("alternative", [None, FINE_TUNING])
@pytest.mark.parametrize(
    "write",
    [
        lambda: write_pictures("{}/{}.png"),
        lambda: write_dicom("{0}/{0}{1}"),
        lambda: write_volumes("{1}/{0}.nii.gz"),
    ],
    ids=["pictures", "dicom", "volumes"],
)
def test_pretrained_starter_scenario_runs_on_images_dicom_and_volumes(write, alternative):
    require_hub_model(BACKBONE)
    write()
    path = write_starter_scenario("mine", data=DATA).path
    if alternative:
        take_alternative(path, alternative)
    small = "--set model.size=32 --set rounds=2 --set training.steps=1 --set training.batch=2"
    result = CliRunner().invoke(app, f"run mine.yaml --executor local --out out {small}".split())
    assert result.exit_code == 0, result.output
    if not alternative and list(DATA.rglob("*.png")):  # only these classes differ
        assert json.loads(Path("out/summary.json").read_text())["mean"]["accuracy"] == 1


@pytest.mark.slow
def test_compare_command_suggested_in_starter_scenario_runs():
    require_hub_model(BACKBONE)
    write_pictures("{}/{}.png")
    command = re.search(
        "p2pftl (compare .*)", write_starter_scenario("mine", data=DATA).path.read_text()
    )[1]
    small = "--seeds 1 --jobs 1 --set model.size=32 --set rounds=2 --out out"
    result = CliRunner().invoke(app, f"{command} {small}".split())
    assert result.exit_code == 0, result.output
    # An asterisk marks other conditions: fedavg trains its head, and pooled has no split.
    assert set(re.findall(r"(\w+) \*", result.output)) == {"fedavg", "pooled"}


@pytest.mark.slow
def test_starter_scenario_learns_separable_images_from_scratch():
    write_pictures("{}/{}.png")
    take_alternative(write_starter_scenario("mine", data=DATA).path, FROM_SCRATCH)
    changes = [word for key in ("rounds=3", "data.size=16") for word in ("--set", key)]
    words = ["run", "mine.yaml", "--executor", "local", "--out", "out", *changes]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    assert "accuracy 100.0 %" in result.output


@pytest.mark.slow
def test_starter_scenario_labels_extensionless_dicom_by_class_folder():
    write_dicom(f"{{0}}/{SECRET}{{0}}{{1}}/study", suffix="")
    source, catalogue, _ = plan_starter()
    assert type(source).__name__ == "Dicom"
    assert (catalogue.classes, count_patients(catalogue)) == (CLASSES, 8)


@pytest.mark.slow
def test_new_command_asks_for_label_csv_for_unlabelled_pacs_export():
    write_dicom(f"{SECRET}{{}}{{}}")
    shutil.make_archive(str(DATA / "one"), "zip", DATA / f"{SECRET}spot0")
    shutil.rmtree(DATA / f"{SECRET}spot0")
    Image.new("L", (16, 16)).save(DATA / "icon.png")
    result = CliRunner().invoke(app, ["new", "mine", "--data", str(DATA)])
    assert result.exit_code == 0
    assert all(word in result.output for word in ("8 cases", "column label of mine.csv"))
    # Only the example of the template shows a path.
    assert [line.split()[0] for line in result.output.splitlines() if SECRET in line] == ["files"]
    rows = read_rows("mine.csv")
    write_rows("mine.csv", [row | {"label": CLASSES["clear" not in row["file"]]} for row in rows])
    assert count_patients(compile_plan(load_without_download(Path("mine.yaml"))).catalogue) == 8
    lines = [f"{name}-{number},{name}" for name in CLASSES for number in range(4)]
    (DATA / "diagnoses.csv").write_text("\n".join(["PatientID,label", *lines]))
    assert count_patients(plan_starter()[1]) == 8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        (SECRET + "{}/ct.nii.gz", SECRET + "{}/seg.nii.gz"),
        slow("images/{}.nii.gz", "masks/{}.nii.gz"),
        slow("volume-{}.nii", "segmentation-{}.nii"),
        slow("imagesTr/a_{}_0000.nii.gz", "labelsTr/a_{}.nii.gz"),
    ],
)
def test_starter_scenario_uses_segmentation_for_volumes_with_masks(image, mask):
    write_volumes(image, mask, offset=1024)
    source, catalogue, _ = plan_starter()
    assert catalogue.classes == ("label 1", "label 2")
    assert_window_fits_tissues(source.window, 1024)
    assert source.read(catalogue.samples[:1]).contoured.all()


@pytest.mark.slow
def test_starter_scenario_reads_class_names_from_nnunet_dataset_json():
    write_volumes("imagesTr/a_{}_0000.nii.gz", "labelsTr/a_{}.nii.gz")
    labels = {"background": 0, "liver": 1, "tumour": 2}
    (DATA / "dataset.json").write_text(json.dumps({"labels": labels}))
    source, catalogue, _ = plan_starter()
    assert catalogue.classes == ("liver", "tumour")
    assert_window_fits_tissues(source.window, 0)


@pytest.mark.slow
def test_starter_scenario_derives_class_names_from_mask_file_names():
    write_volumes("{}/ct.nii.gz", "{}/Left_lung.nii.gz")
    write_volumes("{}/ct.nii.gz", "{}/heart.nii.gz")
    source, catalogue, _ = plan_starter()
    assert catalogue.classes == ("heart", "left_lung")
    assert source.read(catalogue.samples[:1]).contoured.all()


@pytest.mark.slow
def test_starter_scenario_omits_rtstruct_names_unique_to_one_patient():
    pytest.importorskip("highdicom")
    for number in range(6):
        hu, mask = make_volume(number)
        series = write_series(DATA / str(number), hu, f"p{number}")
        write_rtstruct(
            DATA / str(number) / "rs", series, mask, ["Liver (all)", f"{SECRET}{number}"]
        )
    source, catalogue, _ = plan_starter()
    assert catalogue.classes == ("liver (all)",)
    assert source.read(catalogue.samples[:1]).masks[0].any()


@pytest.mark.slow
def test_generated_label_csv_is_owner_only_and_not_overwritten():
    write_volumes("{1}/{0}.nii.gz")
    source, catalogue, _ = plan_starter()
    assert (type(source).__name__, catalogue.classes) == ("LabelledVolumes", CLASSES)
    assert Path(source.manifest).stat().st_mode & 0o077 == 0
    Path("scenarios/mine.yaml").unlink()
    with pytest.raises(UsageError) as caught:
        write_starter_scenario("scenarios/mine", data=DATA)
    assert (caught.value.code, caught.value.where) == ("E601", "scenarios/mine.csv")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("write", "use", "word"),
    [
        (lambda: write_pictures("{}{}.png"), "images", "column label"),
        (lambda: write_pictures("{}{}/1.png"), "images", "column label"),
        (lambda: write_pictures("{}/{}.png", 2), "images", "4 patients"),
        (lambda: write_volumes("{}.nii.gz"), "labelled_volumes", "column label"),
    ],
)
def test_starter_scenario_reports_missing_labels_or_too_few_patients(write, use, word):
    write()
    starter = write_starter_scenario("mine", data=DATA)
    assert f"use: {use}\n" in starter.path.read_text()
    assert word in starter.todo


@pytest.mark.parametrize(
    ("write", "word"),
    [
        (DATA.rmdir, "folder"),
        ((DATA / "notes.txt").touch, "NIfTI"),
        (lambda: (write_pictures("{}/{}.png"), write_dicom("{}{}")), "16 DICOM"),
    ],
)
def test_write_starter_rejects_missing_empty_or_mixed_format_folder(write, word):
    write()
    with pytest.raises(DataError) as caught:
        write_starter_scenario("scenarios/mine", data=DATA)
    assert (caught.value.code, Path(caught.value.where).name) == ("E301", str(DATA))
    assert word in caught.value.problem
    assert not list(Path("scenarios").iterdir())


@pytest.mark.slow
def test_readme_workflow_compares_methods_on_image_folder_with_warnings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commands of the README, without the download."""
    monkeypatch.chdir(tmp_path)
    generator = np.random.default_rng(0)
    for name in ("dark", "light"):
        (tmp_path / "pictures" / name).mkdir(parents=True)
        for number in range(10):
            pixels = generator.integers(0, 100, (16, 16), np.uint8) + np.uint8(
                99 * (name == "light")
            )
            Image.fromarray(pixels).save(tmp_path / "pictures" / name / f"{number}.png")
    assert CliRunner().invoke(app, ["new", "lungs", "--data", "pictures"]).exit_code == 0
    take_alternative(Path("lungs.yaml"), FROM_SCRATCH)
    small = "--seeds 1 --set rounds=1 --set training.steps=1 --set data.size=16 --out out"
    result = CliRunner().invoke(app, f"compare lungs.yaml --methods gossip,fedavg {small}".split())
    assert result.exit_code == 0, result.output
    methods = [
        json.loads(Path(f"out/{name}/seed-7/summary.json").read_text())
        for name in ("gossip", "fedavg")
    ]
    assert [summary["cloud"] is None for summary in methods] == [True, False]
    files = [
        Path("out", name).read_text() for name in ("compare.html", "summary.md", "summary.tex")
    ]
    for text in (result.output, *files):
        assert all(word in text for word in ("gossip", "fedavg", "E306"))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("columns", "sizes", "expected"),
    [
        ("site", {"b": 6, "a": 8}, {"a": 8, "b": 6}),
        slow("site", {"1": 6, "no": 8}, {"1": 6, "no": 8}),
        slow("scanner", {"CT 1": 6, "CT 10": 8, "ct/1": 4}, {"CT-1": 6, "CT-10": 8, "ct-1-2": 4}),
        ("site", {"Zürich": 6, "cloud": 8, "北京": 4}, {"Zurich": 6, "cloud-2": 8, "site": 4}),
        slow("site", {"a": 8, "b": 6, "c": 1}, {"a": 8, "b-and-others": 7}),
        slow("site", {"a": 8, "b": 6, "c": 3, "d": 2}, {"a": 8, "b": 6, "others": 5}),
        slow("site,scanner", {"a,x": 4, "a,y": 6, "b,z": 8}, {"x": 4, "y": 6, "z": 8}),
        ("site,scanner", {"a,x": 4, "a,y": 6, "b,x": 8}, {"a": 10, "b": 8}),
        slow("site", {"a": 12}, None),
        slow("site", {"a": 6, "b": 6, "": 2}, None),
        slow("site", {f"{SECRET}{k}": 1 for k in range(12)}, None),
    ],
)
def test_starter_scenario_creates_twins_from_site_column_of_label_csv(columns, sizes, expected):
    write_pictures("{}{}.png", 10)
    cells = [cell for cell, size in sizes.items() for _ in range(size)]
    lines = [f"{CLASSES[k % 2]}{k // 2}.png,{k % 2},p{k},{cell}" for k, cell in enumerate(cells)]
    (DATA / "labels.csv").write_text("\n".join([f"file,label,patient,{columns}", *lines]))
    starter = write_starter_scenario("scenarios/mine", DATA, ACCEPTING)
    assert SECRET not in str(starter.details) + starter.path.read_text()
    shards = compile_plan(load_without_download(starter.path)).shards
    found = {name: len(s.train + s.validation + s.own_test) for name, s in shards.items()}
    assert found == expected if expected else get_detail(starter, "note") and len(found) == 2
