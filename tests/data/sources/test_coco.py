"""Test odd boxes in a COCO file, and the starter scenario for one."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.sources.boxes import CocoBoxes
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario


def write_coco(folder: Path, count: int, **extra: Any) -> tuple[str, str]:
    """Write pictures with a box each; the first gets a second box with the keys `extra`."""
    (folder / "images").mkdir(parents=True)
    images, box = [], {"image_id": 0, "category_id": 7, "bbox": [8, 8, 10, 10]}
    for k, pixels in enumerate(np.random.default_rng(0).integers(0, 255, (count, 64, 64), "u1")):
        Image.fromarray(pixels).save(folder / f"images/{k}.png")
        origin = {"patient": k // 2, "site": ("North", "South")[k // 2 % 2]}
        images.append({"id": k, "file_name": f"{k}.png", "width": 64, "height": 64, **origin})
    content = {
        "images": images,
        "annotations": [*(box | {"image_id": k} for k in range(count)), box | extra],
        "categories": [{"id": 7, "name": "spot"}, {"id": 9, "name": "rare"}],
    }
    (folder / "coco.json").write_text(json.dumps(content))
    return str(folder / "images"), str(folder / "coco.json")


@pytest.mark.parametrize("key", ["iscrowd", "ignore"])
def test_coco_ignore_region_is_excluded_from_targets_and_clipped_to_image(
    tmp_path: Path, key: str
) -> None:
    source = CocoBoxes(*write_coco(tmp_path, 2, bbox=[40, 40, 30, 10], **{key: 1}), size=128)
    catalogue = source.list_samples({}, 0)
    assert sum(note.startswith("E333 1 of 2") for note in catalogue.notes) == 2
    cohort = source.read(catalogue.samples).select([1, 0])
    assert [boxes.tolist() for boxes in cohort.boxes] == [[[16, 16, 36, 36]]] * 2
    assert [regions.tolist() for regions in cohort.ignored] == [[], [[80, 80, 128, 100, 1]]]


@pytest.mark.parametrize("box", [[5, 5, 0, 4], [70, 5, 4, 4], [9, 9, -4, -4], [1, 1, np.nan, 4]])
def test_coco_source_rejects_or_skips_image_with_degenerate_box(tmp_path: Path, box: list) -> None:
    files = write_coco(tmp_path, 3, bbox=box)
    with pytest.raises(DataError, match=r"E333.*image 1 of 3"):
        CocoBoxes(*files).list_samples({}, 0)
    catalogue = CocoBoxes(*files, broken="skip").list_samples({}, 0)
    assert [sample.index for sample in catalogue.samples] == [1, 2]
    assert any(note.startswith("E333 1 of 3") for note in catalogue.notes)


@pytest.mark.slow
def test_scenario_generated_from_coco_data_is_detection_with_one_twin_per_site(
    tmp_path: Path,
) -> None:
    write_coco(tmp_path / "data", 48, category_id=9)
    starter = write_starter_scenario(str(tmp_path / "spots"), data=tmp_path / "data")
    federation = build_federation(load_scenario(starter.path, ["model=compact"]))
    assert federation.catalogue.classes == ("nothing", "spot")
    assert federation.catalogue.group == "patient"
    assert federation.scenario.task.anchors == (10,)
    sites = {name: {one.site for one in shard.train} for name, shard in federation.shards.items()}
    assert sites == {"North": {"North"}, "South": {"South"}}
