"""Test that the data checksum used by `--resume` depends on content, not on file location."""

import json
import shutil
from pathlib import Path

import numpy as np
from PIL import Image

from p2pftl.data.cohort import DataSource
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.dicom import Dicom
from tests.support.data.hospital import write_studies


def checksum(source: DataSource) -> str:
    return source.list_samples({}, 0).checksum


def test_dicom_checksum_ignores_folder_path_but_detects_pixel_spacing_change(
    tmp_path: Path,
) -> None:
    roots = [
        write_studies(tmp_path / "first"),
        shutil.copytree(tmp_path / "first", tmp_path / "moved"),
        write_studies(tmp_path / "other", PixelSpacing=[2, 3]),
    ]
    first, moved, other = (checksum(Dicom(str(root), label="kernel")) for root in roots)
    assert first == moved != other


def test_data_checksum_changes_when_pascal_voc_box_changes(tmp_path: Path) -> None:
    source, found = DicomBoxes(str(write_studies(tmp_path / "d")), str(tmp_path)), []
    for right in (9, 10, 9):
        box = f"<bndbox><xmin>2</xmin><ymin>2</ymin><xmax>{right}</xmax><ymax>9</ymax></bndbox>"
        (tmp_path / "1.2.1.1.1.xml").write_text(f"<a><object>{box}</object></a>")
        found.append(checksum(source))
    assert found[0] == found[2] != found[1]


def test_data_checksum_changes_when_coco_box_moves(tmp_path: Path) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (16, 16), np.uint8)
    Image.fromarray(pixels).save(tmp_path / "0.png")
    source, found = CocoBoxes(str(tmp_path), str(tmp_path / "boxes.json")), []
    for left in (2, 3, 2):
        document = {
            "images": [{"id": 0, "file_name": "0.png", "width": 16, "height": 16}],
            "annotations": [{"image_id": 0, "category_id": 1, "bbox": [left, 2, 8, 8]}],
            "categories": [{"id": 1, "name": "a"}],
        }
        (tmp_path / "boxes.json").write_text(json.dumps(document))
        found.append(checksum(source))
    assert found[0] == found[2] != found[1]
