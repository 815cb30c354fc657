"""Positions of the abdominal organs in synthetic CT."""

from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
from scipy import ndimage

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.synthetic.anatomy.abdomen import outline_upper_abdomen
from p2pftl.scanner.synthetic.anatomy.build import sample_body_measurements
from p2pftl.scanner.synthetic.anatomy.mediastinum import AORTIC_ROOT, DESCENDING_AORTA, OESOPHAGUS
from p2pftl.scanner.synthetic.anatomy.outlines import outline_left_dome, outline_organs
from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient
from p2pftl.scanner.synthetic.anatomy.shapes import ellipse_distance
from p2pftl.scanner.synthetic.anatomy.vessels import rasterize_vessels
from p2pftl.scanner.synthetic.sources.volumes import VolumeCase

LINE = np.arange(-170, 170, 4, dtype=np.float32)
X, Y = np.meshgrid(LINE, LINE)  # mm to the left and to the back of the patient


def outline_level(build, u):
    """Name -> signed distance in mm, of organs that exclude each other."""
    chest = outline_organs(build, X, Y, u)
    found = {"heart": chest.heart, "lungs": chest.lung_distance, "wall": -chest.cavity}
    for name, tube in (("aorta", DESCENDING_AORTA), ("oesophagus", OESOPHAGUS)):
        found[name] = ellipse_distance(X, Y, *tube.cross_section(build, u))
    return found | vars(outline_upper_abdomen(build, X, Y, u, chest))


@pytest.fixture(scope="module", params=[1, 2, 3])
def organs(request):
    """Name -> (x, y, z) in mm of all points of the organ; z runs towards the feet."""
    build, found = replace(sample_body_measurements(request.param), heart=1.0), {}  # not enlarged
    for u in np.arange(0.6, 1, 0.01).tolist():
        level = outline_level(build, u)
        level |= {"chest": -level.pop("wall"), "left": outline_left_dome(build, X, Y, u)}
        for name, distance in level.items():
            points = np.stack([X, Y, np.full_like(X, u * build.lung_mm)])[:, distance < 0]
            found.setdefault(name, []).append(points)
    return {name: np.hstack(points) for name, points in found.items()}


@pytest.mark.quick_cases(1)
def test_synthetic_heart_is_left_sided_with_normal_cardiothoracic_ratio(organs):
    """Danzer, Am J Med Sci 1919; 157: 513: the normal cardiothoracic ratio is 0.39 to 0.50."""
    assert organs["heart"][0].mean() > 10
    assert 0.39 <= np.ptp(organs["heart"][0]) / np.ptp(organs["chest"][0]) <= 0.50


def test_synthetic_right_diaphragm_dome_is_higher_than_left(organs):
    """Mishra et al., Eur J Biomed Pharm Sci, 72 radiographs: by 0.9 to 2.2 cm."""
    assert 9 <= organs["left"][2].min() - organs["liver"][2].min() <= 22


def test_synthetic_liver_stomach_and_spleen_have_anatomical_positions(organs):
    """Gray's Anatomy, 42nd edition, chapters on liver and spleen."""
    liver, stomach, spleen = (organs[name] for name in ("liver", "stomach", "spleen"))
    assert liver[0].mean() < -30
    assert liver[0].max() > 40
    assert organs["heart"][2].max() < liver[2].max() - 15
    assert 30 < stomach[0].mean() < spleen[0].mean()
    assert spleen[1].mean() > stomach[1].mean() + 40
    assert spleen[0].max() > organs["chest"][0].max() - 15  # it touches the ribs


def test_synthetic_volume_mask_places_spleen_left_posterior():
    mask = (
        VolumeCase(1, "consolidation", 8, 32, AcquisitionSettings(slice_mm=1))
        .render()
        .arrays["mask"]
    )
    slices, rows, columns = np.nonzero(mask == 5)
    assert slices.max() <= 1
    assert rows.mean() > 18
    assert columns.mean() > 20


def test_synthetic_organs_do_not_overlap():
    for seed in range(12):
        build = sample_body_measurements(seed)
        for u in (0.4, 0.55, 0.7, 0.8, 0.85, 0.89, 0.94, 0.99):
            for (name, one), (other, two) in combinations(outline_level(build, u).items(), 2):
                if (name, other) != ("oesophagus", "stomach"):  # they join
                    assert np.maximum(one, two).min() > -0.5, (seed, u, name, other)


def test_synthetic_oesophagus_runs_right_of_then_anterior_to_aorta():
    """Gray's Anatomy, 42nd edition, chapter on the mediastinum."""
    build = sample_body_measurements(1)
    middle, low = (
        np.subtract(OESOPHAGUS.cross_section(build, u), DESCENDING_AORTA.cross_section(build, u))
        for u in (0.5, 1.0)
    )
    assert middle[0] < -15
    assert low[0] > 0
    assert low[1] < -15


@pytest.mark.parametrize(("sex", "published"), [("M", (34.1, 25.8)), ("F", (31.9, 23.1))])
def test_synthetic_aorta_diameters_match_framingham_study(sex, published):
    """Rogers et al., Am J Cardiol 2013: mean of ascending and descending aorta on CT, in mm."""
    builds = [build for build in map(sample_body_measurements, range(100)) if build.sex == sex]
    for tube, mm in zip((AORTIC_ROOT, DESCENDING_AORTA), published, strict=True):
        diameters = [2 * tube.cross_section(build, 0.5)[2] for build in builds]
        assert np.mean(diameters) == pytest.approx(mm, abs=1.5)


def test_synthetic_liver_and_spleen_have_realistic_hu():
    """radclass.mudr.org, after Buzug and Prokop: liver 45 to 65 HU, spleen 35 to 55 HU."""
    patient = SyntheticPatient(3)
    hu, mask = patient.render_structures(0.97 * patient.build.lung_mm, 1)
    liver, spleen = (np.median(hu[mask == number]) for number in (4, 5))
    assert 45 <= liver <= 65
    assert 35 <= spleen <= min(liver, 55)


@pytest.mark.parametrize(("seed", "contrast"), [(1, True), (3, False)])
def test_synthetic_lung_vessels_have_blood_hu_with_and_without_contrast(seed, contrast):
    patient = SyntheticPatient(seed, size=256)
    z = 0.45 * patient.build.lung_mm
    hu, lung, _ = patient.render_slice(z, 1)
    filled = rasterize_vessels(patient.trees.vessels, z, 1, 256, patient.pixel_mm) == 1
    assert (patient.build.blood_hu > 150) == contrast
    assert np.median(hu[filled & lung]) == pytest.approx(patient.build.blood_hu, abs=5)


@pytest.mark.parametrize("seed", [3, 4, 346])
@pytest.mark.slow
def test_synthetic_bones_stay_inside_body_of_slim_patients(seed):
    patient = SyntheticPatient(seed, size=192, fov_mm=440)
    assert patient.build.fat_mm < 10
    for u in (0.08, 0.2, 0.4, 0.74):
        hu = patient.render_slice(u * patient.build.lung_mm, 1)[0]
        outside = ~ndimage.binary_fill_holes(hu > -500)
        assert hu[ndimage.binary_dilation(outside)].max() < 100
