"""Test that `window: per_image` makes the scale of an image's values irrelevant."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.sources.profiles import count_patients, measure_histograms
from p2pftl.data.volumes.geometry import Array
from p2pftl.data.volumes.normalisation import normalise_intensities
from p2pftl.data.volumes.volume_reader import VolumeFiles, describe_volume_scan, read_volume
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.validation.evaluation import evaluate_model
from tests.support.cases import slow
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume, write_nifti, write_series
from tests.support.data.imports import write_folder_table
from tests.support.data.mask_pictures import make_picture, save, start_source
from tests.support.data.scans import find_volume
from tests.support.experiments.trained_models import train

# 5 turns the tissue into the values of HU + 1024.
GAINS = (1e-5, 0.01, 1, 5, 5, 50, 1e3, 1e6)


def make_scan(seed: int, gain: float = 1) -> Array:
    """Return an MR-like volume with a background of zeros."""
    values = make_volume(seed)[0] + 150.0
    values[:, :, -2:] = 0
    return (gain * values.clip(0)).astype(np.float32)


def write_scans(folder: Path, gains: tuple[float, ...] = GAINS) -> Path:
    for seed, gain in enumerate(gains):
        write_nifti(folder / f"{seed}/image.nii", make_scan(seed, gain))
        write_nifti(folder / f"{seed}/liver.nii", np.minimum(make_volume(seed)[1], 1))
    return folder


def read(source: Any) -> Any:
    return source.read(source.list_samples({}, 0).samples)


def test_percentiles_become_black_and_white_whatever_the_background_and_outliers() -> None:
    tissue = np.linspace(0, 510, 10_000).reshape(1, 100, 100)
    tissue[0, -1, -5:] = 1e9
    for empty_slices in (1, 50):
        volume = np.pad(tissue, [(0, empty_slices), (0, 0), (0, 0)])
        volume[-1, 0, :3] = np.nan, np.inf, -np.inf
        levels = normalise_intensities(volume, "")
        np.testing.assert_allclose(levels[0, :-1], tissue[0, :-1] / 2, atol=0.8)
        assert levels[0, -1, -1] > 255
        assert not levels[1:].any()


@pytest.mark.parametrize(("common", "rare", "levels"), [(3, 9, (0, 255)), (9, 3, (255, 0))])
def test_single_different_voxel_keeps_its_contrast(
    common: int, rare: int, levels: tuple[int, int]
) -> None:
    volume = np.full((2, 50, 50), common, np.uint8)
    volume[-1, -1, -1] = rare
    assert tuple(normalise_intensities(volume, "").ravel()[[0, -1]]) == levels


@pytest.mark.parametrize("values", [[7, 7], [np.nan, np.nan], [np.inf, 7]])
def test_image_without_two_finite_values_is_blank(values: list[float]) -> None:
    with pytest.raises(DataError, match="E332"):
        normalise_intensities(np.array([[values]]), "")


@pytest.mark.slow
def test_starter_normalises_volumes_of_any_scale_without_advice_about_windows(
    tmp_path: Path,
) -> None:
    source = start_source(write_scans(tmp_path / "mixed"))
    assert source.window == "per_image"
    for is_private in (False, True):
        catalogue = replace(source, independent_patients=is_private).list_samples({}, 0)
        assert len(catalogue.samples) == len(GAINS)
        assert not [note for note in catalogue.notes if "window" in note or "HU" in note]
    plain = replace(source, path=str(write_scans(tmp_path / "plain", (1,) * len(GAINS))))
    for found, expected in zip(read(source).volumes, read(plain).volumes, strict=True):
        np.testing.assert_allclose(found, expected, atol=1)  # float32 rounds the stored values
    assert count_patients(source, catalogue).unit == "grey"
    assert measure_histograms(source, catalogue.samples)[:, -1].all()


@pytest.mark.slow
def test_fixed_window_on_mixed_scales_always_advises_per_image(tmp_path: Path) -> None:
    source = replace(start_source(write_scans(tmp_path / "data")), window=(40, 400))
    notes = source.list_samples({}, 0).notes
    about_values = [note for note in notes if note.startswith(("E320", "E325"))]
    assert len(about_values) == 3
    assert all("per_image" in note for note in about_values[1:])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("convert", "is_normalised"),
    [
        (lambda hu, k: (hu + 200).astype(np.uint16) * (1 + 9 * k), True),
        slow(lambda hu, _: (hu / 100).astype(np.float32), True),
        (lambda hu, _: (hu + 200).astype(np.float32) / 1e5, True),
        slow(lambda hu, _: (hu + 1024).astype(np.uint16), False),
        (lambda hu, _: (hu.astype(np.int32) + 2**15).astype(np.uint16), False),
        slow(lambda hu, _: (hu + 100).astype(np.uint8), False),
    ],
    ids=["16 bits", "z-scores", "tiny", "HU + 1024", "HU + 32768", "8 bits"],
)
def test_starter_normalises_pictures_unless_they_hold_ct_numbers_or_8_bits(
    tmp_path: Path, convert: Any, is_normalised: bool
) -> None:
    for k in range(8):
        pixels, mask = make_picture(k)
        save(tmp_path / f"data/images/{k}.tif", convert(pixels.astype(np.int16) - 100, k))
        save(tmp_path / f"data/masks/{k}.png", mask)
    source = start_source(tmp_path / "data")
    assert (source.window == "per_image") == is_normalised
    assert len(read(source)) == 8


@pytest.mark.parametrize("name", ["ct.nii", "series", "picture.png"])
def test_normalising_keeps_the_fingerprints_of_a_case(tmp_path: Path, name: str) -> None:
    hu = make_volume()[0]
    write_nifti(tmp_path / "ct.nii", hu)
    write_series(tmp_path / "series", hu)
    save(tmp_path / "picture.png", np.dstack([make_picture(k)[0] // 2 for k in range(3)]))
    path = tmp_path / name
    files = VolumeFiles("", path) if path.is_file() else find_volume(path)
    levels, facts = read_volume(files, normalise=True)
    assert np.percentile(levels, [0.1, 99.9]) == pytest.approx([0, 255], abs=4)
    assert facts.fingerprints == read_volume(files)[1].fingerprints
    with pytest.raises(ScenarioError, match="E336"):
        describe_volume_scan(files, facts)


@pytest.mark.slow
def test_scaled_volume_gets_the_same_mask_and_score(tmp_path: Path) -> None:
    folder = write_scans(tmp_path / "data")
    data = {"use": "volumes", "path": folder, "manifest": write_folder_table(folder)}
    data |= {"structures": {"liver": "liver"}, "spacing": [SLICE_MM, PIXEL_MM, PIXEL_MM]}
    task = {"use": "segmentation", "patch": [16, 16]}
    training = {"optimizer": "adam", "lr": 0.05, "steps": 25}
    run = train(tmp_path / "run", data | {"window": "per_image"}, task=task, training=training)
    file = run.path / "models/ct-01.safetensors"
    model = load_model(file)
    assert model.card["input"]["window"] == "per_image"
    gains = (1, 2**-20, 1000)
    for number, gain in enumerate(gains):
        write_nifti(tmp_path / f"new/{number}.nii", make_scan(20, gain))
    result = predict_files(model, [tmp_path / "new"], tmp_path / "masks")
    masks = [nibabel.load(row["mask"]).get_fdata().T for row in result.rows]
    np.testing.assert_array_equal(masks, [masks[0]] * len(gains))
    truth = make_volume(20)[1] > 0
    assert (masks[0] != truth).sum() < 0.1 * truth.sum()
    assert not [note for note in result.notes if "HU" in note]
    first, second = (
        evaluate_model(model, write_scans(tmp_path / f"{gain}", (gain,) * 4))["evaluation"]
        for gain in gains[:2]
    )
    assert first == second


@pytest.mark.slow
def test_scaled_picture_gets_the_same_mask(tmp_path: Path) -> None:
    pixels, masks = map(np.stack, zip(*map(make_picture, range(8)), strict=True))
    np.savez(tmp_path / "set.npz", images=pixels * 7.0, masks=masks)
    data = {"use": "volumes", "pictures": True, "path": tmp_path / "set.npz", "window": "per_image"}
    task = {"use": "segmentation", "patch": [16, 16]}
    run = train(tmp_path / "run", data | {"structures": {"a": "1", "b": "2"}}, task=task)
    save(tmp_path / "new/a.png", pixels[0])
    save(tmp_path / "new/b.png", pixels[0].astype(np.uint16) * 200)
    table = run.twin("ct-01").predict(tmp_path / "new", masks=tmp_path / "masks")
    first, second = (np.asarray(Image.open(path)) for path in table["mask"])
    np.testing.assert_array_equal(first, second)
    assert np.ptp(first)


@pytest.mark.slow
def test_classifier_of_volumes_gives_a_scaled_volume_the_same_probability(tmp_path: Path) -> None:
    for seed, gain in enumerate(GAINS):
        write_nifti(tmp_path / f"data/{'ab'[seed % 2]}/{seed}.nii", make_scan(seed, gain))
    source = start_source(tmp_path / "data")
    data = {"use": "labelled_volumes", "manifest": source.manifest, "path": source.path}
    run = train(tmp_path / "run", data | {"window": source.window, "slices": 8, "size": 16})
    for name, voxels in {"0": make_scan(20), "1": make_scan(20, 1000), "2": make_scan(21)}.items():
        write_nifti(tmp_path / f"new/{name}.nii", voxels)
    plain, scaled, other = run.twin("ct-01").predict(tmp_path / "new")["p(a)"]
    assert plain == scaled != other
