"""Write folders and tables of images, and check their errors."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator


def levels(seed: int, side: int = 24) -> np.ndarray:
    return make_generator(seed, "picture").integers(0, 256, (side, side), dtype=np.uint8)


def folder(root: Path, count: int = 6, classes: tuple[str, ...] = ("a", "b")) -> Path:
    for c, name in enumerate(classes):
        (root / name).mkdir(parents=True)
        for i in range(count):
            Image.fromarray(levels(100 * c + i)).save(root / name / f"case ({i + 1}).png")
    return root


def catch_image_error(what: Callable[[], object], code: str) -> DataError:
    with pytest.raises(DataError) as caught:
        what()
    error = caught.value
    assert error.code == code, str(error)
    assert error.__context__ is None
    assert error.where
    assert "SECRET" not in str(error)
    return error


def table(root: Path, text: str | bytes) -> str:
    path = root / "table.csv"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return str(path)
