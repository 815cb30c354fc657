"""The physics of rescanning a stored slice."""

from dataclasses import replace

import numpy as np
import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.kernel_table import Kernel
from p2pftl.data.stored_scan import StoredScan
from p2pftl.scanner.synthetic.acquisition import simulate_acquisition
from p2pftl.scanner.synthetic.rescan import Rescan

CENTRE = np.s_[40:-40, 40:-40]
PAIR = {
    "B": Kernel("standard", gain_from={"L": ((0.25, 0.25),)}),
    "L": Kernel("lung", gain_from={"B": ((0.25, 4.0),)}),
}


def scan_water(pixel_mm, **settings):
    radius = np.hypot(*np.mgrid[-96:96, -96:96])
    water = np.where(radius < 90, 0.0, -1000.0)[None]
    scanned = simulate_acquisition(
        water, AcquisitionSettings(**settings), pixel_mm, make_generator(1)
    )
    return scanned.hu[0].numpy().astype(np.float32)


def draw_wave():
    """Return [24, 40] HU with 0.25 cycles per mm along the rows, if columns are 0.5 mm apart."""
    return np.tile(100 * np.cos(np.pi * (np.arange(40) + 0.5) / 4), (24, 1)).astype(np.float32)


@pytest.mark.parametrize("kernel", ["soft", "standard", "bone"])
@pytest.mark.parametrize("mas", [None, 1000.0], ids=["no header", "wrong header"])
def test_quarter_dose_doubles_the_noise_that_the_image_shows(kernel, mas):
    full = scan_water(0.7, kernel=kernel, mas=30)
    low = Rescan(dose=0.25).apply(full, StoredScan((0.7, 0.7), (), 120, mas, 1.5))
    assert low[CENTRE].std() / full[CENTRE].std() == pytest.approx(2, rel=0.1)


def test_second_dose_change_adds_independent_noise_to_the_first():
    full = scan_water(0.7, mas=30)
    first = Rescan(dose=0.5)
    half, quarter = (
        one.apply(full, StoredScan((0.7, 0.7))) for one in (first, first.add_change(first))
    )
    assert (quarter - half)[CENTRE].std() == pytest.approx(half[CENTRE].std(), rel=0.1)
    assert quarter[CENTRE].std() == pytest.approx(2 * full[CENTRE].std(), rel=0.1)


def test_noise_of_coarse_pixels_follows_the_header():
    full = scan_water(1.6, mas=200)
    scan = StoredScan((1.6, 1.6), ("standard",), 120, 200, 1.5)
    added = [Rescan(dose=0.5).apply(full, replace(scan, mas=mas)) - full for mas in (200, 800)]
    ratios = [one[CENTRE].std() / full[CENTRE].std() for one in added]
    assert ratios == pytest.approx([1, 0.5], rel=0.1)


@pytest.mark.parametrize(
    ("original", "new", "gain"),
    [
        ("B", "L", 4),
        ("l", "B", 0.25),
        ("standard", "L", 4),
        ("L", "standard", 0.25),
        ("L", "lung", 1),
    ],
)
def test_measured_gain_scales_a_wave_in_an_oblong_image(original, new, gain):
    result = Rescan(new, kernels=PAIR).apply(draw_wave(), StoredScan((2.0, 0.5), (original,)))
    assert result == pytest.approx(gain * draw_wave(), abs=0.01)


def test_built_in_kernel_gives_the_noise_of_a_scan_with_it():
    soft = Rescan("soft").apply(scan_water(0.5, mas=10), StoredScan((0.5, 0.5), ("standard",)))
    real = scan_water(0.5, mas=10, kernel="soft")
    assert soft[CENTRE].std() == pytest.approx(real[CENTRE].std(), rel=0.05)


@pytest.mark.parametrize("gain_from", [{}, {"B": ((0.4, 30.0),)}], ids=["not fitted", "too high"])
def test_extreme_sharpening_is_refused(gain_from):
    change = Rescan("L", kernels=PAIR | {"L": Kernel("lung", gain_from=gain_from)})
    with pytest.raises(ScenarioError, match="E118"):
        change.check(StoredScan((0.7, 0.7), ("B",)))


def test_unknown_kernel_is_refused_without_showing_header_text():
    with pytest.raises(ScenarioError, match="E118") as refused:
        Rescan("soft").check(StoredScan((0.7, 0.7), ("SMITH", "unknown")))
    assert "SMITH" not in str(refused.value)


def test_offset_leaves_pixels_outside_a_pictures_window_saturated():
    change = Rescan(hu_offset=-20, declared=StoredScan(hu_window=(40, 255)))
    assert change.apply_to_picture(np.float32([[0, 100, 255]])).tolist() == [[0, 80, 255]]
