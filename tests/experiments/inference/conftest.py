"""Fixtures: small data files, and runs from Python."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import p2pftl
from tests.support.experiments.trained_models import (
    SMALL_DETECTOR,
    train,
    write_coco,
)


@pytest.fixture(scope="module")
def pictures(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two classes that overlap, so that a model is wrong sometimes; a table has them as numbers."""
    root, generator = tmp_path_factory.mktemp("pictures"), np.random.default_rng(0)
    lines = ["file,label,mm,odd,late,split"]
    for number in range(24):
        name = ("clear", "lesion")[number % 2]
        pixels = generator.integers(0, 160, (40, 48)) + generator.integers(0, 60) + number % 2 * 20
        (root / name).mkdir(exist_ok=True)
        Image.fromarray(pixels.astype(np.uint8)).save(root / name / f"{number}.png")
        values = f"{number % 2},{number // 2 % 2}"
        lines.append(f"{name}/{number}.png,{name},{100 + number},{values},{'test' * (number < 8)}")
    (root / "table.csv").write_text("\n".join(lines))
    return root


@pytest.fixture(scope="session")
def detector(tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    folder = tmp_path_factory.mktemp("detector")
    return train(folder / "run", write_coco(folder), task=SMALL_DETECTOR)
