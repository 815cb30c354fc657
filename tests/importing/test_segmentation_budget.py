"""Test how a segmentation starter spends its time, and which augmentation it chooses."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.errors import UsageError
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.data.mask_pictures import save


def write_lesions(
    folder: Path,
    count: int = 12,
    shape: tuple[int, int] = (32, 32),
    slope: tuple[int, int] = (0, 0),
    rows: float = 1.0,
) -> Path:
    """Write colour pictures with a square lesion at a random place.

    Args:
        slope: rise of the brightness from top to bottom, and from left to right
        rows: the upper share of the picture in which the lesion can begin
    """
    generator = np.random.default_rng(0)
    side = min(shape) // 4
    ramp = np.add.outer(*map(np.linspace, (0, 0), slope, shape, strict=True))
    for number in range(count):
        top, left = generator.integers((np.subtract(shape, side) + 1) * (rows, 1))
        mask = np.zeros(shape, np.uint8)
        mask[top : top + side, left : left + side] = 1
        pixels = generator.integers(0, 60, (*shape, 3)) + (ramp + 60 * mask)[..., None]
        save(folder / f"images/{number}.png", pixels.astype(np.uint8))
        save(folder / f"masks/{number}.png", mask)
    return folder


def load_starter(data: Path, minutes: float | None = None) -> Any:
    starter = write_starter_scenario(str(data.parent / "s"), data, minutes=minutes, force=True)
    return load_scenario(starter.path)


def count_patches(scenario: Any) -> int:
    training = scenario.training
    return int(scenario.rounds * training.steps * training.batch * scenario.task.patches)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("minutes", "levels", "rate"), [(0.05, 3, 0.01), slow(1, 4, 0.005), slow(100, 5, 0.0025)]
)
def test_budget_is_spent_on_patches_that_cover_an_oblong_picture(
    tmp_path: Path, minutes: float, levels: int, rate: float
) -> None:
    scenario = load_starter(write_lesions(tmp_path / "data", shape=(240, 320)), minutes)
    patch = scenario.task.patch
    margins = patch - np.divide((240, 320), scenario.data.source.spacing[1:]).round()
    assert {*margins} <= {*range(8)}
    assert scenario.model.levels == levels
    assert scenario.training.lr == rate
    assert count_patches(scenario) * math.prod(patch) == pytest.approx(1e7 * minutes, rel=0.1)


@pytest.mark.parametrize(("small", "pixel"), [(8, 2), (1, 4.5)])
@pytest.mark.slow
def test_small_lesions_limit_the_spacing_unless_they_are_rare(
    tmp_path: Path, small: int, pixel: float
) -> None:
    data = write_lesions(tmp_path / "data", 24, shape=(256, 256))
    mask = np.zeros((256, 256), np.uint8)
    mask[100:108, 100:108] = 1
    for number in range(small):
        save(data / f"masks/{number}.png", mask)
    spacing = load_starter(data, minutes=0.073).data.source.spacing
    assert spacing == pytest.approx((1, pixel, pixel), abs=0.01)


def test_small_pictures_keep_their_pixels_whatever_the_budget(tmp_path: Path) -> None:
    scenario = load_starter(write_lesions(tmp_path / "data", shape=(12, 20)), minutes=100)
    assert scenario.data.source.spacing == (1, 1, 1)
    assert scenario.task.patch == (16, 24)
    assert scenario.model.levels == 2


@pytest.mark.slow
def test_default_training_doubles_with_eight_times_the_cases(tmp_path: Path) -> None:
    few = load_starter(write_lesions(tmp_path / "few", 40))
    many = load_starter(write_lesions(tmp_path / "many", 320))
    assert count_patches(many) == pytest.approx(2 * count_patches(few), rel=0.15)


@pytest.mark.slow
def test_budget_for_an_archive_is_divided_among_the_twins_of_the_scenario(tmp_path: Path) -> None:
    images = np.random.default_rng(0).integers(0, 255, (40, 32, 32), np.uint8)
    masks = np.zeros_like(images)
    masks[:, 8:16, 8:16] = 1
    np.savez(tmp_path / "data.npz", images=images, masks=masks)
    scenario = load_starter(tmp_path / "data.npz")
    assert scenario.topology.twins == 4
    assert scenario.training.batch == 7  # 32 patients outside the test set, 4 of them to validate


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("minutes", [0, -1, math.nan, math.inf])
def test_impossible_budget_is_refused(tmp_path: Path, minutes: float) -> None:
    with pytest.raises(UsageError, match="E613"):
        load_starter(write_lesions(tmp_path / "data"), minutes)


def test_budget_is_refused_without_masks(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="E613"):
        write_starter_scenario(str(tmp_path / "s"), minutes=5)
    assert not (tmp_path / "s.yaml").exists()


@pytest.mark.parametrize(
    ("look", "rotation", "is_mirrored"),
    [
        ({}, 180, True),
        ({"slope": (100, 0)}, 10, True),
        ({"rows": 0.3}, 10, True),
        ({"slope": (0, 100)}, 10, False),
    ],
)
@pytest.mark.slow
def test_augmentation_keeps_the_orientation_that_the_pictures_share(
    tmp_path: Path, look: dict[str, Any], rotation: int, is_mirrored: bool
) -> None:
    scenario = load_starter(write_lesions(tmp_path / "data", 60, **look))
    assert scenario.task.rotation == rotation
    assert scenario.training.flip == is_mirrored
