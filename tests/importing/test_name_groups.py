"""Test the groups in file and folder names, from their discovery to the split."""

import json
import shlex
from collections import Counter
from hashlib import sha256
from itertools import product
from pathlib import Path

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.column_aliases import SPLIT_NAMES
from p2pftl.data.path_names import is_image
from p2pftl.data.sources.volumes import Volumes
from p2pftl.importing.name_patterns import find_name_groups
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import build_plan_from_federation
from p2pftl.scenario.shards import divide_among_twins
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.imports import get_detail, import_source, read_rows
from tests.support.data.layouts import MASK, make_noise, write_file

CLASSES = ("normal", "covid")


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
    rows = [
        {
            "file": name,
            "label": CLASSES["covid/" in name],
            "split": SPLIT_NAMES.get(Path(name).parts[0], ""),
        }
        for name in names
    ]
    return find_name_groups(rows)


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
    assert len({*zip(groups, names.values(), strict=True)}) == 24  # no patient is divided
    # Classes that each count from 1 share their groups, which costs nothing.
    assert len({*groups}) >= 12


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
def test_augmented_copies_stay_together(templates):
    groups = find(make_names(*templates.split("|")))
    assert len({*groups}) >= 48
    assert groups[:96] == groups[-96:]


def test_class_with_running_numbers_beside_one_with_patients_is_no_group():
    names = [name for name in make_names("{c}/{p}_{z}.png") if "normal" in name]
    groups = find([*names, *(f"covid/Covid ({n}).png" for n in range(48))])
    assert len({*groups}) == 12 + 48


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
    paths = [file.relative_to(real_data / name) for file in files]
    assert (
        find_name_groups([{"file": str(path), "label": path.parent.name} for path in paths]) is None
    )
    assert find_name_groups([{"file": str(path)} for path in paths]) is None


def start(root, **options):
    """Run `new`, and return the data source of its scenario."""
    starter = write_starter_scenario(str(root.parent / "s"), root, ImportOptions(**options))
    assert "24 groups" in get_detail(starter, "patients")
    assert "son" not in starter.path.read_text().replace("json", "").replace("person", "")
    return load_scenario(starter.path).data.source


@pytest.mark.slow
@pytest.mark.parametrize("task", ["classification", "multilabel"])
def test_guessed_groups_stay_together_but_are_no_patients(tmp_path, task):
    root = tmp_path / "data"
    names = write(root, "{word}_{z}.png" if task == "multilabel" else "{c}/{word} ({z}).png")
    if task == "multilabel":
        lines = [f"{Path(name).name},{p % 2},{p // 12}" for name, p in names.items()]
        write_file(root / "labels.csv", "\n".join(["file,a,b", *lines]))
    source = start(root, task=task)
    catalogue = source.list_samples({}, 0)
    samples = catalogue.samples
    assert_groups_are_patients([s.patient for s in samples], [names[s.file] for s in samples])
    assert (catalogue.group, len(samples)) == ("image", 96)
    assert any("optimistic" in note for note in catalogue.notes)
    assert {row["patient"] for row in read_rows(source.manifest)} == {""}


@pytest.mark.slow
def test_plan_counts_guessed_groups_as_blocks_and_not_as_images(tmp_path):
    root = tmp_path / "data"
    write(root, "{c}/{word} ({z}).png")
    starter = write_starter_scenario(str(tmp_path / "s"), root, ImportOptions())
    scenario = load_scenario(starter.path, ["model=compact"])
    federation = build_federation(scenario).prepare_data(lambda done, total: None)
    data = build_plan_from_federation(federation).to_plan_info()["data"]
    assert (data["images"], data["patients"], data["group"]) == (96, 24, "block")
    assert 4 * sum(data["tests"]["own"].values()) == data["test"]


@pytest.mark.slow
def test_notes_on_guessed_groups_warn_but_do_not_claim_a_split_of_single_images(tmp_path):
    root = tmp_path / "data"
    write(root, "{c}/{word} ({z}).png")
    starter = write_starter_scenario(str(tmp_path / "s"), root, ImportOptions())
    scenario = load_scenario(starter.path, ["model=compact"])
    federation = build_federation(scenario).prepare_data(lambda done, total: None)
    notes = " ".join(federation.catalogue.notes)
    assert "stay together" in notes
    assert "optimistic" in notes
    assert "single images" not in notes


@pytest.mark.slow
def test_one_image_per_patient_with_split_groups_is_refused(tmp_path):
    root = tmp_path / "data"
    write(root, "{c}/{word} ({z}).png")
    starter = write_starter_scenario(str(tmp_path / "s"), root, ImportOptions())
    scenario = load_scenario(starter.path, ["model=compact", "data.one_image_per_patient=true"])
    with pytest.raises(DataError, match="split_group") as raised:
        build_federation(scenario).prepare_data(lambda done, total: None)
    assert raised.value.code == codes.PATIENT_IDENTITY


@pytest.mark.slow
def test_template_that_new_suggests_states_the_guessed_groups_as_patients(tmp_path):
    write(tmp_path / "data", "{c}/{p} ({z}).png")
    starter = write_starter_scenario(str(tmp_path / "s"), tmp_path / "data")
    template = shlex.split(get_detail(starter, "patients").partition("--files")[2])[0]
    options = ImportOptions(files=template)
    stated = write_starter_scenario(str(tmp_path / "t"), tmp_path / "data", options)
    assert stated.found.endswith("of 24 patients")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("imagesTr/pat{p:02}_visit{v}_0000.nii.gz", "labelsTr/pat{p:02}_visit{v}.nii.gz"),
        ("pat{p}_visit{v}/ct.nii.gz", "pat{p}_visit{v}/liver.nii.gz"),
        ("{c}/pat{p}_{v}.nii.gz", ""),
    ],
)
def test_repeated_volumes_of_a_patient_get_one_group_in_the_table(tmp_path, image, mask):
    root = tmp_path / "data"
    volume, labels = make_volume()
    for p, v in product(range(10), range(3)):
        write_nifti(root / image.format(p=p, v=v, c=CLASSES[p % 2]), volume)
        if mask:
            write_nifti(root / mask.format(p=p, v=v), labels)
    if "Tr" in image:
        write_file(root / "dataset.json", json.dumps({"labels": {"liver": 1, "tumour": 2}}))
    rows = read_rows(import_source(root).manifest)
    pairs = {
        (row["split_group"], row["file"].partition("pat")[2].partition("_")[0]) for row in rows
    }
    assert (len(rows), len(pairs), len(dict(pairs))) == (30, 10, 10)


@pytest.mark.slow
def test_given_split_of_boxes_is_kept_and_noted_if_it_divides_groups(tmp_path):
    root = tmp_path / "data"
    names = write(root, "{leaky}/images/{p}_{z}_png.rf.{hash}.png")
    for name in names:
        write_file(Path(name.replace("/images/", "/labels/")).with_suffix(".txt"), "0 .5 .5 .2 .2")
    starter = write_starter_scenario(str(tmp_path / "s"), root)
    assert "divides 24 groups" in get_detail(starter, "warning")
    samples = load_scenario(starter.path).data.source.list_samples({}, 0).samples
    assert Counter(sample.split for sample in samples) == {"train": 72, "test": 24}


@pytest.mark.slow
def test_split_column_of_the_user_wins_over_groups_in_names(tmp_path):
    root = tmp_path / "data"
    names = [Path(name).name for name in write(root, "{p}_{z}.png")]
    splits = ["test" if name.endswith("4.png") else "train" for name in names]
    lines = [f"{name},{k // 4 % 2},{splits[k]}" for k, name in enumerate(names)]
    write_file(root / "labels.csv", "\n".join(["file,label,split", *lines]))
    starter = write_starter_scenario(str(tmp_path / "s"), root)
    assert [row["split"] for row in read_rows(starter.table)] == splits
    assert starter.found.startswith("96 images")
    assert "divides 24 groups" in get_detail(starter, "warning")


@pytest.mark.slow
def test_augmented_copies_share_a_part_without_counting_as_patients(tmp_path):
    write(tmp_path / "data", "{c}/{n}.png", "{c}/{n}_flip.png")
    catalogue = import_source(tmp_path / "data", size=16).list_samples({}, 0)
    assert (catalogue.group, len({one.patient for one in catalogue.samples})) == ("image", 96)


@pytest.mark.slow
def test_starter_for_masks_measures_only_the_training_groups(tmp_path, monkeypatch):
    root = tmp_path / "data"
    names = write(root, "images/ID_{p:04}_z{z}.png")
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


@pytest.mark.slow
def test_group_that_a_given_split_divides_loses_no_image(tmp_path):
    write(tmp_path / "data", "{split}/{c}/{p} ({z}).png")
    write_file(tmp_path / "data/test/normal/50 (9).png", make_noise(999))
    samples = import_source(tmp_path / "data", size=16, broken="skip").list_samples({}, 0).samples
    assert Counter(sample.split for sample in samples) == {"train": 64, "test": 33}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("template", "patients"),
    [
        ("{label}/{patient} (*).png", 24),
        ("{label}/{patient,\\d}*", 3),
        ("{label}/{patient}.png", 96),
    ],
)
def test_template_of_the_user_wins_over_the_guess(tmp_path, template, patients):
    write(tmp_path / "data", "{c}/{p} ({z}).png")
    rows = read_rows(import_source(tmp_path / "data", ImportOptions(files=template)).manifest)
    assert len({row["patient"] for row in rows}) == patients
    assert "split_group" not in rows[0]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("template", ["{}.png", "cju{}.jpg", "ID_{:.9}.png"])
def test_many_random_names_that_begin_alike_give_no_groups(template):
    assert find([template.format(sha256(bytes(k)).hexdigest()) for k in range(1000)]) is None
