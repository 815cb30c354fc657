"""Small scenarios for each task and policy, and prediction with their models."""

import re
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
from PIL import Image
from pydicom.data import get_testdata_file
from typer.testing import CliRunner

from tests.support.cli.app import app
from tests.support.learning.shapes import stripes
from tests.support.runs import CliResult

PICTURES = {"use": "npz", "path": "a.npz", "size": 32}
DOMAINS = {
    "use": "domains",
    "size": 32,
    "test": 0.3,
    "domains": {"ct-01": PICTURES, "ct-02": PICTURES | {"path": "b.npz"}},
}
SLICES = {"use": "synthetic_slices", "patients": 10, "slices": 8, "size": 32}
VOLUMES = SLICES | {"use": "synthetic_volumes"}
SGD = {"lr": 0.01, "batch": 4, "steps": 2}
ADAM = SGD | {"optimizer": "adam", "lr": 0.001, "reset_optimizer": False}
BASE = {
    "name": "device",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 2},
    "data": PICTURES,
    "training": SGD,
}
OWN = {"model": {"use": "network.py:build"}}
PRIVATE = {"privacy": {"epsilon": 8, "randomness": "seed"}}
MULTILABEL = {"task": "multilabel", "data": SLICES | {"contoured": 0.6}}
SEGMENTATION = {"task": {"use": "segmentation", "patch": [32, 32]}, "data": VOLUMES}
CASES: dict[str, dict[str, Any]] = {
    "full": {},
    "head": {"transfer": "head"},
    "head-of-all-depths": {"transfer": "head", "model": {"embedding": "all"}},
    "centre-crop": {"model": {"crop": 0.5}},
    "blur": {"model": {"blur": 1}},
    "rescans": {"transfer": "head", "training": SGD | {"rescan": 1}},
    "head-uncached": {"transfer": "head", "feature_cache": {"memory": 0}},
    "pretrained-head": {"model": "./tiny", "transfer": "head"},
    "pretrained-lora": {"model": "./tiny", "transfer": "lora", "training": ADAM},
    "pretrained-windows": MULTILABEL
    | {"model": {"use": "./tiny", "windows": ["lung", "brain", "bone"]}, "transfer": "last_blocks"},
    "fedprox": {"training": SGD | {"proximal": 0.01}},
    "mobilenet": {"model": "mobilenet_v3_small", "transfer": "fedbn"},
    "adam": {"training": ADAM},
    "balanced": {"training": SGD | {"loss": "balanced", "flip": True}},
    "own-network": OWN,
    "own-network-head": OWN | {"transfer": "head"},
    "dp-sgd": PRIVATE,
    "dp-sgd-head": PRIVATE | {"transfer": "head"},
    "dp-sgd-own-network": PRIVATE | OWN,
    **{name: {"knowledge": name} for name in ("mutual", "distil")},
    "fedmd": {"method": "fedmd", "knowledge": {"images": 8}, "twins": {"ct-01": OWN}},
    "scaffold": {"algorithm": "scaffold"},
    "lda": {"method": "fedavg", "knowledge": "lda", "transfer": "head"},
    "gossip_lda": {"method": "gossip_lda"},
    "gossip_exact": {"method": "gossip_exact"},
    "multilabel": MULTILABEL,
    "multilabel-head": MULTILABEL | {"transfer": "head"},
    "multilabel-dp-sgd": MULTILABEL | PRIVATE,
    "regression": {"task": "regression", "data": SLICES | {"targets": ["affected_lung"]}},
    "segmentation": SEGMENTATION | {"training": ADAM},
    "segmentation-3d": SEGMENTATION
    | {"task": {"use": "segmentation", "dimensions": 3, "patch": [8, 32, 32]}},
    "segmentation-rotated": SEGMENTATION
    | {
        "task": SEGMENTATION["task"] | {"rotation": 30, "zoom": 1.2, "context": 1},
        "training": SGD | {"flip": True},
    },
    "segmentation-mutual": SEGMENTATION | {"knowledge": "mutual"},
    "segmentation-dp-sgd": SEGMENTATION | PRIVATE,
    "detection": {
        "task": {"use": "detection", "channels": 8, "hidden": 16},
        "data": {"use": "synthetic_boxes", "patients": 10, "slices": 1, "size": 64},
        "evaluate": {"threshold": 0.001},  # after four steps, its boxes score about 0.004
    },
    "masked_images": {"task": "masked_images", "data": DOMAINS},
    "universal": {"task": "universal", "data": DOMAINS, "method": "universal"},
    "pretrained-levels": {"model": {"use": "./tiny", "levels": 3}, "method": "universal"},
}


def predict(ran: CliResult, images: Path, *options: str) -> list[float]:
    """Return all numbers of the table that `p2pftl predict` writes."""
    model, table = ran.folder / "models" / "ct-01.safetensors", ran.folder / "table.csv"
    result = CliRunner().invoke(
        app, ["predict", "--trust", str(model), str(images), "--out", str(table), *options]
    )
    assert result.exit_code == 0, result.output
    cells = re.split(r"[,\n]", table.read_text())
    return [float(cell) for cell in cells if re.fullmatch(r"-?\d+(\.\d+)?(e-?\d+)?", cell)]


def write_new_image(folder: Path, data: dict[str, Any]) -> Path:
    """Return a file of the kind that a model of these data takes."""
    if data["use"] in ("synthetic_slices", "synthetic_boxes"):
        return Path(get_testdata_file("CT_small.dcm"))
    pixels = stripes(8, 2, size=32, seed=9).pixels
    if data["use"] == "synthetic_volumes":
        volume = nibabel.Nifti1Image(pixels.T.astype(np.int16) * 5 - 1000, np.diag([9, 9, 9, 1]))
        nibabel.save(volume, folder / "new.nii.gz")
        return folder / "new.nii.gz"
    Image.fromarray(pixels[0]).save(folder / "new.png")
    return folder / "new.png"
