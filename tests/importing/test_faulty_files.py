"""`new` and the plan count faulty files, and name them only in the private list."""

import csv
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from tests.support.data.ct_volume import make_volume, write_nifti, write_series
from tests.support.data.imports import ACCEPTING
from tests.support.data.mask_pictures import POINTER, make_picture, save, start_source


def read_faults(path: Path | None) -> set[tuple[str, str]]:
    assert path is not None
    assert not path.stat().st_mode & 0o077
    rows = csv.DictReader(path.read_text().splitlines())
    return {(row["code"], row["file"].partition("Meier")[2][0]) for row in rows}


def check_faults(data: Path, expected: set[tuple[str, str]]) -> None:
    starter = write_starter_scenario(str(data.parent / "new"), data, ACCEPTING)
    assert read_faults(starter.fault_list) == expected
    catalogue = list_whole_study(load_scenario(starter.path).data.source, {}, 0)
    assert read_faults(catalogue.fault_list) == expected
    for messages in (starter.details, catalogue.notes):
        assert "Git LFS" in str(messages)
        assert "Meier" not in str(messages)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("images/Meier{}.png", "masks/Meier{}.png"),
        ("images/Meier{}.nii.gz", "masks/Meier{}.nii.gz"),
        ("Meier{}/ct.nii.gz", "Meier{}/mask.nii.gz"),
        ("{label}/Meier{}.png", ""),
        ("{label}/Meier{}.nii.gz", ""),
    ],
)
def test_pointer_blank_image_and_missing_mask_are_named(
    tmp_path: Path, image: str, mask: str
) -> None:
    data = tmp_path / "data"
    make = make_picture if image.endswith("png") else make_volume
    write = save if image.endswith("png") else write_nifti
    for k in range(8):
        pixels, labels = make(k)
        write(data / image.format(k, label="ill" if k % 2 else "well"), pixels * (k != 1))
        if mask and k != 2:
            write(data / mask.format(k), labels)
    (data / image.format(0, label="well")).write_text(POINTER)
    check_faults(data, {("E330", "0"), ("E332", "1"), *[("E343", "2")] * bool(mask)})


@pytest.mark.slow
def test_pointer_and_blank_slice_among_dicom_files_are_named(tmp_path: Path) -> None:
    for k in range(6):
        folder = tmp_path / "data" / ("ill" if k % 2 else "well") / f"Meier{k}"
        files = write_series(folder, make_volume(k)[0] * (k != 1), f"patient{k}")
    files[0].write_text(POINTER)
    check_faults(tmp_path / "data", {("E330", "5"), ("E332", "1")})


@pytest.mark.parametrize("suffix", ["png", "dcm", "nii.gz", "mha", "npz", "zip"])
def test_folder_of_pointers_is_refused_with_the_command_to_fetch_them(
    tmp_path: Path, suffix: str
) -> None:
    (tmp_path / f"a.{suffix}").write_text(POINTER)
    with pytest.raises(DataError, match=r"E330.*git lfs pull"):
        start_source(tmp_path)


def test_archive_with_label_columns_is_multilabel_and_names_blank_rows(tmp_path: Path) -> None:
    images = np.stack([make_picture(k)[0] * (k != 3) for k in range(8)])
    labels = np.random.default_rng(0).integers(0, 2, (8, 14))
    np.savez(tmp_path / "chest.npz", train_images=images, train_labels=labels)
    catalogue = start_source(tmp_path / "chest.npz").list_samples({}, 0)
    assert type(load_scenario(tmp_path / "new.yaml").task).__name__ == "Multilabel"
    np.testing.assert_array_equal([sample.targets for sample in catalogue.samples], labels)
    assert any(n.startswith("E332 1 of 8") and "train_images[3]" in n for n in catalogue.notes)
