"""Test that resampling to the training grid and back preserves patient coordinates."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.volumes.geometry import Geometry
from p2pftl.data.volumes.grid import choose_grid, resample_image, resample_labels, restore_labels
from p2pftl.data.volumes.volume_reader import VolumeFiles, read_volume
from tests.support.cases import keep_fast
from tests.support.data.scans import (
    BALL_HU,
    BALL_ML,
    CENTRE,
    EVEN,
    OBLIQUE,
    RADIUS,
    SERIES,
    find_volume,
    scan_nifti,
    scan_series,
)

ALL = (slice(None),) * 3
AXES = {
    "left-handed": np.diag([-1, 1, 1]),
    "oblique": OBLIQUE,
    "sagittal": [[0, 0, 1], [1, 0, 0], [0, -1, 0]],
    "sheared between slices": [[1, 0, 0], [0, 1, 0.35], [0, 0, 1]],
    "sheared within slices": [[1, 0.35, 0], [0, 1, 0], [0, 0, 1]],
}


def check_ball(files: VolumeFiles) -> None:
    """Check place, shape and size of the ball on the volume's voxels and on a training grid."""
    hu, facts = read_volume(files)
    geometry, mask = facts.geometry, (hu == BALL_HU).astype(np.uint8)
    assert geometry.measure_volumes_ml(mask, 1)[1] == pytest.approx(BALL_ML, rel=0.03)
    grid = choose_grid(geometry, np.s_[1:, 2:-1, 1:], (1.0, 1.25, 1.0))
    affine, labels = np.array(grid.affine), resample_labels(mask, geometry, grid)
    np.testing.assert_allclose(
        affine[:3, :3].T @ affine[:3, :3], np.diag([1, 1.25**2, 1]), atol=1e-9
    )
    assert (affine[(2, 1, 0), (0, 1, 2)] > 0.7).all()  # up, back and left
    for ball in (labels, resample_image(hu, geometry, grid) > 50):
        points = np.argwhere(ball) @ affine[:3, :3].T + affine[:3, 3]
        np.testing.assert_allclose(points.mean(0), CENTRE, atol=0.4)
        # a sheared ball would have covariances of about 13
        np.testing.assert_allclose(np.cov(points.T), np.eye(3) * RADIUS**2 / 5, atol=6)
    np.testing.assert_array_equal(restore_labels(labels, grid, geometry), mask)


@pytest.mark.parametrize("name", keep_fast(SERIES, "supine"))
def test_dicom_resampling_preserves_sphere_shape_and_position(tmp_path: Path, name: str) -> None:
    files = find_volume(scan_series(tmp_path, **SERIES[name]))
    check_ball(files)
    told = " ".join(reason.text for reason in read_volume(files)[1].reasons)
    assert [word in told for word in ("tilted", "uneven")] == ["tilted" in name, "uneven" in name]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("name", AXES)
def test_nifti_resampling_preserves_sphere_shape_and_position(tmp_path: Path, name: str) -> None:
    files = find_volume(tmp_path / "ct.nii", scan_nifti(AXES[name]))
    check_ball(files)
    assert len(read_volume(files)[1].reasons) == ("sheared" in name)


def test_resampling_tilted_series_fills_unscanned_voxels_with_unlabelled_air() -> None:
    affine = np.eye(4)
    affine[1, 0] = 1  # each slice lies one row further back
    geometry = Geometry.from_affine(affine, (3, 3, 2))
    grid, ones = choose_grid(geometry, ALL, (1, 1, 1)), np.ones((3, 3, 2), np.uint8)
    labels = resample_labels(ones, geometry, grid)
    assert (labels.shape, labels.sum()) == ((2, 5, 3), 18)
    np.testing.assert_array_equal(resample_image(ones, geometry, grid), np.where(labels, 1, -1024))


def test_unevenly_spaced_slices_extend_halfway_to_their_neighbours() -> None:
    corners = np.array([[0, 0, z] for z in (12.0, 6, 3, 0)])
    geometry = Geometry.from_corners(corners, np.array([[0, 10.0, 0], [10, 0, 0]]), (4, 1, 1))
    np.testing.assert_allclose(geometry.voxel_ml, [0.6, 0.45, 0.3, 0.3])
    points = np.array([[0, 0, z] for z in (15.1, 14.9, 9.1, 8.9, 4.4, -1.4, -1.6)])
    assert np.rint(geometry.to_slice_coordinates(points)).tolist() == [-1, 0, 0, 1, 2, 3, 4]


def test_even_slice_spacing_check_tolerates_rounding_but_not_cumulative_drift(
    tmp_path: Path,
) -> None:
    rounded = scan_series(tmp_path / "a", positions=(np.arange(12) * 0.625).round(2))
    drifting = scan_series(tmp_path / "b", positions=np.cumsum([2.9] * 6 + [3.0] * 6))
    assert read_volume(find_volume(rounded))[1].geometry.is_evenly_spaced
    assert not read_volume(find_volume(drifting))[1].geometry.is_evenly_spaced


def test_series_with_one_missing_slice_is_read_with_warning(tmp_path: Path) -> None:
    files = find_volume(scan_series(tmp_path, positions=EVEN[:11] + EVEN[12:]))
    assert [reason.code for reason in read_volume(files)[1].slice_reasons] == ["E327"]


@pytest.mark.parametrize(
    "positions",
    [(0, 3, 6, 15, 18, 21), (0, 3, 6, 9, 40), (0, 3, 30, 57, 60, 63), (0, 3, 30)],
    ids=["two missing", "one far away", "one in a hole", "three slices"],
)
def test_series_with_large_slice_gaps_is_rejected(
    tmp_path: Path, positions: tuple[int, ...]
) -> None:
    with pytest.raises(DataError, match="E341"):
        find_volume(scan_series(tmp_path, positions=positions))
