"""Padding, marked or not, counts neither as air nor as tissue in the measurements of a twin."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from p2pftl.scanner.monitor.external_phantoms import check_patient_slices, check_phantom_files
from tests.data.ct_file import PIXELS, text, us
from tests.data.sources.test_dicom import REAL, needs_real
from tests.scanner.ct_headers import drop, image
from tests.scanner.drawn_phantoms import Drawing
from tests.scanner.qa.test_surrogates import PIXEL, SIDE, chest

UNMARKED = [(value, False) for value in (-3024, -2048, -2000, -1500, -1024, -1000, -100, 0)]
PADDINGS = [*UNMARKED, (-3024, True), (-1024, True), (3000, True)]


def write_padded(
    folder: Path, hu: np.ndarray, pixel_mm: float, padding: np.ndarray, value: int, marked: bool
) -> Path:
    stored = np.where(padding, value, np.rint(hu)).astype("<i2")
    tags = {
        0x00280010: ("US", us(len(hu))),
        0x00280011: ("US", us(len(hu))),
        0x00280030: ("DS", text(f"{pixel_mm}\\{pixel_mm}")),
        0x00280101: ("US", us(16)),
        0x00280102: ("US", us(15)),
        0x00280103: ("US", us(1)),
        0x00280120: ("SS", us(value % 2**16)) if marked else None,
        0x00281052: ("DS", text("0")),
        PIXELS: ("OW", stored.tobytes()),
    }
    return drop(folder, "a.dcm", image(tags=tags))


def outside_circle(side: int, radius: float, shift: float = 0) -> np.ndarray:
    y, x = np.mgrid[:side, :side] - (side - 1) / 2
    return np.hypot(y - shift, x) > radius


def measure_patient(path: Path) -> tuple[float | None, ...]:
    (check,) = check_patient_slices([path])[0].values()
    return tuple(vars(check.medians).values())


@pytest.mark.parametrize(("value", "marked"), PADDINGS)
@pytest.mark.parametrize("circle", [(128, 0), (112, 5)], ids=["whole", "small, off centre"])
def test_a_patient_is_measured_without_the_padding(
    tmp_path: Path, value: int, marked: bool, circle: tuple[int, int]
) -> None:
    padding = outside_circle(SIDE, *circle)
    path = write_padded(tmp_path, chest(offset=8), PIXEL, padding, value, marked)
    air, fat, aorta = measure_patient(path)
    assert air == pytest.approx(-992, abs=1)
    assert (fat, aorta) == pytest.approx((-92, 53), abs=5)


@pytest.mark.parametrize("value", [-2048, -1024, -1000])
def test_a_patient_who_fills_the_field_has_no_air(tmp_path: Path, value: int) -> None:
    hu = np.maximum(chest(), chest("other") % 20)
    path = write_padded(tmp_path, hu, PIXEL, outside_circle(SIDE, 128), value, False)
    assert measure_patient(path)[0] is None


def test_marked_padding_within_the_body_is_no_tissue(tmp_path: Path) -> None:
    hu = chest(contrast=250)
    path = write_padded(tmp_path, hu, PIXEL, (hu > 150) & (hu < 400), 45, True)
    assert measure_patient(path)[2] is None


def test_noise_that_is_clipped_at_the_padding_value_stays_air(tmp_path: Path) -> None:
    hu = np.maximum(chest() + np.random.default_rng(0).normal(0, 50, (SIDE, SIDE)), -1024)
    path = write_padded(tmp_path, hu, PIXEL, outside_circle(SIDE, 128), -1024, True)
    assert measure_patient(path)[0] == pytest.approx(-1000, abs=3)


@pytest.mark.parametrize(("value", "marked"), PADDINGS)
def test_a_phantom_is_measured_without_the_padding(
    tmp_path: Path, value: int, marked: bool
) -> None:
    drawing = Drawing(128, 320).water()
    padding = outside_circle(128, 54, 2)
    path = write_padded(tmp_path, drawing.scan(offset=3), drawing.pixel_mm, padding, value, marked)
    ((check,),) = check_phantom_files([path]).checks.values()
    assert (check.values["air"], check.values["mean"]) == pytest.approx((-997, 3), abs=1)


@needs_real
@pytest.mark.slow
def test_the_air_of_real_slices_is_not_their_padding() -> None:
    checks = check_patient_slices([REAL])[0]
    assert len(checks) == 4
    assert all(-1005 < check.medians.air < -960 for check in checks.values())
