"""Pitch, modulation, tube voltage and added kernels, each against a published value."""

import math
from dataclasses import replace

import numpy as np
import pydicom
import pytest

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Shard
from p2pftl.data.kernel_table import Kernel
from p2pftl.scanner.synthetic.acquisition import (
    compute_kernel_noise_gain,
    compute_mean_nps_frequency,
    compute_mtf,
    simulate_acquisition,
)
from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient
from p2pftl.scanner.synthetic.modulation import measure_water_diameter
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT
from p2pftl.scanner.synthetic.study_stream import AcquiredStudy, reacquire_patient

KERNELS = {"Body42": Kernel("standard", ((0.42, 0.5), (0.68, 0.1)))}
SIZE, PIXEL = 96, 4.2
X, Y = np.meshgrid(*[(np.arange(SIZE) - (SIZE - 1) / 2) * PIXEL] * 2)


def draw_water(width_mm, depth_mm):
    return np.where(np.hypot(2 * X / width_mm, 2 * Y / depth_mm) < 1, 0.0, -1000.0)[None]


def measure_noise(water, scanner):
    scan = simulate_acquisition(water.repeat(4, 0), scanner, PIXEL, make_generator(1, "noise"))
    return scan.hu.numpy()[:, np.hypot(X, Y) < 25].std()


def test_ct_noise_depends_on_mas_divided_by_pitch():
    """Primak et al., RadioGraphics 2006; 26: 1785: with many rows, noise follows mAs / pitch."""
    water = draw_water(200, 200)
    plain = measure_noise(water, AcquisitionSettings())
    assert measure_noise(water, AcquisitionSettings(pitch=1.5)) / plain == pytest.approx(
        1.5**0.5, rel=0.01
    )
    assert measure_noise(water, AcquisitionSettings(pitch=0.5, mas=50)) == plain


def test_water_equivalent_diameter_of_ellipse_is_geometric_mean_of_axes():
    """AAPM Reports 204 and 220: for water, both are the root of depth times width."""
    assert measure_water_diameter(draw_water(300, 200), PIXEL) == pytest.approx([245], abs=1)


def test_full_tube_current_modulation_equalises_noise_across_body_sizes():
    """Schindera et al., AJR 2008; 190: W100: 13.9 to 14.8 HU in these three phantoms."""
    synthetic_cache = [draw_water(*mm) for mm in ((220, 180), (300, 260), (380, 340))]
    fixed = AcquisitionSettings(mas=200, slice_mm=5, reference_mm=280)
    noise = [measure_noise(water, replace(fixed, modulation=1)) for water in synthetic_cache]
    assert max(noise) / min(noise) < 14.8 / 13.9
    assert measure_noise(synthetic_cache[2], fixed) > 4 * measure_noise(synthetic_cache[0], fixed)


@pytest.mark.parametrize(("strength", "doubling_mm"), [(1.0, 36), (0.5, 72)])
def test_modulated_tube_current_grows_exponentially_with_body_size_up_to_limit(
    strength, doubling_mm
):
    """Hubbell and Seltzer, NISTIR 5632: water at 70 keV halves a beam in 36 mm (0.193/cm)."""
    sizes = np.concatenate([draw_water(mm, mm) for mm in (100, 100 + doubling_mm, 400)])
    scanner = AcquisitionSettings(modulation=strength, reference_mm=100)
    scan = simulate_acquisition(sizes, scanner, PIXEL, make_generator(1))
    assert scan.current.tolist() == pytest.approx([1, 2, 5], rel=0.05)


def test_optional_scanner_settings_enter_description_and_cache_key_only_if_set():
    assert [*AcquisitionSettings().describe()][-1] == "speed"
    assert AcquisitionSettings().cache_key == ("standard", 120.0, 100.0, 1.0, 1.5, 0.0)
    for setting in ({"pitch": 1.2}, {"modulation": 0.5}, {"reference_mm": 300}):
        assert AcquisitionSettings(**setting).describe().items() >= setting.items()
        assert AcquisitionSettings(**setting).cache_key != AcquisitionSettings().cache_key


@pytest.fixture(scope="module")
def scanned(tmp_path_factory):
    scanner = AcquisitionSettings(
        "PHILIPS", "Body42", pitch=1.25, modulation=1, reference_mm=200, kernels=KERNELS
    )
    source = SyntheticCT(patients=4, slices=1, cache=str(tmp_path_factory.mktemp("cache")))
    shards = {"ct": Shard(source.list_samples({}, 1).samples[:1], (), ())}
    return source, source.prepare(shards, {"ct": scanner}, 1, lambda *_: None)["ct"].train, scanner


def test_synthetic_dicom_records_pitch_modulation_kernel_and_dose(scanned):
    _, samples, _ = scanned
    file = pydicom.dcmread(samples[0].file)
    mas = 100 * math.exp(0.01984 * (file.WaterEquivalentDiameter - 200))
    assert 120 < mas < 500
    assert (file.SpiralPitchFactor, file.TableSpeed) == (1.25, 100)
    assert file.ExposureModulationType == "Z_EC"
    assert file.ConvolutionKernel == "Body42"
    assert file.XRayTubeCurrent == pytest.approx(mas / 0.5, abs=1)
    assert file.Exposure == pytest.approx(mas / 1.25, abs=1)
    assert file.CTDIvol == pytest.approx(0.07 * mas / 1.25, rel=0.01)


@pytest.fixture(scope="module")
def tissues():
    """kV -> HU of aorta, vertebra and spinal cord of a patient with contrast agent."""
    found = {}
    for kvp in (80, 100, 120, 140):
        patient = SyntheticPatient(1, kvp=kvp)
        build = patient.build
        hu = patient.render_slice((5.3 - build.rib_phase) / 9.5 * build.lung_mm, 1)[0]
        places = np.array([(-22, 23), (0, 0), (25, 0)]) * build.scale + (build.spine_y, 0)
        rows, columns = (places / patient.pixel_mm + 64).astype(int).T
        found[kvp] = hu[rows, columns]
    return found


@pytest.mark.slow
def test_iodine_contrast_increases_at_lower_tube_voltage(tissues):
    """Bae, Radiology 2010; 256: 32: about 26, 30 and 40 HU per mg/ml at 120, 100 and 80 kV."""
    enhancement = {kvp: hu[0] - 44 for kvp, hu in tissues.items()}
    assert enhancement[120] > 100
    assert enhancement[100] / enhancement[120] == pytest.approx(30 / 26, rel=0.08)
    assert enhancement[80] / enhancement[120] == pytest.approx(40 / 26, rel=0.08)
    assert tissues[80][2] == pytest.approx(tissues[140][2], abs=1)


def test_synthetic_bone_has_dual_energy_ratio_of_calcium(tissues):
    """Eur Radiol Exp 2019, doi 10.1186/s41747-019-0125-2, table 1: 1.47 for 80 over 140 kV."""
    assert tissues[80][1] / tissues[140][1] == pytest.approx(1.47, abs=0.04)


def test_rescan_at_lower_tube_voltage_raises_bone_hu(scanned):
    source, samples, scanner = scanned
    stored, study = source.read(samples), AcquiredStudy(scanner=replace(scanner, kvp=80, mas=400))
    again = reacquire_patient(source, samples, stored, study, scanner, make_generator(1))
    bone = stored.pixels > 350
    assert again[bone].mean() / stored.pixels[bone].mean() == pytest.approx(1.36, abs=0.1)


@pytest.mark.parametrize(
    ("mtf", "noise", "nps_f"),
    [(((0.366, 0.5), (0.66, 0.1)), 12.6 / 19.2, 0.28), (((0.507, 0.5), (0.8, 0.1)), 1.0, 0.36)],
)
def test_kernel_defined_by_two_mtf_points_reproduces_reference_noise(mtf, noise, nps_f):
    """Kernels soft and standard of XCIST (Wu et al., Phys Med Biol 2022; 67: 194002).

    Noise relative to standard, and its mean frequency, as measured in images of gecatsim 1.6.6.
    """
    assert compute_mtf(mtf, np.array([0, mtf[0][0], mtf[1][0]])) == pytest.approx(
        [1, 0.5, 0.1], abs=1e-3
    )
    gain = compute_kernel_noise_gain(mtf) / compute_kernel_noise_gain("standard")
    assert math.sqrt(gain) == pytest.approx(noise, rel=0.06)
    assert compute_mean_nps_frequency(mtf) == pytest.approx(nps_f, abs=0.02)


def test_user_defined_ct_kernel_changes_image_noise_and_cache_key():
    scanner, water = AcquisitionSettings(kernel="Body42", kernels=KERNELS), draw_water(200, 200)
    soft, standard = (
        measure_noise(water, AcquisitionSettings(kernel=name)) for name in ("soft", "standard")
    )
    assert 1.05 * soft < measure_noise(water, scanner) < 0.95 * standard
    renamed = replace(scanner, kernels={"Body42": Kernel("standard")})
    assert measure_noise(water, renamed) == standard
    assert renamed.cache_key != scanner.cache_key
