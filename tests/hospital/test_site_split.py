"""The split of a site that sees only its own data, as these data change."""

import json
import random
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue, DataSource, Sample, Shard
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.patients import make_sample_identity, merge_linked_patient_keys, pseudonymize_keys
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.npz import Npz
from p2pftl.data.split import Iid
from p2pftl.hospital.holdout import list_site_samples, split_site
from tests.support.data.ct_volume import make_volume, write_nifti, write_series
from tests.support.data.image_folders import levels
from tests.support.data.imports import list_patient_folders

KEY, CLASSES = b"secret", ("a", "b")


def make_catalogue(images: Iterable[tuple[object, object]], block: int = 0) -> Catalogue:
    """List (patient, content) as a reader does; the content is the name of the file."""
    names, contents = zip(*((str(a), str(b)) for a, b in images), strict=True)
    keys = [str(k // block) if block else name for k, name in enumerate(names)]
    patients = pseudonymize_keys(merge_linked_patient_keys(keys, contents))
    return Catalogue(
        tuple(Sample(contents[k], k, k % 2, patient) for k, patient in enumerate(patients)),
        CLASSES,
        False,
        "grey",
        identities=tuple(
            make_sample_identity([] if block else [name], [content.encode()])
            for name, content in zip(names, contents, strict=True)
        ),
    )


def mark(catalogue: Catalogue, splits: Mapping[str, str]) -> Catalogue:
    samples = tuple(replace(s, split=splits.get(s.patient, "train")) for s in catalogue.samples)
    return replace(catalogue, samples=samples)


def list_parts(shard: Shard) -> list[set[str]]:
    return [{s.file for s in part} for part in (shard.train, shard.validation, shard.test)]


def test_site_split_matches_requested_fractions_and_depends_on_secret_key() -> None:
    catalogue = make_catalogue((k // 2, k) for k in range(2000))
    shard, record = split_site(catalogue, KEY, 0.2, 0.25, {})
    assert [len(part) / 2000 for part in list_parts(shard)] == pytest.approx(
        [0.6, 0.2, 0.2], abs=0.04
    )
    assert shard.own_test == shard.test
    assert split_site(catalogue, KEY, 0.5, 0.1, json.loads(json.dumps(record))) == (shard, record)
    other, other_record = split_site(catalogue, b"other", 0.2, 0.25, {})
    assert len({*other.test} & {*shard.test}) < len(shard.test) / 2
    assert not record.keys() & other_record.keys()
    with pytest.raises(DataError, match="E306"):
        split_site(catalogue, b"other", 0.2, 0.25, record)


def test_stratified_site_split_matches_fractions_and_is_stable_as_data_grows() -> None:
    few, more = (make_catalogue((k, k) for k in range(count)) for count in (26, 40))
    for key in (b"%d" % number for number in range(20)):
        shard, record = split_site(few, key, 0.2, 0.2, {}, is_stratified=True)
        assert [*map(len, list_parts(shard))] == [17, 4, 5]
        assert sum(sample.label for sample in shard.test) in (2, 3)
        later, _ = split_site(more, key, 0.2, 0.2, record, is_stratified=True)
        assert all(map(set.issubset, list_parts(shard), list_parts(later), strict=True))


def test_site_split_keeps_existing_assignments_when_patients_are_added() -> None:
    few, more = (
        list_parts(
            split_site(make_catalogue((k, k) for k in range(start, 200)), KEY, 0.2, 0.2, {})[0]
        )
        for start in (10, 0)
    )
    assert all(old <= new for old, new in zip(few, more, strict=True))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("block", [0, 3])
def test_site_split_never_moves_training_image_to_test_set_as_data_changes(block: int) -> None:
    for seed in range(10):
        rng, trained, record = random.Random(seed), set[str](), dict[str, str]()
        pool = sorted((rng.randrange(60), rng.randrange(600)) for _ in range(120))  # with copies
        for step in range(6):
            images = [image for image in pool if rng.random() < 0.8]
            catalogue = make_catalogue(
                [*images, *((f"z{step}", f"z{step}{k}") for k in range(6))], block
            )
            shard, record = split_site(catalogue, KEY, 0.3, 0.2, record)
            train, validation, test = list_parts(shard)
            trained |= train | validation
            assert test
            assert not test & trained
            parts = (shard.train, shard.validation, shard.test)
            assert sum(map(len, parts)) == len(catalogue.samples)
            count = sum(len({s.patient for s in part}) for part in parts)
            assert count == len({s.patient for s in catalogue.samples})


@pytest.mark.parametrize("patients", ["abc", "aab", "aaabb", "abcd"])
def test_site_split_gives_small_site_stable_nonempty_test_set(patients: str) -> None:
    catalogue = make_catalogue(zip(patients, range(9), strict=False))
    for key in range(30):
        shard, record = split_site(catalogue, bytes([key]), 0.4, 0.4, {})
        assert shard.test
        assert len(shard.train) >= 2
        assert split_site(catalogue, bytes([key]), 0.4, 0.4, record)[0] == shard


@pytest.mark.parametrize("patients", ["ab", "aaaa"])
def test_site_split_rejects_site_with_too_little_data(patients: str) -> None:
    with pytest.raises(DataError, match="E304"):
        split_site(make_catalogue(zip(patients, range(9), strict=False)), KEY, 0.2, 0.2, {})


def test_site_split_follows_split_column_unless_it_leaks_training_data_to_test() -> None:
    catalogue = make_catalogue((k * 5 % 7, k) for k in range(21))
    marked = mark(catalogue, {"p0002": "test", "p0006": "test", "p0003": "val"})
    shard, record = split_site(marked, KEY, 0.5, 0.5, {})
    assert shard == split_into_shards(marked, ["a"], Iid(), 0.5, 0.5, 0)["a"]
    assert split_site(marked, KEY, 0.5, 0.5, record) == (shard, record)
    for patient in ("p0001", "p0003"):
        with pytest.raises(DataError, match="E306"):
            split_site(mark(catalogue, {patient: "test"}), KEY, 0.5, 0.5, record)


def write_site(kind: str, root: Path, studies: Mapping[str, int]) -> DataSource:
    """Write a folder for each study, whose first letter is its patient."""
    for name, seed in studies.items():
        hu, mask = make_volume(seed)
        if kind == "images":
            (root / name).mkdir(parents=True)
            Image.fromarray(levels(seed)).save(root / name / "1.png")
        elif kind == "dicom":
            write_series(root / name, hu[2:3], f"patient {name[0]}")
        else:
            write_nifti(root / name / "ct.nii", hu)
            write_nifti(root / name / "liver.nii", mask)
    table = root / "labels.csv"
    table.write_text("file,label\n" + "".join(f"{name},a\n" for name in studies))
    if kind == "volumes":
        return list_patient_folders(root, structures={"liver": "liver"})
    sources = {"images": Images, "dicom": Dicom, "labelled": LabelledVolumes}
    source: DataSource = sources[kind](path=str(root), manifest=str(table), classes=CLASSES)
    return source


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", ["images", "dicom", "labelled", "volumes"])
def test_patient_and_image_identities_are_stable_when_folder_moves_and_grows(
    kind: str, tmp_path: Path
) -> None:
    old = list_site_samples(write_site(kind, tmp_path / "old", {"b": 1, "c": 2}), 0).identities
    shutil.rmtree(tmp_path / "old")
    source = write_site(kind, tmp_path / "new", {"a": 0, "b": 1, "c": 3, "cz": 4})
    a, b, *others = list_site_samples(source, 0).identities
    assert b == old[0]
    assert a.patient != b.patient
    assert others[0].patient == old[1].patient
    assert others[0].images != old[1].images
    assert (others[1].patient == old[1].patient) == (kind == "dicom")  # by its PatientID


def test_npz_site_split_detects_train_test_leakage_by_pixel_content(tmp_path: Path) -> None:
    images, path = np.stack([levels(k) for k in range(5)]), tmp_path / "a.npz"
    source = Npz(str(path), classes=CLASSES)

    def list_rows(train: list[int], test: list[int]) -> Catalogue:
        np.savez(
            path,
            train_images=images[train],
            train_labels=[0, 1],
            test_images=images[test],
            test_labels=[0, 1],
        )
        return list_site_samples(source, 0)

    catalogue = list_rows([0, 1], [1, 2])
    shard, record = split_site(catalogue, KEY, 0.2, 0.2, {})
    assert [sample.index for sample in shard.test] == [1]
    assert catalogue.notes[0].startswith("E305 1 of 4")
    with pytest.raises(DataError, match="E306"):
        split_site(list_rows([3, 4], [0, 2]), KEY, 0.2, 0.2, record)
