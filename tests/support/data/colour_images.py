"""Small data sets whose two classes differ only in colour."""

from pathlib import Path

import numpy as np
import numpy.typing as npt
from PIL import Image

Pixels = npt.NDArray[np.uint8]
CLASSES = ("green", "red")
EQUALLY_BRIGHT = np.array([[60, 163, 100], [200, 92, 100]])


def make_colour_images(count: int, size: int = 32, seed: int = 0) -> Pixels:
    """Return noisy images [count, size, size, 3] that are green and red in turn."""
    noise = np.random.default_rng(seed).normal(0, 15, (count, size, size, 3))
    colours = EQUALLY_BRIGHT[np.arange(count) % 2, None, None]
    return np.asarray((colours + noise).clip(0, 255), np.uint8)


def write_class_folders(folder: Path, images: Pixels, suffix: str = "png") -> str:
    """Write the images to the two class folders in turn, and return the path of `folder`."""
    for number, image in enumerate(images):
        file = folder / CLASSES[number % 2] / f"{number}.{suffix}"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(file)
    return str(folder)
