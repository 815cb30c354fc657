"""Padding, marked or not, counts neither as air nor as tissue in the measurements of a twin."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from tests.support.data.ct_file import PIXELS, text, us
from tests.support.scanner.ct_headers import drop, image
from tests.support.scanner.drawn_phantoms import Drawing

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


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("value", "marked"), PADDINGS)
def test_phantom_measurement_ignores_pixel_padding(
    tmp_path: Path, value: int, marked: bool
) -> None:
    drawing = Drawing(128, 320).water()
    padding = outside_circle(128, 54, 2)
    path = write_padded(tmp_path, drawing.scan(offset=3), drawing.pixel_mm, padding, value, marked)
    ((check,),) = check_phantom_files([path]).checks.values()
    assert (check.values["air"], check.values["mean"]) == pytest.approx((-997, 3), abs=1)
