"""Near copies of volumes stay together, and similar patients stay apart."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.data.cohort import Catalogue, number_patients
from p2pftl.data.near_copies import find_near_copies
from p2pftl.data.sources.copy_groups import merge_near_copies
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.npz import Npz
from p2pftl.data.volumes.signature import compute_volume_signature
from p2pftl.hospital.holdout import split_site, split_site_independently
from tests.support.data.ct_volume import write_nifti, write_series
from tests.support.data.imports import list_patient_folders


def draw_patient(seed: int) -> np.ndarray:
    """Return a volume in HU with the same outline for all seeds, but different tissue."""
    tissue = np.random.default_rng(seed).integers(-100, 100, (4, 12, 12))
    body = np.kron(tissue, np.ones((2, 3, 3)))
    return np.pad(body, ((0, 0), (6, 6), (6, 6)), constant_values=-1000).astype(np.int16)


def add_noise(hu: np.ndarray) -> np.ndarray:
    return (hu + np.random.default_rng(0).normal(0, 10, hu.shape)).astype(np.int16)


ORIGINALS = [draw_patient(seed) for seed in range(8)]


def list_with_copies(root: Path, copies: int = 3, **keys: Any) -> Catalogue:
    """List the originals, followed by a DICOM, a reoriented and a rescaled copy of the first."""
    for number, hu in enumerate(ORIGINALS):
        write_nifti(root / f"{number}.nii", hu)
    write_series(root / "8", ORIGINALS[0])
    write_nifti(root / "9.nii", add_noise(ORIGINALS[1]), "PIR")
    write_nifti(root / "10.nii", ORIGINALS[2] * 0.97 + 5)
    names = ["8" if k == 8 else f"{k}.nii" for k in range(8 + copies)]
    lines = [f"{name},{k % 2}" for k, name in enumerate(names)]
    (root / "labels.csv").write_text("\n".join(["file,label", *lines]))
    return LabelledVolumes(str(root / "labels.csv"), slices=8, size=16, **keys).list_samples({}, 0)


def test_near_duplicate_search_finds_only_edited_copies_among_similar_volumes() -> None:
    copies = [
        add_noise(ORIGINALS[0]),
        ORIGINALS[1].repeat(2, axis=1).repeat(2, axis=2),
        ORIGINALS[2][::2],
        ORIGINALS[3] * 0.5 + 1024,
        np.pad(ORIGINALS[4], ((0, 0), (30, 0), (2, 9)), constant_values=-3024),
    ]
    signatures = [*map(compute_volume_signature, [*ORIGINALS, *copies, *np.zeros((2, 1, 8, 8))])]
    pairs = find_near_copies(signatures, np.arange(len(signatures))).pairs
    assert pairs.tolist() == [[k, 8 + k] for k in range(5)]


def test_volume_copied_to_another_format_counts_as_same_patient_with_a_warning(
    tmp_path: Path,
) -> None:
    catalogue = merge_near_copies(list_with_copies(tmp_path))
    assert number_patients(catalogue.samples).tolist() == [*range(8), 0, 1, 2]
    assert any(note.startswith("E305 3 of 11 volumes are near") for note in catalogue.notes)


def test_near_duplicate_segmentation_volumes_count_as_one_patient(tmp_path: Path) -> None:
    for number, hu in enumerate([*ORIGINALS[:3], add_noise(ORIGINALS[1])]):
        write_nifti(tmp_path / f"{number}/ct.nii", hu)
        write_nifti(tmp_path / f"{number}/liver.nii", (hu > 0).astype(np.int16))
    catalogue = merge_near_copies(
        list_patient_folders(tmp_path, structures={"liver": "liver"}).list_samples({}, 0)
    )
    assert number_patients(catalogue.samples).tolist() == [0, 1, 2, 1]


def test_near_duplicate_volumes_in_npz_file_count_as_one_patient(tmp_path: Path) -> None:
    volumes = np.array([*ORIGINALS, add_noise(ORIGINALS[2])]) // 5 + 220
    path = tmp_path / "a.npz"
    np.savez(path, train_images=volumes.astype(np.uint8), train_labels=np.arange(9) % 2)
    catalogue = merge_near_copies(Npz(str(path), slices=8).list_samples({}, 0))
    assert number_patients(catalogue.samples).tolist() == [*range(8), 2]


def test_deployed_site_keeps_near_duplicate_volumes_in_the_same_split(tmp_path: Path) -> None:
    catalogue = list_with_copies(tmp_path)
    for key in (b"a", b"b", b"c"):
        shard = split_site(catalogue, key, 0.3, 0.2, {})[0]
        parts = [(one in shard.train, one in shard.test) for one in catalogue.samples]
        assert parts[8:] == parts[:3]


@pytest.mark.slow
def test_adding_duplicate_volumes_under_dp_leaves_split_of_other_patients_unchanged(
    tmp_path: Path,
) -> None:
    results = []
    for copies in (0, 3):
        catalogue = list_with_copies(tmp_path, copies, independent_patients=True)
        assert number_patients(catalogue.samples).tolist() == [*range(8 + copies)]
        assert not catalogue.copy_groups
        shard = split_site_independently(catalogue, b"key", 0.3, 0.2, {})[0]
        parts = [(one in shard.train, one in shard.test) for one in catalogue.samples[:8]]
        results.append((parts, catalogue.identities[:8]))
    assert results[0] == results[1]
    assert catalogue.notes[-1].startswith("E305 6 of 11 volumes")
