"""The starter scenario enlarges small pictures only to 112 pixels."""

from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from p2pftl.importing.starter.template import write_starter_scenario


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("side", "size"), [(64, 112), (112, 112), (113, None)])
def test_generated_config_sets_model_input_size_only_for_small_images(
    tmp_path: Path, side: int, size: int | None
) -> None:
    for number, pixels in enumerate(
        np.random.default_rng(0).integers(0, 256, (8, side, side), np.uint8)
    ):
        folder = tmp_path / "data" / ("ill", "normal")[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.png")
    starter = write_starter_scenario(str(tmp_path / "lungs"), data=tmp_path / "data")
    assert yaml.safe_load(starter.path.read_text())["model"].get("size") == size
