"""Fit the simulated scanner to real and simulated water phantoms."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from p2pftl.hospital.simulator.fit import fit_scanner
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.qa.water_phantom import measure_water_phantom, scan_water_phantom
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.synthetic.acquisition import compute_mtf50
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.cli.twin_commands import run_twin_command
from tests.support.scanner.drawn_phantoms import Drawing

SCENARIO = "rounds: 1\nseed: 1\ntopology: {use: ring, twins: 3}\ndata: {use: synthetic_ct}\n"


def measure_noise_at_half_dose(scanner: AcquisitionSettings, seed: int) -> float:
    protocol = PhantomProtocol.from_scanner(replace(scanner, mas=scanner.mas / 2))
    images = scan_water_phantom(protocol, np.random.default_rng(seed), images=8)
    return float(np.mean([measure_water_phantom(hu, protocol.pixel_mm).sd for hu in images]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "true",
    [
        AcquisitionSettings("GE", "standard", mas=200, dose=0.6, slice_mm=5, hu_offset=3),
        AcquisitionSettings("SIEMENS", "soft", kvp=80, dose=1.5, slice_mm=3, phantom_mm=160),
        AcquisitionSettings("PHILIPS", "bone", mas=300, dose=0.7, slice_mm=5, pitch=0.8),
        AcquisitionSettings("TOSHIBA", "standard", mas=300, slice_mm=8, phantom_mm=320),
    ],
)
def test_scanner_simulator_fit_recovers_settings_and_predicts_noise_at_half_dose(
    tmp_path: Path, true: AcquisitionSettings
) -> None:
    protocol = PhantomProtocol.from_scanner(true)
    condition = HardwareCondition(offset=true.hu_offset)
    images = scan_water_phantom(protocol, np.random.default_rng(1), condition, images=5)
    # The header reveals neither the dose factor nor the kernel.
    stated = replace(true, dose=1.0, kernel="standard")
    study = DicomStudy("QA", ("fit",), "O", 0, "phantom")
    for number, hu in enumerate(images, 1):
        data = create_ct_slice(hu, stated, study, number, 5.0 * number, protocol.pixel_mm)
        data.save_as(tmp_path / f"{number}.dcm", enforce_file_format=True)
    fit = fit_scanner([tmp_path])
    assert not any("coarse" in note for note in fit.notes)
    fitted = fit.settings
    for name in ("vendor", "kvp", "mas", "slice_mm", "pitch", "phantom_mm"):
        assert getattr(fitted, name) == getattr(true, name)
    assert fitted.dose == pytest.approx(true.dose, rel=0.1)
    assert fitted.hu_offset == pytest.approx(true.hu_offset, abs=1)
    assert compute_mtf50(fitted.curve) == pytest.approx(compute_mtf50(true.curve), rel=0.05)
    expected = measure_noise_at_half_dose(true, seed=2)
    assert measure_noise_at_half_dose(fitted, seed=3) == pytest.approx(expected, rel=0.1)


@pytest.mark.slow
def test_scanner_simulator_fit_warns_of_pixels_too_coarse_for_reconstruction_kernel(
    tmp_path: Path,
) -> None:
    true = AcquisitionSettings("GE", "bone", mas=300, slice_mm=5)
    protocol = replace(PhantomProtocol.from_scanner(true), size=320, fov_mm=256)
    (hu,) = scan_water_phantom(protocol, np.random.default_rng(1))
    study = DicomStudy("QA", ("fit",), "O", 0, "phantom")
    data = create_ct_slice(hu, true, study, 1, 0.0, protocol.pixel_mm)
    data.save_as(tmp_path / "1.dcm", enforce_file_format=True)
    assert any("coarse" in note for note in fit_scanner([tmp_path]).notes)


@pytest.mark.slow
@pytest.mark.parametrize(("image", "measure"), [("imgA.dcm", "image"), ("imgB.dcm", "sampled")])
def test_fitted_scanner_simulator_reproduces_noise_and_resolution_of_real_scan(
    tmp_path: Path, real_data: Path, image: str, measure: str
) -> None:
    file = real_data / "ge_daily_qa" / image
    if not file.is_file():
        pytest.skip("the real data have no ge_daily_qa")
    out = tmp_path / "fit.yaml"
    assert run_twin_command("fit", file, "--out", out)[0] == 0
    out.write_text(f"{SCENARIO}device: {{measure: {measure}}}\n{out.read_text()}")
    scenario = load_scenario(out)
    scanner = scenario.build_scanner("ct-01")
    config = scenario.device.build_simulation_config(scanner)
    twin = SimulatedScanner.create_newly_installed("ct-01", seed=1, scanner=scanner, config=config)
    for _ in range(8):
        twin.simulate_day()
    ((real,),) = check_phantom_files([file]).checks.values()
    assert twin.log.state.get("qa.baseline.sd") == pytest.approx(real.values["sd"], rel=0.1)
    assert twin.log.state.get("qa.last.mtf50") == pytest.approx(real.values["mtf50"], rel=0.1)


@pytest.mark.parametrize(
    ("drawing", "headers", "message"),
    [
        (Drawing(96).catphan(10), [{}], "water phantom"),
        slow(Drawing(96, 140).water(), [{}], "rim"),
        slow(Drawing(96).water(), [{}, {"KVP": 80}], "several"),
        slow(Drawing(320).water(), [{"KVP": 150}], "kvp = 150"),
        slow(Drawing(320).water(), [{}, {"XRayTubeCurrent": 20}], "tube loads"),
    ],
)
def test_scanner_simulator_fit_refuses_unsuitable_phantom_scan(
    tmp_path: Path, drawing: Drawing, headers: list[dict], message: str
) -> None:
    for number, header in enumerate(headers, 1):
        drawing.write(tmp_path / f"{number}.dcm", number, **header)
    with pytest.raises(DataError, match=f"E338.*{message}"):
        fit_scanner([tmp_path])
