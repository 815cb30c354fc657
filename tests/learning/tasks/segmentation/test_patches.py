import math
from itertools import product
from typing import Any
from unittest.mock import Mock
from weakref import ref

import numpy as np
import pytest
import torch
from scipy.ndimage import affine_transform
from torch import Tensor

from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.result_cache import Predictor
from p2pftl.learning.tasks.interfaces import Batch
from p2pftl.learning.tasks.segmentation.patches import (
    extract_input_patch,
    sample_patches,
    scale_to_window,
)
from p2pftl.learning.tasks.segmentation.sliding_window import segment_volumes
from tests.support.learning.spheres import make_spheres
from tests.support.stand_in_gpu import use_stand_in_gpu

ROWS = np.array([2, 0])
CLASSES = 5


def draw_patches(*arguments: Any, device: str = "cpu", **options: Any) -> Batch:
    return sample_patches(*arguments, **options).finish(torch.device(device))


@pytest.mark.parametrize("window", [(16, 16), (4, 16, 16), (8, 40, 8)])
def test_foreground_patches_contain_structure_with_aligned_mask(window: tuple[int, ...]) -> None:
    batch = draw_patches(make_spheres(3), ROWS, window, 5, 1.0, True, np.random.default_rng(1))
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
        return draw_patches(make_spheres(3), ROWS, window, count, *settings)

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
    batch = draw_patches(cohort, np.arange(1), (16, 48), 8, 0, False, generator, rotation=180)
    assert (batch.targets.masks.numpy() == disc).mean() > 0.97


def test_patch_sampling_is_deterministic_for_same_seed() -> None:
    first, again = (
        draw_patches(make_spheres(3), ROWS, (16, 16), 5, 0.5, True, np.random.default_rng(1))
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


def segment_at_once(network: Any, cohort: VolumeCohort, window: tuple[int, ...]) -> Any:
    """Sum the windows of the first volume in one array of probabilities."""
    volume = cohort.volumes[0]
    box = (1,) * (3 - len(window)) + window
    starts = []
    weights = torch.ones(())
    for size, side in zip(volume.shape, box, strict=True):
        room = max(size - side, 0)
        count = math.ceil(room / max(1, int(0.75 * side))) + 1
        starts.append([round(k * room / max(count - 1, 1)) for k in range(count)])
        distance = (torch.arange(side) - (side - 1) / 2) / side
        weights = weights[..., None] * torch.exp(-8 * distance.square())
    total = torch.zeros(CLASSES, *np.maximum(volume.shape, box).tolist())
    for corner in product(*starts):
        patch = torch.from_numpy(extract_input_patch(volume, corner, window).copy())
        probabilities = network(scale_to_window(patch[None], cohort.window)).softmax(1)
        place = map(slice, corner, np.add(corner, box), strict=True)
        total[:, *place] += probabilities.reshape(-1, *box) * weights
    return total.argmax(0)[tuple(map(slice, volume.shape))].numpy()


def guess_by_position(patches: Tensor) -> Tensor:
    """A network whose windows disagree about a voxel, so that every weight and window counts."""
    positions = torch.arange(patches[0].numel()).reshape(patches.shape[1:])
    return torch.cat([(k * (positions + 40 * patches)) % 3 for k in range(1, CLASSES + 1)], 1)


@pytest.mark.parametrize("shape", [(1, 9, 70), (9, 29, 17), (21, 50, 36)])
@pytest.mark.parametrize("window", [(16, 24), (64, 64), (8, 16, 16), (16, 8, 40)])
def test_stitching_band_by_band_equals_summing_the_whole_volume(
    shape: tuple[int, ...], window: tuple[int, ...]
) -> None:
    volume = np.random.default_rng(0).integers(-512, 512, shape, np.int16)
    cohort = VolumeCohort([volume], [], np.ones((1, 0), bool), (1, 1, 1), (0, 1024), ())
    (found,) = segment_volumes(guess_by_position, cohort, window)
    np.testing.assert_array_equal(found, segment_at_once(guess_by_position, cohort, window))
    assert len(np.unique(found)) == CLASSES


@pytest.mark.parametrize(("window", "open_slices"), [((16, 16), 1), ((8, 16, 16), 4)])
def test_only_few_slices_hold_probabilities_at_a_time(
    monkeypatch: pytest.MonkeyPatch, window: tuple[int, ...], open_slices: int
) -> None:
    volume = np.zeros((50, 88, 16), np.int16)
    cohort = VolumeCohort([volume], [], np.ones((1, 0), bool), (1, 1, 1), (0, 1024), ())
    new_zeros = Tensor.new_zeros
    sums: list[ref[Tensor]] = []
    sizes = []

    def record_size(like: Tensor, shape: tuple[int, ...]) -> Tensor:
        zeros = new_zeros(like, shape)
        sums.append(ref(zeros))
        sizes.append(sum(alive.numel() for one in sums if (alive := one()) is not None))
        return zeros

    monkeypatch.setattr(Tensor, "new_zeros", record_size)
    list(segment_volumes(guess_by_position, cohort, window))
    assert max(sizes) <= open_slices * volume[0].size * CLASSES


def test_neighbouring_slices_become_input_channels_with_edge_padding() -> None:
    volume = np.arange(4, dtype=np.int16)[:, None, None] * np.ones((1, 8, 8), np.int16)
    for z, expected in ((0, [0, 0, 1]), (2, [1, 2, 3]), (3, [2, 3, 3])):
        patch = extract_input_patch(volume, (z, 0, 0), (8, 8), context=1)
        assert patch.shape == (3, 8, 8)
        assert patch[:, 0, 0].tolist() == expected


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("window", [(16, 24), (64, 8), (8, 16, 40)])
def test_rotated_patches_equal_scipy_on_whole_slices(
    monkeypatch: pytest.MonkeyPatch, window: tuple[int, ...], device: str
) -> None:
    random = np.random.default_rng(0)
    shapes = [(8, 70, 50), (8, 20, 33), (8, 1, 90)]
    volumes = [random.integers(-512, 512, shape, np.int16) for shape in shapes]
    masks = [random.integers(0, 2, shape, np.uint8) for shape in shapes]
    cohort = VolumeCohort(volumes, masks, np.ones((3, 1), bool), (1, 1, 1), (0, 1024), ("a",))
    rows = np.repeat(range(3), 6)
    box = (1,) * (3 - len(window)) + window
    corners = [
        (0, *random.integers(np.maximum(shapes[row][1:], box[1:]) - box[1:] + 1)) for row in rows
    ]
    matrices = random.normal(0, 0.8, (len(rows), 2, 2))
    module = sample_patches.__module__
    monkeypatch.setattr(f"{module}._draw_corner", Mock(side_effect=corners))
    monkeypatch.setattr(f"{module}._draw_transform", Mock(side_effect=matrices))
    with use_stand_in_gpu():
        batch = draw_patches(cohort, rows, window, 1, 0, False, random, zoom=2, device=device)
        assert batch.inputs.device.type == batch.targets.masks.device.type == device
        found = batch.inputs[:, 0].cpu() * 1024 - 512, batch.targets.masks.cpu()
    for patches, arrays, order in zip(found, (volumes, masks), (1, 0), strict=True):
        for patch, row, corner, matrix in zip(patches, rows, corners, matrices, strict=True):
            centre = (np.minimum(box[1:], shapes[row][1:]) - 1) / 2
            offset = corner[1:] + centre - matrix @ centre
            expected = [
                affine_transform(image, matrix, offset, box[1:], order=order, mode="nearest")
                for image in arrays[row][: box[0]]
            ]
            np.testing.assert_array_equal(patch.reshape(box), expected)


@pytest.mark.parametrize(("free_bytes", "stitched_on"), [(10**9, "cuda"), (10**5, "cpu")])
def test_windows_are_stitched_on_the_gpu_if_they_fit(
    monkeypatch: pytest.MonkeyPatch, free_bytes: int, stitched_on: str
) -> None:
    cohort = make_spheres(1, shape=(6, 36, 50))
    (expected,) = segment_volumes(classify_by_hu, cohort, (4, 16, 16))
    network = Mock(side_effect=classify_by_hu)
    devices = []

    def argmax(total: Tensor, axis: int) -> Tensor:
        devices.append(total.device.type)
        return torch.argmax(total, axis)

    monkeypatch.setattr(Tensor, "argmax", argmax)
    with use_stand_in_gpu(), monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "mem_get_info", lambda: (free_bytes, 10**9))
        (found,) = segment_volumes(Predictor(network, "cuda"), cohort, (4, 16, 16))
        assert network.call_args.args[0].is_cuda
    assert set(devices) == {stitched_on}
    np.testing.assert_array_equal(found, expected)
