"""Small stored CT data sets of every kind, with noise that can be measured."""

import json
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import yaml
from PIL import Image

from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario
from tests.support.data.hospital import make_slice, save

PATIENTS = 12
PIXEL_MM = 0.8
HEADER = {"ConvolutionKernel": "B70f", "PixelSpacing": [PIXEL_MM] * 2, "KVP": 110, "Exposure": 80}
PICTURE_KEYS = {"hu_window": [-300, 1400], "pixel_mm": PIXEL_MM, "original_kernel": "bone"}


def draw_body(seed: int, level: float = 0, side: int = 64) -> np.ndarray:
    """Return HU: air, and a square of `level` with 20 HU of noise and a few lung-like holes."""
    generator = np.random.default_rng(seed)
    hu = np.full((side, side), -1000, np.float32)
    hu[8:-8, 8:-8] = level
    for row, column in 8 * generator.integers(1, side // 8 - 1, (8, 2)):
        hu[row : row + 8, column : column + 8] = -800
    hu[8:-8, 8:-8] += generator.normal(0, 20, (side - 16, side - 16))
    return hu.round()


def write_sources(root: Path) -> dict[str, dict[str, Any]]:
    """Write the same patients in every format, and return the scenario keys that read each.

    The class `dense` is 150 HU brighter than the class `normal`.
    """
    labels = [("normal", "dense")[k % 2] for k in range(PATIENTS)]
    pictures = []
    for folder in ("png", "nifti"):
        (root / folder).mkdir()
    for k in range(PATIENTS):
        hu = np.stack([draw_body(3 * k + z, 150 * (k % 2)) for z in range(3)])
        for z, image in enumerate(hu):
            save(make_slice(image, k + 1, number=z + 1, **HEADER), root / f"dicom/{k}/{z}.dcm")
        pictures.append(np.rint((hu[0] + 1000) * 255 / 1400).astype(np.uint8))
        Image.fromarray(pictures[-1]).save(root / f"png/{k}.png")
        for name, voxels in ((f"{k}", hu), (f"{k}-mask", hu > -500)):
            volume = nibabel.Nifti1Image(voxels.T.astype("i2"), np.diag([PIXEL_MM, PIXEL_MM, 5, 1]))
            nibabel.save(volume, root / f"nifti/{name}.nii")

    def write_table(name: str, header: str, line: str, step: int = 1) -> str:
        lines = [line.format(k=k, label=labels[k]) for k in range(0, PATIENTS, step)]
        (root / name).write_text("\n".join([header, *lines]))
        return str(root / name)

    def describe(use: str, name: str, file: str) -> dict[str, Any]:
        table = write_table(f"{name}.csv", "file,label,patient", file + ",{label},p{k}")
        return {"use": use, "path": str(root), "manifest": table, "size": 32}

    coco = {
        "images": [{"id": k, "file_name": f"{k}.png", "patient": f"p{k}"} for k in range(PATIENTS)],
        "annotations": [
            {"id": k, "image_id": k, "category_id": 1, "bbox": [20, 20, 16, 16]}
            for k in range(0, PATIENTS, 2)
        ],
        "categories": [{"id": 1, "name": "lesion"}],
    }
    (root / "coco.json").write_text(json.dumps(coco))
    np.savez(root / "all.npz", train_images=pictures, train_labels=np.arange(PATIENTS) % 2)
    boxes = write_table("boxes.csv", "file,left,top,right,bottom", "{k}/0.dcm,20,20,36,36", 2)
    masks = write_table("masks.csv", "image,mask", "nifti/{k}.nii,nifti/{k}-mask.nii")
    dicom = describe("dicom", "slices", "dicom/{k}/0.dcm")
    plain = describe("images", "pictures", "png/{k}.png")
    grid = {"spacing": [5, 1.6, 1.6], "original_kernel": "bone"}
    data = {
        "dicom": dicom,
        "studies": describe("dicom", "studies", "dicom/{k}"),
        "pictures": plain | PICTURE_KEYS,
        "plain pictures": plain,
        "npz": {"use": "npz", "path": str(root / "all.npz"), "size": 32},
        "nifti": describe("labelled_volumes", "nifti", "nifti/{k}.nii") | grid | {"slices": 8},
        "series": describe("labelled_volumes", "series", "dicom/{k}") | grid | {"slices": 8},
        "masks": {"use": "volumes", "path": masks, "structures": {"body": "1"}, **grid},
        "dicom boxes": {"use": "dicom_boxes", "path": f"{root}/dicom", "boxes": boxes, "size": 64},
        "coco": {
            "use": "coco_boxes",
            "path": f"{root}/png",
            "annotations": f"{root}/coco.json",
            "size": 64,
            **PICTURE_KEYS,
        },
        "domains": {"use": "domains", "domains": {"a": dicom, "b": plain}, "size": 32},
    }
    tasks = {
        "masks": {"task": "segmentation"},
        "dicom boxes": {"task": "detection"},
        "coco": {"task": "detection"},
        "domains": {"task": "universal", "transfer": "fedper"},
    }
    return {name: {"data": own, **tasks.get(name, {})} for name, own in data.items()}


def make_scenario(folder: Path, keys: dict[str, Any], **changes: Any) -> Scenario:
    """Write and load a scenario of two twins."""
    base = {"name": "s", "seed": 1, "rounds": 1, "topology": {"use": "complete", "twins": 2}}
    (folder / "s.yaml").write_text(yaml.safe_dump(json.loads(json.dumps(base | keys | changes))))
    return load_scenario(folder / "s.yaml")
