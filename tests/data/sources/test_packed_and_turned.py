"""Test zipped images, boxes on enhanced CT frames, and boxes on EXIF-rotated images."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageOps

from p2pftl.core.errors import DataError
from p2pftl.data.boxes import BoxCohort
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.images import Images
from tests.support.cases import slow
from tests.support.data.hospital import draw_slice, make_enhanced, make_slice, save
from tests.support.data.image_folders import folder
from tests.support.data.voc import VOC
from tests.support.data.wording import list_counts


def pack(path: Path, wrapped: bool) -> Path:
    """Replace a folder by a zip file of itself, or of what is in it."""
    root, base = (path.parent, path.name) if wrapped else (path, ".")
    archive = shutil.make_archive(str(path), "zip", root, base)
    shutil.rmtree(path)
    return Path(archive)


def read_all(source: Images) -> tuple[object, ...]:
    catalogue = source.list_samples({}, 0)
    rows = [(sample.label, sample.split, sample.patient) for sample in catalogue.samples]
    return catalogue.classes, catalogue.notes, rows, source.read(catalogue.samples).pixels.tolist()


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("packed", ["all", "all/train", "all/train/a"])
def test_zipped_image_folder_reads_same_as_unzipped(
    tmp_path: Path, packed: str, wrapped: bool
) -> None:
    folder(tmp_path / "all/train", 2)
    folder(tmp_path / "all/test", 2, ("a",))
    (tmp_path / "all/test/b").mkdir()
    (tmp_path / "all/train/a/more.tar").touch()
    source = Images(str(tmp_path / "all"), size=16, broken="skip")
    before = read_all(source)
    assert "archives" in str(before[1])
    archive = pack(tmp_path / packed, wrapped)
    assert read_all(replace(source, path=str(archive)) if packed == "all" else source) == before


def test_image_manifest_can_reference_zip_files_and_their_members(tmp_path: Path) -> None:
    folder(tmp_path, 2, ("a", "b", "c"))
    first = min((tmp_path / "c").iterdir()).name
    pack(tmp_path / "a", False), pack(tmp_path / "b", True), pack(tmp_path / "c", False)
    (tmp_path / "t.csv").write_text(f"file,label\na.zip,x\nb.zip/b,y\nc.zip/{first},y\n")
    catalogue = Images(str(tmp_path), str(tmp_path / "t.csv")).list_samples({}, 0)
    assert [sample.label for sample in catalogue.samples] == [0, 0, 1, 1, 1]
    assert len({sample.patient for sample in catalogue.samples}) == 3
    assert "E333 1 of 6 files" in list_counts(catalogue.notes)


def test_image_source_rejects_or_skips_corrupt_zip(tmp_path: Path) -> None:
    archive = pack(folder(tmp_path, 2, ("a", "b", "c")) / "c", False)
    archive.write_bytes(archive.read_bytes()[:-40])
    with pytest.raises(DataError, match=r"E330 .*file 5 of 5"):
        Images(str(tmp_path)).list_samples({}, 0)
    assert "E330 " in Images(str(tmp_path), broken="skip").list_samples({}, 0).notes[0]
    with pytest.raises(DataError, match=r"E301 .*zip"):
        Images(str(pack(tmp_path / "a", False) / "typo")).list_samples({}, 0)


def read_boxes(source: CocoBoxes | DicomBoxes) -> BoxCohort:
    return source.read(source.list_samples({}, 0).samples)


def test_multi_frame_dicom_matches_box_annotations_by_frame_number(tmp_path: Path) -> None:
    frames = [make_slice(draw_slice(z, (32, 32)), 1, 1, z) for z in (3, 2, 1)]
    save(make_enhanced(frames), tmp_path / "ct/all.dcm")
    annotation = tmp_path / "1.2.1.1.3_001.xml"
    annotation.write_text(VOC.format(9))
    source = DicomBoxes(str(tmp_path / "ct"), str(tmp_path), size=64)
    cohort = read_boxes(source)  # in the order of the positions
    assert [boxes.tolist() for boxes in cohort.boxes] == [[], [], [[16, 8, 32, 24]]]
    for name, fix in (("1.2.1.1.3.xml", "UID_FRAME.xml"), ("1.2.1.1.3_0.xml", "frames from 1")):
        annotation = annotation.rename(tmp_path / name)
        with pytest.raises(DataError, match=fix):
            read_boxes(source)


def write_coco(file: Path, orientation: int, drawn_on: str, width: int = 32) -> CocoBoxes:
    """Write a picture with one bright patch, and the box that a tool draws around it."""
    pixels = np.zeros((16, width), np.uint8)
    pixels[2:6, 4:10] = 255
    exif = Image.Exif()
    exif[0x0112] = orientation
    Image.fromarray(pixels).save(file.with_name("seen.png"), exif=exif)
    Image.fromarray(pixels).save(file, exif=exif)
    with Image.open(file.with_name("seen.png")) as stored:
        seen = ImageOps.exif_transpose(stored) if drawn_on == "upright" else stored
        left, top, right, bottom = seen.getbbox()
    box = {"image_id": 1, "category_id": 1, "bbox": [left, top, right - left, bottom - top]}
    image = {"id": 1, "file_name": file.name, "width": seen.width, "height": seen.height}
    document = {"categories": [{"id": 1, "name": "a"}], "images": [image], "annotations": [box]}
    file.with_suffix(".json").write_text(json.dumps(document))
    return CocoBoxes(str(file.parent), str(file.with_suffix(".json")), size=64)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("suffix", ["png", "jpg", slow("tif")])
@pytest.mark.parametrize("drawn_on", ["upright", "stored"])
def test_coco_boxes_follow_exif_rotation_or_raise_when_ambiguous(
    tmp_path: Path, drawn_on: str, suffix: str
) -> None:
    for orientation, width in [*((turn, 32) for turn in range(1, 9)), (6, 16)]:
        file = tmp_path / f"{orientation}-{width}.{suffix}"
        source = write_coco(file, orientation, drawn_on, width)
        if orientation in (2, 3, 4) or width == 16:
            with pytest.raises(DataError, match="exif: upright"):
                read_boxes(source)
            source = replace(source, exif=drawn_on)
        cohort = read_boxes(source)
        patch = Image.fromarray(cohort.pixels[0] > 127).getbbox()
        assert cohort.boxes[0].tolist() == [list(patch)], orientation
        notes = str(source.list_samples({}, 0).notes)
        assert (f"boxes drawn on the {drawn_on} image" in notes) == (orientation > 1)


def test_coco_source_rejects_swapped_image_width_and_height(tmp_path: Path) -> None:
    source = write_coco(tmp_path / "a.png", 6, "upright")
    with pytest.raises(DataError, match="are swapped"):
        read_boxes(replace(source, exif="stored"))
    Image.fromarray(np.eye(16, 32, dtype=np.uint8)).save(tmp_path / "a.png")
    with pytest.raises(DataError, match="are swapped"):
        read_boxes(source)
