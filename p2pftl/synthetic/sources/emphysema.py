"""Synthetic thorax CT with the emphysema index of each slice (source `synthetic_emphysema`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pftl.data.cohort import Catalogue, Cohort, Sample, Window, stack_targets
from p2pftl.data.scanner import Scanner
from p2pftl.synthetic.sources.thorax import SyntheticCT, SyntheticTask

if TYPE_CHECKING:
    from p2pftl.synthetic.anatomy.lesions import Pathology


@dataclass(frozen=True)
class SyntheticEmphysema(SyntheticCT):
    """Synthetic upper lungs with emphysema from none to severe, for `task: regression`.

    The value of a slice is its emphysema index in %, measured in the patient's first study. Studies
    that arrive later keep that value, whatever has happened to the scanner.

    Attributes:
        task: not a key of the file
        patients: number of patients of all twins together, including test patients
        slices: slices per patient
        size: side of the images in pixels
        cache: folder for the files; default: $P2PFTL_CACHE, else ~/.cache/p2pftl
        window: (centre, width) in HU
        targets: not a key of the file
    """

    task: SyntheticTask = field(default="ggo", metadata={"key": False})
    window: Window = (-850.0, 400.0)
    targets: tuple[str, ...] = field(default=("emphysema_index",), metadata={"key": False})

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the samples, before any image exists."""
        catalogue = super().list_samples(scanners, seed)
        samples = tuple(replace(sample, label=0) for sample in catalogue.samples)
        return replace(catalogue, samples=samples, classes=self.targets, amounts=self.targets)

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the files of prepare() as [N, size, size] int16 HU.

        Raises:
            DataError: E3xx
        """
        targets, names = stack_targets(samples), self.targets
        return replace(
            super().read(samples), window=self.window, targets=targets, target_names=names
        )

    def _locate_sample(self, sample: Sample, folder: Path, scanner: Scanner) -> Sample:
        from p2pftl.data.emphysema import compute_emphysema_index  # here, as it takes scipy

        sample = super()._locate_sample(sample, folder, scanner)
        image = self.read([sample])
        return replace(sample, targets=(compute_emphysema_index(image.pixels, image.pixel_mm),))

    def _choose_pathology(self, sample: Sample, seed: int) -> Pathology:
        return "emphysema"
