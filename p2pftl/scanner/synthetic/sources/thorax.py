"""Synthetic thorax CT, scanned by the simulated scanner of each twin (source `synthetic_ct`)."""

import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, cast

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.core.utils.workers import map_in_processes
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, Cohort, Sample, TrueAnatomy, Window
from p2pftl.data.contrast import REFERENCE_KV
from p2pftl.scanner.synthetic.anatomy.render import RenderedSlices, RenderRequest, render_patient
from p2pftl.scanner.synthetic.modulation import measure_water_diameter
from p2pftl.scanner.synthetic.sources.phantom_cache import (
    RANDOM_KEY,
    UNRENDERED,
    StoredCase,
    SyntheticCaseSpec,
    SyntheticSource,
    derive_patient_seed,
    load_case,
    require_rendered_image,
    store_case_arrays,
)

if TYPE_CHECKING:  # it imports scipy, which list_samples() does not need
    from p2pftl.scanner.synthetic.anatomy.lesions import Pathology

# part of the folder names in the cache; raise it when anatomy, scanner model or file format change
VERSION = "5"

SyntheticTask = Literal["ggo", "nodule", "consolidation", "opacity", "opacity_type", "lesion_type"]
TASK_CLASSES: dict[SyntheticTask, tuple[str, ...]] = {
    "ggo": ("normal", "ggo"),
    "nodule": ("normal", "nodule"),
    "consolidation": ("normal", "consolidation"),
    "opacity": ("normal", "opacity"),
    "opacity_type": ("normal", "ggo", "consolidation"),
    "lesion_type": ("normal", "ggo", "consolidation", "nodule"),
}
# int16 in eighths of a HU has a rounding error of 0.04 HU; whole HU have 0.3, float16 0.15 in lung
STEPS_PER_HU = 8
# patients whose slices of another thickness stay in memory (2 MB in all for 2 slices of 128 pixels)
RERENDER_CACHE_SIZE = 32
OPACITIES: tuple[Pathology, ...] = ("ggo", "consolidation", "mixed")


@dataclass(frozen=True)
class SyntheticCT(SyntheticSource):
    """Synthetic thorax CT, stored as DICOM series in a cache folder.

    Attributes:
        task: which classes to distinguish. All classes are equally frequent. `ggo` (ground-glass
            opacity), `nodule` and `consolidation` are normal versus that lesion. `opacity` is
            normal versus ground glass, consolidation or both. `opacity_type` has the classes
            normal, ground glass and consolidation, and `lesion_type` adds nodule.
        patients: total number of patients across all twins, including test patients
        slices: number of slices per patient. They pass through the lesion or, in a normal patient,
            through a place where a lesion could be.
        size: width and height of the images in pixels
        cache: folder for the generated files. Defaults to $P2PFTL_CACHE, or else ~/.cache/p2pftl.
        window: CT window applied to the images, as (centre, width) in HU
    """

    task: SyntheticTask = "ggo"
    patients: Annotated[int, Interval(ge=4, le=100_000)] = 40
    slices: Annotated[int, Interval(ge=1, le=64)] = 2
    size: Literal[128, 256] = 128
    cache: str = ""
    window: Window = (-550.0, 1500.0)
    has_ct_window: ClassVar[bool] = True
    lazy_imports: ClassVar[tuple[str, ...]] = ("p2pftl.data.dicom.pixels",)

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the samples without rendering any image.

        Raises:
            DataError: E304 if a class would have fewer than 2 patients
        """
        samples = tuple(
            Sample(f"{UNRENDERED}{patient * self.slices + index}", index, label, f"p{patient:04d}")
            for patient, label in enumerate(sample_patient_labels(self.task, self.patients, seed))
            for index in range(self.slices)
        )
        return Catalogue(samples, TASK_CLASSES[self.task], synthetic=True, unit="HU")

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the prepared files as [N, size, size] int16 HU, with their median pixel size.

        Raises:
            DataError: E3xx
        """
        from p2pftl.data.dicom.pixels import read_hounsfield
        from p2pftl.data.dicom.slice_file import open_slices

        pixels = np.empty((len(samples), self.size, self.size), np.int16)
        sides: list[float] = []
        for row, sample in enumerate(samples):
            where = f"synthetic CT cache: slice {row + 1} of the {len(samples)} asked for"
            require_rendered_image(sample.file)
            with open_slices(Path(sample.file), where) as ((header, *_), data):
                hu, _ = read_hounsfield(header, data, where)
            sides += header.spacing or ()
            pixels[row] = np.rint(hu)
        labels = np.array([sample.label for sample in samples], np.int64)
        return Cohort(pixels, labels, "HU", self.window, float(np.median(sides)) if sides else 0.0)

    def load_anatomy(
        self, samples: Sequence[Sample], slice_mm: float, kvp: float = REFERENCE_KV
    ) -> TrueAnatomy:
        """Return the noise-free slices of one patient, from which new scans can be simulated.

        It is read from the cache, or rendered again for another slice thickness or voltage (0.4 s).

        Args:
            samples: samples of one patient, after prepare()

        Raises:
            DataError: E330 if the cache was damaged since
        """
        folder = Path(samples[0].file).parent
        stored = load_case(folder)
        request = RenderRequest(**stored.facts["request"])
        pixel_mm = stored.facts["pixel_mm"]
        anatomy: npt.NDArray[Any]
        if (slice_mm, kvp) != (request.thickness, request.kvp):
            anatomy = _rerender_anatomy(replace(request, thickness=slice_mm, kvp=kvp))
        elif stored.arrays:
            anatomy = stored.arrays["anatomy"]
        else:  # the scans that are installed with p2pftl come without their anatomy
            anatomy = _rerender_anatomy(request)
            store_case_arrays(folder, {"anatomy": anatomy})
        rows = [int(Path(sample.file).stem) - 1 for sample in samples]
        return TrueAnatomy(anatomy[rows].astype(np.float32) / np.float32(STEPS_PER_HU), pixel_mm)

    def build_render_spec(
        self, sample: Sample, scanner: AcquisitionSettings, seed: int
    ) -> SyntheticSeries:
        """Return the series of the patient of `sample`, scanned by `scanner`."""
        patient_seed = derive_patient_seed(sample, seed)
        pathology = choose_pathology(self.task, sample, seed)
        return SyntheticSeries(
            patient_seed, pathology, self.slices, self.size, scanner, sample.patient
        )

    def _locate_sample(self, sample: Sample, folder: Path, scanner: AcquisitionSettings) -> Sample:
        from p2pftl.scanner.synthetic.dicom_write import kernel_name

        group = f"{scanner.vendor} {kernel_name(scanner)}"
        file = str(folder / _name_file(sample.index))
        return replace(sample, file=file, index=0, scanner=group, acquisition=group)


def sample_patient_labels(task: SyntheticTask, patients: int, seed: int) -> list[int]:
    """Return the label of each patient; all classes are equally frequent.

    Raises:
        DataError: E304 if a class would have fewer than 2 patients
    """
    classes = len(TASK_CLASSES[task])
    if patients < 2 * classes:
        problem = f"{patients} patients for {classes} classes are too few: each class needs 2"
        fix = f"set data.patients to at least {2 * classes}"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.patients", fix=fix)
    labels = np.arange(patients) % classes
    return [int(label) for label in make_generator(seed, RANDOM_KEY, "labels").permutation(labels)]


def choose_pathology(task: SyntheticTask, sample: Sample, seed: int) -> Pathology:
    """Return the pathology for a sample's class, choosing a random subtype for "opacity"."""
    name = TASK_CLASSES[task][sample.label]
    if name == "opacity":
        generator = make_generator(seed, RANDOM_KEY, "opacity", sample.patient)
        return OPACITIES[int(generator.integers(len(OPACITIES)))]
    return cast("Pathology", name)


@dataclass(frozen=True)
class SyntheticSeries(SyntheticCaseSpec):
    """A synthetic case that is stored as a DICOM series plus its noise-free anatomy."""

    patient: str

    @property
    def render_request(self) -> RenderRequest:
        """The parameters for rendering the patient's noise-free anatomy."""
        slice_mm = self.scanner.slice_mm
        kvp = self.scanner.kvp
        return RenderRequest(self.seed, self.pathology, self.size, self.slices, slice_mm, kvp)

    @property
    def cache_name(self) -> str:
        keys = self.patient, self.pathology, self.scanner.vendor, *self.scanner.cache_key
        return f"{derive_seed(self.seed, VERSION, *keys, self.size, self.slices, bits=128):032x}"

    def render(self) -> RenderedSlices:
        return render_patient(self.render_request)

    def postprocess_rendering(self, rendered: RenderedSlices) -> StoredCase:
        """Simulate the scan of the rendered anatomy and encode it as DICOM files.

        This runs in the calling process, because importing torch would cost each worker more time
        than it saves.
        """
        import torch

        threads = torch.get_num_threads()
        torch.set_num_threads(1)  # images are small, and the rendering processes need the cores
        try:
            files = dict(self._scan(rendered))
        finally:
            torch.set_num_threads(threads)
        facts = {"request": asdict(self.render_request), "pixel_mm": float(rendered.pixel_mm)}
        return StoredCase(facts, {"anatomy": _encode_hu(rendered.hu)}, files)

    def _scan(self, rendered: RenderedSlices) -> Iterator[tuple[str, bytes]]:
        """Yield name and content of each DICOM file."""
        from p2pftl.scanner.synthetic.dicom_write import DicomStudy, write_slice

        acquired = self.simulate_scan(rendered.hu, rendered.pixel_mm)
        diameters = measure_water_diameter(rendered.hu, rendered.pixel_mm)
        for row, level in enumerate(rendered.levels):
            starved = bool(acquired.out_of_model[row])
            remark = "out_of_model: fewer than 30 photons per ray" if starved else ""
            file = io.BytesIO()
            write_slice(
                file,
                acquired.hu[row].numpy(),
                replace(self.scanner, mas=self.scanner.mas * float(acquired.current[row])),
                DicomStudy(
                    self.patient, (self.cache_name,), rendered.sex, rendered.age, remark=remark
                ),
                number=row + 1,
                z_mm=-level,
                pixel_mm=rendered.pixel_mm,
                water_diameter_mm=float(diameters[row]),
            )
            yield _name_file(row), file.getvalue()


def _name_file(row: int) -> str:
    return f"{row + 1:04d}.dcm"


def _encode_hu(hu: npt.NDArray[np.float32]) -> npt.NDArray[np.int16]:
    return np.rint(np.clip(hu, -4000, 4000) * STEPS_PER_HU).astype("<i2")


@lru_cache(maxsize=RERENDER_CACHE_SIZE)
def _rerender_anatomy(request: RenderRequest) -> npt.NDArray[np.int16]:
    """Render a patient's anatomy in a single-threaded subprocess, for reproducible results."""
    (rendered,) = map_in_processes(render_patient, [request])
    return _encode_hu(rendered.hu)
