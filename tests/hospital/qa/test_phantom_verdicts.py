"""Healthy scanners pass and faulty ones do not, whatever module and header they send."""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from p2pftl.hospital.monitor.phantoms import PhantomCheck
from p2pftl.hospital.monitor.watch import watch_folder
from p2pftl.scanner.state.exam_doses import read_exam_doses
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.cases import slow
from tests.support.scanner.drawn_phantoms import Drawing
from tests.support.scanner.phantom_files import took

UNDATED: dict[str, Any] = {
    f"{event}{part}": ""
    for event in ("Acquisition", "Content", "Series", "Study")
    for part in ("Date", "Time")
}


def check_series(folder: Path, slices: Sequence[Drawing], **header: Any) -> dict[str, PhantomCheck]:
    """Write slices 10 mm apart, and return the result of each module."""
    for number, drawing in enumerate(slices, 1):
        drawing.write(folder / f"{number}.dcm", number, z=10 * number, SliceThickness=10, **header)
    checks = check_phantom_files([folder]).checks
    return {title.split(", ")[-1]: check for title, (check,) in checks.items()}


@pytest.mark.parametrize(
    ("shell_hu", "core_mm", "core_hu", "fov"),
    [
        (0, 90, 90, 250),  # ACR module 2
        slow(0, 90, 55, 250),  # at a low voltage
        slow(22, 90, 112, 250),  # its shell at a low voltage
        slow(0, 90, 20, 250),  # partly in module 3
        slow(0, 94, 82, 250),
        slow(0, 80, 90, 250),
        slow(0, 90, 90, 195),
        slow(50, 75, 50, 250),  # CatPhan CTP515 in a casing of the same density
        slow(100, 75, 50, 175),  # its casing is cut off
    ],
)
def test_phantom_qa_refuses_scan_of_low_contrast_module(
    tmp_path: Path, shell_hu: int, core_mm: int, core_hu: int, fov: int
) -> None:
    with pytest.raises(DataError, match="E338"):
        check_series(tmp_path, [Drawing(fov=fov).disc(100, shell_hu).disc(core_mm, core_hu)])


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("wall_hu", "water_hu"), [(220, 90), (30, -90), (-70, 20), (20, 20)])
def test_water_phantom_with_miscalibrated_ct_numbers_fails_qa(
    tmp_path: Path, wall_hu: int, water_hu: int
) -> None:
    checks = check_series(tmp_path, [Drawing().disc(100, wall_hu).disc(92, water_hu)])
    assert checks["water 20 cm"].status == "fail"


@pytest.mark.parametrize("offset", [-55, 45])
def test_water_phantom_without_wall_fails_qa_if_all_ct_numbers_are_shifted(
    tmp_path: Path, offset: int
) -> None:
    checks = check_series(tmp_path, [Drawing().disc(100, 0)], offset=offset)
    assert checks["water 20 cm"].status == "fail"


def test_phantom_qa_refuses_uniform_slice_of_unknown_solid_phantom(tmp_path: Path) -> None:
    slices = [Drawing().disc(100, 12).disc(8, 900, 40), Drawing().disc(100, 12)]
    with pytest.raises(DataError, match="E338"):
        check_series(tmp_path, slices)


@pytest.mark.parametrize("kvp", [80, slow(120)])
@pytest.mark.parametrize(("edge_hu", "centre_hu"), [(60, 0), slow(10, 70), slow(10, 0)])
def test_non_uniform_catphan_phantom_gives_qa_warning(
    tmp_path: Path, kvp: int, edge_hu: int, centre_hu: int
) -> None:
    drawing = Drawing().catphan(edge_hu, 130)
    drawing.hu += (centre_hu - edge_hu) * np.exp(-(drawing.r**2) / 450)
    check = check_series(tmp_path, [drawing], KVP=kvp)["CatPhan CTP486"]
    assert check.status == "warn"
    assert any(reason.startswith("edge") for reason in check.reasons)


def test_acr_phantom_qa_at_80_kv_checks_water_and_reports_no_limits_for_plastics(
    tmp_path: Path,
) -> None:
    check = check_series(tmp_path, [Drawing().acr()], KVP=80)["ACR module 1"]
    assert check.status == "pass"
    assert "no limit for polyethylene, acrylic, bone" in check.reasons
    shifted = check_series(tmp_path, [Drawing().acr()], KVP=80, offset=12)["ACR module 1"]
    assert shifted.status == "warn"


@pytest.mark.slow
def test_catphan_phantom_uniformity_check_ignores_slices_of_neighbouring_module(
    tmp_path: Path,
) -> None:
    slices = [Drawing(128).catphan(hu, 100) for hu in (25, 25, 25, 25, 6, 3, 3)]
    check = check_series(tmp_path, slices)["CatPhan CTP486"]
    assert check.image_count == 2
    assert check.values["centre"] == pytest.approx(3, abs=1)


@pytest.mark.slow
def test_acr_phantom_uniformity_check_ignores_plain_slices_of_other_modules(tmp_path: Path) -> None:
    plain = Drawing().disc(100, 0)
    module_2 = Drawing().disc(100, 0).disc(90, 90)
    cupped = Drawing().disc(100, 0)
    cupped.hu -= 10 * np.exp(-(cupped.r**2) / 900)
    slices = [plain, Drawing().acr(), plain, *[module_2] * 4, *[cupped] * 4, *[plain] * 5]
    check = check_series(tmp_path, slices)["ACR module 3"]
    assert (check.image_count, check.status) == (3, "warn")


@pytest.mark.parametrize(("disc_mm", "disc_hu"), [(75, 12), (73, 6)])
def test_water_phantom_with_disc_artefact_fails_qa_instead_of_passing_as_catphan(
    tmp_path: Path, disc_mm: int, disc_hu: int
) -> None:
    checks = check_series(tmp_path, [Drawing().water().disc(disc_mm, disc_hu + 2)])
    assert {name: check.status for name, check in checks.items()} == {"water 21 cm": "fail"}


@pytest.mark.parametrize("kind", ["MIP", "CT_SOM5 MIP", "MIN IP"])
def test_phantom_qa_refuses_maximum_or_minimum_intensity_projection(
    tmp_path: Path, kind: str
) -> None:
    with pytest.raises(DataError, match="E338"):
        check_series(tmp_path, [Drawing(96).water()], ImageType=["DERIVED", "SECONDARY", kind])


def test_acr_phantom_uniformity_module_at_80_kv_is_not_mistaken_for_water_phantom(
    tmp_path: Path,
) -> None:
    slices = [Drawing().disc(100, 22).disc(90, 112), Drawing().disc(100, 22)]
    checks = check_series(tmp_path, slices, KVP=80)
    assert {name: check.status for name, check in checks.items()} == {"ACR module 3": "pass"}


def test_plain_slice_beside_acr_phantom_inserts_is_not_taken_for_uniformity_module(
    tmp_path: Path,
) -> None:
    assert [*check_series(tmp_path, [Drawing().acr(), Drawing().disc(100, 0)])] == ["ACR module 1"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("levels", "slices", "status"),
    [((40, 0, 25), 1, "pass"), ((0, 40), 1, "pass"), ((0, -20), 2, "fail"), ((30, 12), 2, "fail")],
)
def test_water_phantom_qa_ignores_end_plates_but_keeps_miscalibrated_slices(
    tmp_path: Path, levels: tuple[int, ...], slices: int, status: str
) -> None:
    drawings = [Drawing(96).water().disc(100, hu) for hu in levels]
    check = check_series(tmp_path, drawings)["water 21 cm"]
    assert (check.image_count, check.status) == (slices, status)


@pytest.mark.parametrize("date", ["", "20240305"])
def test_miscalibrated_water_phantom_fails_qa_even_without_scan_time(
    tmp_path: Path, date: str
) -> None:
    header = UNDATED | {"StudyDate": date}
    checks = check_series(tmp_path, [Drawing(96).water()], offset=20, **header)
    assert checks["water 21 cm"].status == "fail"


def test_undated_phantom_studies_are_each_judged_without_control_charts(tmp_path: Path) -> None:
    for number, offset in enumerate((0, 20, 0), 1):
        header = UNDATED | {"StudyDate": "", "StudyInstanceUID": f"1.2.{number}"}
        Drawing(96).water().write(tmp_path / f"{number}.dcm", number, offset, **header)
    (checks,) = check_phantom_files([tmp_path]).checks.values()
    assert sorted(check.status for check in checks) == ["fail", "pass", "pass"]
    assert not any(check.is_charted for check in checks)


@pytest.mark.parametrize(("arrival_s", "logged_s"), [(30_000, 30_000), (900_000, 0)])
def test_phantom_scan_without_time_of_day_is_logged_on_its_study_date(
    tmp_path: Path, arrival_s: int, logged_s: int
) -> None:
    day = datetime(2024, 3, 5, tzinfo=UTC).timestamp()
    Drawing(96).water().write(tmp_path / "1.dcm", **UNDATED | {"StudyDate": "20240305"})
    assert took(tmp_path, [tmp_path / "1.dcm"], day + arrival_s).get("qa.last.t") == day + logged_s
    assert [exam.t for exam in read_exam_doses(load_twin_log(tmp_path, "siemens-1"))] == [day]


@pytest.mark.slow
def test_phantom_scans_of_different_days_in_one_dicom_study_get_separate_qa_results(
    tmp_path: Path,
) -> None:
    for day, offset in enumerate((0, 0, 20), 1):
        header = UNDATED | {"StudyDate": f"2024030{day}"}
        Drawing().water().write(tmp_path / f"{day}.dcm", day, offset, **header)
    (checks,) = check_phantom_files([tmp_path]).checks.values()
    assert [check.status for check in checks] == ["pass", "pass", "fail"]


@pytest.mark.parametrize(("mark", "hints"), [("", 1), ("YES", 0)])
def test_folder_watcher_explains_phantom_option_only_if_it_finds_no_phantom_scan(
    tmp_path: Path, mark: str, hints: int
) -> None:
    Drawing(96).water().write(tmp_path / "in" / "1.dcm", QualityControlImage=mark)
    lines: list[str] = []
    watch_folder(tmp_path / "in", tmp_path / "out", every=0.01, once=True, say=lines.append)
    assert sum("--phantom-patient" in line for line in lines) == hints


@pytest.mark.slow
def test_real_water_phantom_passes_qa_and_its_resolution_block_is_ignored(real_data: Path) -> None:
    if not (real_data / "ge_daily_qa").is_dir():
        pytest.skip("the real data have no ge_daily_qa")
    report = check_phantom_files([real_data / "ge_daily_qa"])
    (checks,) = report.checks.values()
    assert [check.status for check in checks] == ["pass", "pass"]
    assert sum(report.left_out.values()) == 1
