"""Custom data source: striped squares. Yours would list files and open them in read()."""

from dataclasses import dataclass

import numpy as np

from p2pftl.policies import Catalogue, Cohort, DataSource, Sample


@dataclass(frozen=True)
class Stripes(DataSource):
    """Noisy stripes, upright or lying."""

    images: int = 120
    size: int = 32

    def list_samples(self, scanners, seed) -> Catalogue:  # in the driver, without pixels
        samples = tuple(Sample("", k, k % 2, patient=f"p{k:04d}") for k in range(self.images))
        return Catalogue(samples, ("upright", "lying"), synthetic=True, unit="grey")

    def read(self, samples) -> Cohort:  # in each twin's own process
        waves = 128 + 60 * np.sin(np.mgrid[: self.size, : self.size])
        noise = [np.random.default_rng(s.index).normal(0, 60, waves[0].shape) for s in samples]
        labels = np.array([sample.label for sample in samples])
        grey = (waves[1 - labels] + noise).clip(0, 255)
        return Cohort(grey.astype(np.uint8), labels, "grey")
