"""`twin fit --pair` measures two kernels on one scan."""

import numpy as np
import pytest
from scipy import ndimage

from p2pftl.data.stored_scan import StoredScan
from p2pftl.hospital.simulator.kernel_pair import fit_kernel_pair
from p2pftl.scanner.synthetic.rescan import Rescan
from p2pftl.scenario.load import load_kernels
from tests.support.cli.twin_commands import run_twin_command
from tests.support.data.ct_file import SECRET
from tests.support.data.hospital import make_slice, save
from tests.support.scanner.stored_ct import HEADER, PIXEL_MM, draw_body


def write_pair(folder, blur=0.8, other_seed=0, **soft_tags):
    for z in range(4):
        soft = ndimage.gaussian_filter(draw_body(z + other_seed, side=128), blur).round()
        tags = HEADER | {"ConvolutionKernel": "7 x"} | soft_tags
        save(make_slice(soft, 1, 1, z, **tags), folder / f"soft/{3 - z}.dcm")
        save(make_slice(draw_body(z, side=128), 1, 2, z, **HEADER), folder / f"sharp/{z}.dcm")


def test_fitted_file_converts_another_image_in_both_directions(tmp_path):
    write_pair(tmp_path)
    code, out, _ = run_twin_command("fit", "--pair", tmp_path, "--out", tmp_path / "k.yaml")
    assert code == 0
    assert SECRET not in out
    kernels = load_kernels(tmp_path / "k.yaml")
    images = {"B70f": draw_body(9), "7X": ndimage.gaussian_filter(draw_body(9), 0.8)}
    for old, new in (("B70f", "7X"), ("7X", "B70f")):
        result = Rescan(new, kernels=kernels).apply(
            images[old], StoredScan((PIXEL_MM,) * 2, (old,))
        )
        assert np.std(result - images[new]) < 0.2 * np.std(images[old] - images[new])


def test_sharpening_of_a_very_soft_kernel_is_left_out(tmp_path):
    write_pair(tmp_path, blur=2.5)
    kernels = fit_kernel_pair([tmp_path]).kernels
    assert [*kernels["7X"].gain_from] == ["B70f"]
    assert not kernels["B70f"].gain_from


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "fault",
    [{"other_seed": 50}, {"ConvolutionKernel": "B70f"}, {"SliceThickness": 1}, {"PatientID": "2"}],
    ids=str,
)
def test_series_that_are_not_one_scan_with_two_kernels_are_refused(fault, tmp_path):
    write_pair(tmp_path, **fault)
    code, _, error = run_twin_command("fit", "--pair", tmp_path)
    assert code == 2
    assert "E338" in error


@pytest.mark.parametrize("vendor", ["philips", "siemens"])
@pytest.mark.slow
def test_real_pair_converts_unseen_positions_within_10_and_20_hu(vendor, real_data):
    softening, sharpening = fit_kernel_pair([*real_data.glob(f"dicom_ct/{vendor}*")]).conversions
    assert softening.difference > 40
    assert softening.error <= 10
    assert sharpening.error <= 20
