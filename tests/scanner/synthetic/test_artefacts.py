"""Image artefacts of hardware faults, and the limits of the model."""

import math

import pytest
import torch

from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.synthetic.acquisition import (
    compute_mean_nps_frequency,
    compute_mtf,
    compute_mtf50,
    simulate_acquisition,
)
from p2pftl.scanner.synthetic.artefacts import make_cupping_artefact, make_ring_artefact
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition

SHARP = AcquisitionSettings(mas=1000, dose=10, slice_mm=10)  # next to no noise


def water(side=64, pixel=4.0, copies=1):
    line = (torch.arange(side) - (side - 1) / 2) * pixel
    radius = torch.hypot(line[:, None], line[None])
    return torch.where(radius < 100, 0.0, -1000.0).expand(copies, side, side).clone(), radius


def difference(condition, key="same"):
    image, radius = water()
    sound, faulty = (
        simulate_acquisition(
            image, SHARP, 4.0, make_generator(1, key), condition=state
        ).hu.double()[0]
        for state in (HardwareCondition(), condition)
    )
    return faulty - sound, radius


def test_fault_free_hardware_condition_leaves_image_unchanged():
    image, _ = water(copies=2)
    assert torch.equal(
        simulate_acquisition(image, AcquisitionSettings(), 4.0, make_generator(1, "a")).hu,
        simulate_acquisition(
            image, AcquisitionSettings(), 4.0, make_generator(1, "a"), condition=HardwareCondition()
        ).hu,
    )


def test_hu_offset_shifts_air_and_water_but_gain_error_shifts_only_water():
    shift, radius = difference(HardwareCondition(offset=8))
    assert shift[radius < 80].mean() == pytest.approx(8, abs=0.05)
    assert shift[radius > 115].mean() == pytest.approx(8, abs=0.3)
    shift, radius = difference(HardwareCondition(gain=0.005))
    assert shift[radius < 80].mean() == pytest.approx(5, abs=0.1)
    assert shift[radius > 115].mean() == pytest.approx(0, abs=0.1)


def test_cupping_artefact_lowers_centre_hu_and_vanishes_outside_body():
    shift, radius = difference(HardwareCondition(cupping=20))
    assert shift[radius < 8].mean() == pytest.approx(-20, abs=0.7)
    assert shift[(radius > 85) & (radius < 92)].mean() == pytest.approx(
        -20 * (1 - 0.885**2), abs=0.7
    )
    assert shift[radius > 140].abs().max() < 0.6
    assert make_cupping_artefact(65, 4.0, 20.0)[32, 32].item() == pytest.approx(-20)


def test_halved_tube_output_gives_same_image_as_halved_dose():
    image, _ = water()
    half = AcquisitionSettings(mas=100, dose=0.5, slice_mm=5)
    weak = simulate_acquisition(
        image,
        AcquisitionSettings(mas=100, slice_mm=5),
        4.0,
        make_generator(1, "out"),
        condition=HardwareCondition(output=0.5),
    ).hu
    assert torch.equal(weak, simulate_acquisition(image, half, 4.0, make_generator(1, "out")).hu)


def test_ring_artefacts_are_concentric_fade_with_radius_and_differ_per_scanner():
    spread = {}
    side, pixel = 512, 0.5
    line = (torch.arange(side) - (side - 1) / 2) * pixel
    radius = torch.hypot(line[:, None], line[None])
    for low, high in ((20, 30), (80, 100)):
        ring = (radius > low) & (radius < high)
        spread[low] = (
            torch.stack(
                [
                    make_ring_artefact(side, pixel, 0.568, pattern)[ring].std()
                    for pattern in range(12)
                ]
            )
            .mean()
            .item()
        )
    assert spread[20] / spread[80] == pytest.approx(math.sqrt(90 / 25), rel=0.15)
    one = make_ring_artefact(side, pixel, 0.568, 1)
    assert torch.allclose(one, one.T)
    assert torch.allclose(one, one.flip(0))
    assert not torch.equal(one, make_ring_artefact(side, pixel, 0.568, 2))
    few = make_ring_artefact(side, pixel, 0.568, 1, 1)
    assert (few.abs() > 1e-6).double().mean() < 0.2


@pytest.mark.parametrize(
    "wrong",
    [{"output": 0}, {"output": math.nan}, {"ring": -1}, {"gain": math.inf}, {"channels": -1}],
)
def test_acquisition_rejects_invalid_hardware_condition(wrong):
    with pytest.raises(ScenarioError, match="E118"):
        simulate_acquisition(
            water()[0],
            AcquisitionSettings(),
            4.0,
            make_generator(1, "x"),
            condition=HardwareCondition(**wrong),
        )


def test_ct_kernel_mtf50_and_noise_frequency_match_documented_values():
    assert [compute_mtf50(kernel) for kernel in ("soft", "standard", "bone")] == pytest.approx(
        [0.366, 0.507, 0.839], abs=0.002
    )
    assert [
        compute_mean_nps_frequency(kernel) for kernel in ("soft", "standard", "bone")
    ] == pytest.approx([0.276, 0.350, 0.550], abs=0.003)
    assert compute_mtf("ramlak", torch.tensor([0.0]).numpy())[0] == 1
