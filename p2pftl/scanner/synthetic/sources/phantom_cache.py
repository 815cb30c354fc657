"""Base of the synthetic sources: render each case once, and keep it in the cache.

A case is a folder with the file ENTRY (see `entry_file`), and maybe DICOM files. ENTRY is written
last and has the checksums of all, so a case that is torn is noticed and rendered again. The same
case always gives the same bytes, so processes need no lock.
"""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import cycle
from operator import methodcaller
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.cache_folder import get_cache_folder, make_cache_part, translate_cache_errors
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cache import entry_file
from p2pftl.data.cache.workers import map_in_processes
from p2pftl.data.cohort import DataSource, ProgressCallback, Sample, Shard

if TYPE_CHECKING:  # they import torch and scipy, which list_samples() does not need
    from p2pftl.scanner.synthetic.acquisition import AcquiredImages
    from p2pftl.scanner.synthetic.anatomy.lesions import Pathology

# The old word for synthetic CT. It seeds every patient, so another spelling
# would change all images, and with them all results.
RANDOM_KEY = "phantom"
UNRENDERED = f"{RANDOM_KEY}:"  # prefix of `Sample.file` until the images are rendered
ENTRY = ".case"  # hidden, so that the data source `dicom` passes over it
SeriesKey = tuple[str, str]
"""Twin, or COMMON_TEST for the common test set, and patient."""
COMMON_TEST = ""


@dataclass(frozen=True)
class StoredCase:
    """What the cache keeps of a case.

    Attributes:
        arrays: by name; read-only when they come from the cache
        files: name -> content of further files; not read back by `load_case`
    """

    facts: Mapping[str, Any]
    arrays: Mapping[str, entry_file.Array]
    files: Mapping[str, bytes] = field(default_factory=dict)


@dataclass(frozen=True)
class Case(ABC):
    """One patient as one scanner shows it, in `slices` images of `size` x `size` pixels."""

    seed: int
    pathology: Pathology
    slices: int
    size: int
    scanner: AcquisitionSettings

    @property
    @abstractmethod
    def cache_name(self) -> str:
        """Name of its folder: a hash of everything that changes it."""

    @abstractmethod
    def render(self) -> Any:
        """Do the work for a worker process, and return what `finish` takes."""

    def finish(self, rendered: Any) -> StoredCase:
        """Do the rest in the calling process; by default `render` has left nothing to do."""
        assert isinstance(rendered, StoredCase)
        return rendered

    def acquire(self, hu: npt.NDArray[np.float32], pixel_mm: float) -> AcquiredImages:
        """Simulate the scan of the true anatomy [k, n, n] in HU."""
        from p2pftl.scanner.synthetic.acquisition import simulate_acquisition

        noise = make_generator(self.seed, "acquisition")
        # float64, so that rounding to whole HU gives the same image on every machine
        return simulate_acquisition(hu.astype(np.float64), self.scanner, pixel_mm, noise)


class PhantomSource(DataSource):
    """A data source whose patients are rendered, each by the scanner of its twin."""

    cache: str

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, AcquisitionSettings],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Render the cases that the cache lacks, on all cores.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
            ScenarioError: E118 if a scanner is outside the range of the model
            UsageError: E610 if a process dies
        """

        @cache  # test samples are in every shard
        def locate(key: SeriesKey, sample: Sample) -> Sample:
            return self._locate_sample(sample, folders[key], cases[key].scanner)

        assigned = assign_scanners(shards, scanners)
        cases = {key: self.build_case(*pair, seed) for key, pair in assigned.items()}
        folders = _store_cases(cases, self.cache, progress)
        return map_shards(shards, locate)

    @abstractmethod
    def build_case(self, sample: Sample, scanner: AcquisitionSettings, seed: int) -> Case:
        """Describe the patient of `sample`, scanned by `scanner`."""

    def _locate_sample(self, sample: Sample, folder: Path, scanner: AcquisitionSettings) -> Sample:
        """Return the sample as `read` takes it, once its case is in `folder`."""
        return replace(sample, file=str(folder))


def derive_patient_seed(sample: Sample, seed: int) -> int:
    """Return the seed of the anatomy of the sample's patient."""
    return derive_seed(seed, RANDOM_KEY, "patient", sample.patient)


def _store_cases(
    cases: Mapping[SeriesKey, Case], place: str, progress: ProgressCallback
) -> dict[SeriesKey, Path]:
    """Render and write the cases that the cache lacks, and return the folder of each."""
    root = get_cache_folder(place) / "synthetic"
    folders = {key: root / case.cache_name for key, case in cases.items()}
    distinct = {folders[key]: case for key, case in cases.items()}
    missing = {folder: case for folder, case in distinct.items() if not _is_complete(folder)}
    stored = len(distinct) - len(missing)
    progress(stored, len(distinct))
    if missing:  # a cache that is complete may be read-only
        with translate_cache_errors(place):
            make_cache_part("synthetic", place)
    with closing(map_in_processes(methodcaller("render"), [*missing.values()])) as results:
        for done, (folder, rendered) in enumerate(zip(missing, results, strict=True), stored + 1):
            case = missing[folder].finish(rendered)
            with translate_cache_errors(place):
                _write_case(folder, case)
            progress(done, len(distinct))
    return folders


def load_case(folder: str | Path) -> StoredCase:
    """Read facts and arrays of a case that is prepared.

    Raises:
        DataError: E301 if it was not prepared, E330 if it was deleted or damaged since
    """
    require_rendered(str(folder))
    if entry := entry_file.read_entry(f"{folder}/{ENTRY}"):
        return StoredCase(entry[0]["facts"], entry[1])
    problem = "a case was deleted or damaged during the run"
    fix = "run again to render it anew"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where="synthetic CT cache", fix=fix)


def require_rendered(file: str) -> None:
    """Raise DataError E301 if `file` is that of a sample before `prepare`."""
    if file.startswith(UNRENDERED):
        problem = "an image does not exist yet"
        fix = "call prepare() first"
        raise DataError(codes.DATA_NOT_FOUND, problem, where="synthetic CT cache", fix=fix)


def _is_complete(folder: Path) -> bool:
    if entry := entry_file.read_entry(f"{folder}/{ENTRY}"):
        with suppress(OSError):
            files = entry[0]["files"].items()
            return all(zlib.crc32((folder / name).read_bytes()) == crc for name, crc in files)
    return False


def _write_case(folder: Path, case: StoredCase) -> None:
    make_private_folder(folder)
    for name, content in case.files.items():
        write_atomically(folder / name, content, mode=0o600)
    head = {"facts": case.facts, "files": {n: zlib.crc32(raw) for n, raw in case.files.items()}}
    write_atomically(folder / ENTRY, entry_file.pack_entry(head, case.arrays), mode=0o600)


def assign_scanners(
    shards: Mapping[str, Shard], scanners: Mapping[str, AcquisitionSettings]
) -> dict[SeriesKey, tuple[Sample, AcquisitionSettings]]:
    """Return a sample and the scanner of every series.

    Patients are scanned by the scanner of their twin, test patients that belong to no twin by all
    scanners in turn.
    """
    assigned: dict[SeriesKey, tuple[Sample, AcquisitionSettings]] = {}
    for twin, shard in shards.items():
        for sample in shard.train + shard.validation:
            assigned[twin, sample.patient] = sample, scanners[twin]
    test = {sample.patient: sample for shard in shards.values() for sample in shard.test}
    owners = {sample.patient: twin for twin, shard in shards.items() for sample in shard.own_test}
    for (patient, sample), twin in zip(sorted(test.items()), cycle(sorted(scanners))):
        assigned[COMMON_TEST, patient] = sample, scanners[owners.get(patient, twin)]
    return assigned


def map_shards(
    shards: Mapping[str, Shard], function: Callable[[SeriesKey, Sample], Sample]
) -> dict[str, Shard]:
    """Replace every sample by `function(key of its series, sample)`."""

    def convert(twin: str, samples: Sequence[Sample]) -> tuple[Sample, ...]:
        return tuple(function((twin, sample.patient), sample) for sample in samples)

    return {
        twin: Shard(
            train=convert(twin, shard.train),
            validation=convert(twin, shard.validation),
            test=convert(COMMON_TEST, shard.test),
            own_test=convert(COMMON_TEST, shard.own_test),
        )
        for twin, shard in shards.items()
    }
