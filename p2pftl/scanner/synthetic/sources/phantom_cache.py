"""Base classes of the synthetic data sources, which render each case once and cache it.

A *case* is one patient scanned by one scanner. It is cached as a folder with the file ENTRY (see
`entry_file`) and optionally DICOM files. ENTRY is written last and holds the checksums of the other
files, so a partly written case is detected and rendered again. The same case always gives the same
bytes, so concurrent processes need no lock.
"""

import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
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
from p2pftl.core.utils.cache_folder import (
    get_cache_folder,
    make_cache_subfolder,
    translate_cache_errors,
)
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.core.utils.workers import map_in_processes
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cache import entry_file
from p2pftl.data.cohort import DataSource, ProgressCallback, Sample, Shard
from p2pftl.scanner.synthetic.sources.shipped_scans import read_shipped_scans

if TYPE_CHECKING:  # they import torch and scipy, which list_samples() does not need
    from p2pftl.scanner.synthetic.acquisition import AcquiredImages
    from p2pftl.scanner.synthetic.anatomy.lesions import Pathology

# The old word for synthetic CT. It seeds every patient, so another spelling
# would change all images, and with them all results.
RANDOM_KEY = "phantom"
# Larger seeds are reserved for the patients on which the bundled weights were trained.
PATIENT_SEED_BITS = 63
UNRENDERED = f"{RANDOM_KEY}:"  # prefix of `Sample.file` until the images are rendered
ENTRY = ".case"  # hidden, so that the data source `dicom` passes over it
SeriesKey = tuple[str, str]
"""(twin name, patient). The twin name is COMMON_TEST for the common test set."""
COMMON_TEST = ""


@dataclass(frozen=True)
class StoredCase:
    """The cached metadata, arrays and files of one synthetic case.

    Attributes:
        arrays: arrays by name, read-only when loaded from the cache
        files: name -> content of further files; not read back by `load_case`
    """

    facts: Mapping[str, Any]
    arrays: Mapping[str, entry_file.Array]
    files: Mapping[str, bytes] = field(default_factory=dict)


@dataclass(frozen=True)
class SyntheticCaseSpec(ABC):
    """The specification of one synthetic patient scanned by one scanner.

    It has `slices` images of `size` x `size` pixels.
    """

    seed: int
    pathology: Pathology
    slices: int
    size: int
    scanner: AcquisitionSettings

    @property
    @abstractmethod
    def cache_name(self) -> str:
        """The name of the case's cache folder, a hash of all settings that affect the case."""

    @abstractmethod
    def render(self) -> Any:
        """Render the case in a worker process. The result is passed to `postprocess_rendering`."""

    def postprocess_rendering(self, rendered: Any) -> StoredCase:
        """Post-process the result of `render` in the calling process. The default is a no-op."""
        assert isinstance(rendered, StoredCase)
        return rendered

    def simulate_scan(self, hu: npt.NDArray[np.float32], pixel_mm: float) -> AcquiredImages:
        """Simulate the scan of the true anatomy [k, n, n] in HU."""
        from p2pftl.scanner.synthetic.acquisition import simulate_acquisition

        noise = make_generator(self.seed, "acquisition")
        # float64, so that rounding to whole HU gives the same image on every machine
        return simulate_acquisition(hu.astype(np.float64), self.scanner, pixel_mm, noise)


class SyntheticSource(DataSource):
    """Base class of sources that generate synthetic patients and scan them per twin."""

    cache: str

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, AcquisitionSettings],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Render the cases that are not cached yet, using all cores.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
            ScenarioError: E118 if a scanner is outside the range of the model
            UsageError: E610 if a process dies
        """

        @cache  # test samples are in every shard
        def attach_cache_path(key: SeriesKey, sample: Sample) -> Sample:
            return self._locate_sample(sample, folders[key], cases[key].scanner)

        assigned = assign_scanners(shards, scanners)
        cases = {key: self.build_render_spec(*pair, seed) for key, pair in assigned.items()}
        folders = _store_cases(cases, self.cache, progress)
        return map_shards(shards, attach_cache_path)

    @abstractmethod
    def build_render_spec(
        self, sample: Sample, scanner: AcquisitionSettings, seed: int
    ) -> SyntheticCaseSpec:
        """Return the specification for rendering the patient of `sample` on `scanner`."""

    def _locate_sample(self, sample: Sample, folder: Path, scanner: AcquisitionSettings) -> Sample:
        """Return a copy of `sample` that points to its rendered data in `folder`."""
        return replace(sample, file=str(folder))


def derive_patient_seed(sample: Sample, seed: int) -> int:
    """Return the seed of the anatomy of the sample's patient."""
    return derive_seed(seed, RANDOM_KEY, "patient", sample.patient, bits=PATIENT_SEED_BITS)


def _store_cases(
    cases: Mapping[SeriesKey, SyntheticCaseSpec], place: str, progress: ProgressCallback
) -> dict[SeriesKey, Path]:
    """Render and cache the missing cases, and return the cache folder of every case."""
    root = get_cache_folder(place) / "synthetic"
    folders = {key: root / case.cache_name for key, case in cases.items()}
    distinct = {folders[key]: case for key, case in cases.items()}
    missing = {folder: case for folder, case in distinct.items() if not _is_complete(folder)}
    if missing:  # a cache that is complete may be read-only
        shipped = list(read_shipped_scans(folder.name for folder in missing))
        with translate_cache_errors(place):
            make_cache_subfolder("synthetic", place)
            for scan in shipped:
                _write_case(root / scan.name, StoredCase(scan.facts, {}, scan.files))
                del missing[root / scan.name]
    stored = len(distinct) - len(missing)
    progress(stored, len(distinct))
    with closing(render_cases([*missing.values()])) as results:
        for done, (folder, case) in enumerate(zip(missing, results, strict=True), stored + 1):
            with translate_cache_errors(place):
                _write_case(folder, case)
            progress(done, len(distinct))
    return folders


def render_cases(cases: Sequence[SyntheticCaseSpec]) -> Generator[StoredCase]:
    """Render and scan cases on all cores, without the cache, and yield them in order."""
    with closing(map_in_processes(methodcaller("render"), cases)) as results:
        for case, rendered in zip(cases, results, strict=True):
            yield case.postprocess_rendering(rendered)


def load_case(folder: str | Path) -> StoredCase:
    """Load the metadata and arrays of a rendered case from the cache.

    Raises:
        DataError: E301 if it was not prepared, E330 if it was deleted or damaged since
    """
    require_rendered_image(str(folder))
    if entry := entry_file.read_entry(f"{folder}/{ENTRY}"):
        return StoredCase(entry[0]["facts"], entry[1])
    problem = "a cached synthetic case was deleted or damaged during the run"
    fix = "run again to regenerate the case"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where="synthetic CT cache", fix=fix)


def store_case_arrays(folder: Path, arrays: Mapping[str, entry_file.Array]) -> None:
    """Replace the arrays of a cached case, unless the cache is read-only."""
    if entry := entry_file.read_entry(f"{folder}/{ENTRY}"):
        head = {key: entry[0][key] for key in ("facts", "files")}
        with suppress(OSError):
            write_atomically(folder / ENTRY, entry_file.pack_entry(head, arrays), mode=0o600)


def require_rendered_image(file: str) -> None:
    """Raise DataError E301 if `file` is the placeholder of a sample not yet rendered."""
    if file.startswith(UNRENDERED):
        problem = "a synthetic image was requested before it was rendered"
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
    """Decide which scanner scans each synthetic patient.

    The result maps (twin, patient) to one of the patient's samples and the scanner.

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
    """Apply a function to every sample of every twin, and return the new data shards."""

    def convert_samples(twin: str, samples: Sequence[Sample]) -> tuple[Sample, ...]:
        return tuple(function((twin, sample.patient), sample) for sample in samples)

    return {
        twin: Shard(
            train=convert_samples(twin, shard.train),
            validation=convert_samples(twin, shard.validation),
            test=convert_samples(COMMON_TEST, shard.test),
            own_test=convert_samples(COMMON_TEST, shard.own_test),
        )
        for twin, shard in shards.items()
    }
