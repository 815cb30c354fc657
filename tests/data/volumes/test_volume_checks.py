"""Every volume is checked: its values, its unit of length and its orientation."""

from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.volumes.mask_writer import write_masks
from p2pftl.data.volumes.volume_reader import read_volume
from tests.support.data.ct_volume import write_nifti
from tests.support.data.scans import BALL_HU, BALL_ML, find_volume, scan_nifti

NOISE = np.random.default_rng(0).normal(0, 10, (4, 16, 16))
CT = np.pad(NOISE + 40, 3, constant_values=-1000)
CT[5, 8:12, 8:12] = 900  # bone
NOT_HU = {
    "0..1": (CT + 1000) / 2000,
    "z-scores": (CT - CT.mean()) / CT.std(),
    "a mask": (CT > 0).astype(np.uint8),
    "0..255": ((CT + 160) * 255 / 400).clip(0, 255).astype(np.uint8),
    "MR": np.pad(np.abs(NOISE) * 60, 3),
    "HU + 1024": CT + 1024,
    "HU + 1024 with padding": np.pad(CT + 1024, 1, constant_values=-2000),
    "blank": np.full_like(CT, -1000),
    "NaN outside": np.pad(CT, 1, constant_values=np.nan),
    "infinite": np.where(CT > 800, np.inf, CT),
}


def list_volumes(folder: Path, volumes: list[np.ndarray], **keys: Any) -> Any:
    for number, voxels in enumerate(volumes):
        write_nifti(folder / f"{number}.nii", voxels)
    # The volumes are near copies, which gives no note if they are of one patient.
    lines = [f"{number}.nii,{number % 2},p" for number in range(len(volumes))]
    (folder / "labels.csv").write_text("\n".join(["file,label,patient", *lines]))
    source = LabelledVolumes(str(folder / "labels.csv"), slices=8, size=16, **keys)
    return source.list_samples({}, 0)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "name", ["0..1", "z-scores", "a mask", "HU + 1024", "HU + 1024 with padding"]
)
def test_non_hu_volume_among_hu_volumes_is_rejected_or_skipped(tmp_path: Path, name: str) -> None:
    volumes = [CT, CT + 1, NOT_HU[name]]
    with pytest.raises(DataError, match=r"E320 .*labels\.csv:4"):
        list_volumes(tmp_path, volumes)
    catalogue = list_volumes(tmp_path, volumes, broken="skip")
    assert (len(catalogue.samples), catalogue.notes[0][:11]) == (2, "E320 1 of 3")


@pytest.mark.parametrize("name", ["0..255", "MR", "NaN outside", "infinite"])
def test_suspicious_intensity_warning_identifies_volume_by_index(tmp_path: Path, name: str) -> None:
    (note,) = list_volumes(tmp_path, [CT, NOT_HU[name], CT + 1]).notes
    assert note.startswith("E325 1 of 3 volumes")
    assert "number 2" in note


def test_blank_volume_is_skipped_with_warning(tmp_path: Path) -> None:
    assert list_volumes(tmp_path, [CT, CT + 1, NOT_HU["blank"]]).notes[0].startswith("E332 1 of 3")


def test_hu_check_accepts_bone_rich_volume_and_uniformly_clipped_dataset(tmp_path: Path) -> None:
    assert list_volumes(tmp_path / "a", [CT, CT + 1, np.where(CT > 45, CT + 950, CT)]).notes == ()
    assert list_volumes(tmp_path / "b", [(CT + k).clip(-100, 250) for k in range(3)]).notes == ()


@pytest.mark.parametrize("odd", [CT - 1024, CT / 10, CT.clip(-100, 250)])
def test_volume_with_outlier_intensity_scale_triggers_warning(tmp_path: Path, odd: Any) -> None:
    (note,) = list_volumes(tmp_path, [CT, CT + 1, odd]).notes
    assert note.startswith("E325 1 of 3 volumes")


def test_volumes_with_hu_offset_1024_warn_unless_window_is_shifted(tmp_path: Path) -> None:
    volumes = [CT + 1024, CT + 1025]
    assert list_volumes(tmp_path, volumes).notes[0].startswith("E325 2 of 2 volumes")
    assert not list_volumes(tmp_path, volumes, window=(750, 1500)).notes  # the starter's window
    catalogue = list_volumes(tmp_path, volumes, window=(1064, 400))
    assert (catalogue.notes, catalogue.input_facts["scale"]) == ((), "HU + 1024")
    with pytest.raises(DataError, match=r"E320 .*labels\.csv:2"):
        list_volumes(tmp_path, [CT, *volumes], window=(1064, 400))
    (note,) = list_volumes(tmp_path, [CT, *volumes], window=(1064, 400), assume_hu=True).notes
    assert note.startswith("E325 1 of 3 volumes")


def read_image(folder: Path, image: Any) -> Any:
    return read_volume(find_volume(folder / "ct.nii.gz", image))


@pytest.mark.parametrize(
    ("unit", "notes"), [("meter", 1), ("micron", 1), ("mm", 0), ("unknown", 0)]
)
def test_nifti_spatial_units_are_converted_to_mm(tmp_path: Path, unit: str, notes: int) -> None:
    hu, facts = read_image(tmp_path, scan_nifti(unit=unit))
    assert facts.geometry.measure_volumes_ml(hu == BALL_HU, 1)[1] == pytest.approx(
        BALL_ML, rel=0.03
    )
    assert len(facts.reasons) == notes


@pytest.mark.parametrize(
    ("real", "named"), [("meter", "unknown"), ("micron", "mm"), ("mm", "meter"), ("mm", "micron")]
)
def test_nifti_with_implausible_physical_size_is_rejected(
    tmp_path: Path, real: str, named: str
) -> None:
    image = scan_nifti(unit=real)
    image.header.set_xyzt_units(named)
    with pytest.raises(DataError, match="E341"):
        read_image(tmp_path, image)


@pytest.mark.parametrize(
    ("qform", "sform", "notes"),
    [(None, 0, ["E341"]), ("same", 0, []), ("same", 1, []), ("mirrored", 1, ["E341"])],
)
def test_nifti_with_missing_or_ambiguous_orientation_triggers_warning(
    tmp_path: Path, qform: str | None, sform: int, notes: list[str]
) -> None:
    scan = scan_nifti()
    image = nibabel.Nifti1Image(scan.dataobj, None, scan.header)
    image.header.set_qform(scan.affine @ np.diag([1 if qform == "same" else -1, 1, 1, 1]))
    image.header["qform_code"], image.header["sform_code"] = bool(qform), sform
    facts = read_image(tmp_path, image)[1]
    assert [reason.code for reason in facts.reasons] == notes
    assert not qform or facts.geometry.column_step == (2.5, 0, 0)


def test_nifti_with_identity_affine_triggers_warning(tmp_path: Path) -> None:
    facts = read_image(tmp_path, nibabel.Nifti1Image(CT, np.eye(4)))[1]
    assert [reason.code for reason in facts.reasons] == ["E341"]


@pytest.mark.parametrize("row", [(0, 0, 0, 0), (-2.5, 0, 0, 0), (0, 0, np.nan, 0)])
def test_nifti_with_degenerate_affine_is_rejected(tmp_path: Path, row: tuple[float, ...]) -> None:
    scan = scan_nifti()
    image = nibabel.Nifti1Image(scan.dataobj, None, scan.header)
    image.header["srow_z"] = row
    with pytest.raises(DataError, match=r"E330 .*sform"):
        read_image(tmp_path, image)


def test_4d_nifti_is_accepted_only_with_single_channel(tmp_path: Path) -> None:
    assert read_image(tmp_path, nibabel.concat_images([scan_nifti()]))[0].ndim == 3
    with pytest.raises(DataError, match=r"E330 .*2 channels"):
        read_image(tmp_path, nibabel.concat_images([scan_nifti()] * 2))


def test_2d_nifti_is_one_slice_and_gets_a_2d_mask(tmp_path: Path) -> None:
    scan = scan_nifti().slicer[:, :, 10:11]
    expected, expected_facts = read_image(tmp_path, scan)
    flat = nibabel.Nifti1Image(np.asarray(scan.dataobj)[..., 0], scan.affine)
    flat.set_qform(scan.affine, 1)
    files = find_volume(tmp_path / "flat.nii", flat)
    hu, facts = read_volume(files)
    np.testing.assert_array_equal(hu, expected)
    np.testing.assert_allclose(facts.geometry.affine, expected_facts.geometry.affine)
    assert not facts.reasons
    mask = (hu > hu.mean()).astype(np.uint8)
    paths, _ = write_masks(mask, facts.geometry, files, {"ball": [1]}, tmp_path / "out/mask", {})
    np.testing.assert_array_equal(nibabel.load(paths["mask"]).get_fdata(), mask[0].T)


def test_nifti_with_wrong_gzip_checksum_is_rejected(tmp_path: Path) -> None:
    """As s0864 in version 1 of TotalSegmentator."""
    files = find_volume(file := tmp_path / "ct.nii.gz", scan_nifti())
    content = bytearray(file.read_bytes())
    content[-6] ^= 1
    file.write_bytes(content)
    with pytest.raises(DataError, match="E330"):
        read_volume(files)
