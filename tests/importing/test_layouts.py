"""Test that each published layout of a data set gives the same cohorts as a clean table."""

import csv
import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from typer.testing import CliRunner

from p2pftl.core.errors import DataError
from p2pftl.data.sources.boxes import CocoBoxes
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.profiles import count_patients
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import keep_fast, slow
from tests.support.cli.app import app
from tests.support.data import layouts
from tests.support.data.imports import ACCEPTING, get_detail, import_source
from tests.support.data.layouts import Picture, write_file, write_images, write_lines

DATA = Path("data")
PICTURES = layouts.make_pictures()
ALL_LAYOUTS = (*layouts.WITH_SPLITS, *layouts.WITHOUT_SPLITS, *layouts.WITH_BOXES)
FIRST_LAYOUTS = (layouts.WITH_SPLITS[0], layouts.WITHOUT_SPLITS[0], layouts.WITH_BOXES[0])
SMALL = ("model={use: compact}", "data.size=64")


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def radiographs(real_data):
    """Every 16th real radiograph, with its class, split and boxes of the infection."""
    folder = real_data / "covid_xray"
    coco = json.loads((folder / "infection.json").read_text())
    ids = {entry["file_name"]: entry["id"] for entry in coco["images"]}
    pictures = []
    for row in [*csv.DictReader((folder / "manifest.csv").read_text().splitlines())][::16]:
        own = [box for box in coco["annotations"] if box["image_id"] == ids[row["file"]]]
        boxes = tuple(("infection", *box["bbox"]) for box in own)
        content = (folder / row["file"]).read_bytes()
        pictures.append(Picture(content, row["label"], row["split"], boxes, (256, 256)))
    return sorted(pictures, key=lambda picture: (picture.split, picture.label))


def write_dirty_and_clean(layout, pictures):
    if layout in layouts.WITHOUT_SPLITS:
        pictures = sorted((replace(one, split="") for one in pictures), key=lambda one: one.label)
    layout(DATA, pictures)
    layouts.add_dirt(DATA)
    write_clean = layouts.clean_coco if layout in layouts.WITH_BOXES else layouts.clean_table
    write_clean(Path("clean"), pictures)


def build_starter(data=DATA, **answer):
    starter = write_starter_scenario("mine", data, replace(ACCEPTING, **answer), force=True)
    assert not starter.todo
    return build_federation(load_scenario(starter.path, SMALL))


def load_cohorts(data):
    """Return the classes, and the content of each twin's training, validation and test set."""
    federation = build_starter(data)
    contents = [federation.catalogue.classes, federation.scenario.task]
    for shard in federation.shards.values():
        for samples in (shard.train, shard.validation, shard.test):
            cohort = federation.scenario.data.source.read(samples)
            contents += [hash(cohort.pixels.tobytes()), cohort.labels.tolist()]
            contents += [a.tolist() for key in ("boxes", "kinds") for a in getattr(cohort, key, ())]
    return contents


def invoke(*words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    return result.output


def run_and_evaluate(name, suffix="", *options):
    """Run `new` and `run` on a folder, and `evaluate` on `name + suffix`. Return the results."""
    changes = [f"--set={change}" for change in (*SMALL, "rounds=2", "local_baseline=false")]
    invoke("new", name, "--data", name, "--accept=left-out", *options)
    invoke("run", f"{name}.yaml", "--executor=local", "--no-report", f"--out={name}-run", *changes)
    model = min(Path(f"{name}-run/models").glob("*.safetensors"))
    invoke("evaluate", str(model), name + suffix, f"--out={name}-scores")
    scores = json.loads(Path(f"{name}-scores.json").read_text())["evaluation"]
    mean = json.loads(Path(f"{name}-run/summary.json").read_text())["mean"]
    # So short a run can score 0 with any boxes, but its weights depend on every box.
    weights = {key: hash(values.tobytes()) for key, values in load_file(model).items()}
    return mean, scores.get("classifier") or scores["detector"], weights


@pytest.mark.slow
@pytest.mark.parametrize("layout", keep_fast(ALL_LAYOUTS, layouts.kaggle_with_nested_copy))
def test_messy_data_set_layout_loads_same_data_as_clean_label_table(layout):
    write_dirty_and_clean(layout, PICTURES)
    assert load_cohorts(DATA) == load_cohorts(Path("clean"))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", keep_fast(ALL_LAYOUTS, *FIRST_LAYOUTS))
def test_scenario_that_names_only_a_messy_folder_is_refused_until_it_is_imported(layout):
    write_dirty_and_clean(layout, PICTURES)
    before = {file: file.read_bytes() for file in DATA.rglob("*") if file.is_file()}
    use = "coco_boxes" if layout in layouts.WITH_BOXES else "images"
    scenario = {
        "rounds": 1,
        "topology": {"use": "ring", "twins": 2},
        "task": "classification" if use == "images" else "detection",
        "data": {"use": use, "path": "data", "size": 64, "broken": "skip"},
    }
    Path("old.yaml").write_text(json.dumps(scenario))

    def describe(source):
        catalogue = source.list_samples({}, 0)
        return sorted(
            (
                identity.images,
                one.label,
                one.split or "train",
                np.round(getattr(one, "edges", ()), 2).tolist(),
            )
            for one, identity in catalogue.map_identities().items()
        )

    if layout is not layouts.long_split_names:  # these are plain class folders
        with pytest.raises(DataError, match=r"E335.*p2pftl import"):
            describe(load_scenario(Path("old.yaml")).data.source)
    invoke("import", "old.yaml", "--accept=left-out")
    imported = load_scenario(Path("old.yaml")).data.source
    assert describe(imported) == describe(import_source("clean", size=64))
    assert before == {file: file.read_bytes() for file in DATA.rglob("*") if file.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("layout", ALL_LAYOUTS)
def test_zipped_real_radiographs_load_same_data_as_clean_label_table(layout, radiographs):
    write_dirty_and_clean(layout, radiographs)
    archive = Path(shutil.make_archive("download", "zip", DATA))
    assert load_cohorts(archive) == load_cohorts(Path("clean"))


@pytest.mark.slow
@pytest.mark.parametrize("layout", FIRST_LAYOUTS)
def test_training_on_messy_data_set_layout_gives_same_scores_as_clean_label_table(
    layout, radiographs
):
    write_dirty_and_clean(layout, radiographs)
    assert run_and_evaluate("data") == run_and_evaluate("clean")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "line"),
    [
        ("\ufeffFile;Label;Patient ID;Hospital", "{file};{label};{id:03};{site}"),
        ('"","file","label","patient_id","hospital"', '"{n}","{file}",{label},{id},"{site}"'),
        (",filename,label,patient_id,hospital", "{n},{file},{label},{id}.0,{site}"),
    ],
    ids=["spreadsheet", "R", "pandas"],
)
def test_training_on_messy_csv_export_gives_same_scores_as_clean_label_table(
    header, line, radiographs
):
    dirty = [header, line.format(n=99, file="preview.png", label="NA", id=1, site="a"), "cut off"]
    clean = ["file,label,patient,site"]
    for n, picture in enumerate(radiographs):
        site = "ab"[n % 2]
        dirty.append(line.format(n=n, file=f"{n}.png", label=picture.label, id=n // 4, site=site))
        clean.append(f"{n}.png,{picture.label},{site}{n // 4},{site}")
    for root, lines in ((DATA, dirty), (Path("clean"), clean)):
        write_images(root, radiographs, "{n}.png")
        write_file(root / "labels.csv", "\r\n".join(lines))
    layouts.add_dirt(DATA)
    column = "Patient ID" if ";" in header else "patient_id"
    answer = ("--patient-column", f"site,{column}")
    assert run_and_evaluate("data", ".yaml", *answer) == run_and_evaluate("clean", ".yaml")


@pytest.mark.slow
def test_generated_config_reports_mask_files_and_skips_damaged_image():
    layouts.busi(DATA, PICTURES)
    write_file(next(DATA.rglob("*(3).png")), b"cut")
    next(DATA.rglob("*(5).png")).unlink()  # its masks remain
    assert "72 of 107 files: segmentation masks" in invoke(
        "new", "mine", "--data", "data", "--task=classification"
    )
    assert len(build_starter().catalogue.samples) == 34


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "classes", [("with_mask", "without_mask"), ("test positive", "test negative")]
)
def test_class_folders_with_mask_or_test_in_their_names_are_still_read_as_classes(classes):
    pictures = [replace(one, label=classes[k % 2]) for k, one in enumerate(PICTURES)]
    write_images(DATA, pictures, "{label}/{label}_{n}.png")
    catalogue = build_starter().catalogue
    assert ({*catalogue.classes}, len(catalogue.samples)) == ({*classes}, 36)


def test_images_with_masks_but_no_classes_are_refused_for_classification():
    write_images(DATA, PICTURES, "Kvasir-SEG/images/{n}.png", "Kvasir-SEG/masks/{n}.png")
    with pytest.raises(DataError, match=r"E335.*segmentation"):
        Images("data").list_samples({}, 0)


def test_patient_folder_in_two_classes_is_one_patient():
    for k, picture in enumerate(PICTURES):
        write_file(DATA / f"{k % 2}/patient{k // 4}/{k}.png", picture.content)
    assert len({one.patient for one in import_source(DATA).list_samples({}, 0).samples}) == 9


@pytest.mark.slow
@pytest.mark.parametrize("layout", [layouts.covid_radiography, slow(layouts.darknet)])
def test_metadata_table_adds_patient_ids_to_class_folder_and_detection_data_sets(layout):
    layout(DATA, PICTURES)
    write_file(DATA / "meta.csv", "file,patient\n" + "\n".join(f"{n},p{n // 2}" for n in range(36)))
    assert len({sample.patient for sample in build_starter().catalogue.samples}) == 18


@pytest.mark.slow
def test_one_hot_columns_are_read_as_classes():
    write_images(DATA, PICTURES, "input/ISIC_{n}.png")
    lines = [f"ISIC_{n},{1 - n % 2}.0,{n % 2}.0" for n in range(36)]
    write_file(DATA / "GroundTruth.csv", "\n".join(["image,MEL,NV", *lines]))
    catalogue = build_starter().catalogue
    assert [catalogue.classes[sample.label] for sample in catalogue.samples] == ["mel", "nv"] * 18


def test_damaged_labels_csv_raises_error_instead_of_falling_back_to_class_folders():
    layouts.covid_radiography(DATA, PICTURES)
    write_file(DATA / "labels.csv", "file,label\n0,a\n1,b,c\n")
    with pytest.raises(DataError, match="E334"):
        build_starter()


def test_image_label_and_patient_under_dp_do_not_depend_on_other_patients_files():
    source = Images("data", classes=("benign", "malignant"), independent_patients=True)
    write_images(DATA, PICTURES[:1], "{split}/{label}/{n}.png")
    alone = source.list_samples({}, 0)
    write_images(DATA, PICTURES, "{split}/{label}/{n}.png")
    together = source.list_samples({}, 0)
    assert (alone.samples, alone.identities) == (together.samples[:1], together.identities[:1])


def test_missing_image_is_not_replaced_by_file_of_same_name_in_other_split():
    layouts.roboflow_coco(DATA, PICTURES)
    (DATA / "Testing/8.png").unlink()
    starter = write_starter_scenario("mine", DATA)
    assert starter.found.startswith("35 images")
    assert "no such file" in get_detail(starter, "left out")


@pytest.mark.slow
@pytest.mark.parametrize("rival", ["table", slow("coco"), slow("boxes and table"), slow("folders")])
def test_conflicting_label_sources_raise_error_that_labels_option_resolves(rival):
    write_images(DATA, PICTURES, "{label}/{n}.png")
    changed = [replace(PICTURES[0], label="malignant", boxes=()), *PICTURES[1:]]
    if rival == "coco":
        layouts.write_coco(DATA, changed, "SECRET.json", "{n}.png")
    else:
        write_lines(DATA, changed, "SECRET.csv", "{n},{label}", "file,label")
    if rival == "table":
        write_lines(DATA, PICTURES, "other.csv", "{n},{label}", "file,label")
    elif rival != "folders":
        layouts.write_coco(DATA, PICTURES, "other.json", "{n}.png")
    result = CliRunner().invoke(app, ["new", "mine", "--data", "data"])
    assert (result.exit_code, "E335" in result.output) == (2, True)
    assert "SECRET" not in result.output
    catalogue = build_starter(labels=next(DATA.glob("SECRET.*"))).catalogue
    assert catalogue.classes[catalogue.samples[0].label] in ("malignant", "nothing")


def test_label_table_id_matching_several_images_raises_ambiguity_error():
    write_images(DATA, PICTURES[:18], "left/{n}.png")
    write_images(DATA, PICTURES[18:], "right/{n}.png")
    write_lines(DATA, PICTURES[:18], "labels.csv", "{n},{label}", "file,label")
    with pytest.raises(DataError, match=r"E335.*labels.csv:2"):
        build_starter()


def test_image_with_several_box_classes_counts_for_each_and_is_labelled_by_rarest():
    layouts.clean_coco(DATA, PICTURES)
    source = CocoBoxes("data", "data/coco.json")
    catalogue = source.list_samples({}, 0)
    assert count_patients(source, catalogue).classes == {"lung": 33, "nodule": 18, "nothing": 3}
    assert sum(sample.label == 2 for sample in catalogue.samples) == 18


def test_class_of_detection_image_under_dp_does_not_depend_on_other_patients():
    source = CocoBoxes(
        "data", "data/coco.json", classes=("lung", "nodule"), independent_patients=True
    )
    both = PICTURES[4]
    labels = set()
    for box in both.boxes:  # the other patient decides which class is rarer
        layouts.clean_coco(DATA, [both, replace(PICTURES[5], boxes=(box,))])
        labels.add(source.list_samples({}, 0).samples[0].label)
    assert len(labels) == 1


@pytest.mark.slow
def test_detector_anchors_cover_rare_small_objects_even_if_few_images_are_sampled(monkeypatch):
    monkeypatch.setattr("p2pftl.scenario.federation.MAX_EXAMPLES", 2)
    lungs = (("lung", 2, 5, 35, 50), ("lung", 41, 5, 35, 50)) * 3
    layouts.clean_coco(DATA, [replace(one, boxes=lungs + one.boxes[1:]) for one in PICTURES])
    task = build_starter().scenario.task
    assert (min(task.anchors), max(task.anchors), task.stride) == (7, 37, 4)


@pytest.mark.parametrize(
    ("convert", "word"),
    [
        (lambda x, y, w, h: (x / 80, y / 64, w / 80, h / 64), "normalised"),
        (lambda x, y, w, h: (x, y, x + w, y + h), "right, bottom"),
    ],
)
def test_normalised_or_corner_coordinates_in_coco_are_refused(convert, word):
    pictures = [
        replace(one, boxes=[(b[0], *convert(*b[1:])) for b in one.boxes]) for one in PICTURES
    ]
    layouts.clean_coco(DATA, pictures)
    for read in (build_starter, lambda: CocoBoxes("data", "data/coco.json").list_samples({}, 0)):
        with pytest.raises(DataError, match=f"E333.*{word}"):
            read()


@pytest.mark.parametrize(
    "line", ["0 40 30 8 8", slow("2 .5 .5 .1 .1"), slow("0 .5 .5 .1"), slow("0 .5 .5 0 .1")]
)
def test_images_with_invalid_yolo_annotations_are_left_out_and_counted(line):
    layouts.darknet(DATA, PICTURES)
    for number in (3, 9, 20):
        write_file(DATA / f"obj/{number}.txt", line)
    starter = write_starter_scenario("mine", DATA, ACCEPTING)
    assert starter.found.startswith("33 images")
    assert get_detail(starter, "left out").startswith("3 of 36 files")


@pytest.mark.slow
def test_generated_detection_config_does_not_test_on_copy_of_training_image():
    layouts.darknet(DATA, PICTURES)
    write_file(DATA / "obj/0.png", PICTURES[8].content)
    assert sum(sample.split == "test" for sample in build_starter().catalogue.samples) == 7


@pytest.mark.parametrize(
    ("images", "box_side", "rounds"), [(36, 0.6, 20), (400, 0.6, 11), (400, 0.1, 20)]
)
@pytest.mark.slow
def test_generated_detection_config_has_fewer_rounds_for_many_images_with_big_boxes(
    images, box_side, rounds
):
    for number in range(images):
        write_file(DATA / f"{number}.png", layouts.make_noise(number))
        write_file(DATA / f"{number}.txt", f"0 .5 .5 {box_side} {box_side}")
    assert load_scenario(write_starter_scenario("mine", data=DATA).path, SMALL).rounds == rounds


def test_yolo_polygon_becomes_its_bounding_box():
    write_images(DATA, PICTURES[:1], "a.png")
    write_file(DATA / "a.txt", "0 .25 .5 .5 .25 .75 .5")
    source = import_source(DATA, size=64)
    assert source.read(source.list_samples({}, 0).samples).boxes[0].tolist() == [[16, 16, 48, 32]]


@pytest.mark.slow
def test_real_zero_based_voc_files_give_same_boxes_and_patients_as_coco(real_data):
    folder = Path(shutil.copytree(real_data / "xray_boxes", DATA))
    found = []
    for annotations in (None, folder / "annotations_voc"):
        classes = ("Left Lung", "Consolidation")
        source = import_source(folder, ImportOptions(labels=annotations), classes=classes, size=64)
        found.append(
            {s.file: (s.patient, sorted(s.edges)) for s in source.list_samples({}, 0).samples}
        )
    assert found[0] == found[1]


@pytest.mark.slow
def test_dicom_folder_with_pascal_voc_files_generates_detection_config(real_data):
    starter = write_starter_scenario("mine", data=real_data / "dicom_ct")
    assert "lesion (37)" in get_detail(starter, "classes")
    assert load_scenario(starter.path, SMALL).data.source.has_boxes


def write_sites_with_external_hospital(own_test_split):
    """Write two training sites of 15 images each, and a site `far` with six test images."""
    write_images(DATA, PICTURES, "{n}.png")
    splits = [own_test_split] * 8 + ["train"] * 22 + ["test"] * 6
    sites = ["east", "west"] * 15 + ["far"] * 6
    lines = [f"{n}.png,{n // 2 % 2},{sites[n]},{splits[n]}" for n in range(36)]
    write_file(DATA / "labels.csv", "\n".join(["file,label,hospital,split", *lines]))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("own_test_split", "tested"), [("test", 4), ("train", 3)])
def test_hospital_with_only_test_images_is_evaluated_as_external_site(own_test_split, tested):
    write_sites_with_external_hospital(own_test_split)
    federation = build_starter()
    shards = {**federation.shards, **federation.left_out_shards}
    sites = {name: [one.site for one in shard.own_test] for name, shard in shards.items()}
    assert sites == {"east": ["east"] * tested, "west": ["west"] * tested, "far": ["far"] * 6}
    assert not any(note.startswith("E303") for note in federation.data_notes)


@pytest.mark.slow
def test_hospital_without_training_data_gives_error_as_twin_and_warning_if_not_held_out():
    write_sites_with_external_hospital("test")
    path = write_starter_scenario("mine", data=DATA).path
    joined = load_scenario(path, (*SMALL, "data.left_out_sites=[]", "evaluate.lead=all"))
    assert build_federation(joined).data_notes[-1].startswith("E303 6 of 14 ")
    swapped = (*SMALL, "data.left_out_sites=[east]", "topology.names=[far, west]")
    with pytest.raises(DataError, match=r"E303.*far"):
        build_federation(load_scenario(path, swapped))


@pytest.mark.slow
def test_ids_that_restart_at_each_hospital_count_as_the_user_answers():
    write_images(DATA, PICTURES, "{n}.png")
    lines = [f"{n}.png,{n % 2},{'abc'[n // 12]},{n % 12}" for n in range(36)]
    write_file(DATA / "labels.csv", "\n".join(["file,label,hospital,patient_id", *lines]))
    with pytest.raises(DataError, match=r"E335 .*--patient-column"):
        build_starter()
    for answer, count in (("site,patient_id", 36), ("patient_id", 12)):
        options = ImportOptions(patient_column=answer)
        assert f"of {count} patients" in write_starter_scenario(f"s{count}", DATA, options).found
