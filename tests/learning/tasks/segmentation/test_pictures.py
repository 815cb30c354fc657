from dataclasses import replace
from pathlib import Path

import numpy as np
from PIL import Image

from p2pftl.learning.tasks.segmentation.pictures import write_segmentation_preview
from tests.support.learning.spheres import make_spheres


def test_segmentation_preview_draws_volumes_of_different_sizes(tmp_path: Path) -> None:
    small, large = make_spheres(2), make_spheres(1, shape=(6, 50, 40))
    cohort = replace(
        small,
        volumes=[*small.volumes, *large.volumes],
        masks=[*small.masks, *large.masks],
        contoured=np.ones((3, 2), np.bool_),
    )
    write_segmentation_preview(cohort, cohort.masks, tmp_path / "found.png")
    with Image.open(tmp_path / "found.png") as picture:
        assert picture.width > 3 * 100
