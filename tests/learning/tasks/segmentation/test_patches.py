from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor

from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.tasks.interfaces import Batch
from p2pftl.learning.tasks.segmentation.patches import extract_input_patch, sample_patches
from p2pftl.learning.tasks.segmentation.sliding_window import segment_volumes
from tests.support.learning.spheres import make_spheres

ROWS = np.array([2, 0])


@pytest.mark.parametrize("window", [(16, 16), (4, 16, 16), (8, 40, 8)])
def test_foreground_patches_contain_structure_with_aligned_mask(window: tuple[int, ...]) -> None:
    batch = sample_patches(make_spheres(3), ROWS, window, 5, 1.0, True, np.random.default_rng(1))
    masks = batch.targets.masks
    assert batch.inputs.shape == (10, 1, *window)
    assert masks.shape == (10, *window)
    assert (masks.flatten(1) > 0).any(1).all()
    assert batch.inputs[:, 0][masks == 1].mean() == pytest.approx(0.8, abs=0.02)  # 600 HU
    assert batch.inputs[:, 0][masks == 2].mean() == pytest.approx(0.2, abs=0.02)


@pytest.mark.parametrize(("window", "context"), [((16, 16), 2), ((4, 16, 40), 0)])
def test_rotated_and_zoomed_patches_keep_their_masks_aligned(
    window: tuple[int, ...], context: int
) -> None:
    def sample(count: int, rotation: float, zoom: float) -> Batch:
        settings = 1.0, False, np.random.default_rng(1), context, rotation, zoom
        return sample_patches(make_spheres(3), ROWS, window, count, *settings)

    batch = sample(8, 180, 1.4)
    assert batch.inputs[:, context][batch.targets.masks == 1].mean() > 0.74  # 0.8 without blur
    assert batch.inputs[:, context][batch.targets.masks == 2].mean() < 0.26
    plain = sample(1, 0, 1).inputs[0]
    assert not torch.equal(batch.inputs[0], plain)
    assert torch.equal(sample(1, 1e-9, 1).inputs[0], plain)


def test_rotation_keeps_a_disc_round_on_oblong_pixels() -> None:
    rows, columns = np.ogrid[:16, :48]
    disc = np.hypot(3 * (rows - 7.5), columns - 23.5)[None] < 15
    arrays = [disc.astype(np.int16)], [disc.astype(np.uint8)], np.ones((1, 1), bool)
    cohort = VolumeCohort(*arrays, (1, 3, 1), (40, 400), ("disc",))
    generator = np.random.default_rng(1)
    batch = sample_patches(cohort, np.arange(1), (16, 48), 8, 0, False, generator, rotation=180)
    assert (batch.targets.masks.numpy() == disc).mean() > 0.97


def test_patch_sampling_is_deterministic_for_same_seed() -> None:
    first, again = (
        sample_patches(make_spheres(3), ROWS, (16, 16), 5, 0.5, True, np.random.default_rng(1))
        for _ in range(2)
    )
    assert torch.equal(first.inputs, again.inputs)
    assert torch.equal(first.targets.masks, again.targets.masks)


def classify_by_hu(patches: Tensor) -> Tensor:
    """A network that knows the CT numbers of bone and fat."""
    return 50 * torch.cat([0.2 - (patches - 0.5).abs(), patches - 0.7, 0.3 - patches], 1)


@pytest.mark.parametrize("window", [(16, 24), (32, 32), (64, 64), (4, 16, 16), (8, 16, 40)])
def test_sliding_window_inference_covers_whole_volume_for_any_window_size(
    window: tuple[int, ...],
) -> None:
    cohort = make_spheres(2, shape=(6, 36, 50))
    for mask, answer in zip(
        cohort.masks, segment_volumes(classify_by_hu, cohort, window), strict=True
    ):
        assert answer.shape == mask.shape
        assert (answer == mask).mean() > 0.98  # noise


def test_neighbouring_slices_become_input_channels_with_edge_padding() -> None:
    volume = np.arange(4, dtype=np.int16)[:, None, None] * np.ones((1, 8, 8), np.int16)
    for z, expected in ((0, [0, 0, 1]), (2, [1, 2, 3]), (3, [2, 3, 3])):
        patch = extract_input_patch(volume, (z, 0, 0), (8, 8), context=1)
        assert patch.shape == (3, 8, 8)
        assert patch[:, 0, 0].tolist() == expected
