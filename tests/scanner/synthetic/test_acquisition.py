"""Compare the acquisition model with its reference values."""

import math

import numpy as np
import pytest
import torch

from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.synthetic.acquisition import (
    MIN_PHOTONS,
    Geometry,
    compute_mtf,
    compute_water_attenuation,
    generate_added_noise,
    generate_noise,
    image_noise,
    noise_sigma,
    photons_in_air,
    ray_variance,
    simulate_acquisition,
)

VALIDATION = Geometry(views=500)
ACRYLIC_MM = 2 * 6.5 * 1.11  # wall, as water
# water diameter, kVp, mAs, kernel, sd measured with XCIST in HU
XCIST = [
    (203, 120, 200, "soft", 12.6),
    (203, 120, 200, "standard", 19.2),
    (203, 120, 200, "xcist_bone", 39.6),
    (203, 120, 200, "ramlak", 35.0),
    (203, 120, 50, "standard", 40.2),
    (203, 120, 10, "standard", 96.1),
    (300, 120, 200, "standard", 53.6),
    (300, 80, 200, "standard", 118.3),
]


def water(diameter, side=256, pixel=250 / 256, copies=1):
    line = (torch.arange(side) - (side - 1) / 2) * pixel
    radius = torch.hypot(line[:, None], line[None])
    return torch.where(radius < diameter / 2, 0.0, -1000.0).expand(copies, side, side), radius


def roi_sd(scanner, copies=20, key="roi"):
    """Mean standard deviation in the central 400 mm2 of a 20 cm water phantom, HU."""
    image, radius = water(200, copies=copies)
    seen = simulate_acquisition(
        image, scanner, 250 / 256, make_generator(1, key, scanner.kernel)
    ).hu.double()
    return seen[:, radius < 11.3].std(1).mean().item()


@pytest.mark.parametrize(("diameter", "kvp", "mas", "kernel", "measured"), XCIST)
def test_modelled_water_phantom_noise_matches_xcist_simulator(diameter, kvp, mas, kernel, measured):
    scanner = AcquisitionSettings(kvp=kvp, mas=mas, slice_mm=VALIDATION.sample_spacing_mm)
    photons = photons_in_air(scanner, VALIDATION) * math.exp(
        -compute_water_attenuation(kvp) * (diameter + ACRYLIC_MM)
    )
    assert photons > 147
    modelled = image_noise(ray_variance(torch.tensor(photons), kvp), kvp, kernel, VALIDATION).item()
    # 5.3 % of the published table, which is rounded to 0.1 HU
    assert modelled == pytest.approx(measured, rel=0.054)


@pytest.mark.parametrize("kernel", ["soft", "standard", "bone"])
def test_ct_noise_map_matches_closed_form_at_phantom_centre(kernel):
    scanner = AcquisitionSettings(
        kvp=120, mas=200, kernel=kernel, slice_mm=VALIDATION.sample_spacing_mm
    )
    photons = photons_in_air(scanner, VALIDATION) * math.exp(-compute_water_attenuation(120) * 203)
    formula = image_noise(ray_variance(torch.tensor(photons), 120), 120, kernel, VALIDATION).item()
    sigma, starved = noise_sigma(water(203, pixel=360 / 256)[0], scanner, 360 / 256, VALIDATION)
    assert sigma[0, 128, 128].item() == pytest.approx(formula, rel=0.02)
    assert not starved.any()


def test_photon_starvation_clamps_noise_and_flags_image():
    dark = AcquisitionSettings(kvp=80, mas=2, slice_mm=VALIDATION.sample_spacing_mm)
    image, _ = water(300, pixel=360 / 256)
    darker = AcquisitionSettings(kvp=80, mas=1, slice_mm=VALIDATION.sample_spacing_mm)
    assert simulate_acquisition(
        image, dark, 360 / 256, make_generator(1, "dark"), VALIDATION
    ).out_of_model.tolist() == [True]
    centre = [
        noise_sigma(image, scanner, 360 / 256, VALIDATION)[0][0, 128, 128].item()
        for scanner in (dark, darker)
    ]
    clamped = image_noise(
        ray_variance(torch.tensor(MIN_PHOTONS), 80), 80, "standard", VALIDATION
    ).item()
    assert centre == pytest.approx([clamped, clamped], rel=0.05)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("kernel", "frequency"),
    [("soft", 0.276), ("standard", 0.350), ("bone", 0.550), ("lung", 0.501)],
)
def test_generated_ct_noise_has_unit_variance_and_kernel_specific_frequency(kernel, frequency):
    side, pixel = 256, 0.5
    grain = generate_noise((8, side, side), kernel, pixel, make_generator(2, "nps"))
    assert grain.var().item() == pytest.approx(1, rel=0.02)
    power = (torch.fft.fft2(grain).abs() ** 2).mean(0).numpy()
    line = np.fft.fftfreq(side, pixel)
    f = np.hypot(line[:, None], line[None])
    ring = np.round(f / line[1]).astype(int).ravel()
    keep = ring <= side // 2
    radial = np.bincount(ring[keep], power.ravel()[keep]) / np.bincount(ring[keep])
    centres = np.arange(len(radial)) * line[1]
    assert (centres * radial).sum() / radial.sum() == pytest.approx(frequency, abs=0.015)


def test_sharp_kernels_differ_from_standard_as_much_as_real_kernels():
    frequencies = np.arange(1, 7) / 10
    siemens = np.array([1.03, 1.27, 1.77, 2.62, 3.88, 5.57])  # B70f over B40f
    philips = np.array([1.38, 2.45, 4.31, 7.08, 10.8, 15.2])  # L over B
    standard = compute_mtf("standard", frequencies)
    assert compute_mtf("bone", frequencies) / standard == pytest.approx(siemens, rel=0.02)
    lung = compute_mtf("lung", frequencies) / standard
    assert ((siemens < lung) & (lung < philips)).all()


def test_reference_protocol_gives_documented_water_phantom_noise():
    image, radius = water(200, copies=20)
    scanner = AcquisitionSettings(kvp=120, mas=200, slice_mm=5)
    seen = simulate_acquisition(
        image, scanner, 250 / 256, make_generator(1, "reference")
    ).hu.double()
    assert abs(seen[:, radius < 11.3].mean().item()) < 0.3
    assert seen[:, radius < 11.3].std(1).mean().item() == pytest.approx(5.71, rel=0.04)


@pytest.mark.slow
def test_ct_noise_scales_with_kernel_slice_thickness_dose_and_voltage():
    usual = roi_sd(AcquisitionSettings(mas=200, slice_mm=5))
    assert roi_sd(AcquisitionSettings(mas=200, slice_mm=5, kernel="bone")) / usual == pytest.approx(
        4.03, abs=0.04
    )
    assert roi_sd(AcquisitionSettings(mas=200, slice_mm=5, kernel="soft")) / usual == pytest.approx(
        0.65, abs=0.04
    )
    assert roi_sd(AcquisitionSettings(mas=200, slice_mm=1.5)) / usual == pytest.approx(
        math.sqrt(5 / 1.5), rel=0.03
    )
    assert roi_sd(AcquisitionSettings(mas=200, slice_mm=5, dose=0.5)) / usual == pytest.approx(
        1.414, abs=0.04
    )
    assert roi_sd(AcquisitionSettings(mas=200, slice_mm=5, kvp=80)) / usual == pytest.approx(
        10.6 / 5.71, rel=0.04
    )


def test_acquisition_shifts_image_by_scanner_hu_offset():
    image, radius = water(200, copies=4)
    straight, shifted = (
        simulate_acquisition(
            image, AcquisitionSettings(hu_offset=offset), 250 / 256, make_generator(3, "offset")
        ).hu.double()
        for offset in (0, 8)
    )
    assert (shifted - straight)[:, radius < 90].mean().item() == pytest.approx(8, abs=0.01)


def test_acquisition_returns_int16_hu_clamped_to_12_bits():
    image = torch.full((1, 64, 64), 3000.0)
    image[:, ::2] = -1000
    seen = simulate_acquisition(
        image, AcquisitionSettings(mas=1), 1.0, make_generator(3, "clamp")
    ).hu
    assert seen.dtype == torch.int16
    assert seen.min() >= -1024
    assert seen.max() <= 3071


def test_acquisition_noise_is_deterministic_per_seed_and_differs_within_batch():
    image, _ = water(200, side=64, pixel=4, copies=2)
    once, again, other = (
        simulate_acquisition(image, AcquisitionSettings(), 4.0, make_generator(4, name)).hu
        for name in ("a", "a", "b")
    )
    assert torch.equal(once, again)
    assert not torch.equal(once, other)
    assert not torch.equal(once[0], once[1])


@pytest.mark.parametrize("factor", [0.25, 0.5])
@pytest.mark.slow
def test_added_noise_matches_noise_of_low_dose_acquisition(factor):
    image, radius = water(200, copies=20)
    scanner = AcquisitionSettings(mas=200, slice_mm=5)
    full = simulate_acquisition(image, scanner, 250 / 256, make_generator(5, "full")).hu
    fewer = full + generate_added_noise(
        full, scanner, factor, 250 / 256, make_generator(5, "added")
    )
    low = simulate_acquisition(
        image,
        AcquisitionSettings(mas=200 * factor, slice_mm=5),
        250 / 256,
        make_generator(5, "low"),
    ).hu.double()
    assert fewer[:, radius < 11.3].std(1).mean().item() == pytest.approx(
        low[:, radius < 11.3].std(1).mean().item(), rel=0.05
    )


def test_low_dose_simulation_adds_no_noise_at_full_dose():
    image, _ = water(200, side=64, pixel=4)
    assert not generate_added_noise(
        image.numpy().astype(np.int16), AcquisitionSettings(), 1.0, 4.0, make_generator(5, "none")
    ).any()


@pytest.mark.parametrize("factor", [0.0, -1.0, 1.5, math.nan])
def test_low_dose_simulation_rejects_out_of_range_dose_factor(factor):
    with pytest.raises(ScenarioError, match="E118"):
        generate_added_noise(
            torch.zeros(1, 64, 64), AcquisitionSettings(), factor, 1.0, make_generator(5, "none")
        )


@pytest.mark.parametrize(
    "broken",
    [
        {"kvp": 60},
        {"kvp": 150},
        {"mas": 0},
        {"mas": math.inf},
        {"hu_offset": math.nan},
        {"kernel": "sharp"},
    ],
)
def test_acquisition_rejects_out_of_range_scanner_settings(broken):
    with pytest.raises(ScenarioError, match="E118"):
        simulate_acquisition(
            torch.zeros(1, 64, 64), AcquisitionSettings(**broken), 1.0, make_generator(5, "none")
        )
