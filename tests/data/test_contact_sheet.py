"""The contact sheet shows each class or structure, and only its owner can read it."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.data.cohort import DataSource
from p2pftl.data.previews import COLOURS, TILE_SIDE, write_contact_sheet
from p2pftl.data.sources.boxes import CocoBoxes
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes.geometry import Array
from tests.support.cases import slow
from tests.support.data.mask_pictures import make_picture, save

RARE = (200, 30, 90)


def draw_sheet(source: DataSource, folder: Path) -> Array:
    write_contact_sheet(source, source.list_samples({}, 0), folder / "sheet.png")
    with Image.open(folder / "sheet.png") as sheet:
        return np.asarray(sheet)


def count_pixels(sheet: Array, colour: tuple[int, int, int]) -> int:
    return int((sheet == colour).all(2).sum())


@pytest.mark.slow
@pytest.mark.parametrize("targets", [(), slow(("finding",))])
def test_sheet_is_private_and_shows_a_rare_label_in_colour(
    tmp_path: Path, targets: tuple[str, ...]
) -> None:
    lines = ["file,finding" if targets else "file,label"]
    for k in range(100):
        pixels = np.random.default_rng(k).integers(0, 60, (32, 32, 3), np.uint8)
        pixels[:16] = RARE if k == 50 else (20, 160, 20)
        save(tmp_path / f"{k}.png", pixels)
        lines.append(f"{k}.png,{int(k == 50)}")
    (tmp_path / "table.csv").write_text("\n".join(lines))
    tmp_path.chmod(0o755)
    source = Images(manifest=str(tmp_path / "table.csv"), targets=targets, size=32)
    sheet = draw_sheet(source, tmp_path)
    assert count_pixels(sheet, RARE) / TILE_SIDE**2 == pytest.approx(0.5, abs=0.1)
    assert (tmp_path / "sheet.png").stat().st_mode & 0o777 == 0o600
    assert tmp_path.stat().st_mode & 0o777 == 0o755


@pytest.mark.slow
def test_sheet_outlines_a_structure_that_one_case_has(tmp_path: Path) -> None:
    for k in range(60):
        pixels, mask = make_picture(k)
        save(tmp_path / f"images/{k}.png", pixels)
        save(tmp_path / f"masks/{k}.png", mask if k == 30 else mask % 2)
    lines = [f"images/{k}.png,masks/{k}.png" for k in range(60)]
    (tmp_path / "table.csv").write_text("\n".join(["image,mask", *lines]))
    structures = {"kidney": "1", "liver": "2"}
    source = Volumes(str(tmp_path / "table.csv"), structures=structures, pictures=True)
    sheet = draw_sheet(source, tmp_path)
    assert count_pixels(sheet, COLOURS[0]) > 5 * count_pixels(sheet, COLOURS[1]) > 2500


def test_sheet_scales_boxes_with_their_image(tmp_path: Path) -> None:
    save(tmp_path / "0.png", np.random.default_rng(0).integers(0, 90, (64, 64), np.uint8))
    coco = {
        "images": [{"id": 0, "file_name": "0.png", "width": 64, "height": 64}],
        "categories": [{"id": 1, "name": "nodule"}],
        "annotations": [{"id": 1, "image_id": 0, "category_id": 1, "bbox": [8, 16, 32, 16]}],
    }
    (tmp_path / "coco.json").write_text(json.dumps(coco))
    sheet = draw_sheet(CocoBoxes(str(tmp_path), str(tmp_path / "coco.json"), size=64), tmp_path)
    is_frame = (sheet == COLOURS[0]).all(2)
    assert is_frame.sum(1).max() == TILE_SIDE // 2
    assert is_frame.sum(0).max() == pytest.approx(TILE_SIDE // 4, abs=4)
