"""Image augmentation: random shifts, flips and rescans."""

from collections.abc import Sequence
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

# The ranges of a random rescan. Noise is a standard deviation, as a share of the window.
BLUR_PIXELS = (0.5, 1.2)
SHARPENING = (0.5, 2.0)
SOFT_NOISE = (0.0, 0.01)
SHARP_NOISE = (0.0, 0.05)


def augment_images(
    images: Images, training_config: TrainingConfig, generator: np.random.Generator
) -> Images:
    """Return the images [B, C, H, W] with the random shifts and flips of `training_config`.

    The gap that a shift leaves is filled by repeating the edge pixels.
    """
    import torch

    moves = ShiftsAndFlips.draw(len(images), training_config, generator)
    return moves.shift_and_flip(torch.tensor(images)).numpy()


def is_sharpening(scanner: bytes) -> bool:
    """Return whether the random scanner with this seed sharpens images, instead of blurring."""
    return scanner[0] % 2 == 1


def rescan_at_random(images: Images, scanners: Sequence[bytes]) -> Images:
    """Return images [B, C, ..., H, W] in [0, 1] as random other scanners might show them.

    Half of the scanners blur, and the others sharpen. All add white noise. This needs neither HU
    nor a pixel size. The result depends only on an image's pixels and its scanner.

    Args:
        scanners: for each image, random bytes that seed its scanner
    """
    from scipy.ndimage import gaussian_filter

    result = np.empty_like(images)
    for image, seed, target in zip(images, scanners, result, strict=True):
        scanner = make_generator(0, "random scanner", seed.hex())
        sigma = scanner.uniform(*BLUR_PIXELS)
        changed = gaussian_filter(image, [0] * (image.ndim - 2) + [sigma, sigma])
        is_sharp = is_sharpening(seed)
        if is_sharp:
            changed = image + scanner.uniform(*SHARPENING) * (image - changed)
        level = scanner.uniform(*(SHARP_NOISE if is_sharp else SOFT_NOISE))
        noise = scanner.standard_normal(image.shape, np.float32)
        # The batches of a custom task may exceed [0, 1].
        target[:] = np.clip(changed + level * noise, min(0, image.min()), max(1, image.max()))
    return result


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
    """

    offsets: npt.NDArray[np.int64]
    mirrored: npt.NDArray[np.bool_]

    @classmethod
    def draw(
        cls, n: int, training_config: TrainingConfig, generator: np.random.Generator
    ) -> ShiftsAndFlips:
        """Draw a random shift and flip for each of n images."""
        offsets = generator.integers(-training_config.shift, training_config.shift + 1, (n, 2))
        return cls(offsets, generator.random(n) < (0.5 if training_config.flip else 0.0))

    def select_rows(self, rows: npt.NDArray[np.int64] | slice) -> ShiftsAndFlips:
        """Return the shifts and flips of the images at `rows`."""
        return ShiftsAndFlips(self.offsets[rows], self.mirrored[rows])

    def shift_and_flip(self, images: Tensor) -> Tensor:
        """Shift and flip the images [n, C, H, W]. All slices of a volume move together."""
        from p2pftl.learning.device_memory import upload  # imports torch

        if not (self.offsets.any() or self.mirrored.any()):
            return images
        height, width = images.shape[-2:]
        # For each image, the row and the column that each pixel comes from.
        rows = (np.arange(height) + self.offsets[:, :1]).clip(0, height - 1)
        columns = (np.arange(width) + self.offsets[:, 1:]).clip(0, width - 1)
        columns[self.mirrored] = columns[self.mirrored, ::-1]
        planes = images.flatten(1, -3)
        for axis, sources in ((2, rows[:, None, :, None]), (3, columns[:, None, None, :])):
            planes = planes.gather(axis, upload(sources, images.device).expand_as(planes))
        return planes.reshape(images.shape)
