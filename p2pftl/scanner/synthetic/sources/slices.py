"""Synthetic thorax slices with per-slice targets (data source `synthetic_slices`)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Interval, MinLen

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import (
    Catalogue,
    Cohort,
    ProgressCallback,
    Sample,
    Shard,
    Window,
    stack_targets,
)
from p2pftl.scanner.synthetic.anatomy.outlines import STRUCTURES, Structure
from p2pftl.scanner.synthetic.sources.phantom_cache import (
    SyntheticCaseSpec,
    SyntheticSource,
    load_case,
    map_shards,
)
from p2pftl.scanner.synthetic.sources.volumes import FOV_MM, LesionKind, SyntheticVolumes

Target = Literal["lungs", "lesions", "heart", "liver", "spleen", "affected_lung"]
AFFECTED_LUNG = "affected_lung"
MIN_AREA_MM2 = 100.0  # a structure with a smaller area in a slice counts as absent


@dataclass(frozen=True)
class SyntheticSlices(SyntheticSource):
    """Slices of synthetic thorax CT with targets for `task: multilabel` or `regression`.

    Attributes:
        targets: the values to predict for each slice. `lungs`, `lesions`, `heart`, `liver` and
            `spleen` indicate whether the slice shows that structure. `affected_lung` is the
            percentage of the lung area covered by lesions.
        patients: total number of patients across all twins, including test patients
        slices: number of axial slices per patient, spread over 230 mm from the base of the lungs
        size: width and height of the slices in pixels. The field of view is 400 mm.
        lesions: type of lung lesion that the patients have
        contoured: fraction of the structures for which each twin has labels, chosen at random. The
            test set has labels for all structures.
        window: CT window applied to the images, as (centre, width) in HU
        cache: folder for the generated files. Defaults to $P2PFTL_CACHE, or else ~/.cache/p2pftl.
    """

    targets: Annotated[tuple[Target, ...], MinLen(1)] = ("lesions", "heart", "liver", "spleen")
    patients: Annotated[int, Interval(ge=4, le=100_000)] = 24
    slices: Annotated[int, Interval(ge=8, le=256)] = 24
    size: Annotated[int, Interval(ge=32, le=512)] = 64
    lesions: LesionKind = "consolidation"
    contoured: Annotated[float, Interval(ge=0, le=1)] = 1.0
    window: Window = (-400.0, 1200.0)
    cache: str = ""
    has_ct_window: ClassVar[bool] = True

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the samples without rendering any slice."""
        catalogue = self._volumes.list_samples(scanners, seed)
        samples = tuple(
            replace(sample, index=index)
            for sample in catalogue.samples
            for index in range(self.slices)
        )
        amounts = tuple(name for name in self.targets if name == AFFECTED_LUNG)
        return replace(catalogue, samples=samples, classes=self.targets, amounts=amounts)

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, AcquisitionSettings],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Render the volumes, and compute the targets of each slice from its mask."""
        contours = self._volumes.assign_contours(scanners, seed)
        return map_shards(
            super().prepare(shards, scanners, seed, progress),
            lambda key, sample: self._add_targets(sample, contours[key[0]]),
        )

    def build_render_spec(
        self, sample: Sample, scanner: AcquisitionSettings, seed: int
    ) -> SyntheticCaseSpec:
        """Return the specification of the synthetic volume that contains the slice `sample`."""
        return self._volumes.build_render_spec(sample, scanner, seed)

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the prepared slices as [N, size, size] int16 HU.

        Raises:
            DataError: E330
        """
        pixels = np.empty((len(samples), self.size, self.size), np.int16)
        load = lru_cache(maxsize=1)(load_case)
        for row, sample in enumerate(samples):
            pixels[row] = load(sample.file).arrays["volume"][sample.index]
        return Cohort(
            pixels,
            np.zeros(len(samples), np.int64),
            "HU",
            self.window,
            FOV_MM / self.size,
            stack_targets(samples),
            self.targets,
        )

    @property
    def _volumes(self) -> SyntheticVolumes:
        return SyntheticVolumes(
            self.patients,
            self.slices,
            self.size,
            self.lesions,
            self.contoured,
            window=self.window,
            cache=self.cache,
        )

    def _add_targets(self, sample: Sample, known: Sequence[Structure]) -> Sample:
        """Return a sample with its training targets, computed from the slice's mask.

        A target is None if it is undefined, or if the twin does not label it.
        """
        areas = dict(zip(STRUCTURES, _measure_areas(sample.file)[sample.index], strict=True))
        values: dict[str, float] = {name: float(areas[name] >= MIN_AREA_MM2) for name in known}
        lung = areas["lungs"] + areas["lesions"]  # the mask of the lungs is without the lesions
        if "lungs" in known and "lesions" in known and lung >= MIN_AREA_MM2:
            values[AFFECTED_LUNG] = round(100 * float(areas["lesions"] / lung), 4)
        return replace(sample, targets=tuple(map(values.get, self.targets)))


@lru_cache(maxsize=2)  # the slices of a volume come one after the other
def _measure_areas(file: str) -> npt.NDArray[np.float64]:
    """Return the area of each structure in each slice of a volume, [slices, structures] in mm2."""
    mask = load_case(file).arrays["mask"]
    counts = [np.bincount(level.ravel(), minlength=len(STRUCTURES) + 1)[1:] for level in mask]
    areas: npt.NDArray[np.float64] = np.array(counts) * (FOV_MM / mask.shape[-1]) ** 2
    return areas
