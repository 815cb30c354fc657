"""Every volume is checked: its values, its unit of length and its orientation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import pytest

from p2pftl.data.volumes.volume_reader import read_volume
from p2pftl.errors import DataError
from tests.data.volumes.scans import BALL_HU, BALL_ML, find_volume, scan_nifti


def read_image(folder: Path, image: Any) -> Any:
    return read_volume(find_volume(folder / "ct.nii.gz", image))


@pytest.mark.parametrize(
    ("unit", "notes"), [("meter", 1), ("micron", 1), ("mm", 0), ("unknown", 0)]
)
def test_lengths_are_converted_to_mm(tmp_path: Path, unit: str, notes: int) -> None:
    hu, facts = read_image(tmp_path, scan_nifti(unit=unit))
    assert facts.geometry.measure_ml(hu == BALL_HU, 1)[1] == pytest.approx(BALL_ML, rel=0.03)
    assert len(facts.reasons) == notes


@pytest.mark.parametrize(
    ("real", "named"), [("meter", "unknown"), ("micron", "mm"), ("mm", "meter"), ("mm", "micron")]
)
def test_a_size_that_no_patient_has_is_refused(tmp_path: Path, real: str, named: str) -> None:
    image = scan_nifti(unit=real)
    image.header.set_xyzt_units(named)
    with pytest.raises(DataError, match="E341"):
        read_image(tmp_path, image)


@pytest.mark.parametrize(
    ("qform", "sform", "notes"),
    [(None, 0, ["E341"]), ("same", 0, []), ("same", 1, []), ("mirrored", 1, ["E341"])],
)
def test_an_orientation_that_is_missing_or_ambiguous_is_noted(
    tmp_path: Path, qform: str | None, sform: int, notes: list[str]
) -> None:
    scan = scan_nifti()
    image = nibabel.Nifti1Image(scan.dataobj, None, scan.header)
    image.header.set_qform(scan.affine @ np.diag([1 if qform == "same" else -1, 1, 1, 1]))
    image.header["qform_code"], image.header["sform_code"] = bool(qform), sform
    facts = read_image(tmp_path, image)[1]
    assert [reason.code for reason in facts.reasons] == notes
    assert not qform or facts.geometry.column_step == (2.5, 0, 0)


@pytest.mark.parametrize("row", [(0, 0, 0, 0), (-2.5, 0, 0, 0), (0, 0, np.nan, 0)])
def test_axes_that_span_no_volume_are_refused(tmp_path: Path, row: tuple[float, ...]) -> None:
    scan = scan_nifti()
    image = nibabel.Nifti1Image(scan.dataobj, None, scan.header)
    image.header["srow_z"] = row
    with pytest.raises(DataError, match=r"E330 .*sform"):
        read_image(tmp_path, image)


def test_a_4d_file_is_read_only_if_it_has_one_volume(tmp_path: Path) -> None:
    assert read_image(tmp_path, nibabel.concat_images([scan_nifti()]))[0].ndim == 3
    with pytest.raises(DataError, match=r"E330 .*2 channels"):
        read_image(tmp_path, nibabel.concat_images([scan_nifti()] * 2))


def test_a_file_with_a_wrong_gzip_checksum_is_refused(tmp_path: Path) -> None:
    """As s0864 in version 1 of TotalSegmentator."""
    files = find_volume(file := tmp_path / "ct.nii.gz", scan_nifti())
    content = bytearray(file.read_bytes())
    content[-6] ^= 1
    file.write_bytes(content)
    with pytest.raises(DataError, match="E330"):
        read_volume(files)
