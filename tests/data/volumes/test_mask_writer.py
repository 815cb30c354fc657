"""Test that written masks align with their volume in SimpleITK, nibabel and highdicom."""

import tracemalloc
from pathlib import Path
from typing import Any

import highdicom
import nibabel
import numpy as np
import pytest
import SimpleITK
from pydicom import dcmread

from p2pftl.data.volumes import grid
from p2pftl.data.volumes.dicom_masks import closing_segmentation
from p2pftl.data.volumes.mask_writer import MaskNames, write_masks
from p2pftl.data.volumes.volume_reader import VolumeFiles, read_volume
from tests.support.cases import keep_fast
from tests.support.data.ct_volume import SECRET, write_nifti
from tests.support.data.drawn_case import write_slices
from tests.support.data.scans import (
    BALL_HU,
    BALL_ML,
    CENTRE,
    OBLIQUE,
    SERIES,
    draw_ball,
    find_volume,
    scan_nifti,
    scan_series,
)


def write_ball(files: VolumeFiles, folder: Path) -> tuple[dict[str, str], list[str]]:
    """Write the mask of the ball; return its files and the codes of the notes."""
    hu, facts = read_volume(files)
    mask = (hu == BALL_HU).astype(np.uint8)
    written, reasons = write_masks(
        mask, facts.geometry, files, {"ball": [1]}, folder / "masks" / "1"
    )
    return written, [reason.code for reason in reasons]


def check_with_itk(mask_file: str, volume: SimpleITK.Image) -> None:
    """Lay the mask on the volume by their positions, as a viewer does."""
    mask = SimpleITK.ReadImage(mask_file)
    laid = SimpleITK.Resample(mask, volume, interpolator=SimpleITK.sitkNearestNeighbor)
    expected = SimpleITK.GetArrayFromImage(volume) == BALL_HU
    np.testing.assert_array_equal(SimpleITK.GetArrayFromImage(laid), expected)


def test_written_dicom_seg_includes_nested_lesion_in_organ_segment(tmp_path: Path) -> None:
    write_slices(tmp_path / "series", np.random.default_rng(0).integers(-99, 99, (2, 16, 16)))
    files, mask = find_volume(tmp_path / "series"), np.zeros((2, 16, 16), np.uint8)
    mask[:, 2:8, 2:8], mask[0, 3:5, 3:5] = 1, 2
    structures, geometry = {"organ": [1, 2], "lesion": [2]}, read_volume(files)[1].geometry
    written, reasons = write_masks(mask, geometry, files, structures, tmp_path / "masks" / "1.2")
    with closing_segmentation(highdicom.seg.segread(written["dicom_seg"])) as segmentation:
        voxels = segmentation.get_volume().array
    assert voxels.sum((0, 1, 2)).tolist() == [72, 4]
    assert [reason.code for reason in reasons] == ["E349"]


@pytest.mark.parametrize("name", ["ct.nii", "series"])
@pytest.mark.slow
def test_writing_many_structures_does_not_hold_a_volume_for_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    hu = np.random.default_rng(0).integers(-99, 99, (16, 128, 128), np.int16)
    write_slices(tmp_path / "series", hu)
    write_nifti(tmp_path / "ct.nii", hu)
    files = find_volume(tmp_path / name)
    geometry = read_volume(files)[1].geometry
    mask = np.zeros(hu.shape, np.uint8)
    mask[3, 5, :40] = range(1, 41)
    structures = {f"part {k}": [k] for k in range(1, 41)} | {"part 1": [1, 2]}
    write_masks(mask.clip(0, 1), geometry, files, {"imports": [1]}, tmp_path / "first")
    monkeypatch.setattr(grid, "MEMORY_CAP", 4 * mask.size)
    tracemalloc.start()
    written, _ = write_masks(mask, geometry, files, structures, tmp_path / "m", {"separate": True})
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 20 * mask.size
    assert ("dicom_seg" in written) == (name == "series")
    assert np.count_nonzero(nibabel.load(written["part 1 mask"]).dataobj) == 2


def make_odd_nifti(name: str) -> Any:
    axes = {"flipped": np.diag([-1, 1, -1]), "not quite orthonormal": OBLIQUE.round(4)}
    image = scan_nifti(axes.get(name, OBLIQUE), name if name in ("meter", "micron") else "mm")
    if name in ("no orientation", "only qform"):
        image = nibabel.Nifti1Image(image.dataobj, None, image.header)
        image.header["sform_code"], image.header["qform_code"] = 0, name == "only qform"
    elif name == "two forms":
        image.set_qform(np.diag([2.5, 2, 3, 1]), "scanner", update_affine=False)
    return image


@pytest.mark.parametrize(
    "name",
    [
        *("flipped", "oblique", "not quite orthonormal", "meter", "micron"),
        *("no orientation", "only qform", "two forms"),
    ],
)
def test_written_nifti_mask_aligns_with_source_volume(tmp_path: Path, name: str) -> None:
    image, file = make_odd_nifti(name), tmp_path / "ct.nii.gz"
    image.header["descrip"] = SECRET
    written, notes = write_ball(find_volume(file, image), tmp_path)
    assert (list(written), notes) == (["mask"], [])
    volume, mask = nibabel.load(file), nibabel.load(written["mask"])
    np.testing.assert_array_equal(mask.affine, volume.affine)
    np.testing.assert_array_equal(mask.get_fdata(), volume.get_fdata() == BALL_HU)
    assert SECRET.encode() not in mask.to_bytes()
    if name != "not quite orthonormal":  # which ITK refuses, volume and mask alike
        check_with_itk(written["mask"], SimpleITK.ReadImage(file))


@pytest.mark.slow
@pytest.mark.parametrize("name", keep_fast(SERIES, "supine"))
def test_written_seg_and_nifti_masks_align_with_source_dicom_series(
    tmp_path: Path, name: str
) -> None:
    folder = scan_series(tmp_path / "series", **SERIES[name])
    written, notes = write_ball(find_volume(folder), tmp_path)
    slices = {data.SOPInstanceUID: data for data in map(dcmread, folder.iterdir())}
    with closing_segmentation(highdicom.seg.segread(written["dicom_seg"])) as segmentation:
        frames = segmentation.get_pixels_by_source_instance(
            list(slices), combine_segments=True, assert_missing_frames_are_empty=True
        )
    expected = [data.pixel_array == BALL_HU + 1024 for data in slices.values()]
    np.testing.assert_array_equal(frames, expected)
    for number, frame in enumerate(segmentation.pixel_array, 1):
        place = highdicom.spatial.PixelToReferenceTransformer.for_image(segmentation, number)
        assert (draw_ball(place(np.argwhere(frame)[:, ::-1])) == BALL_HU).all()

    image, itk = nibabel.load(written["mask"]), SimpleITK.ReadImage(written["mask"])
    voxels = np.argwhere(image.get_fdata())
    points = nibabel.affines.apply_affine(image.affine, voxels) * (-1, -1, 1)
    by_itk = [itk.TransformIndexToPhysicalPoint(index) for index in voxels.tolist()]
    np.testing.assert_allclose(by_itk, points, atol=1e-3)
    if "tilted" in name or "uneven" in name:
        assert notes == ["E328"]
        np.testing.assert_allclose(points.mean(0), CENTRE, atol=0.7)
        assert len(points) * np.prod(itk.GetSpacing()) / 1000 == pytest.approx(BALL_ML, rel=0.05)
    else:
        assert notes == []
        files = SimpleITK.ImageSeriesReader.GetGDCMSeriesFileNames(str(folder))
        check_with_itk(written["mask"], SimpleITK.ReadImage(files))
        with closing_segmentation(highdicom.seg.segread(written["dicom_seg"])) as segmentation:
            volume = segmentation.get_volume(combine_segments=True)
        places = volume.map_indices_to_reference(np.argwhere(volume.array))
        assert len(places) == len(points)
        np.testing.assert_allclose(places.mean(0), points.mean(0), atol=1e-3)


def test_masks_keep_the_names_of_their_inputs_and_never_collide(tmp_path: Path) -> None:
    stems = {
        "case_001.nii.gz": "case_001",
        "1.2.3.MHA": "1.2.3",
        "a/ct.nrrd": "a/ct",
        "b/ct.nrrd": "b/ct",
        "x.png": "x",
        "X.jpg": "X-2",
        "x_liver.png": "x_liver-2",
    }
    names = MaskNames(tmp_path / "masks", [tmp_path / name for name in stems], ["liver"])
    for name, stem in stems.items():
        assert names.choose_stem(VolumeFiles("", tmp_path / name)) == tmp_path / "masks" / stem
