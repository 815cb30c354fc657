"""Test that the number of decoding processes follows the free memory and the volumes' size."""

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from p2pftl.core.utils import workers
from p2pftl.data.cache import decode_cache
from p2pftl.data.volumes.case_reader import CaseReader
from p2pftl.data.volumes.volume_reader import BYTES_PER_VOXEL, VolumeFiles
from tests.support.cases import slow
from tests.support.data.ct_volume import make_volume, write_nifti, write_series
from tests.support.data.imports import list_patient_folders
from tests.support.data.mask_pictures import write_volume

READER = CaseReader({}, automatic_masks=False)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("room", "expected"), [(0, 1), slow(1.99, 1), (2, 2), slow(3.5, 3), slow(100, 4)]
)
def test_only_as_many_workers_start_as_can_hold_the_largest_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: float, expected: int
) -> None:
    for number, repeats in enumerate((1, 1, 1, 9, 1, 1)):
        for name, voxels in zip(("ct", "mask"), make_volume(number), strict=True):
            write_nifti(tmp_path / f"p{number}/{name}.nii.gz", voxels.repeat(repeats, 0))
    each = workers.WORKER_BYTES + BYTES_PER_VOXEL * 9 * make_volume()[0].size

    start_worker = Mock(return_value=Mock(call=lambda function: function()))
    monkeypatch.setattr(workers, "Worker", start_worker)
    monkeypatch.setattr(workers, "count_usable_cores", lambda: 4)
    monkeypatch.setattr(workers, "measure_free_memory", lambda: int(room * each))
    monkeypatch.setattr(decode_cache, "SERIAL_SECONDS", 0)
    monkeypatch.setattr(decode_cache, "BATCH_SECONDS", 0)
    source = list_patient_folders(tmp_path, structures={"liver": "1"}, cache_folder=None)
    assert len(source.list_samples({}, 0).samples) == 6
    assert start_worker.call_count == expected


@pytest.mark.parametrize("suffix", ["nii", "nii.gz", "mha", "mhd", "nrrd", "nhdr"])
def test_memory_estimate_counts_the_voxels_of_a_file_and_tolerates_damage(
    tmp_path: Path, suffix: str
) -> None:
    files = VolumeFiles("case", tmp_path / f"ct.{suffix}")
    write_volume(files.paths[0], np.zeros((7, 30, 40), np.int16))
    assert READER.estimate_memory(files) == BYTES_PER_VOXEL * 7 * 30 * 40
    files.paths[0].write_bytes(b"damaged")
    assert READER.estimate_memory(files) == 0
    files.paths[0].unlink()
    assert READER.estimate_memory(files) == 0


def test_memory_estimate_counts_the_voxels_of_a_dicom_series(tmp_path: Path) -> None:
    hu = make_volume()[0]
    files = VolumeFiles("case", slices=tuple((path, 0) for path in write_series(tmp_path, hu)))
    assert READER.estimate_memory(files) == BYTES_PER_VOXEL * hu.size
