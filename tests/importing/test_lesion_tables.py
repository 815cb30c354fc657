"""Lesions that are given by position and diameter set up a detection study."""

from pathlib import Path

import numpy as np
import pytest
from pydicom import dcmread
from typer.testing import CliRunner

from p2pftl.core.errors import DataError
from p2pftl.data.series_boxes import SeriesBoxes
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from tests.support.cli.app import app
from tests.support.data.answers import ask, new
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume, write_nifti, write_series
from tests.support.data.imports import import_source
from tests.support.data.layouts import write_file

DATA = Path("data")
VOXEL = (3, 6, 9)
DIAMETER = 4 * PIXEL_MM
HEADER = "seriesuid,coordX,coordY,coordZ,diameter_mm"


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_scans(count, axes="LPS", header=HEADER):
    """Write scans with one bright voxel, which the table lists for all but the first."""
    lines = [header, "1.3.999,0,0,0,5"]
    for k in range(count):
        hu = make_volume(k)[0]
        hu[VOXEL] = 2000
        name = f"1.3.{100 + k}"
        centre = np.multiply(VOXEL[::-1], (PIXEL_MM, PIXEL_MM, SLICE_MM))
        if axes == "DICOM":
            first = dcmread(write_series(DATA / f"p{k}/ct", hu, f"p{k}")[0])
            name = first.SeriesInstanceUID
            centre += np.array(first.ImagePositionPatient, float)
        else:
            write_nifti(DATA / f"subset{k % 3}/{name}.nii.gz", hu, axes)
        if k:
            lines.append(",".join(map(str, [name, *centre, DIAMETER])))
    write_file(DATA / "annotations.csv", "\n".join(lines))
    return centre


@pytest.mark.parametrize("axes", ["LPS", "RAI", "SLP", "DICOM"])
def test_box_is_on_the_lesion_however_the_scan_is_stored(axes):
    centre = write_scans(2, axes)
    source = import_source(DATA, size=64)
    samples = source.list_samples({}, 0).samples
    cohort = source.read(samples)
    rows = np.flatnonzero(cohort.labels)
    assert len({samples[row].patient for row in rows}) == 1
    z, y, x = np.unravel_index(cohort.pixels[rows].argmax(), cohort.pixels[rows].shape)
    ((left, top, right, bottom),) = cohort.boxes[rows[z]]
    # The brightest of the resampled pixels can lie beside the exact centre.
    np.testing.assert_allclose([left + right, top + bottom], [2 * x + 1, 2 * y + 1], atol=2)
    found = SeriesBoxes.from_slices([cohort.placements[rows[z]]], [cohort.boxes[rows[z]]])
    np.testing.assert_allclose(
        [*found.centres[0], *found.diameters], [*centre, DIAMETER], atol=1e-3
    )


def test_lesion_outside_its_scan_is_a_fault_that_names_the_coordinates():
    write_scans(2)
    write_file(DATA / "annotations.csv", f"{HEADER}\n1.3.101,-40,-30,10,5")
    with pytest.raises(DataError, match=r"E333.*outside its scan.*RAS"):
        import_source(DATA).list_samples({}, 0)


@pytest.mark.slow
def test_positions_without_a_unit_are_asked_about():
    write_scans(6, header="scan,x,y,z,diameter")
    output, (rows, *_) = ask()
    assert "in mm" in output
    assert sum(bool(row["lesions"]) for row in rows) == 5


def test_other_table_of_the_scans_keeps_the_parts_of_a_download_from_being_classes():
    write_scans(6, header="seriesuid,a,b,c,volume")
    with pytest.raises(DataError, match="E335"):
        import_folder(DATA, ImportOptions())


@pytest.mark.slow
def test_partial_download_of_luna16_trains_a_detector():
    write_scans(12)
    output, rows = new()
    assert "slices with boxes" in output
    assert len(rows) == 12
    changes = ("model={use: compact}", "data.size=64", "rounds=2", "local_baseline=false")
    words = ["run", "s.yaml", "--executor=local", "--no-report", "--out=run"]
    result = CliRunner().invoke(app, [*words, *(f"--set={change}" for change in changes)])
    assert result.exit_code == 0, result.output
    assert [*Path("run/models").glob("*.safetensors")]


def test_predicted_findings_are_no_lesions():
    write_scans(2)
    write_file(DATA / "found.csv", "score,x mm,y mm,z mm,diameter mm,series\n0.9,1,2,3,4,1.3.100")
    data = import_folder(DATA, ImportOptions())
    assert [table.name for table in data.tables] == ["annotations.csv"]
