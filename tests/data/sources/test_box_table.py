"""Test DICOM series whose boxes are given in a table."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.boxes import BoxCohort
from p2pftl.data.series_boxes import SeriesBoxes
from p2pftl.data.sources.boxes import DicomBoxes
from tests.support.data.nodules import (
    PIXEL_MM,
    PLANTED,
    save_series,
    scan_spheres,
    write_box_table,
)

HEADER = "file,left,top,right,bottom"


def write_source(folder: Path, table: str) -> DicomBoxes:
    """Write three slices and a table in which UID stands for the second slice."""
    files = save_series(scan_spheres(1, [], 3), folder)
    (folder / "boxes.csv").write_text(table.replace("UID", files[1].stem))
    return DicomBoxes(str(folder), str(folder / "boxes.csv"), size=128)


def read_all(source: DicomBoxes) -> BoxCohort:
    return source.read(source.list_samples({}, 0).samples)


@pytest.mark.parametrize(
    "table",
    [
        f"{HEADER},ignore\nUID.dcm,1.5,2,9,12,\nUID.dcm,20,20,30,30,1\nother.dcm,,,,,",
        "sop_instance_uid;Left;Top;Right;Bottom;frame;ignore\n"
        "UID;1,5;2;9;12;1;FALSE\nUID;20;20;30;30;1;TRUE",
    ],
)
def test_box_table_gives_scaled_boxes_and_keeps_empty_slices(tmp_path: Path, table: str) -> None:
    cohort = read_all(write_source(tmp_path, table))
    assert [boxes.tolist() for boxes in cohort.boxes] == [[], [[3, 4, 18, 24]], []]
    assert cohort.get_ignored(1).tolist() == [[40, 40, 60, 60, 1]]


@pytest.mark.parametrize(
    ("table", "code"),
    [
        ("file,x,y,width,height\nUID.dcm,1,2,9,12", "E334"),
        (f"{HEADER}\nSmith.dcm,1,2,9,12", "E334"),
        (f"{HEADER},frame\nUID.dcm,1,2,9,12,0", "E334"),
        (f"{HEADER},frame\nUID.dcm,1,2,9,12,2", "E334"),
        (f"{HEADER},frame\nUID.dcm,1,2,9,12,1\nUID.dcm,3,4,9,12,", "E334"),
        (f"{HEADER}\nUID.dcm,1,2,Smith,12", "E333"),
        (f"{HEADER}\nUID.dcm,30,30,8,8", "E333"),
        (f"{HEADER}\nUID.dcm,100,100,120,120", "E333"),
        (f"{HEADER},ignore\nUID.dcm,1,2,9,12,Smith", "E333"),
    ],
)
def test_faulty_box_table_is_refused_without_quoting_cells(
    tmp_path: Path, table: str, code: str
) -> None:
    with pytest.raises(DataError, match=code) as caught:
        read_all(write_source(tmp_path, table))
    assert "boxes.csv:" in str(caught.value)
    assert "Smith" not in str(caught.value)


def test_skipping_invalid_box_drops_its_whole_dicom_slice(tmp_path: Path) -> None:
    source = write_source(tmp_path, f"{HEADER}\nUID.dcm,1,2,,12\nUID.dcm,1,2,9,12")
    assert len(read_all(replace(source, broken="skip"))) == 2


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_turned", [False, True])
def test_boxes_keep_their_physical_position_when_dicom_slices_are_resized(
    tmp_path: Path, is_turned: bool
) -> None:
    series = scan_spheres(1, PLANTED, 12)
    if is_turned:
        for data in series:
            data.PixelData = data.pixel_array.T[:, :48][:, ::-1].tobytes()
            data.Columns = 48
            data.ImageOrientationPatient = [0, -1, 0, 1, 0, 0]
            data.ImagePositionPatient[1] += 47 * PIXEL_MM
    cohort = read_all(DicomBoxes(str(tmp_path), str(write_box_table(tmp_path, [series])), size=96))
    rows = [np.column_stack(pair) for pair in zip(cohort.boxes, cohort.kinds, strict=True)]
    boxes = SeriesBoxes.from_slices(cohort.placements, rows)
    centres = sorted(map(boxes.compute_centre, boxes.group_into_findings()), key=lambda c: c[2])
    assert np.array(centres) == pytest.approx(np.array(PLANTED)[:, :3], abs=0.1)
