"""Small CT volumes with two structures, for tests: a ball of bone and one of fat in noise."""

import numpy as np

from p2pftl.data.volumes.cohort import VolumeCohort

STRUCTURES = ("bone", "fat")
HU = (0, 600, -600)


def make_spheres(
    count: int,
    contoured: tuple[bool, bool] = (True, True),
    shape: tuple[int, int, int] = (4, 32, 32),
    seed: int = 0,
) -> VolumeCohort:
    """Return volumes of 2 x 1 x 1 mm; structures that are not contoured are not in the masks."""
    generator = np.random.default_rng(seed)
    z, y, x = np.mgrid[: shape[0], : shape[1], : shape[2]]
    volumes, masks = [], []
    for _ in range(count):
        mask = np.zeros(shape, np.uint8)
        for structure, side in ((1, 0), (2, shape[2] // 2)):
            row, column = generator.integers(8, [shape[1] - 8, shape[2] // 2 - 7])
            height = 2 * (z - shape[0] // 2)
            inside = (y - row) ** 2 + (x - side - column) ** 2 + height**2 < 36
            mask[inside] = structure
        noise = generator.normal(0, 60, shape)
        volumes.append((np.choose(mask, HU) + noise).astype(np.int16))
        masks.append(mask * np.array([True, *contoured])[mask])
    return VolumeCohort(
        volumes,
        masks,
        np.array([contoured] * count, np.bool_).reshape(count, 2),
        (2.0, 1.0, 1.0),
        (0.0, 2000.0),
        STRUCTURES,
    )
