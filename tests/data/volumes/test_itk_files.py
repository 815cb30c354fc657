"""Volumes and masks in MetaImage and NRRD files."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import SimpleITK

from p2pftl.core.errors import DataError
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.volumes.formats import read_volume_file
from tests.support.cases import slow
from tests.support.data.ct_volume import make_volume
from tests.support.data.mask_pictures import start_source, write_volume

SUFFIXES = ["mha", "mhd", "nrrd", "nhdr"]
META = "ObjectType = Image\nNDims = 3\nDimSize = 4 4 1\nElementType = MET_UCHAR\n"
NRRD = "NRRD0004\ntype: uchar\ndimension: 3\nsizes: 4 4 1\nencoding: raw\n"


def read_masks(data: Path) -> tuple[Any, list[Any]]:
    source = start_source(data)
    cohort = source.read(source.list_samples({}, 0).samples)
    return cohort, [own.to_label_map() for own in cohort.originals]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("names", [("p{}/ct", "p{}/mask"), slow(("images/{}", "masks/{}"))])
def test_oblique_volume_is_read_like_its_nifti_file(
    tmp_path: Path, suffix: str, names: tuple[str, str]
) -> None:
    for kind in (suffix, "nii"):
        for k in range(2):
            for name, voxels in zip(names, make_volume(k), strict=True):
                write_volume(tmp_path / kind / f"{name.format(k)}.{kind}", voxels)
    cohort, masks = read_masks(tmp_path / suffix)
    expected, expected_masks = read_masks(tmp_path / "nii")
    np.testing.assert_allclose(cohort.volumes, expected.volumes, atol=1)
    np.testing.assert_array_equal(masks, expected_masks)
    affine = expected.originals[0].geometry.affine
    np.testing.assert_allclose(cohort.originals[0].geometry.affine, affine, atol=1e-4)


def test_changed_file_of_voxels_is_read_again(tmp_path: Path) -> None:
    data = tmp_path / "data"
    for k, label in enumerate(["ill", "ill", "well", "well"]):
        write_volume(data / label / f"scan{k}.nhdr", make_volume(k)[0])
    source = start_source(data)
    assert isinstance(source, LabelledVolumes)
    before = source.list_samples({}, 0)
    write_volume(tmp_path / "other.nhdr", make_volume(9)[0])
    (tmp_path / "other.raw.gz").replace(data / "ill/scan0.raw.gz")
    after = source.list_samples({}, 0)
    assert len(after.samples) == 4
    assert after.checksum != before.checksum


def test_cropped_layers_of_slicer_are_placed_and_named(tmp_path: Path) -> None:
    for k in range(2):
        hu, mask = make_volume(k)
        write_volume(tmp_path / f"data/p{k}/ct.nrrd", hu)
        write_volume(tmp_path / "mask.nrrd", mask)
        whole = SimpleITK.ReadImage(tmp_path / "mask.nrrd")
        layers = SimpleITK.Compose(whole > 0, whole > 1)[2:-3, 1:, 4:-1]
        for number, name in enumerate(("Liver", "Tumour")):
            for key, value in {"Name": name, "Layer": number, "LabelValue": 1}.items():
                layers.SetMetaData(f"Segment{number}_{key}", str(value))
        SimpleITK.WriteImage(layers, tmp_path / f"data/p{k}/Segmentation.seg.nrrd")
    cohort, masks = read_masks(tmp_path / "data")
    assert cohort.structures == ("liver", "tumour")
    np.testing.assert_array_equal(masks[1], SimpleITK.GetArrayFromImage(whole))


@pytest.mark.parametrize(
    ("suffix", "header"),
    [
        ("mhd", META + "ElementDataFile = ../secret1\n"),
        ("mha", META + "ElementDataFile = {}/secret1\n"),
        ("mha", META + "ElementDataFile : ../secret1\n"),
        ("mha", META + "ElementDataFile =\n../secret1\n"),
        ("mha", META + "ElementDataFile = LIST\n../secret1\n"),
        ("mha", META + "ElementDataFile = ../secret%d 1 1 1\n"),
        ("mha", META + "Comment = ElementDataFile = LOCAL\n{gap}ElementDataFile = ../secret1\n"),
        ("nhdr", NRRD + "data file: ../secret1\n"),
        ("nrrd", NRRD + "DataFile: {}/secret1\n"),
        ("nrrd", NRRD + "data file: LIST\n../secret1\n"),
        ("nrrd", NRRD + "data file: SKIPLIST\n0 ../secret1\n"),
        ("nrrd", NRRD.replace("\n", "\r") + "data file: ../secret1\r"),
    ],
)
def test_header_cannot_read_outside_its_folder(tmp_path: Path, suffix: str, header: str) -> None:
    (tmp_path / "secret1").write_bytes(bytes(range(16)))
    file = tmp_path / f"data/ct.{suffix}"
    file.parent.mkdir()
    for decoy in ("LIST", "SKIPLIST"):
        file.with_name(decoy).write_bytes(bytes(16))
    file.write_text(header.format(tmp_path, gap="\n" * 2**20))
    with pytest.raises(DataError, match=r"E330.*beside"):
        read_volume_file(file, "case")


@pytest.mark.parametrize("suffix", ["mha", "nrrd"])
@pytest.mark.parametrize("is_cut", [True, False])
def test_damaged_file_is_refused_without_its_name(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], suffix: str, is_cut: bool
) -> None:
    file = tmp_path / f"Mustermann.{suffix}"
    write_volume(file, make_volume()[0])
    content = file.read_bytes()
    file.write_bytes(content[:-500] + (b"" if is_cut else bytes(20) + content[-480:]))
    with pytest.raises(DataError, match="E330") as caught:
        read_volume_file(file, "case")
    assert "Mustermann" not in str(caught.value) + "".join(capfd.readouterr())
