"""Test the groups in file and folder names, from their discovery to the split."""

import json
import os
from dataclasses import replace
from hashlib import sha256
from itertools import product
from pathlib import Path

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Sample
from p2pftl.data.column_aliases import SPLIT_NAMES
from p2pftl.data.path_names import is_image
from p2pftl.data.sources.volumes import Volumes
from p2pftl.importing.name_patterns import find_name_groups
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.shards import divide_among_twins
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.imports import get_detail, import_source, read_rows
from tests.support.data.layouts import MASK, make_noise, write_file

CLASSES = ("normal", "covid")
PATTERN = r"(\d+) \("


def make_names(*templates):
    """Return the patient of each path, for 24 patients with 4 slices."""
    names = {}
    for template, p, z in product(templates, range(24), range(1, 5)):
        name = template.format(
            c=CLASSES[p % 2],
            numbered=("Normal", "COVID-19")[p % 2],
            by_slice=CLASSES[z % 2],
            p=p + 50,
            first=p + 1,
            k=p // 2 + 1,
            z=z,
            n=p // 2 * 4 + z,
            word=chr(97 + p) + "son",
            hex=sha256(bytes(p)).hexdigest()[:8],
            hash=sha256(bytes(len(names))).hexdigest()[:32],
            split="train" if p < 16 else "test",
            in_split=p % 16 + 1,
            leaky="test" if z == 4 else "train",
        )
        names[name] = p
    return names


def find(names):
    samples = [
        Sample(name, 0, int("covid/" in name), name, split=SPLIT_NAMES.get(Path(name).parts[0], ""))
        for name in names
    ]
    return find_name_groups(samples, CLASSES)


def write(root, *templates):
    names = make_names(*templates)
    for number, name in enumerate(names):
        write_file(root / name, make_noise(number))
    return {str(root / name): patient for name, patient in names.items()}


def assert_groups_are_patients(keys, patients):
    assert len({*keys}) == len({*zip(keys, patients, strict=True)}) == 24


@pytest.mark.parametrize(
    "templates",
    [
        "{c}/{p} ({z}).jpg",
        "{c}/{k} ({z}).jpg",
        "{c}/patient{k}_slice{z}.png",
        "{by_slice}/{first}_{z}.png",
        "{by_slice}/p{p}_{by_slice}_{z}.png",
        "{c}/ID_{p:04}_z{z:03}.png",
        "{c}/{c}_{k}_{z}.png",
        "{c}/{numbered}_{k}_{z}.png",
        "{c}/p{p}s{z}.png",
        "{c}/{hex}_{z}.png",
        "{c}/{word}_{z}.png",
        "{c}/1.2.840.{p}.{z}.png",
        "{c}/slice_{z}_patient_{p}.png|{c}/slice_1{z}_patient_{p}.png",
        "{c}/{p}_1_{z}.png|{c}/{p}_2_{z}.png",
        "images/{hex}/{z}.png",
        "{c}/{k}/axial/{z}.png",
        "{leaky}/{c}/{first}_{z}.png",
        "{split}/images/{in_split}_{z}.png",
        "{c}/{p}-{z}-_jpg.rf.{hash}.jpg|{c}/{p}-{z}-_jpg.rf.{hash}.jpg",
        "{c}/{p}_{z}.png|{c}/aug_{p}_{z}.png",
        "{c}/{p}_{z}.png|{c}/aug_{n}_{p}_{z}.png",
        "original/{c}/{first}_{z}.png|augmented/{c}/{first}_{z}.png",
    ],
)
def test_names_with_patients_give_one_group_for_each(templates):
    names = make_names(*templates.split("|"))
    groups = find(names)
    assert_groups_are_patients(groups.keys, names.values())
    assert groups.are_patients
    assert groups.crossing == (24 if "leaky" in templates else 0)


@pytest.mark.parametrize(
    "template",
    [
        "{c}/{c} ({n}).png",
        "{c}/{c} case ({n}).jpg",
        "{c}/{numbered} ({n}).png",
        "{c}/{n:04}.png",
        "{c}/{n}_{c}.png",
        "{c}/img_{n}_512x512.png",
        "{c}/{hash}.png",
        "{split}/{c}/{split}-{c}_{n}.png",
        "{c}/{c}-{n}-_png.rf.{hash}.jpg",
        "{c}/batch{k}_{n}.png",
        "images_{k}/{hash}.png",
    ],
)
def test_class_names_and_running_numbers_give_no_groups(template):
    assert find(make_names(template)) is None


@pytest.mark.parametrize(
    "templates",
    [
        "train/{c}/{c}-{n}-_png.rf.{hash}.jpg|test/{c}/{c}-{n}-_png.rf.{hash}.jpg",
        "{c}/{c} ({n}).png|{c}/aug_{c} ({n}).png",
        "{c}/{c} ({n}).png|{c}/aug_{p}_{c} ({n}).png",
        "{c}/{n}.png|{c}/{n}_aug1.png|{c}/{n}_flip.png",
    ],
)
def test_augmented_copies_stay_together_but_are_no_patients(templates):
    groups = find(make_names(*templates.split("|")))
    assert len({*groups.keys}) == 96
    assert groups.keys[:96] == groups.keys[-96:]
    assert not groups.are_patients


def test_class_with_running_numbers_beside_one_with_patients_is_no_patient():
    names = [name for name in make_names("{c}/{p}_{z}.png") if "normal" in name]
    groups = find([*names, *(f"covid/Covid ({n}).png" for n in range(48))])
    assert (len({*groups.keys}), groups.are_patients) == (12 + 48, False)


@pytest.mark.parametrize(
    "name",
    [
        "covid_xray",
        "iqothnccd_ct",
        "lidc_nodules",
        "luna_boxes",
        "mednist",
        "sars_cov2_ct",
        "xray_boxes",
    ],
)
@pytest.mark.slow
def test_real_data_without_patients_in_their_names_get_no_groups(real_data, name):
    files = sorted(filter(is_image, (real_data / name).rglob("*")))
    classes = sorted({file.parent.name for file in files})
    samples = [
        Sample(os.path.relpath(file, real_data / name), 0, classes.index(file.parent.name), "")
        for file in files
    ]
    assert find_name_groups(samples, classes=classes) is None
    assert find_name_groups(samples) is None


def start(root, **options):
    """Run `new`, and return the data source of its scenario."""
    starter = write_starter_scenario(str(root.parent / "s"), root, ImportOptions(**options))
    assert "24 patients" in starter.found
    assert "smith" not in str(starter.details) + starter.path.read_text()
    return load_scenario(starter.path).data.source


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("task", ["classification", "multilabel"])
def test_starter_names_the_patients_in_its_table(tmp_path, task, is_private):
    root = tmp_path / "data"
    names = write(root, "smith{p}_{z}.png" if task == "multilabel" else "{c}/smith{k} ({z}).png")
    if task == "multilabel":
        lines = [f"{Path(name).name},{p % 2},{p // 12}" for name, p in names.items()]
        write_file(root / "labels.csv", "\n".join(["file,a,b", *lines]))
    source = replace(start(root, task=task), independent_patients=is_private)
    catalogue = source.list_samples({}, 0)
    samples = catalogue.samples
    assert_groups_are_patients([s.patient for s in samples], [names[s.file] for s in samples])
    assert (catalogue.group, catalogue.objection, catalogue.label_unit) == (
        "patient",
        None,
        "image",
    )
    assert not any(note.startswith(codes.PATIENT_IDENTITY) for note in catalogue.notes)


@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("imagesTr/pat{p:02}_visit{v}_0000.nii.gz", "labelsTr/pat{p:02}_visit{v}.nii.gz"),
        ("pat{p}_visit{v}/ct.nii.gz", "pat{p}_visit{v}/liver.nii.gz"),
        ("{c}/pat{p}_{v}.nii.gz", ""),
    ],
)
def test_repeated_volumes_of_a_patient_get_one_patient_in_the_table(tmp_path, image, mask):
    root = tmp_path / "data"
    volume, labels = make_volume()
    for p, v in product(range(10), range(3)):
        write_nifti(root / image.format(p=p, v=v, c=CLASSES[p % 2]), volume)
        if mask:
            write_nifti(root / mask.format(p=p, v=v), labels)
    if "Tr" in image:
        write_file(root / "dataset.json", json.dumps({"labels": {"liver": 1, "tumour": 2}}))
    rows = read_rows(import_source(root).manifest)
    pairs = {(row["patient"], row["file"].partition("pat")[2].partition("_")[0]) for row in rows}
    assert (len(rows), len(pairs), len(dict(pairs))) == (30, 10, 10)


def test_split_of_boxes_by_image_is_replaced_by_one_by_group(tmp_path):
    root = tmp_path / "data"
    names = write(root, "{leaky}/images/{p}_{z}_png.rf.{hash}.png")
    for name in names:
        write_file(Path(name.replace("/images/", "/labels/")).with_suffix(".txt"), "0 .5 .5 .2 .2")
    samples = start(root).list_samples({}, 0).samples
    assert_groups_are_patients([s.patient for s in samples], [names[s.file] for s in samples])
    assert [sample.split for sample in samples] == [""] * 96


def test_split_column_of_the_user_wins_over_groups_in_names(tmp_path):
    root = tmp_path / "data"
    names = [Path(name).name for name in write(root, "{p}_{z}.png")]
    splits = ["test" if name.endswith("4.png") else "train" for name in names]
    lines = [f"{name},{k // 4 % 2},{splits[k]}" for k, name in enumerate(names)]
    write_file(root / "labels.csv", "\n".join(["file,label,split", *lines]))
    starter = write_starter_scenario(str(tmp_path / "s"), root)
    assert [row["split"] for row in read_rows(starter.table)] == splits
    assert starter.found.startswith("96 images")
    assert "divides 24 groups" in get_detail(starter, "note")


def test_augmented_copies_share_a_part_without_counting_as_patients(tmp_path):
    write(tmp_path / "data", "{c}/{n}.png", "{c}/{n}_flip.png")
    catalogue = import_source(tmp_path / "data", size=16).list_samples({}, 0)
    assert (catalogue.group, len({one.patient for one in catalogue.samples})) == ("image", 96)


@pytest.mark.slow
def test_starter_for_masks_measures_only_the_training_groups(tmp_path, monkeypatch):
    root = tmp_path / "data"
    names = write(root, "{leaky}/images/ID_{p:04}_z{z}.png")
    for name in names:
        write_file(Path(name.replace("/images/", "/masks/")), MASK)
    measured = []
    measure = Volumes.measure_sample
    monkeypatch.setattr(
        Volumes, "measure_sample", lambda self, one: measured.append(one) or measure(self, one)
    )
    start(root)
    scenario = load_scenario(tmp_path / "s.yaml")
    source = scenario.data.source
    twins = dict.fromkeys(scenario.topology.build(scenario.seed).names)
    shards = divide_among_twins(scenario, source.list_samples({}, 0), twins).values()
    training = {sample.file for shard in shards for sample in shard.train}
    assert set() < {sample.file for sample in measured} <= training
    tested = {names[sample.file] for shard in shards for sample in shard.test}
    assert tested.isdisjoint(map(names.get, training))


def test_one_divided_group_loses_only_its_test_image(tmp_path):
    names = write(tmp_path / "data", "{split}/{c}/{p} ({z}).png")
    write_file(tmp_path / "data/test/normal/50 (9).png", make_noise(999))
    source = import_source(tmp_path / "data", size=16, broken="skip")
    samples = source.list_samples({}, 0).samples
    assert {sample.file for sample in samples} == {*names}
    assert sum(sample.split == "test" for sample in samples) == 32


@pytest.mark.parametrize(("pattern", "patients"), [(PATTERN, 24), (r"/\d", 3), (".+", 96)])
def test_pattern_of_the_user_wins_over_the_guess(tmp_path, pattern, patients):
    write(tmp_path / "data", "{c}/{p} ({z}).png")
    source = import_source(tmp_path / "data", ImportOptions(patient_pattern=pattern))
    assert len({row["patient"] for row in read_rows(source.manifest)}) == patients


@pytest.mark.parametrize("pattern", ["(", "(q)"])
def test_unusable_pattern_is_refused(tmp_path, pattern):
    write(tmp_path / "data", "{c}/{z}.png")
    with pytest.raises(DataError) as caught:
        import_source(tmp_path / "data", ImportOptions(patient_pattern=pattern))
    assert (caught.value.code, caught.value.where) == (codes.PATIENT_IDENTITY, "--patient-pattern")


@pytest.mark.parametrize("template", ["{}.png", "cju{}.jpg", "ID_{:.9}.png"])
def test_many_random_names_that_begin_alike_give_no_groups(template):
    assert find([template.format(sha256(bytes(k)).hexdigest()) for k in range(1000)]) is None
