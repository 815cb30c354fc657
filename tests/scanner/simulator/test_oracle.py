"""Compare the image-domain model with a projection-domain simulator."""

import numpy as np
import pytest
import torch

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.synthetic import acquisition
from p2pftl.scanner.synthetic.acquisition import Geometry, generate_noise, noise_sigma
from p2pftl.scanner.synthetic.hardware_condition import compute_ring_peak_hu
from tests.support.cases import slow
from tests.support.scanner import projection

GEOMETRY = Geometry(views=500)
KERNELS = ("soft", "standard", "bone")
ONE_FAST_KERNEL = ["standard", *(slow(k) for k in ("soft", "bone"))]


def protocol(kernel):
    return AcquisitionSettings(kernel=kernel, mas=200, slice_mm=5)


def local_ratio(kernel, side, fine):
    """Noise of the model over that of the reference, in every pixel of a thorax."""
    pixel = 360 / side
    image = projection.thorax(side, pixel)
    reference = projection.noise_sd(image, pixel, protocol(kernel), GEOMETRY, fine)
    modelled = noise_sigma(image[None], protocol(kernel), pixel, GEOMETRY)[0][0]
    return (modelled / reference)[image > -900]


def check_local(kernel, side):
    ideal, linear = local_ratio(kernel, side, 4), local_ratio(kernel, side, 1)
    assert ideal.median().item() == pytest.approx(1, abs=0.03)
    assert (ideal - 1).abs().quantile(0.9) < 0.08
    # Linear interpolation lets noise from above the detector's Nyquist frequency through, most with
    # the sharpest kernel.
    assert linear.median().item() == pytest.approx(1, abs=0.085 if kernel == "bone" else 0.05)


@pytest.mark.parametrize("kernel", ONE_FAST_KERNEL)
@pytest.mark.slow
def test_thorax_noise_map_matches_filtered_backprojection(kernel):
    check_local(kernel, 96)


@pytest.mark.slow
@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("side", [128, 256, 512])
@pytest.mark.slow_cases(3)
def test_thorax_noise_map_matches_filtered_backprojection_at_larger_sizes(kernel, side):
    check_local(kernel, side)


@pytest.mark.parametrize("kernel", ONE_FAST_KERNEL)
@pytest.mark.slow
def test_noise_power_spectrum_matches_filtered_backprojection(kernel):
    side, pixel = 128, 0.7
    line = (torch.arange(side) - (side - 1) / 2) * pixel
    water = torch.where(torch.hypot(line[:, None], line[None]) < 40, 0.0, -1000.0)
    reference = projection.noise_images(water, pixel, protocol(kernel), GEOMETRY, 8, 1)
    modelled = generate_noise((24, side, side), kernel, pixel, make_generator(1, kernel), GEOMETRY)
    expected, found = (
        projection.radial_power(images[:, 32:96, 32:96], pixel) for images in (reference, modelled)
    )
    assert (found - expected).abs().max() / expected.max() < 0.1
    assert (found - expected).abs().sum() < 0.1


@pytest.mark.slow
def test_sampled_thorax_noise_has_same_std_as_reconstructed_noise():
    side, pixel = 256, 360 / 256
    image = projection.thorax(side, pixel)
    reference = projection.noise_images(image, pixel, protocol("standard"), GEOMETRY, 16, 3)
    sigma, _ = noise_sigma(image[None], protocol("standard"), pixel, GEOMETRY)
    seen = sigma * generate_noise(
        (32, side, side), "standard", pixel, make_generator(9, 1), GEOMETRY
    )
    assert (seen.std(0) / reference.std(0))[image > -900].median() == pytest.approx(1, abs=0.06)


# Water 203 and 300 mm with a wall, kVp, mAs, kernel; photons, HU of the model and of XCIST.
PUBLISHED = [
    (203, 120, 200, "soft", 5727, 13.2, 12.6),
    (203, 120, 200, "standard", 5727, 20.2, 19.2),
    (203, 120, 200, "xcist_bone", 5727, 39.4, 39.6),
    (203, 120, 200, "ramlak", 5727, 34.2, 35.0),
    (203, 120, 50, "standard", 1432, 40.5, 40.2),
    (203, 120, 10, "standard", 286, 91.7, 96.1),
    (300, 120, 200, "standard", 836, 53.1, 53.6),
    (300, 80, 200, "standard", 148, 116.8, 118.3),
    (300, 80, 20, "standard", 15, 486, 338),
]


@pytest.mark.parametrize(
    ("diameter", "kvp", "mas", "kernel", "photons", "published", "xcist"), PUBLISHED
)
def test_ct_noise_model_matches_documented_values_and_xcist_simulator(
    diameter, kvp, mas, kernel, photons, published, xcist
):
    scanner = AcquisitionSettings(kvp=kvp, mas=mas, slice_mm=GEOMETRY.sample_spacing_mm)
    behind = acquisition.photons_in_air(scanner, GEOMETRY) * np.exp(
        -acquisition.compute_water_attenuation(kvp) * (diameter + 2 * 6.5 * 1.11)
    )
    assert behind == pytest.approx(photons, rel=0.03)
    found = acquisition.image_noise(
        acquisition.ray_variance(torch.tensor(behind), kvp), kvp, kernel, GEOMETRY
    ).item()
    assert found == pytest.approx(published, rel=0.01)
    if photons >= acquisition.MIN_PHOTONS:
        assert found == pytest.approx(xcist, rel=0.054)
    else:
        assert found > 1.3 * xcist  # out of model: real detectors do not get noisier without end


@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("radius", [15, 30, 50, 80, 120])
@pytest.mark.slow
def test_ring_artefact_from_detector_gain_error_matches_backprojection(kernel, radius):
    reference = projection.ring_peak(kernel, 120, acquisition.TYPICAL_GEOMETRY, 0.001, radius)
    assert compute_ring_peak_hu(0.001, kernel, radius) == pytest.approx(reference, rel=0.08)
