"""Data and network of attack.yaml: small enough that a run takes a second or two."""

from dataclasses import dataclass

import numpy as np

from p2pftl.policies import Catalogue, Cohort, DataSource, Sample

CLASSES = ("normal", "nodule", "ground glass", "vessel")


@dataclass(frozen=True)
class Patches(DataSource):
    """Noisy patches of lung, drawn from the seed: empty, or with a dot, a haze or a line."""

    images: int = 1500
    size: int = 16
    noise: float = 25.0

    def list_samples(self, scanners, seed) -> Catalogue:
        samples = (Sample(str(seed), k, k % len(CLASSES), f"p{k:05d}") for k in range(self.images))
        return Catalogue(tuple(samples), CLASSES, synthetic=True, unit="grey")

    def read(self, samples) -> Cohort:
        grey = np.array([self._draw_patch(sample) for sample in samples]).clip(0, 255)
        return Cohort(grey.astype(np.uint8), np.array([s.label for s in samples]), "grey")

    def _draw_patch(self, sample: Sample) -> np.ndarray:
        generator = np.random.default_rng([int(sample.file), sample.index])
        axis = np.linspace(-1, 1, self.size)
        y, x = axis[:, None] - generator.normal(0, 0.1), axis - generator.normal(0, 0.1)
        if CLASSES[sample.label] == "vessel":
            shape = 45 * np.exp(-(((x + y * generator.normal(0, 0.3)) / 0.2) ** 2))
        else:
            contrast, radius = ((0, 1), (70, 0.25), (25, 0.7))[sample.label]
            shape = contrast * np.exp(-(x**2 + y**2) / radius**2)
        noise = generator.normal(0, self.noise, shape.shape)
        return 110 + shape * generator.uniform(0.6, 1.4) + noise


def perceptron(classes: int, pixels: int = 256, width: int = 24):
    """Return a network with one hidden layer."""
    from torch import nn

    return nn.Sequential(
        nn.Flatten(), nn.Linear(pixels, width), nn.ReLU(), nn.Linear(width, classes)
    )
