"""Signature of every fault in water phantom images, averaged over many scans."""

from dataclasses import astuple, fields, replace
from functools import cache

import numpy as np
import pytest
import torch
from scipy import ndimage

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.scanner.qa.charts import ControlCharts, PhantomBaseline
from p2pftl.scanner.qa.protocol import PhantomProtocol, PhantomReading
from p2pftl.scanner.qa.verdicts import QaPolicy, assess_phantom_reading
from p2pftl.scanner.qa.water_phantom import (
    locate_water_phantom,
    measure_water_phantom,
    predict_phantom_noise,
    render_water_phantom,
    scan_water_phantom,
)
from p2pftl.scanner.simulator.phantom_sampling import sample_phantom_reading
from p2pftl.scanner.synthetic.acquisition import compute_mean_nps_frequency, compute_mtf50
from p2pftl.scanner.synthetic.hardware_condition import NO_FAULTS, HardwareCondition
from tests.support.cases import slow

DAILY = PhantomProtocol(size=256)  # the reference protocol
FINE = PhantomProtocol()  # the daily phantom: what frequencies and rings need
IMAGES = 24
KNOWN = PhantomBaseline(0.0, 5.73, 20)
POLICY = QaPolicy()


def averaged(readings):
    table = np.array([astuple(reading) for reading in readings])
    return PhantomReading(*table.mean(0)), PhantomReading(*table.std(0, ddof=1))


@cache
def summarize_phantoms(condition=NO_FAULTS, protocol=DAILY, images=IMAGES):
    """Mean and scatter of what `images` phantoms measure; rings of another pattern in each."""
    if condition.ring:
        seen = [
            scan_water_phantom(
                protocol, make_generator(5, "ring", number), replace(condition, pattern=number)
            )[0]
            for number in range(images)
        ]
    else:
        seen = list(
            scan_water_phantom(
                protocol, make_generator(5, str(condition), str(protocol)), condition, images=images
            )
        )
    return averaged([measure_water_phantom(image, protocol.pixel_mm) for image in seen])


def status(reading):
    return assess_phantom_reading(reading, KNOWN, ControlCharts(), POLICY).status


@pytest.mark.slow
def test_fault_free_water_phantom_measures_zero_hu_and_predicted_noise():
    mean, scatter = summarize_phantoms()
    assert abs(mean.mean) < 0.3
    assert mean.sd == pytest.approx(predict_phantom_noise(DAILY), rel=0.04)
    assert mean.sd == pytest.approx(5.71, rel=0.04)
    assert mean.air == pytest.approx(-1000, abs=0.5)
    assert mean.unif < 0.5
    assert scatter.sd / mean.sd < 0.05
    assert status(mean) == "pass"


@pytest.mark.slow
def test_hu_offset_shifts_water_and_air_and_fails_qa():
    mean, _ = summarize_phantoms(HardwareCondition(offset=8))
    assert abs(mean.mean - 8) < 0.3
    assert mean.sd == pytest.approx(summarize_phantoms()[0].sd, rel=0.03)
    assert mean.air == pytest.approx(-992, abs=0.3)
    assert status(mean) == "fail"


@pytest.mark.slow
def test_gain_error_shifts_water_hu_but_not_air_hu():
    mean, _ = summarize_phantoms(HardwareCondition(gain=0.005))
    assert mean.mean == pytest.approx(5, abs=0.3)
    assert mean.air == pytest.approx(-1000, abs=0.3)


@pytest.mark.slow
def test_cupping_artefact_lowers_centre_hu_and_degrades_uniformity():
    mean, _ = summarize_phantoms(HardwareCondition(cupping=6))
    assert mean.mean == pytest.approx(-6, abs=0.3)
    assert 2.6 < mean.unif < 3.4
    assert mean.sd == pytest.approx(summarize_phantoms()[0].sd, rel=0.03)


@pytest.mark.slow
def test_ring_artefacts_raise_noise_and_ring_index_but_not_mean_hu():
    strong, _ = summarize_phantoms(HardwareCondition(ring=6), FINE, images=10)
    assert strong.sd > 1.5 * summarize_phantoms()[0].sd
    assert abs(strong.mean) < 2
    assert strong.ring == pytest.approx(6 * 0.76, rel=0.15)
    weak, _ = summarize_phantoms(HardwareCondition(ring=2), FINE, images=10)
    assert weak.sd == pytest.approx(7.0, abs=0.6)
    assert (
        weak.ring > POLICY.limits.ring_hu > 3 * summarize_phantoms(protocol=FINE, images=8)[0].ring
    )


@pytest.mark.slow
def test_tube_output_loss_of_20_percent_passes_daily_qa_limit():
    mean, _ = summarize_phantoms(HardwareCondition(output=0.8))
    assert mean.sd / summarize_phantoms()[0].sd == pytest.approx(1.118, abs=0.03)
    assert status(mean) == "pass"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "protocol"),
    [(HardwareCondition(output=0.5), DAILY), slow(NO_FAULTS, PhantomProtocol(mas=100, size=256))],
)
def test_halved_tube_output_or_dose_fails_qa_on_noise(condition, protocol):
    mean, _ = summarize_phantoms(condition, protocol)
    assert mean.sd / summarize_phantoms()[0].sd == pytest.approx(1.414, abs=0.04)
    assert abs(mean.mean) < 0.3
    assert status(mean) == "fail"


@pytest.mark.parametrize(
    ("kernel", "ratio", "frequency"),
    [
        ("bone", 3.96, 0.550),
        ("lung", 4.89, 0.501),
        ("soft", 0.65, 0.276),
        ("standard", 1.0, 0.350),
    ],
)
@pytest.mark.slow
def test_reconstruction_kernel_sets_phantom_noise_spectrum_and_resolution(kernel, ratio, frequency):
    mean, _ = summarize_phantoms(protocol=PhantomProtocol(kernel=kernel), images=8)
    assert mean.sd / summarize_phantoms(protocol=FINE, images=8)[0].sd == pytest.approx(
        ratio, abs=0.04
    )
    assert mean.nps_f == pytest.approx(frequency, abs=0.015)
    assert mean.nps_f == pytest.approx(compute_mean_nps_frequency(kernel), abs=0.015)
    assert mean.mtf50 == pytest.approx(compute_mtf50(kernel), rel=0.06)
    assert mean.mean == pytest.approx(-0.4 if kernel == "soft" else 0, abs=0.3)


@pytest.mark.parametrize(("thick", "sd"), [(1.5, 10.3), slow(3.0, 7.42)])
@pytest.mark.slow
def test_phantom_noise_scales_with_inverse_square_root_of_slice_thickness(thick, sd):
    mean, _ = summarize_phantoms(protocol=PhantomProtocol(slice_mm=thick, size=256))
    assert mean.sd / summarize_phantoms()[0].sd == pytest.approx((5 / thick) ** 0.5, rel=0.03)
    assert mean.sd == pytest.approx(sd, rel=0.04)


@pytest.mark.parametrize(
    ("kvp", "sd"),
    [
        (80, 10.6),
        slow(100, 7.33),
        slow(140, 4.72),
    ],
)
@pytest.mark.slow
def test_phantom_noise_varies_with_tube_voltage_as_predicted(kvp, sd):
    protocol = PhantomProtocol(kvp=kvp, size=256)
    mean, _ = summarize_phantoms(protocol=protocol)
    assert mean.sd / summarize_phantoms()[0].sd == pytest.approx(
        predict_phantom_noise(protocol) / predict_phantom_noise(DAILY), rel=0.04
    )
    assert mean.sd == pytest.approx(sd, rel=0.04)


@pytest.mark.parametrize("size", [256, 512])
@pytest.mark.slow
def test_off_centre_phantom_gives_same_measurements(size):
    protocol = PhantomProtocol(size=size, fov_mm=260)
    image = scan_water_phantom(protocol, make_generator(6, "moved", size))[0].astype(float)
    moved = ndimage.shift(image, (4, -6), order=0, cval=-1000)
    place = locate_water_phantom(moved, protocol.pixel_mm)
    assert (place.row - (size - 1) / 2, place.column - (size - 1) / 2) == pytest.approx(
        (4, -6), abs=0.3
    )
    here, there = (
        measure_water_phantom(image, protocol.pixel_mm),
        measure_water_phantom(moved, protocol.pixel_mm),
    )
    assert there.mean == pytest.approx(here.mean, abs=0.3)
    assert there.sd == pytest.approx(here.sd, rel=0.05)
    assert there.mtf50 == pytest.approx(here.mtf50, rel=0.05)


def test_water_phantom_measurement_is_unaffected_by_acrylic_wall():
    image = render_water_phantom(512, 0.5, 214.0)[0].double() + 1000
    inner = render_water_phantom(512, 0.5, 201.0)[0].double() + 1000
    walled = (image * 1.12 - inner * 0.12 - 1000).numpy()
    reading = measure_water_phantom(walled, 0.5)
    assert reading.mean == pytest.approx(0, abs=1)
    assert reading.unif < 1


@pytest.mark.parametrize("what", ["air", "square", "bone", "flat", "stack", "hole"])
def test_water_phantom_measurement_rejects_images_without_valid_phantom(what):
    image = np.full((128, 128), -1000.0)
    if what == "square":
        image[30:100, 20:110] = 0
    if what in ("bone", "stack", "hole"):
        y, x = np.ogrid[:128, :128]
        image[(y - 64) ** 2 + (x - 64) ** 2 < 40**2] = (
            800 if what == "bone" else np.nan if what == "hole" else 0
        )
    if what == "flat":
        image[:] = 0
    with pytest.raises(DataError, match="E338"):
        measure_water_phantom(image[None] if what == "stack" else image, 2.0)


CONDITIONS = {
    "standard": NO_FAULTS,
    "soft": HardwareCondition(offset=3, gain=0.002, cupping=4, output=0.7),
    "bone": HardwareCondition(ring=3, pattern=4),
    "lung": HardwareCondition(offset=-2),
}
"""Kernel -> the condition that the default tests pair it with; the other pairs are slow."""


@pytest.mark.parametrize(
    ("kernel", "condition"),
    [
        pytest.param(kernel, condition, marks=[] if kernel == own else pytest.mark.slow)
        for kernel in CONDITIONS
        for own, condition in CONDITIONS.items()
    ],
)
@pytest.mark.slow
def test_sampled_phantom_readings_match_measurements_of_rendered_images(kernel, condition):
    protocol = PhantomProtocol(kernel=kernel)
    pixels, spread = averaged(
        [
            measure_water_phantom(image, protocol.pixel_mm)
            for image in scan_water_phantom(
                protocol, make_generator(7, kernel), condition, images=8
            )
        ]
    )
    drawn, scatter = averaged(
        [
            sample_phantom_reading(protocol, make_generator(8, kernel, number), condition)
            for number in range(200)
        ]
    )
    near = {
        "mean": 0.25,
        "sd": 0.05 * drawn.sd,
        "unif": 0.25,
        "air": 1.5,
        "ring": 0.1 + 0.15 * drawn.ring,
        "mtf50": 0.02,
        "nps_f": 0.04 if condition.ring else 0.02,
    }
    for item in fields(PhantomReading):
        assert getattr(pixels, item.name) == pytest.approx(
            getattr(drawn, item.name), abs=near[item.name]
        ), item.name
    assert 0.4 < scatter.mean / spread.mean < 2.5  # of eight images
    assert 0.4 < scatter.sd / spread.sd < 2.5


def test_rendered_water_phantom_has_correct_area_and_is_symmetric():
    image = render_water_phantom(256, 1.0, 200.0)[0].double()
    assert ((image + 1000).sum() / 1000).item() == pytest.approx(np.pi * 100**2, rel=1e-3)
    assert torch.allclose(image, image.T, atol=0.01)
