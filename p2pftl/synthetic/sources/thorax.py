"""Synthetic thorax CT, scanned by the simulated scanner of each twin (source `synthetic_ct`)."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, cast

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl import codes
from p2pftl.cache_folder import get_cache_folder
from p2pftl.data.cohort import (
    Catalogue,
    Cohort,
    DataSource,
    ProgressCallback,
    Sample,
    Shard,
    TrueAnatomy,
    Window,
)
from p2pftl.data.contrast import REFERENCE_KV
from p2pftl.data.scanner import Scanner
from p2pftl.errors import DataError
from p2pftl.rng import derive_seed, make_generator
from p2pftl.synthetic.anatomy.render import RenderedSlices, RenderRequest, render_in_parallel
from p2pftl.synthetic.modulation import measure_water_diameter
from p2pftl.synthetic.sources.names import RANDOM_KEY, UNRENDERED

if TYPE_CHECKING:  # it imports scipy, which list_samples() does not need
    from p2pftl.synthetic.anatomy.lesions import Pathology

# part of the folder names in the cache; raise it when anatomy, scanner model or file format change
VERSION = "4"

SyntheticTask = Literal["ggo", "nodule", "consolidation", "opacity", "opacity_type", "lesion_type"]
TASK_CLASSES: dict[SyntheticTask, tuple[str, ...]] = {
    "ggo": ("normal", "ggo"),
    "nodule": ("normal", "nodule"),
    "consolidation": ("normal", "consolidation"),
    "opacity": ("normal", "opacity"),
    "opacity_type": ("normal", "ggo", "consolidation"),
    "lesion_type": ("normal", "ggo", "consolidation", "nodule"),
}
ANATOMY_FILE = "anatomy.i2"  # the slices of a series without noise
REQUEST_FILE = "order.json"  # the request that renders them again
# int16 in eighths of a HU has a rounding error of 0.04 HU; whole HU have 0.3, float16 0.15 in lung
STEPS_PER_HU = 8
# patients whose slices of another thickness stay in memory (2 MB in all for 2 slices of 128 pixels)
RERENDER_CACHE_SIZE = 32
OPACITIES: tuple[Pathology, ...] = ("ggo", "consolidation", "mixed")
SeriesKey = tuple[str, str]
"""Twin, or COMMON_TEST for the common test set, and patient."""
COMMON_TEST = ""


@dataclass(frozen=True)
class SyntheticCT(DataSource):
    """Synthetic thorax CT, stored as DICOM series in a cache folder.

    Attributes:
        task: classes to distinguish, all equally frequent. ggo, nodule, consolidation: normal or
            that lesion. opacity: normal, or ground glass, consolidation or both. opacity_type:
            normal, ground glass or consolidation. lesion_type: normal, ground glass, consolidation
            or nodule.
        patients: number of patients of all twins together, including test patients
        slices: slices per patient, through the lesion or, in a normal patient, a possible place
        size: side of the images in pixels
        cache: folder for the files; default: $P2PFTL_CACHE, else ~/.cache/p2pftl
        window: (centre, width) in HU of the values that the network sees
    """

    task: SyntheticTask = "ggo"
    patients: Annotated[int, Interval(ge=4, le=100_000)] = 40
    slices: Annotated[int, Interval(ge=1, le=64)] = 2
    size: Literal[128, 256] = 128
    cache: str = ""
    window: Window = (-550.0, 1500.0)

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the samples, before any image exists.

        Raises:
            DataError: E304 if a class would have fewer than 2 patients
        """
        samples = tuple(
            Sample(f"{UNRENDERED}{patient * self.slices + index}", index, label, f"p{patient:04d}")
            for patient, label in enumerate(draw_labels(self.task, self.patients, seed))
            for index in range(self.slices)
        )
        return Catalogue(samples, TASK_CLASSES[self.task], synthetic=True, unit="HU")

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, Scanner],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Create the series that the cache does not have yet.

        Each patient is scanned by the scanner of its twin.

        Raises:
            DataError: E307 if the cache cannot be written
            ScenarioError: E118 if a scanner is outside the range of the model
        """
        series = {
            key: self._plan_series(sample, scanner, seed)
            for key, (sample, scanner) in assign_scanners(shards, scanners).items()
        }
        missing = {
            planned.folder: planned for planned in series.values() if not planned.folder.is_dir()
        }
        done = len(series) - len(missing)
        progress(done, len(series))
        for _ in _make_series(list(missing.values())):
            done += 1
            progress(done, len(series))
        return map_shards(shards, lambda key, sample: series[key].locate_sample(sample))

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the files of prepare() as [N, size, size] int16 HU; pixel_mm is the median.

        Raises:
            DataError: E3xx
        """
        from p2pftl.data.dicom.pixels import read_hounsfield
        from p2pftl.data.dicom.slice_file import open_slices

        pixels = np.empty((len(samples), self.size, self.size), np.int16)
        sides: list[float] = []
        for row, sample in enumerate(samples):
            where = f"synthetic CT cache: slice {row + 1} of the {len(samples)} asked for"
            if sample.file.startswith(UNRENDERED):
                raise DataError(
                    codes.DATA_NOT_FOUND,
                    "does not exist yet",
                    where=where,
                    fix="call prepare() first",
                )
            with open_slices(Path(sample.file), where) as ((header, *_), data):
                hu, _ = read_hounsfield(header, data, where)
            sides += header.spacing or ()
            if hu.shape != pixels.shape[1:]:
                problem = f"is {hu.shape[0]} pixels wide, not {self.size}"
                raise DataError(
                    codes.INVALID_IMAGE_SIZE,
                    problem,
                    where=where,
                    fix="delete the cache folder and run again",
                )
            pixels[row] = np.rint(hu)
        labels = np.array([sample.label for sample in samples], np.int64)
        return Cohort(pixels, labels, "HU", self.window, float(np.median(sides)) if sides else 0.0)

    def load_anatomy(
        self, samples: Sequence[Sample], slice_mm: float, kvp: float = REFERENCE_KV
    ) -> TrueAnatomy:
        """Return the true anatomy of one patient.

        It is read from the cache, or rendered again for another slice thickness or voltage (0.4 s).

        Args:
            samples: samples of one patient, after prepare()
            slice_mm: slice thickness in mm
            kvp: tube voltage in kV

        Raises:
            DataError: E301 or E315 if the cache is incomplete or damaged
        """
        folder = Path(samples[0].file).parent
        request, pixel_mm = _read_render_request(folder)
        if (slice_mm, kvp) == (request.thickness, request.kvp):
            anatomy = _read_anatomy(folder / ANATOMY_FILE, request)
        else:
            anatomy = _rerender_anatomy(replace(request, thickness=slice_mm, kvp=kvp))
        rows = [int(Path(sample.file).stem) - 1 for sample in samples]
        return TrueAnatomy(anatomy[rows].astype(np.float32) / np.float32(STEPS_PER_HU), pixel_mm)

    def _choose_pathology(self, sample: Sample, seed: int) -> Pathology:
        return choose_pathology(self.task, sample, seed)

    def _plan_series(self, sample: Sample, scanner: Scanner, seed: int) -> SyntheticSeries:
        """Return the series of the patient of `sample`, scanned by `scanner`."""
        patient_seed = derive_seed(seed, RANDOM_KEY, "patient", sample.patient)
        pathology = self._choose_pathology(sample, seed)
        name = derive_seed(
            patient_seed,
            VERSION,
            sample.patient,
            pathology,
            scanner.vendor,
            *scanner.cache_key,
            self.size,
            self.slices,
            bits=128,
        )
        request = RenderRequest(
            patient_seed, pathology, self.size, self.slices, scanner.slice_mm, scanner.kvp
        )
        folder = get_cache_folder(self.cache) / RANDOM_KEY / f"{name:032x}"
        return SyntheticSeries(sample.patient, request, scanner, folder)


def draw_labels(task: SyntheticTask, patients: int, seed: int) -> list[int]:
    """Return the label of each patient; all classes are equally frequent.

    Raises:
        DataError: E304 if a class would have fewer than 2 patients
    """
    classes = len(TASK_CLASSES[task])
    if patients < 2 * classes:
        raise DataError(
            codes.TOO_FEW_PATIENTS,
            f"{patients} patients for {classes} classes",
            where="data.patients",
            fix=f"at least {2 * classes}",
        )
    labels = np.arange(patients) % classes
    return [int(label) for label in make_generator(seed, RANDOM_KEY, "labels").permutation(labels)]


def choose_pathology(task: SyntheticTask, sample: Sample, seed: int) -> Pathology:
    """Return the pathology of the sample's class; an opacity is one of three at random."""
    name = TASK_CLASSES[task][sample.label]
    if name == "opacity":
        generator = make_generator(seed, RANDOM_KEY, "opacity", sample.patient)
        return OPACITIES[int(generator.integers(len(OPACITIES)))]
    return cast("Pathology", name)


def assign_scanners(
    shards: Mapping[str, Shard], scanners: Mapping[str, Scanner]
) -> dict[SeriesKey, tuple[Sample, Scanner]]:
    """Return a sample and the scanner of every series.

    Patients are scanned by the scanner of their twin, test patients that belong to no twin by all
    scanners in turn.
    """
    assigned: dict[SeriesKey, tuple[Sample, Scanner]] = {}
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


def make_cache_error(reason: str) -> DataError:
    """Return the error for a cache folder that cannot be written."""
    return DataError(
        codes.PERMISSION_DENIED,
        f"the synthetic CT cache cannot be written ({reason})",
        where="data.cache",
        fix="set data.cache or P2PFTL_CACHE",
    )


@dataclass(frozen=True)
class SyntheticSeries:
    """One patient, scanned by one scanner.

    Attributes:
        patient: local key of the patient
        request: request that renders the anatomy
        folder: folder of the files 0001.dcm, 0002.dcm, ...; it exists only when complete
    """

    patient: str
    request: RenderRequest
    scanner: Scanner
    folder: Path

    def locate_sample(self, planned: Sample) -> Sample:
        """Return the sample of list_samples() with its file and scanner."""
        from p2pftl.synthetic.dicom_write import kernel_name

        file = self.folder / f"{planned.index + 1:04d}.dcm"
        return replace(
            planned,
            file=str(file),
            index=0,
            scanner=f"{self.scanner.vendor} {kernel_name(self.scanner)}",
        )


def _make_series(series: Sequence[SyntheticSeries]) -> Iterator[SyntheticSeries]:
    """Render, scan and write each series."""
    if not series:
        return
    import torch  # here, as it takes a second and list_samples() does not need it

    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # images are small, and the rendering processes need the cores
    try:
        slices = render_in_parallel([planned.request for planned in series])
        for planned, rendered in zip(series, slices, strict=True):
            _write_series(planned, rendered)
            yield planned
    finally:
        torch.set_num_threads(threads)


def _write_series(series: SyntheticSeries, rendered: RenderedSlices) -> None:
    """Write a series to a temporary folder and rename it.

    So a series is never incomplete, even if two processes write it at the same time.
    """
    failure = ""
    try:
        series.folder.parent.mkdir(parents=True, exist_ok=True)
        temporary = Path(tempfile.mkdtemp(prefix="unfinished-", dir=series.folder.parent))
        try:
            _write_series_files(temporary, series, rendered)
            _rename_folder(temporary, series.folder)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
    except OSError as problem:
        failure = os.strerror(problem.errno or 0)
    if failure:
        raise make_cache_error(failure)


def _write_series_files(folder: Path, series: SyntheticSeries, rendered: RenderedSlices) -> None:
    """Simulate the scan, and write the DICOM files, the anatomy and the request to `folder`."""
    from p2pftl.synthetic.acquisition import simulate_acquisition
    from p2pftl.synthetic.dicom_write import DicomStudy, write_slice

    acquired = simulate_acquisition(
        # float64, so that rounding to whole HU gives the same file on every machine
        rendered.hu.astype(np.float64),
        series.scanner,
        rendered.pixel_mm,
        make_generator(series.request.seed, "acquisition"),
    )
    diameters = measure_water_diameter(rendered.hu, rendered.pixel_mm)
    for row, level in enumerate(rendered.levels):
        starved = bool(acquired.out_of_model[row])
        study = DicomStudy(
            series.patient,
            (series.folder.name,),
            rendered.sex,
            rendered.age,
            remark="out_of_model: fewer than 30 photons per ray" if starved else "",
        )
        write_slice(
            folder / f"{row + 1:04d}.dcm",
            acquired.hu[row].numpy(),
            replace(series.scanner, mas=series.scanner.mas * float(acquired.current[row])),
            study,
            number=row + 1,
            z_mm=-level,
            pixel_mm=rendered.pixel_mm,
            water_diameter_mm=float(diameters[row]),
        )
    (folder / ANATOMY_FILE).write_bytes(_encode_hu(rendered.hu).tobytes())
    request = {"order": asdict(series.request), "pixel_mm": rendered.pixel_mm}
    (folder / REQUEST_FILE).write_text(json.dumps(request))


def _rename_folder(temporary: Path, folder: Path) -> None:
    try:
        temporary.rename(folder)
    except OSError:
        if not folder.is_dir():  # unless another process wrote it first
            raise


def _encode_hu(hu: npt.NDArray[np.float32]) -> npt.NDArray[np.int16]:
    return np.rint(np.clip(hu, -4000, 4000) * STEPS_PER_HU).astype("<i2")


def _read_render_request(folder: Path) -> tuple[RenderRequest, float]:
    """Return the request that renders a series, and the side of a pixel in mm."""
    try:
        stored = json.loads((folder / REQUEST_FILE).read_bytes())
        return RenderRequest(**stored["order"]), float(stored["pixel_mm"])
    except (OSError, ValueError, KeyError, TypeError):
        pass
    raise DataError(
        codes.DATA_NOT_FOUND,
        "the anatomy of a series is missing",
        where="synthetic CT cache",
        fix="delete the cache folder and run again",
    )


def _read_anatomy(path: Path, request: RenderRequest) -> npt.NDArray[np.int16]:
    shape = request.slices, request.size, request.size
    anatomy = np.fromfile(path, "<i2") if path.is_file() else np.empty(0, np.int16)
    if anatomy.size != np.prod(shape):
        raise DataError(
            codes.INVALID_IMAGE_SIZE,
            "the anatomy of a series is cut short",
            where="synthetic CT cache",
            fix="delete the cache folder and run again",
        )
    return anatomy.reshape(shape)


@lru_cache(maxsize=RERENDER_CACHE_SIZE)
def _rerender_anatomy(request: RenderRequest) -> npt.NDArray[np.int16]:
    """Render in a separate process with one thread, so that the result is always the same."""
    (rendered,) = render_in_parallel([request])
    return _encode_hu(rendered.hu)
