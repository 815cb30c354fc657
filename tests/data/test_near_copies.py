"""Near copies are found, and stay together unless that would break a split or privacy."""

import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, number_patients
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.near_copies import LEAF_SIZE, compute_signature, find_near_copies
from p2pftl.data.sources.copy_groups import merge_near_copies
from p2pftl.data.sources.domains import Domain, Domains
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.npz import Npz
from p2pftl.data.split import Iid
from p2pftl.hospital.holdout import split_site, split_site_independently
from tests.support.data.dicom_folders import count_patients, list_folder, write_table
from tests.support.data.hospital import make_slice, save
from tests.support.data.image_folders import levels, table


def draw_texture(seed: int, side: int = 64) -> np.ndarray:
    return np.asarray(Image.fromarray(levels(seed, 16)).resize((side, side)))


def compress(pixels: np.ndarray) -> np.ndarray:
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "JPEG", quality=80)
    return np.asarray(Image.open(file))


ORIGINALS = [draw_texture(k) for k in range(20)]
DOUBLED = [*ORIGINALS, *map(compress, ORIGINALS)]


def list_images(
    root: Path, images: Sequence[np.ndarray], copies_at: str = "x,", **keys: Any
) -> Catalogue:
    """List images without patients. `copies_at` is the site and split from the 21st image on."""
    text = "file,label,site,split\n"
    for k, pixels in enumerate(images):
        Image.fromarray(pixels).save(root / f"{k}.png")
        text += f"{k}.png,{k % 2},{'x,' if k < 20 else copies_at}\n"
    return Images(manifest=table(root, text), size=16, **keys).list_samples({}, 0)


def test_near_duplicate_search_finds_exactly_the_edited_copies_of_images() -> None:
    images = [draw_texture(k) for k in range(3 * LEAF_SIZE)]
    copies = [
        compress(images[0]),
        draw_texture(1, 300),
        images[2] * 0.6 + 40,
        np.roll(images[3], 1, 0),
    ]
    signatures = [*map(compute_signature, [*images, *copies, *np.zeros((2, 8, 8))])]
    pairs = find_near_copies(signatures, np.arange(len(signatures))).pairs
    assert pairs.tolist() == [[k, len(images) + k] for k in range(4)]


def test_near_duplicate_images_share_a_split_in_simulation_and_deployment(tmp_path: Path) -> None:
    catalogue = merge_near_copies(list_images(tmp_path, DOUBLED))
    assert catalogue.notes[-1].startswith("E305 20 of 40 ")
    at_site = list_images(tmp_path, DOUBLED)
    assert count_patients(at_site) == 40
    shards = split_into_shards(catalogue, ["a", "b"], Iid(), 0.3, 0.2, 1).values()
    for shard in (*shards, split_site(at_site, b"key", 0.3, 0.2, {})[0]):
        for part in (shard.train, shard.validation, shard.test):
            assert 2 * len({int(Path(s.file).stem) % 20 for s in part}) == len(part) > 0


def test_near_duplicates_in_predefined_test_set_are_reported_but_not_regrouped(
    tmp_path: Path,
) -> None:
    catalogue = merge_near_copies(list_images(tmp_path, DOUBLED[:25], "x,test"))
    assert count_patients(catalogue) == 25
    assert catalogue.notes[-1].startswith("E305 5 of 5 test ")


def test_near_duplicate_images_at_two_sites_count_as_one_patient_with_a_warning(
    tmp_path: Path,
) -> None:
    catalogue = merge_near_copies(list_images(tmp_path, DOUBLED[:25], "y,"))
    assert count_patients(catalogue) == 20
    assert catalogue.notes[-1].startswith("E305 10 of 25 ")


def test_near_duplicate_search_groups_true_copies_but_not_merely_similar_images(
    tmp_path: Path,
) -> None:
    alike = [(0.85 * draw_texture(99) + 0.15 * one).astype(np.uint8) for one in ORIGINALS]
    catalogue = merge_near_copies(list_images(tmp_path, [*alike, alike[0] ^ 1, alike[1] ^ 1]))
    assert number_patients(catalogue.samples).tolist() == [*range(20), 0, 1]
    assert "too many" in catalogue.notes[-1]


def test_adding_near_duplicates_under_dp_leaves_split_of_other_patients_unchanged(
    tmp_path: Path,
) -> None:
    results = []
    for images in (ORIGINALS, DOUBLED):
        catalogue = merge_near_copies(list_images(tmp_path, images, independent_patients=True))
        assert count_patients(catalogue) == len(images)
        shard = split_site_independently(catalogue, b"key", 0.3, 0.2, {})[0]
        trained = [sample in shard.train for sample in catalogue.samples[:20]]
        results.append((trained, catalogue.identities[:20]))
    assert results[0] == results[1]


def test_npz_test_images_with_near_duplicate_in_training_set_are_reported(tmp_path: Path) -> None:
    labels = np.arange(10) % 2
    path = tmp_path / "a.npz"
    np.savez(
        path,
        train_images=DOUBLED[:10],
        train_labels=labels,
        test_images=DOUBLED[27:37],
        test_labels=labels,
    )
    (note,) = Npz(str(path)).list_samples({}, 0).notes
    assert note.startswith("E305 3 of 10 test images ")


def test_near_duplicates_across_predefined_splits_share_a_cross_validation_fold(
    tmp_path: Path,
) -> None:
    labels = np.arange(20) % 3
    path = tmp_path / "a.npz"
    parts: Any = {"train_images": ORIGINALS, "test_images": DOUBLED[20:]}
    np.savez(path, **parts, train_labels=labels, test_labels=labels)
    list_images(tmp_path, ORIGINALS)
    plain = Domain(Images(manifest=str(next(tmp_path.glob("*.csv")))))
    copied = Domain(Npz(str(path), classes=("a", "b", "c")), keep_classes=("c", "b"))
    source = Domains({"plain": plain, "copied": copied})
    twins = [*source.domains]
    catalogue = source.list_samples(dict.fromkeys(twins, AcquisitionSettings()), 0)
    tested = []
    for number in (1, 2):
        shards = source.make_shards(catalogue, twins, 0.2, 0.2, 0, Fold(2, number))
        assert len(shards["plain"].test) == 10
        shard = shards["copied"]
        for part in (shard.train, shard.validation, shard.test):
            assert 2 * len({sample.index for sample in part}) == len(part) > 0
        tested += {sample.index for sample in shard.test}
    assert sorted(tested) == np.flatnonzero(labels).tolist()


def test_near_duplicate_dicom_slices_merge_no_patients_and_are_reported_unless_empty(
    tmp_path: Path,
) -> None:
    slices = [one.astype(np.int16) for one in DOUBLED]
    slices = [*slices[:8], slices[20], slices[9] - 1000, slices[29] - 1000]
    text = "file,label\n"
    for k, hu in enumerate(slices):
        save(make_slice(hu, k), tmp_path / f"{k}.dcm")
        text += f"{k}.dcm,{k % 2}\n"
    catalogue = list_folder(tmp_path, manifest=write_table(tmp_path, text))
    assert count_patients(merge_near_copies(catalogue)) == 11
    assert any(note.startswith("E305 2 of 11 ") for note in catalogue.notes)
