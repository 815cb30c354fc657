"""The augmentation of both stages: a nodule has no orientation."""

import numpy as np
from torch import Tensor


def turn(images: Tensor, targets: object, generator: np.random.Generator) -> tuple[Tensor, object]:
    """Apply one of the eight flips and quarter turns to images [B, 1, H, W]."""
    number = int(generator.integers(8))
    return (images.flip(3) if number > 3 else images).rot90(number, (2, 3)), targets
