"""Locate, classify and measure phantoms as hospitals scan them."""

import math
import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from p2pftl.hospital.monitor.phantom_reading import analyse_phantom_image
from p2pftl.hospital.monitor.phantom_slices import OTHER, UNIFORM
from p2pftl.hospital.qa.phantom_ranges import ACR_MODULE_1, CTP404
from p2pftl.scanner.qa.water_phantom import measure_water_phantom
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.cases import keep_fast, slow
from tests.support.cli.twin_commands import run_twin_command
from tests.support.data.wording import has_parts
from tests.support.scanner.drawn_phantoms import ACR_INSERTS, BONE_INSERTS, CTP404_INSERTS, Drawing

Draw = Callable[[Drawing], Drawing]
SCENES: dict[str, Draw] = {
    "couch": lambda d: d.couch().water(),
    "cradle": lambda d: d.fill((d.r < 118) & (d.y > 20), 300).water(),
    "wedges": lambda d: d.fill(abs(d.y + abs(d.x) - 158) < 10, 100).water(),
    "pad": lambda d: d.fill((d.y > 70) & (d.y < 125), -800).water(),
    "bubble": lambda d: d.water().fill((d.r < 100) & (d.y < -78), -1000),
    "thick wall": lambda d: d.water(88, 18),
    "bottle beside it": lambda d: d.water().disc(25, 0, 130, 0),
}


@pytest.mark.parametrize("scene", keep_fast(SCENES, "couch"))
def test_water_phantom_measurement_is_unaffected_by_adjacent_objects(scene: str) -> None:
    drawing = SCENES[scene](Drawing(224, 330, (-22, -15)))
    found = analyse_phantom_image(drawing.scan(offset=3), drawing.pixel_mm)
    values = found["values"]
    assert (found["kind"], found["make"]) == (UNIFORM, "")
    assert found["diameter_mm"] == pytest.approx(212, abs=1)
    assert (values["mean"], values["sd"], values["air"]) == pytest.approx((3, 4, -997), abs=1)
    assert values["unif"] < 1.5
    assert values["ring"] < 1
    alone = measure_water_phantom(Drawing(224, 330).water().scan(), drawing.pixel_mm)
    assert values["mtf50"] == pytest.approx(alone.mtf50, rel=0.03)


@pytest.mark.parametrize("padding", [-1024, slow(-1000), slow(0), slow(None)])
@pytest.mark.parametrize(
    ("fov", "centre", "air"),
    [(250, 0, True), slow(220, 25, True), slow(180, 0, False), slow(130, 0, False)],
)
def test_phantom_analysis_does_not_mistake_padding_for_air_or_phantom_edge(
    fov: int, centre: int, air: bool, padding: int | None
) -> None:
    drawing = Drawing(128, fov, (0, centre)).water()
    values = analyse_phantom_image(drawing.scan(offset=6, padding=padding), fov / 128)["values"]
    assert values["mean"] == pytest.approx(6, abs=1)
    assert values["unif"] < 2
    if air:
        assert values["air"] == pytest.approx(-994, abs=1)
    elif padding is not None:
        assert math.isnan(values["air"])
        assert math.isnan(values["mtf50"])


def test_phantom_analysis_does_not_mistake_heavy_noise_for_padding_or_inserts() -> None:
    drawing = Drawing().couch().water()
    found = analyse_phantom_image(drawing.scan(noise=60, padding=-1024), drawing.pixel_mm)
    assert (found["kind"], found["make"]) == (UNIFORM, "")
    assert (found["values"]["air"], found["values"]["sd"]) == pytest.approx((-1000, 60), abs=4)


FAULTS: dict[str, Callable[[Drawing], object]] = {
    "offset": lambda d: 95,
    "offset that clips the air": lambda d: -70,
    "gain": lambda d: 0.09 * (d.hu + 1000),
    "cupping": lambda d: -60 * (1 - (d.r / 100) ** 2) * (d.r < 100),
    "ring at the edge of a module": lambda d: 80 * (abs(d.r - 75) < 1.5),
    "ring off centre": lambda d: 80 * (abs(np.hypot(d.x - 12, d.y) - 40) < 2),
    "spot": lambda d: 80 * (d.r < 6),
    "streak": lambda d: 100 * (abs(d.x - d.y / 2) < 3),
    "shading": lambda d: 0.5 * d.x,
}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("fault", FAULTS)
def test_water_phantom_with_scanner_artefacts_is_recognised_and_exceeds_limits(fault: str) -> None:
    drawing = Drawing().water()
    drawing.hu += FAULTS[fault](drawing)
    found = analyse_phantom_image(drawing.scan(), drawing.pixel_mm)
    assert (found["kind"], found["make"]) == (UNIFORM, "")
    values = found["values"]
    assert abs(values["mean"]) > 5 or values["unif"] > 5 or values["ring"] > 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("roll", "mirror", "offset", "fov"), [(0, 1, 0, 280), (7, -1, 30, 280), (183, 1, -10, 185)]
)
@pytest.mark.parametrize("model", ["504", "604", "acr"])
def test_catphan_and_acr_inserts_are_identified_and_measured(
    model: str, roll: int, mirror: int, offset: int, fov: int
) -> None:
    drawing = Drawing(256, fov, (6, -9)).couch(99)
    if model == "acr":
        kind, true, drawing = ACR_MODULE_1, ACR_INSERTS, drawing.acr(roll)
    else:
        true = CTP404_INSERTS | (BONE_INSERTS if model == "604" else {})
        kind, drawing = CTP404, drawing.ctp404(roll, bones=model == "604")
    hu = drawing.scan(offset=offset, padding=-1024)[:, ::mirror]
    found = analyse_phantom_image(hu, drawing.pixel_mm)
    assert found["kind"] == kind
    expected = {name: hu + offset for name, (_, hu) in true.items()}
    assert found["values"] == pytest.approx(expected, abs=3)


OTHERS: dict[str, Draw] = {
    "one rod": lambda d: d.water().disc(6, 100, 30, 20),
    "a hole at the top": lambda d: d.disc(100, 0).disc(8, -1000, 70, -90),
    "bars": lambda d: d.disc(100, 0).fill((abs(d.x - 60) < 8) & (abs(d.y) < 8), 1200),
    "acrylic": lambda d: d.disc(80, 120),
    "low contrast module of the ACR": lambda d: d.disc(100, 90).disc(12.5, 96, 60, -90),
}


@pytest.mark.parametrize("what", OTHERS)
def test_phantom_analysis_does_not_classify_other_objects_as_water_phantom(what: str) -> None:
    drawing = OTHERS[what](Drawing(128))
    assert analyse_phantom_image(drawing.scan(), drawing.pixel_mm)["kind"] == OTHER


@pytest.mark.parametrize(
    "draw",
    [
        lambda d: d.couch(0),
        lambda d: d.disc(40, 0),
        lambda d: d.fill(np.hypot(d.x / 110, d.y / 80) < 1, 0),
        lambda d: d.fill((abs(d.x) < 80) & (abs(d.y) < 80), 0),
        lambda d: d,
    ],
)
def test_phantom_analysis_rejects_non_circular_or_small_objects(draw: Draw) -> None:
    with pytest.raises(DataError, match="E338"):
        analyse_phantom_image(draw(Drawing(128)).scan(), 250 / 128)


def find_phantoms(folder: Path) -> dict[str, str]:
    checks = check_phantom_files([folder]).checks
    return {title.split(", ")[-1]: results[0].status for title, results in checks.items()}


@pytest.mark.slow
def test_phantom_uniformity_module_is_identified_by_housing_or_other_slices(tmp_path: Path) -> None:
    Drawing().catphan(12).write(tmp_path / "alone" / "1.dcm")
    assert find_phantoms(tmp_path / "alone") == {"CatPhan CTP486": "pass"}
    slices = [Drawing().ctp404(), Drawing().catphan(12, 12), Drawing().catphan(50)]
    for number, drawing in enumerate(slices, 1):
        drawing.write(tmp_path / "study" / f"{number}.dcm", number)
    Drawing().water(94).write(tmp_path / "study" / "4.dcm", 4, 9, SeriesInstanceUID="1.2.3")
    expected = {CTP404: "pass", "CatPhan CTP486": "pass", "water 20 cm": "fail"}
    assert find_phantoms(tmp_path / "study") == expected
    Drawing().acr().write(tmp_path / "acr" / "1.dcm")
    Drawing().disc(100, 6).write(tmp_path / "acr" / "2.dcm", 2)
    assert find_phantoms(tmp_path / "acr") == {ACR_MODULE_1: "pass", "ACR module 3": "pass"}


def test_unknown_reconstruction_kernels_get_separate_control_charts(tmp_path: Path) -> None:
    for number, kernel in enumerate(("SMITH", "JONES"), 1):
        Drawing(96).water().write(tmp_path / f"{number}.dcm", number, ConvolutionKernel=kernel)
    titles = check_phantom_files([tmp_path]).checks
    assert len(titles) == 2
    assert "SMITH" not in str(titles)


def test_watcher_measures_catphan_inserts_without_changing_lifecycle_state(tmp_path: Path) -> None:
    Drawing().ctp404().write(tmp_path / "in" / "1.dcm", offset=30)
    Drawing().catphan(50).write(tmp_path / "in" / "2.dcm", 2)
    out = tmp_path / "out"
    assert (
        run_twin_command("watch", tmp_path / "in", "--once", "--every", 0.05, "--out", out)[0] == 0
    )
    assert load_twin_log(out, "siemens-1").state.lifecycle == "commissioning"
    history = run_twin_command("history", out, "siemens-1", "--all")[1]
    assert re.search(r"warn, air -9[67]\d HU in CatPhan CTP404", history)
    assert has_parts(history, "not judged: 1", "module")


def test_qa_commands_apply_site_limits_and_warn_about_unused_entries(tmp_path: Path) -> None:
    Drawing(96).water().write(tmp_path / "in" / "1.dcm", offset=8)
    limits = tmp_path / "limits.yaml"
    limits.write_text("scanners: {siemens-1: {limits: {mean_hu: 10}}, ct: {limits: {mean_hu: 1}}}")
    qa = ("qa", tmp_path / "in", "--limits", limits)
    code, out, _ = run_twin_command(*qa)
    assert (code, has_parts(out, "siemens-1", "not used")) == (1, True)
    assert run_twin_command(*qa, "--scanner", "siemens-1")[0] == 0
    watch = ("watch", tmp_path / "in", "--once", "--every", 0.05, "--out", tmp_path / "out")
    code, out, _ = run_twin_command(*watch, "--limits", limits)
    assert (code, out.count("not used"), has_parts(out, " ct ", "not used")) == (0, 1, True)
    code, _, err = run_twin_command(*watch, "--limits", tmp_path / "none.yaml")
    assert (code, has_parts(err, "E101", "limits")) == (2, True)
