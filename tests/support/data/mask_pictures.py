"""Made-up pictures with masks, and volumes in ITK's formats."""

from pathlib import Path
from typing import Any

import numpy as np
import SimpleITK
from PIL import Image

from p2pftl.data.volumes.geometry import Array
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from tests.support.data.ct_volume import write_nifti

COUNT = 8
COLOURS = np.array([[0, 0, 0], [0, 255, 0], [255, 0, 0]], np.uint8)
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 12345\n"


def make_picture(seed: int) -> tuple[Array, Array]:
    """Return a picture [40, 48] and its mask with the labels 1 and 2."""
    mask = np.zeros((40, 48), np.uint8)
    mask[3 + seed % 5 : 20, 4:19] = 1
    mask[22:37, 24 + seed % 7 : 45] = 2
    return np.random.default_rng(seed).integers(0, 90, mask.shape, np.uint8) + 80 * mask, mask


def save(path: Path, pixels: Array | Image.Image, **options: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    (pixels if isinstance(pixels, Image.Image) else Image.fromarray(pixels)).save(path, **options)


def with_palette(mask: Array, colours: Array = COLOURS) -> Image.Image:
    image = Image.fromarray(mask)
    image.putpalette(colours.tobytes())
    return image


def write_pictures(
    root: Path, image: str = "images/{}.png", mask: str = "masks/{}.png", encode: Any = np.asarray
) -> Path:
    """Write COUNT pictures. A mask path with {name} gives one file per structure."""
    for k in range(COUNT):
        pixels, labels = make_picture(k)
        save(root / image.format(k, half=k // 4, rest=k % 4), pixels)
        for value, name in enumerate(("kidney", "liver"), 1):
            own = labels == value if "{name}" in mask else encode(labels)
            save(root / mask.format(k, name=name, half=k // 4, rest=k % 4), own)
    return root


def write_volume(path: Path, voxels: Array) -> None:
    """Write an oblique volume in the format of the path's suffix."""
    plain = path.with_name("plain.nii")
    write_nifti(plain, voxels, "PIR")
    image = SimpleITK.ReadImage(plain)
    plain.unlink()
    turn = np.array([[0.96, -0.28, 0], [0.28, 0.96, 0], [0, 0, 1]])
    image.SetDirection((turn @ np.reshape(image.GetDirection(), (3, 3))).ravel().tolist())
    SimpleITK.WriteImage(image, path, useCompression=True)


def start_source(data: Path, **hints: Any) -> Any:
    """Return the data source that `p2pftl new` writes for `data`."""
    starter = write_starter_scenario(
        str(data.parent / "new"), data, ImportOptions(**hints), force=True
    )
    return load_scenario(starter.path).data.source
