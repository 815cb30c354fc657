"""Toy images for masked image modelling, with differing label sets."""

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort


def stripes(n: int, classes: int = 2, size: int = 32, seed: int = 0) -> Cohort:
    """Waves whose direction tells their class; uint8 grey."""
    rng = make_generator(seed, "stripes")
    labels = np.arange(n) % classes
    y, x = np.mgrid[:size, :size]
    angle = (np.pi * labels / classes)[:, None, None]
    waves = np.sin(
        (x * np.cos(angle) + y * np.sin(angle)) * 2 * np.pi / 12
        + rng.uniform(0, 2 * np.pi, (n, 1, 1))
    )
    return Cohort(
        np.clip(128 + 90 * waves + rng.normal(0, 10, (n, size, size)), 0, 255).astype(np.uint8),
        labels.astype(np.int64),
        "grey",
    )
