"""Synthetic thorax volumes with exact masks (data source `synthetic_volumes`)."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, ProgressCallback, Sample, Shard, Window
from p2pftl.data.findings import DataWarning
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.scanner.synthetic.anatomy.outlines import STRUCTURES, Structure
from p2pftl.scanner.synthetic.sources.phantom_cache import (
    COMMON_TEST,
    RANDOM_KEY,
    UNRENDERED,
    StoredCase,
    SyntheticCaseSpec,
    SyntheticSource,
    derive_patient_seed,
    load_case,
    map_shards,
)

VERSION = "4"  # part of the file names in the cache; raise it when anatomy, physics or masks change
FOV_MM = 400.0  # side of all slices, so that all volumes have the same spacing
HEIGHT_MM = 230.0  # height of all volumes above the base of the lungs; no lungs are lower

LesionKind = Literal["ggo", "consolidation", "mixed", "nodule"]


@dataclass(frozen=True)
class SyntheticVolumes(SyntheticSource):
    """Synthetic thorax CT with the masks of five structures, stored in a cache folder.

    The structures are lungs, lesions, heart, liver and spleen. Every patient has lesions, which the
    lung mask excludes. As at real sites, each twin has contoured (annotated) only some of the
    structures. The test set has masks for all of them.

    Attributes:
        patients: total number of patients across all twins, including test patients
        slices: number of axial slices per patient, spread over 230 mm from the base of the lungs
        size: width and height of the slices in pixels. The field of view is 400 mm.
        lesions: type of lung lesion that the patients have
        contoured: fraction of the structures for which each twin has masks, chosen at random. The
            fraction is raised if necessary, so that every structure has masks at some twin.
        contours: maps a twin's name to the structures for which it has masks, and overrides
            `contoured`. Twins that are not listed have masks for all structures.
        window: CT window applied to the images, as (centre, width) in HU
        cache: folder for the generated files. Defaults to $P2PFTL_CACHE, or else ~/.cache/p2pftl.
    """

    patients: Annotated[int, Interval(ge=4, le=100_000)] = 24
    slices: Annotated[int, Interval(ge=8, le=256)] = 24
    size: Annotated[int, Interval(ge=32, le=512)] = 64
    lesions: LesionKind = "consolidation"
    contoured: Annotated[float, Interval(ge=0, le=1)] = 0.6
    contours: dict[str, tuple[Structure, ...]] = field(default_factory=dict)
    window: Window = (-400.0, 1200.0)
    cache: str = ""
    has_masks: ClassVar[bool] = True
    has_ct_window: ClassVar[bool] = True

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the samples without rendering any volume.

        Raises:
            DataError: E303 if `contours` names a twin that does not exist, E304 if no twin has
                contoured a structure
        """
        contours = self._choose_contours(sorted(scanners), seed)
        twins = {name: sum(name in found for found in contours.values()) for name in STRUCTURES}
        missing = [name for name, count in twins.items() if not count]
        if missing:
            problem = f"no twin has contoured {', '.join(missing)}"
            fix = "list each structure for at least one twin"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.contours", fix=fix)
        partial = [
            f"{name} {n} of {len(scanners)}" for name, n in twins.items() if n < len(scanners)
        ]
        problem = f"twins that have contoured a structure: {', '.join(partial)}"
        notes = (str(DataWarning(codes.PARTIAL_CONTOURS, problem)),) if partial else ()
        samples = tuple(
            Sample(f"{UNRENDERED}{patient}", 0, 0, f"p{patient:04d}")
            for patient in range(self.patients)
        )
        return Catalogue(samples, STRUCTURES, synthetic=True, unit="HU", notes=notes)

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, AcquisitionSettings],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Render the CT volumes, and record in each sample which structures are annotated."""
        contours = self.assign_contours(scanners, seed)
        return map_shards(
            super().prepare(shards, scanners, seed, progress),
            lambda key, sample: replace(sample, index=_encode_contours(contours[key[0]])),
        )

    def read(  # type: ignore[override]
        self, samples: Sequence[Sample]
    ) -> VolumeCohort:
        """Read the prepared volumes. Structures that are not annotated are 0 in the masks.

        Raises:
            DataError: E301, E330
        """
        contoured = np.array([_decode_contours(sample.index) for sample in samples], np.bool_)
        volumes = []
        masks = []
        for row, sample in enumerate(samples):
            arrays = load_case(sample.file).arrays
            volume = arrays["volume"]
            mask = arrays["mask"]
            volumes.append(np.array(volume))  # copy, because a memory map keeps its file open
            masks.append(mask * np.insert(contoured[row], 0, False)[mask])
        return VolumeCohort(
            volumes,
            masks,
            contoured.reshape(len(samples), len(STRUCTURES)),
            (HEIGHT_MM / self.slices, FOV_MM / self.size, FOV_MM / self.size),
            self.window,
            STRUCTURES,
        )

    def build_render_spec(
        self, sample: Sample, scanner: AcquisitionSettings, seed: int
    ) -> VolumeCase:
        """Describe the volume of the patient of `sample`, scanned by `scanner`."""
        patient_seed = derive_patient_seed(sample, seed)
        return VolumeCase(patient_seed, self.lesions, self.slices, self.size, scanner)

    def assign_contours(self, twins: Iterable[str], seed: int) -> dict[str, Sequence[Structure]]:
        """Return the annotated structures of each twin and of the common test set."""
        return {COMMON_TEST: STRUCTURES, **self._choose_contours(sorted(twins), seed)}

    def _choose_contours(self, twins: Sequence[str], seed: int) -> dict[str, Sequence[Structure]]:
        """Choose the structures that each twin has annotated.

        Raises:
            DataError: E303 if `contours` names a twin that does not exist
        """
        for name in self.contours:
            if name not in twins:
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    f"{name} is not a twin of this scenario",
                    where="data.contours",
                    fix=suggest_name(name, twins),
                )
        if self.contours:
            return {name: self.contours.get(name, STRUCTURES) for name in twins}
        # Deal the structures out in turn, with enough per twin to cover every structure.
        total = len(STRUCTURES)
        count = max(round(self.contoured * total), -(-total // len(twins)))
        generator = make_generator(seed, RANDOM_KEY, "contours")
        order = [STRUCTURES[i] for i in generator.permutation(total)]
        return {
            twins[i]: [order[(place * count + k) % total] for k in range(count)]
            for place, i in enumerate(generator.permutation(len(twins)).tolist())
        }


@dataclass(frozen=True)
class VolumeCase(SyntheticCaseSpec):
    """One patient's volume from one scanner."""

    @property
    def cache_name(self) -> str:
        keys = self.pathology, self.slices, self.size, *self.scanner.cache_key
        return f"{derive_seed(self.seed, VERSION, *keys, bits=128):032x}"

    def render(self) -> StoredCase:
        """Render the patient's CT volume in HU and its segmentation mask, each [k, n, n]."""
        # Imported here because it loads scipy, which list_samples() does not need.
        from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient

        patient = SyntheticPatient(
            self.seed, self.pathology, self.size, FOV_MM, kvp=self.scanner.kvp
        )
        step = HEIGHT_MM / self.slices
        levels = [patient.build.lung_mm - (k + 0.5) * step for k in range(self.slices)]
        slices = [patient.render_structures(z, self.scanner.slice_mm) for z in levels]
        volume = self.simulate_scan(np.stack([hu for hu, _ in slices]), patient.pixel_mm).hu.numpy()
        return StoredCase({}, {"volume": volume, "mask": np.stack([mask for _, mask in slices])})


def _encode_contours(contoured: Sequence[Structure]) -> int:
    """Encode the annotated structures as a bit mask for `Sample.index`."""
    return sum(1 << STRUCTURES.index(name) for name in contoured)


def _decode_contours(bits: int) -> npt.NDArray[np.bool_]:
    """Decode the bit mask in `Sample.index` into one annotation flag per structure."""
    return np.array([bits >> k & 1 for k in range(len(STRUCTURES))], np.bool_)
