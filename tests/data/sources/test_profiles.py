"""Test the profile of a twin's data."""

from pathlib import Path

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.profiles import DataProfile, count_patients, measure_histograms
from tests.support.cli.app import app
from tests.support.data.hospital import draw_slice, make_slice, save
from tests.support.hospital.nodes import write_pictures


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Dicom:
    """Twelve patients with three slices; the first four are ill, and have other settings."""
    root = tmp_path_factory.mktemp("archive")
    for k, number in np.ndindex(12, 3):
        kernel, mm = ("B70f", 1.25) if k < 4 else ("B30f", 5)
        tags = {"Manufacturer": "SIEMENS", "ConvolutionKernel": kernel, "SliceThickness": mm}
        save(make_slice(draw_slice(3 * k + number), k, 1, number, **tags), root / f"{k}/{number}")
    lines = [f"{k},{'ill' if k < 4 else 'well'}" for k in range(12)]
    (root / "t.csv").write_text("\n".join(["file,label", *lines]))
    return Dicom(str(root), 32, manifest=str(root / "t.csv"), window=(0, 100))


def test_data_profile_counts_patients_not_slices(source: Dicom) -> None:
    kernels, thicknesses = {"SIEMENS B30f": 8, "SIEMENS B70f": 4}, {"1.25 mm": 4, "5 mm": 8}
    expected = DataProfile(12, {"ill": 4, "well": 8}, kernels, thicknesses)
    assert count_patients(source, source.list_samples({}, 0)) == expected


def test_data_profile_reads_kernel_and_slice_thickness_from_image_manifest(tmp_path: Path) -> None:
    write_pictures(tmp_path, 0, "ab", count=1)
    (table := tmp_path / "t.csv").write_text("file;label;kernel;slice_mm\na;a;B30f;2,5\nb;b;;n/a")
    source = Images(manifest=str(table), size=16)
    found = count_patients(source, source.list_samples({}, 0))
    assert (found.kernels, found.thicknesses) == ({"B30f": 1}, {"2.5 mm": 1})


def test_data_profile_histogram_uses_unwindowed_hu_values(source: Dicom) -> None:
    samples = source.list_samples({}, 0).samples
    bins = (source.read(samples).pixels.ravel() // 64 + 16).clip(0, 31)
    expected = np.bincount(bins, minlength=32) / len(bins)
    np.testing.assert_allclose(measure_histograms(source, samples).mean(0), expected)


@pytest.mark.slow
def test_plan_and_report_show_data_profile_of_each_twin(source: Dicom, tmp_path: Path) -> None:
    data = {"use": "dicom", "path": source.path, "manifest": source.manifest, "size": 32}
    scenario = {"rounds": 1, "seed": 1, "topology": {"use": "line", "twins": 2}, "data": data}
    (file := tmp_path / "s.yaml").write_text(yaml.safe_dump(scenario))
    plan = CliRunner().invoke(app, ["plan", str(file)], env={"COLUMNS": "200"}).output
    CliRunner().invoke(app, ["run", str(file), "--executor=local", f"--out={tmp_path}/run"])
    for text in (plan, (tmp_path / "run/report.html").read_text()):
        assert text.count("SIEMENS B30f: ") == 2
