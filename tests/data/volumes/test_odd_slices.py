"""A few odd images are left out of a volume; a second stack or phase is refused."""

from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from pydicom.dataset import Dataset
from pydicom.uid import generate_uid

from p2pftl.data.volumes.volume_finder import VolumeFinder
from tests.support.hospital.pacs_studies import encode, make_series, open_bench

OVERVIEW = {"ImageOrientationPatient": [1, 0, 0, 0, 0, -1], "ImagePositionPatient": [0, -900, 0]}


def add_images(count: int, study: int = 0, **elements: Any) -> list[Dataset]:
    """Return six slices, and `count` more at their positions, with the pixels of `study`."""
    slices = make_series()
    for data, other in zip(deepcopy(slices[:count]), make_series(study=study), strict=False):
        data.SOPInstanceUID, data.InstanceNumber = generate_uid(), 100 + len(slices)
        data.update({"PixelData": other.PixelData, **elements})
        slices.append(data)
    return slices


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("count", "changes", "is_volume"),
    [
        (1, OVERVIEW, True),
        (1, {"PixelSpacing": [9, 9]}, True),
        (1, {"ImagePositionPatient": None}, True),
        (1, {"study": 1}, True),
        (6, {}, True),
        (3, {"study": 1}, False),
        (3, OVERVIEW, False),
    ],
)
def test_volume_finder_drops_stray_slices_and_skips_series_with_second_stack(
    tmp_path: Path, count: int, changes: dict[str, Any], is_volume: bool
) -> None:
    for k, data in enumerate(reversed(add_images(count, **changes))):
        (tmp_path / f"{k}.dcm").write_bytes(encode(data))
    finder = VolumeFinder("skip")
    volumes = finder.find_volumes(finder.identify_files(tmp_path, "x"), tmp_path, "x")
    numbers = [[s.header.instance_number for s in finder.get_slices(own)] for own in volumes]
    assert numbers == [[1, 2, 3, 4, 5, 6]] * is_volume
    assert any("left out" in note or "skipped" in note for note in finder.format_notes())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("missing", "state"), [(0, "complete"), (1, "incomplete")])
def test_received_series_completeness_check_ignores_overview_image(
    tmp_path: Path, missing: int, state: str
) -> None:
    slices = add_images(1, **OVERVIEW)
    del slices[2 : 2 + missing]
    with open_bench(tmp_path) as bench:
        bench.receive(slices)
        assert bench.work() == [(state, 7 - missing)]
