"""Synthetic anatomy is consistent in 3-D, for any slice, order and size."""

import numpy as np
import pytest

from p2pftl.scanner.synthetic.anatomy.lesions import Nodule
from p2pftl.scanner.synthetic.anatomy.outlines import outline_organs
from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient
from p2pftl.scanner.synthetic.anatomy.shapes import pixel_centres
from p2pftl.scanner.synthetic.anatomy.texture import GRAIN, Texture
from p2pftl.scanner.synthetic.anatomy.vessels import rasterize_vessels
from tests.support.cases import slow

NONE = np.zeros((0, 3), np.float32)


@pytest.fixture(scope="module")
def healthy():
    return SyntheticPatient(11)


def middle(patient, u=0.5):
    return u * patient.build.lung_mm


def with_ball(patient, diameter, place=(-65.0, 10.0)):
    """The same patient with one smooth solid ball in the middle of the right lung."""
    ball = Nodule(
        (*place, middle(patient)),
        diameter,
        "solid",
        np.ones((1, 3), np.float32),
        np.zeros(1, np.float32),
        NONE,
    )
    bearer = SyntheticPatient(patient.seed, "normal", 256)
    bearer.lesions = (ball,)
    return bearer


def test_synthetic_chest_organs_have_realistic_hu(healthy):
    build, z = healthy.build, middle(healthy, 0.36)
    hu, lung, _ = healthy.render_slice(z, 1.5)
    line = pixel_centres(healthy.size, healthy.fov_mm)
    x, y = np.meshgrid(line, line)

    def at(cx, cy, radius):
        return hu[np.hypot(x - cx, y - cy) < radius].mean()

    assert hu[:4].max() < -990  # air around
    assert -900 < np.median(hu[lung]) < -780
    assert at(-1 * build.scale, 14 * build.scale, 4) < -900  # trachea
    assert 100 < at(0, build.spine_y, 9) < 450  # vertebra
    aorta = at(24 * build.scale, build.spine_y - 22 * build.scale, 6)
    assert abs(aorta - build.blood_hu) < 20
    assert lung.mean() > 0.1


@pytest.mark.slow
def test_synthetic_slice_is_independent_of_render_order():
    for pathology in ("nodule", "mixed"):
        first, second = SyntheticPatient(5, pathology), SyntheticPatient(5, pathology)
        z = first.choose_slice_positions(1)[0]
        second.render_slice(z - 40, 3)
        second.render_slice(z + 7, 1)
        for one, other in zip(first.render_slice(z, 1.5), second.render_slice(z, 1.5), strict=True):
            assert np.array_equal(one, other)


def test_adjacent_synthetic_slices_are_highly_correlated(healthy):
    z = middle(healthy)
    (here, lung, _), (there, other, _), (far, *_) = (
        healthy.render_slice(z + step, 1) for step in (0, 1, 25)
    )
    both = lung & other
    assert np.corrcoef(here[both], there[both])[0, 1] > 0.84  # the prototype's texture
    assert abs(np.corrcoef(here[both], far[both])[0, 1]) < 0.5


def test_synthetic_texture_is_continuous_between_nearby_planes():
    grain = Texture(GRAIN, 3)
    plane = grain.sample_plane(10.0, 400, 60.0)
    close = grain.sample_plane(10.3, 400, 60.0)
    assert np.corrcoef(plane.ravel(), close.ravel())[0, 1] > 0.95


@pytest.mark.parametrize("pathology", ["ggo", slow("consolidation"), slow("mixed"), slow("nodule")])
def test_selected_slices_of_diseased_patients_show_lesion_inside_lung(pathology):
    for seed in range(2):
        patient = SyntheticPatient(seed, pathology)
        for z in patient.choose_slice_positions(2):
            _, lung, lesion = patient.render_slice(z, 1.5)
            assert lesion.sum() >= 15
            assert not (lesion & ~lung).any()


@pytest.mark.parametrize("pathology", ["ggo", "nodule"])
@pytest.mark.slow
def test_most_diseased_synthetic_patients_have_lesion_free_slices(pathology):
    free = 0
    for seed in range(6):
        patient = SyntheticPatient(seed, pathology)
        levels = np.linspace(0.12, 0.95, 8) * patient.build.lung_mm
        free += any(not patient.render_slice(z, 1)[2].any() for z in levels)
    assert free >= 5


def test_synthetic_disease_leaves_pixels_outside_lungs_unchanged():
    well, ill = SyntheticPatient(9), SyntheticPatient(9, "consolidation")
    z = ill.choose_slice_positions(1)[0]
    (before, lung, _), (after, *_) = well.render_slice(z, 1), ill.render_slice(z, 1)
    outside = ~lung
    assert np.abs(before - after)[outside].max() < 500  # only the half-covered rim
    inner = outside.copy()
    for shift in (-2, -1, 1, 2):
        inner &= np.roll(outside, shift, 0) & np.roll(outside, shift, 1)
    assert np.array_equal(before[inner], after[inner])


def test_spherical_nodule_cross_sections_have_expected_area(healthy):
    patient = with_ball(healthy, 24)
    ball = patient.lesions[0]
    for off in (0.0, 6.0, 10.0):
        area = patient.render_slice(ball.centre[2] + off, 1)[2].sum() * patient.pixel_mm**2
        assert area == pytest.approx(np.pi * (12**2 - off**2), rel=0.15)
    assert not patient.render_slice(ball.centre[2] + 14, 1)[2].any()


@pytest.mark.slow
def test_thick_slices_reduce_contrast_of_small_nodules(healthy):
    small, none = with_ball(healthy, 6), with_ball(healthy, 6)
    none.lesions = ()
    z = small.lesions[0].centre[2]

    def contrast(thickness, off):
        return (
            small.render_slice(z + off, thickness)[0] - none.render_slice(z + off, thickness)[0]
        ).max()

    thin = max(contrast(1, off) for off in (-0.5, 0, 0.5))
    thick = np.mean([contrast(5, off) for off in (-2, -1, 0, 1, 2)])
    assert thin > 800
    assert thick < 0.8 * thin


def test_synthetic_anatomy_is_consistent_across_resolutions():
    small, large = SyntheticPatient(6, "ggo", 128), SyntheticPatient(6, "ggo", 256)
    z = small.choose_slice_positions(1)[0]
    coarse, fine = (
        small.render_slice(z, 1.5)[0],
        large.render_slice(z, 1.5)[0].reshape(128, 2, 128, 2).mean((1, 3)),
    )
    assert small.fov_mm == large.fov_mm
    assert np.corrcoef(coarse.ravel(), fine.ravel())[0, 1] > 0.99


def test_synthetic_vessels_reach_lung_periphery(healthy):
    build, z, n = healthy.build, middle(healthy), 256
    vessels = rasterize_vessels(healthy.trees.vessels, z, 3.0, n, healthy.fov_mm / n)
    line = pixel_centres(n, healthy.fov_mm)
    x, y = (plane.astype(np.float32) for plane in np.meshgrid(line, line))
    shapes = outline_organs(build, x, y, 0.5)
    inside, depth = shapes.lung_distance < -3, -shapes.cavity
    outer, inner = inside & (depth < 22), inside & (depth > 44)
    assert vessels[outer].mean() > 0.15 * vessels[inner].mean()
    assert (vessels[outer] > 0.2).mean() > 0.005


def test_synthetic_patient_is_deterministic_per_seed():
    one, again, other = SyntheticPatient(21), SyntheticPatient(21), SyntheticPatient(22)
    assert one.build == again.build
    assert np.array_equal(one.trees.vessels.centre, again.trees.vessels.centre)
    assert one.build != other.build


@pytest.mark.slow
def test_selected_slice_positions_vary_between_healthy_patients():
    levels = [SyntheticPatient(seed).choose_slice_positions(2) for seed in range(12)]
    assert all(len(pair) == 2 and pair[0] < pair[1] for pair in levels)
    assert np.std([pair[0] for pair in levels]) > 20
