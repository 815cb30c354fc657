"""Synthetic thorax volumes with exact masks (data source `synthetic_volumes`).

This module also runs as a separate process, which renders volumes.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl import codes
from p2pftl.atomic_write import write_atomically
from p2pftl.cache_folder import get_cache_folder
from p2pftl.data.cohort import Catalogue, DataSource, ProgressCallback, Sample, Shard, Window
from p2pftl.data.findings import Finding
from p2pftl.data.scanner import Scanner
from p2pftl.data.volumes.cohort import StructureMask, Volume, VolumeCohort
from p2pftl.errors import DataError, suggest_name
from p2pftl.rng import derive_seed, make_generator
from p2pftl.synthetic.anatomy.outlines import STRUCTURES, Structure
from p2pftl.synthetic.sources.case_rendering import render_cases, serve_cases
from p2pftl.synthetic.sources.names import RANDOM_KEY, UNRENDERED
from p2pftl.synthetic.sources.thorax import (
    COMMON_TEST,
    assign_scanners,
    map_shards,
)

VERSION = "3"  # part of the file names in the cache; raise it when anatomy, physics or masks change
FOV_MM = 400.0  # side of all slices, so that all volumes have the same spacing
HEIGHT_MM = 230.0  # height of all volumes above the base of the lungs; no lungs are lower

LesionKind = Literal["ggo", "consolidation", "mixed", "nodule"]


@dataclass(frozen=True)
class SyntheticVolumes(DataSource):
    """Synthetic thorax CT with the masks of five structures, stored in a cache folder.

    The structures are lungs, lesions, heart, liver and spleen. Every patient has lesions, and the
    lungs are without them. Like sites, twins have contoured some of the structures only; in the
    test set all are.

    Attributes:
        patients: number of patients of all twins together, including test patients
        slices: axial slices per patient, over 230 mm from the base of the lungs
        size: side of the slices in pixels, over 400 mm
        lesions: kind of the lesions
        contoured: share of the structures that each twin has contoured, drawn by the seed. It is
            raised where a structure would be contoured by no twin.
        contours: replaces `contoured`: twin -> structures that it has contoured. Other twins have
            contoured all.
        window: (centre, width) in HU
        cache: folder for the files; default: $P2PFTL_CACHE, else ~/.cache/p2pftl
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

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the samples, before any volume exists.

        Raises:
            DataError: E303 if `contours` names a twin that does not exist, E304 if no twin has
                contoured a structure
        """
        contours = self._choose_contours(sorted(scanners), seed)
        twins = {name: sum(name in found for found in contours.values()) for name in STRUCTURES}
        missing = [name for name, count in twins.items() if not count]
        if missing:
            raise DataError(
                codes.TOO_FEW_PATIENTS,
                f"no twin has contoured {', '.join(missing)}",
                where="data.contours",
                fix="add it to a twin",
            )
        partial = [
            f"{name} {n} of {len(scanners)}" for name, n in twins.items() if n < len(scanners)
        ]
        problem = f"twins that have contoured a structure: {', '.join(partial)}"
        notes = (str(Finding(codes.PARTIAL_CONTOURS, problem)),) if partial else ()
        samples = tuple(
            Sample(f"{UNRENDERED}{patient}", 0, 0, f"p{patient:04d}")
            for patient in range(self.patients)
        )
        return Catalogue(samples, STRUCTURES, synthetic=True, unit="HU", notes=notes)

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, Scanner],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Create the volumes that the cache does not have yet.

        Each patient is scanned by the scanner of its twin.

        Raises:
            DataError: E307 if the cache cannot be written
            UsageError: E610 if a rendering process dies
        """
        folder = get_cache_folder(self.cache) / "volumes"
        cases = {
            key: self._build_case(sample, scanner, seed)
            for key, (sample, scanner) in assign_scanners(shards, scanners).items()
        }
        files = render_cases("p2pftl.synthetic.sources.volumes", cases, folder, progress)
        contours = {COMMON_TEST: STRUCTURES, **self._choose_contours(sorted(scanners), seed)}
        return map_shards(
            shards,
            lambda key, sample: replace(
                sample, file=str(files[key]), index=_encode_contours(contours[key[0]])
            ),
        )

    def read(  # type: ignore[override]
        self, samples: Sequence[Sample]
    ) -> VolumeCohort:
        """Read the volumes of prepare(). Structures that were not contoured are 0 in the masks.

        Raises:
            DataError: E301, E330
        """
        contoured = np.array([decode_contours(sample.index) for sample in samples], np.bool_)
        volumes, masks = [], []
        for row, sample in enumerate(samples):
            where = f"synthetic CT cache: volume {row + 1} of the {len(samples)} asked for"
            if sample.file.startswith(UNRENDERED):
                raise DataError(
                    codes.DATA_NOT_FOUND,
                    "does not exist yet",
                    where=where,
                    fix="call prepare() first",
                )
            volume, mask = read_cached_volume(Path(sample.file), where)
            volumes.append(volume)
            masks.append(mask * np.insert(contoured[row], 0, False)[mask])
        return VolumeCohort(
            volumes,
            masks,
            contoured.reshape(len(samples), len(STRUCTURES)),
            (HEIGHT_MM / self.slices, FOV_MM / self.size, FOV_MM / self.size),
            self.window,
            STRUCTURES,
        )

    def _choose_contours(self, twins: Sequence[str], seed: int) -> dict[str, Sequence[Structure]]:
        """Return the contoured structures of each twin.

        Raises:
            DataError: E303 if `contours` names a twin that does not exist
        """
        for name in self.contours:
            if name not in twins:
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    f"{name} is not a twin",
                    where="data.contours",
                    fix=suggest_name(name, twins),
                )
        if self.contours:
            return {name: self.contours.get(name, STRUCTURES) for name in twins}
        total = len(STRUCTURES)
        count = max(round(self.contoured * total), -(-total // len(twins)))
        generator = make_generator(seed, RANDOM_KEY, "contours")
        order = [STRUCTURES[i] for i in generator.permutation(total)]
        return {
            twins[i]: [order[(place * count + k) % total] for k in range(count)]
            for place, i in enumerate(generator.permutation(len(twins)))
        }

    def _build_case(self, sample: Sample, scanner: Scanner, seed: int) -> VolumeCase:
        return VolumeCase(
            seed=derive_seed(seed, RANDOM_KEY, "patient", sample.patient),
            lesions=self.lesions,
            slices=self.slices,
            size=self.size,
            scanner=scanner,
        )


@dataclass(frozen=True)
class VolumeCase:
    """Description of one patient's volume from one scanner.

    Attributes:
        seed: seed of the patient
        lesions: kind of the lesions
        slices: number of slices
        size: side of the slices in pixels
        scanner: settings of the scanner
    """

    seed: int
    lesions: LesionKind
    slices: int
    size: int
    scanner: Scanner

    @property
    def cache_file_name(self) -> str:
        """File name in the cache: a hash of everything that changes the volume."""
        name = derive_seed(
            self.seed,
            VERSION,
            self.lesions,
            self.slices,
            self.size,
            *self.scanner.cache_key,
            bits=128,
        )
        return f"{name:032x}.npz"


def render_volume(case: VolumeCase) -> tuple[Volume, StructureMask]:
    """Render one case in this process: the acquired volume, and the masks of the true anatomy."""
    # imported here, as they take scipy and torch, which list_samples() does not need
    from p2pftl.synthetic.acquisition import simulate_acquisition
    from p2pftl.synthetic.anatomy.patient import SyntheticPatient

    patient = SyntheticPatient(case.seed, case.lesions, case.size, FOV_MM, kvp=case.scanner.kvp)
    step = HEIGHT_MM / case.slices
    levels = [patient.build.lung_mm - (k + 0.5) * step for k in range(case.slices)]
    slices = [patient.render_structures(z, case.scanner.slice_mm) for z in levels]
    acquired = simulate_acquisition(
        np.stack([hu for hu, _ in slices]).astype(np.float64),
        case.scanner,
        patient.pixel_mm,
        make_generator(case.seed, "acquisition"),
    )
    return acquired.hu.numpy(), np.stack([mask for _, mask in slices])


def _render_to_file(path: Path, case: dict[str, Any]) -> None:
    scanner = Scanner.from_json(case.pop("scanner"))
    volume, mask = render_volume(VolumeCase(**case, scanner=scanner))
    file = io.BytesIO()
    np.savez(file, volume=volume, mask=mask)
    write_atomically(path, file.getbuffer())


def read_cached_volume(path: Path, where: str) -> tuple[Volume, StructureMask]:
    """Read a volume of prepare() and its masks.

    Raises:
        DataError: E330
    """
    with (
        suppress(OSError, KeyError, ValueError, BadZipFile),
        path.open("rb") as file,
        np.load(file, allow_pickle=False) as arrays,
    ):
        return arrays["volume"], arrays["mask"]
    raise DataError(
        codes.UNREADABLE_IMAGE,
        "cannot be read",
        where=where,
        fix="delete the cache folder and run again",
    )


def _encode_contours(contoured: Sequence[Structure]) -> int:
    """Return a number with one bit for each structure, for Sample.index."""
    return sum(1 << STRUCTURES.index(name) for name in contoured)


def decode_contours(bits: int) -> npt.NDArray[np.bool_]:
    """Return whether each structure was contoured, from Sample.index."""
    return np.array([bits >> k & 1 for k in range(len(STRUCTURES))], np.bool_)


if __name__ == "__main__":
    serve_cases(sys.stdin, sys.stdout, _render_to_file)
