"""Synthetic lesions with exact boxes, in CT or radiographs (data source `synthetic_boxes`)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.boxes import (
    BoxCohort,
    Boxes,
    convert_slices_to_boxes,
    find_bounding_slices,
    label_images,
)
from p2pftl.data.cohort import Catalogue, Sample
from p2pftl.scanner.synthetic.sources.phantom_cache import (
    UNRENDERED,
    StoredCase,
    SyntheticCaseSpec,
    SyntheticSource,
    derive_patient_seed,
    load_case,
)
from p2pftl.scanner.synthetic.sources.thorax import (
    TASK_CLASSES,
    SyntheticTask,
    choose_pathology,
    sample_patient_labels,
)

if TYPE_CHECKING:
    from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient

VERSION = "3"  # part of the file names in the cache; raise it when anatomy, physics or boxes change
# smaller findings (5 mm across in a slice, 7 mm in the volume) get no box
MIN_FINDING_MM2 = 20.0
MIN_FINDING_MM3 = 200.0
ROWS_PER_LEVEL = 4  # rows of a radiograph per rendered slice
TUBE_DISTANCE_M = 1.8  # from focus to detector of a chest stand
TUBE_MAS = 2.0  # mA s at dose 1

View = Literal["ct", "radiograph"]
CaseImages = tuple[npt.NDArray[np.int16 | np.uint8], tuple[Boxes, ...]]


@dataclass(frozen=True)
class SyntheticBoxes(SyntheticSource):
    """Synthetic lesions with boxes computed from the lesion masks, stored in a cache folder.

    Connected parts of a lesion mask are one finding. Findings below 20 mm2 in a slice, or 200 mm3
    in a radiograph, get no box.

    Attributes:
        task: which classes to distinguish. The choices are the same as for `synthetic_ct`.
        patients: total number of patients across all twins, including test patients
        slices: number of axial slices per patient with `view: ct`
        size: width and height of the images in pixels
        view: type of image. `ct` gives axial slices in HU from the twin's scanner. `radiograph`
            gives one frontal projection of the lungs per patient, with the quantum noise of 2 mA s
            x dose at the scanner's tube voltage and without scatter.
        cache: folder for the generated files. Defaults to $P2PFTL_CACHE, or else ~/.cache/p2pftl.
    """

    task: SyntheticTask = "nodule"
    patients: Annotated[int, Interval(ge=4, le=100_000)] = 40
    slices: Annotated[int, Interval(ge=1, le=64)] = 2
    size: Annotated[int, Interval(ge=64, le=512)] = 256
    view: View = "ct"
    cache: str = ""
    has_boxes: ClassVar[bool] = True

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the samples without rendering any image.

        Raises:
            DataError: E304 if a class would have fewer than 2 patients
        """
        samples = tuple(
            Sample(f"{UNRENDERED}{patient}", index, label, f"p{patient:04d}")
            for patient, label in enumerate(sample_patient_labels(self.task, self.patients, seed))
            for index in range(self._images_per_patient)
        )
        return Catalogue(samples, TASK_CLASSES[self.task], synthetic=True, unit=self._unit)

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read prepared images as [N, size, size] int16 HU (CT) or uint8 (radiographs).

        Raises:
            DataError: E301, E330
        """
        pixels = np.empty(
            (len(samples), self.size, self.size), np.int16 if self.view == "ct" else np.uint8
        )
        boxes = []
        kinds = []
        sides = []
        for row, sample in enumerate(samples):
            stored = load_case(sample.file)
            pixels[row] = stored.arrays["pixels"][sample.index]
            boxes.append(np.array(stored.facts["boxes"][sample.index]))
            kinds.append(np.full(len(boxes[-1]), sample.label, np.int64))
            sides.append(stored.facts["pixel_mm"])
        return BoxCohort(
            pixels,
            label_images(kinds),
            self._unit,
            pixel_mm=float(np.median(sides)) if sides and self.view == "ct" else 0.0,
            boxes=tuple(boxes),
            kinds=tuple(kinds),
            spacings=tuple(sides) if self.view == "ct" else (),
        )

    def build_render_spec(
        self, sample: Sample, scanner: AcquisitionSettings, seed: int
    ) -> SyntheticCase:
        """Return the description of one patient's images from one scanner."""
        patient_seed = derive_patient_seed(sample, seed)
        pathology = choose_pathology(self.task, sample, seed)
        images = self._images_per_patient
        return SyntheticCase(patient_seed, pathology, images, self.size, scanner, self.view)

    @property
    def _images_per_patient(self) -> int:
        return self.slices if self.view == "ct" else 1

    @property
    def _unit(self) -> Literal["HU", "grey"]:
        return "HU" if self.view == "ct" else "grey"


@dataclass(frozen=True)
class SyntheticCase(SyntheticCaseSpec):
    """One patient's images from one scanner, with the boxes of the lesions."""

    view: View

    @property
    def cache_name(self) -> str:
        keys = self.pathology, self.view, self.size, self.slices, *self.scanner.cache_key
        return f"{derive_seed(self.seed, VERSION, *keys, bits=128):032x}"

    def render(self) -> StoredCase:
        """Render the patient's images and the bounding boxes of their lesions.

        The result holds `pixels` [k, n, n], k arrays of `boxes` [m, 4], and `pixel_mm`.
        """
        # Imported here because it loads scipy, which list_samples() does not need.
        from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient

        patient = SyntheticPatient(self.seed, self.pathology, self.size, kvp=self.scanner.kvp)
        render_view = _render_ct_slices if self.view == "ct" else _render_radiograph
        pixels, boxes = render_view(self, patient)
        return StoredCase({"boxes": boxes, "pixel_mm": float(patient.pixel_mm)}, {"pixels": pixels})


def _render_ct_slices(case: SyntheticCase, patient: SyntheticPatient) -> CaseImages:
    """Render slices through the lesions and simulate their acquisition."""
    slices = [
        patient.render_slice(level, case.scanner.slice_mm)
        for level in patient.choose_slice_positions(case.slices)
    ]
    acquired = case.simulate_scan(np.stack([hu for hu, _, _ in slices]), patient.pixel_mm)
    boxes = tuple(
        convert_slices_to_boxes(find_bounding_slices(lesion, MIN_FINDING_MM2 / patient.pixel_mm**2))
        for _, _, lesion in slices
    )
    return acquired.hu.numpy(), boxes


def _render_radiograph(case: SyntheticCase, patient: SyntheticPatient) -> CaseImages:
    """Render a frontal chest radiograph and its lesion boxes by parallel projection.

    The patient is upright, and bone is white.

    Attenuation follows the Beer-Lambert law at one effective energy.
    """
    from p2pftl.data.files import resize_to_square
    from p2pftl.scanner.synthetic.acquisition import compute_water_attenuation

    levels = case.size // ROWS_PER_LEVEL
    level_mm = patient.build.lung_mm / levels
    slices = [patient.render_slice((row + 0.5) * level_mm, 1.0) for row in range(levels)]
    # density relative to water, summed over the pixels of each ray: (HU + 1000) / 1000
    sums = np.stack([np.clip(hu, -1000, None).sum(0, dtype=np.float64) for hu, _, _ in slices])
    density = resize_to_square((sums / 1000 + case.size).astype(np.float32), case.size)
    attenuation = (
        compute_water_attenuation(case.scanner.kvp) * patient.pixel_mm * density.astype(np.float64)
    )
    # Add quantum noise, then scale the measured attenuation to 8-bit grey values.
    photons = make_generator(case.seed, "radiograph").poisson(
        _compute_air_photons(case, patient) * np.exp(-attenuation)
    )
    measured = -np.log(np.maximum(photons, 1).astype(np.float64))
    low, high = np.percentile(measured, (1, 99))
    grey = np.rint(np.clip((measured - low) / (high - low), 0, 1) * 255).astype(np.uint8)
    lesions = np.stack([lesion for _, _, lesion in slices])
    findings = find_bounding_slices(lesions, MIN_FINDING_MM3 / (level_mm * patient.pixel_mm**2))
    boxes = convert_slices_to_boxes(findings, scale=(1.0, case.size / levels))
    return grey[None], (boxes,)


def _compute_air_photons(case: SyntheticCase, patient: SyntheticPatient) -> float:
    """Return the photons per pixel without a patient."""
    from p2pftl.scanner.synthetic.acquisition import PHOTONS, TUBE_KV

    per_mm2 = float(np.interp(case.scanner.kvp, TUBE_KV, PHOTONS)) / 100 / TUBE_DISTANCE_M**2
    per_mm = per_mm2 * TUBE_MAS * case.scanner.dose * patient.pixel_mm
    return per_mm * patient.build.lung_mm / case.size
