"""Test that `p2pftl new` pairs volumes and masks in the layouts of public downloads."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.importing.layouts.volume_pairs import pair_volumes
from tests.support.data.ct_volume import make_volume
from tests.support.data.mask_pictures import start_source, write_volume


def pair(*templates, folder=None):
    files = [Path(one.format(k, half=k // 2, rest=k % 2)) for one in templates for k in range(4)]
    return [
        (str(image), *map(str, masks))
        for image, masks in pair_volumes(Path(), files, folder).items()
    ]


@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("subset{half}/1.3.{}.mhd", "seg-lungs-LUNA16/1.3.{}.mhd"),
        ("studies/CT-{half}/study_{}.nii.gz", "masks/study_{}_mask.nii.gz"),
        ("volume_pt{half}/volume-{}.nii", "segmentations/segmentation-{}.nii"),
        ("Patient_{0}/Patient_{0}.nii.gz", "Patient_{}/GT.nii.gz"),
        ("COVID-19-CT-Seg_20cases/case_{}.nii.gz", "Lung_Mask/case_{}.nii.gz"),
        ("c{}/img.nrrd", "c{}/structures/Chiasm.nrrd"),
    ],
)
def test_each_volume_gets_its_own_mask(image, mask):
    wanted = [(image.format(k, half=k // 2), mask.format(k)) for k in range(4)]
    assert pair(image, mask) == wanted


def test_volumes_that_share_a_name_or_a_folder_get_no_mask():
    assert not pair("site{half}/{rest}.nii", "masks/{}.nii")
    assert not pair("p{}/t1.nii", "p{}/t2.nii", "p{}/seg.nii")


def test_several_folders_of_masks_need_a_choice():
    layout = "ct_scans/a_org_{}.nii", "lung_mask/a_{}.nii", "infection_mask/a_{}.nii"
    with pytest.raises(DataError, match="E335"):
        pair(*layout)
    wanted = [(layout[0].format(k), layout[1].format(k)) for k in range(4)]
    assert pair(*layout, folder=Path("lung_mask")) == wanted


@pytest.mark.parametrize("image", ["ct", "case_{}_IMG_CT"])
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
