"""Train small models for the inference tests."""

import json
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

import p2pftl

SMALL_DETECTOR = {"use": "detection", "stages": 2, "channels": 8, "hidden": 16}


def train(out: Path, data: dict[str, Any], **settings: Any) -> p2pftl.Run:
    scenario = {
        "seed": 1,
        "rounds": 1,
        "topology": {"use": "line", "twins": 2},
        "data": data,
        "training": {"lr": 0.01, "batch": 4, "steps": 2},
    }
    return p2pftl.run(scenario, out=out, quiet=True, **settings)


def describe_pictures(root: Path, **keys: Any) -> dict[str, Any]:
    return {"use": "images", "manifest": root / "table.csv", "size": 32, **keys}


def list_test_files(root: Path) -> list[Path]:
    return [root / ("clear", "lesion")[number % 2] / f"{number}.png" for number in range(8)]


def write_coco(folder: Path) -> dict[str, Any]:
    """Write pictures with a bright square each, and return the section `data` for them."""
    generator, images, boxes = np.random.default_rng(0), [], []
    for number in range(12):
        pixels = generator.integers(0, 80, (80, 96), np.uint8)
        left, top = generator.integers(5, 50, 2).tolist()
        pixels[top : top + 24, left : left + 24] += 150
        Image.fromarray(pixels).save(folder / f"{number}.png")
        images.append({"id": number, "file_name": f"{number}.png", "width": 96, "height": 80})
        boxes.append({"image_id": number, "category_id": 1, "bbox": [left, top, 24, 24]})
    content = {"images": images, "annotations": boxes, "categories": [{"id": 1, "name": "spot"}]}
    (folder / "boxes.json").write_text(json.dumps(content))
    return {"use": "coco_boxes", "path": folder, "annotations": folder / "boxes.json", "size": 64}
