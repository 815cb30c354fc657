"""Image augmentation: random shifts and flips."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.config import TrainingConfig

if TYPE_CHECKING:
    from torch import Tensor

Images = npt.NDArray[np.float32]


def augment_images(
    images: Images, training_config: TrainingConfig, generator: np.random.Generator
) -> Images:
    """Return the images [B, C, H, W] with the random shifts and flips of `training_config`.

    The gap that a shift leaves is filled by repeating the edge pixels.
    """
    return ShiftsAndFlips.draw(len(images), training_config, generator).shift_and_flip(images)


def call_augmentation(
    function: UserFunction, images: Tensor, targets: Any, key: tuple[int, str, int], step: int
) -> tuple[Tensor, Any]:
    """Apply the user's augmentation function to a batch of images and targets.

    Args:
        images: [B, C, ...] float32 in [0, 1]
        targets: the labels, masks or values that the loss compares the outputs with
        key: seed, twin and round
    """
    seed, twin, round = key
    generator = make_generator(seed, "own augmentation", twin, round, step)
    augmented: tuple[Tensor, Any] = function.import_function()(images, targets, generator)
    return augmented


@dataclass(frozen=True)
class ShiftsAndFlips:
    """The shift and flip to apply to each of n images.

    Attributes:
        offsets: pixels to shift down and to the right, [n, 2]
        mirrored: whether each image is mirrored left to right, [n]
        shift: largest offset, pixels
    """

    offsets: npt.NDArray[np.int64]
    mirrored: npt.NDArray[np.bool_]
    shift: int

    @classmethod
    def draw(
        cls, n: int, training_config: TrainingConfig, generator: np.random.Generator
    ) -> ShiftsAndFlips:
        """Draw a random shift and flip for each of n images."""
        offsets = generator.integers(-training_config.shift, training_config.shift + 1, (n, 2))
        return cls(
            offsets,
            generator.random(n) < (0.5 if training_config.flip else 0.0),
            training_config.shift,
        )

    def select_rows(self, rows: npt.NDArray[np.int64] | slice) -> ShiftsAndFlips:
        """Return the shifts and flips of the images at `rows`."""
        return ShiftsAndFlips(self.offsets[rows], self.mirrored[rows], self.shift)

    def shift_and_flip(self, images: Images) -> Images:
        """Shift and flip the images [n, C, H, W]. All slices of a volume move together."""
        border = [(0, 0)] * (images.ndim - 3) + [(self.shift, self.shift)] * 2
        height, width = images.shape[-2:]
        result = np.empty_like(images)
        for image, (down, right), mirrored, target in zip(
            images, self.offsets + self.shift, self.mirrored, result, strict=True
        ):
            padded = np.pad(image, border, mode="edge")
            moved = padded[..., down : down + height, right : right + width]
            target[:] = moved[..., ::-1] if mirrored else moved
        return result
