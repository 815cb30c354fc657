"""Test that `p2pftl new` pairs volumes and masks in the layouts of public downloads."""

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from tests.support.cases import slow
from tests.support.data.ct_volume import make_volume, write_rtstruct, write_seg, write_series
from tests.support.data.mask_pictures import start_source, write_volume


def write(root, image, *masks):
    for k in range(4):
        hu, labels = make_volume(k)
        for template in (image, *masks):
            path = root / template.format(k, half=k // 2, rest=k % 2)
            write_volume(path, hu if template == image else labels)


def pair(root, **options):
    rows = import_folder(root, ImportOptions(**options)).rows
    return [(row["file"], row["mask"]) for row in rows if row.get("mask")]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("subset{half}/1.3.{}.mhd", "seg-lungs-LUNA16/1.3.{}.mhd"),
        ("studies/CT-{half}/study_{}.nii.gz", "masks/study_{}_mask.nii.gz"),
        ("volume_pt{half}/volume-{}.nii", "segmentations/segmentation-{}.nii"),
        ("Patient_{0}/Patient_{0}.nii.gz", "Patient_{}/GT.nii.gz"),
        ("COVID-19-CT-Seg_20cases/case_{}.nii.gz", "Lung_Mask/case_{}.nii.gz"),
        ("c{}/planning.nrrd", "c{}/structures/Chiasm.nrrd"),
    ],
)
def test_each_volume_gets_its_own_mask(tmp_path, image, mask):
    write(tmp_path, image, mask)
    assert pair(tmp_path) == [(image.format(k, half=k // 2), mask.format(k)) for k in range(4)]


def test_mask_beside_two_volumes_needs_a_choice(tmp_path):
    write(tmp_path, "p{}/t1.nii", "p{}/seg.nii")
    write(tmp_path, "p{}/t2.nii")
    with pytest.raises(DataError, match="E335"):
        pair(tmp_path)
    wanted = [(f"p{k}/t2.nii", f"p{k}/seg.nii") for k in range(4)]
    assert pair(tmp_path, files="{id}/t2.nii", masks="{id}/seg.nii") == wanted


def test_several_folders_of_masks_need_a_choice(tmp_path):
    layout = "ct_scans/a_org_{}.nii", "lung_mask/a_{}.nii", "infection_mask/a_{}.nii"
    write(tmp_path, *layout)
    with pytest.raises(DataError, match="E335"):
        pair(tmp_path)
    wanted = [(layout[0].format(k), layout[1].format(k)) for k in range(4)]
    assert pair(tmp_path, labels=tmp_path / "lung_mask") == wanted


@pytest.mark.slow
@pytest.mark.parametrize("image", ["ct", slow("case_{}_IMG_CT")])
def test_files_without_named_segments_are_separate_structures(tmp_path, image):
    for k in range(3):
        hu, labels = make_volume(k)
        folder = tmp_path / f"data/case_{k}"
        write_volume(folder / f"{image.format(k)}.nrrd", hu)
        for value, name in enumerate(("Liver", "Tumour"), 1):
            write_volume(folder / f"case_{k}_{name}.seg.nrrd", np.uint8(labels == value))
    source = start_source(tmp_path / "data")
    cohort = source.read(source.list_samples({}, 0).samples)
    assert cohort.structures == ("liver", "tumour")
    sizes = [region.size for region in cohort.get_original_masks(0).regions.values()]
    assert sizes == np.bincount(labels.ravel())[1:].tolist()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("write_mask", [write_rtstruct, write_seg])
def test_dicom_masks_in_another_folder_get_the_series_that_they_refer_to(tmp_path, write_mask):
    (tmp_path / "drawn").mkdir()
    for k in range(2):
        hu, labels = make_volume(k)
        series = write_series(tmp_path / f"scans/{k}", hu, f"patient {k}")
        write_mask(tmp_path / f"drawn/{1 - k}.dcm", series, labels, ["Liver", "Tumour"])
    data = import_folder(tmp_path, ImportOptions())
    pairs = {row["file"]: row["mask"] for row in data.rows}
    assert pairs == {"scans/0": "drawn/1.dcm", "scans/1": "drawn/0.dcm"}
    assert [*data.keys["structures"]] == ["liver", "tumour"]


def test_volume_beside_dicom_files_gets_the_stated_mask(tmp_path):
    hu, labels = make_volume()
    write_series(tmp_path / "dicom", hu[:4])
    write_volume(tmp_path / "small.nrrd", hu)
    write_volume(tmp_path / "a_seg.nrrd", labels[:4])
    write_volume(tmp_path / "b_seg.nrrd", labels)
    assert pair(tmp_path, files="small.nrrd", masks="b_seg.nrrd") == [("small.nrrd", "b_seg.nrrd")]


@pytest.mark.slow
def test_folders_of_visits_are_cases_of_one_group(tmp_path):
    hu, labels = make_volume(0)
    for k in range(12):
        for visit in ("baseline", "followup"):
            write_volume(tmp_path / f"p{k}/{visit}/ct.nii.gz", hu)
            write_volume(tmp_path / f"p{k}/{visit}/liver.nii.gz", np.uint8(labels > 0))
    rows = import_folder(tmp_path, ImportOptions()).rows
    assert len({row["mask"] for row in rows}) == 24
    assert len({row["split_group"] for row in rows}) == 12
