"""Archive of a twin's studies: the initial ones and those acquired during the run.

    archive = StudyArchive("ct-03", 7, shard, source, cohorts, scanner, Arrivals(rate=4))
    while archive.next_arrival <= t:
        archive.acquire_study(current_scanner, current_condition, scanner_works=device.working)
    studies = archive.select_studies(is_quarantined)    # train on studies.cohorts

A study is all slices of one patient. Patients, arrival times and noise are random numbers keyed by
the names of twin and study, so the same calls always give the same images.

Memory: the initial cohorts, and the int16 slices of the selected studies. Studies that are not
selected are dropped, and acquired again with identical pixels if they return from quarantine.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Cohort, DataSource, Sample, Shard
from p2pftl.data.split import majority_label
from p2pftl.data.stored_scan import StoredScan
from p2pftl.data.volumes.cohort import Volume, VolumeCohort
from p2pftl.scanner.synthetic.hardware_condition import NO_FAULTS, HardwareCondition
from p2pftl.scanner.synthetic.rescan import Rescan, attach_rescan, rescan_cohort

LEARNING_PARTS = ("train", "validation")
SECONDS_PER_HOUR = 3600.0
# Smaller changes of a scanner from day to day do not rescan its archive.
VISIBLE_HU = 2.0
VISIBLE_OUTPUT = 0.05

Pixels = npt.NDArray[np.number] | Sequence[Volume]
ScannerChange = tuple[float, str]
"""Virtual time in s, and name of the change."""


@dataclass(frozen=True)
class StudyArrivalSettings:
    """Arrival of new studies during the run.

    Attributes:
        rate: mean number of new studies per twin and virtual hour
        start: fraction of the patients in each class who already have a study when the run starts.
            At least one patient per class does.
        keep: how many of each patient's most recent studies are used for training
    """

    rate: Annotated[float, Interval(gt=0, le=1e6)] = 4.0
    start: Annotated[float, Interval(gt=0, le=1)] = 0.5
    keep: Annotated[int, Ge(1)] = 1


@dataclass(frozen=True)
class StudyArrival:
    """The outcome of one patient arriving for a scan during the run.

    Attributes:
        t: virtual time in s
        images: number of new images, 0 if the scanner did not work
        part: part of the shard they belong to, "train" or "validation"; "" without images
    """

    t: float
    images: int = 0
    part: str = ""


@dataclass(frozen=True)
class AvailableStudies:
    """The studies that a twin can use for training.

    Attributes:
        version: 0 for the initial studies, raised at every change
        cohorts: "train" and "validation" -> cohort
        quarantined_images: number of images left out because of a quarantine
    """

    version: int
    cohorts: Mapping[str, Cohort] = field(compare=False)
    quarantined_images: int = 0

    @property
    def training_images(self) -> int:
        return len(self.cohorts["train"])


@dataclass(frozen=True)
class AcquiredStudy:
    """The time, scan settings and hardware condition with which a study was acquired.

    Attributes:
        number: index of the arrival, or -1 for a study that exists when the run starts
        acquired_at: virtual time, s
        has_new_kernel: whether an incident has set the kernel. It may name the scanner's usual
            kernel, which stored images need not have.
    """

    number: int = -1
    acquired_at: float = -math.inf
    scanner: AcquisitionSettings = field(default_factory=AcquisitionSettings)
    condition: HardwareCondition = NO_FAULTS
    has_new_kernel: bool = False


INITIAL_STUDY = AcquiredStudy()
StudyList = tuple[tuple[str, AcquiredStudy], ...]
"""Patient keys and studies."""


@dataclass(frozen=True)
class ArchivedPatient:
    """A patient in a twin's study archive, with the location of their initial images.

    Attributes:
        part: "train" or "validation"
        label: most frequent label of its images
        rows: rows of its images in the initial cohort of the part
    """

    key: str
    part: str
    label: int
    samples: tuple[Sample, ...]
    rows: tuple[int, ...]


class StudyArchive:
    """Holds a twin's studies, simulates new ones and selects the studies to train on.

    Attributes:
        initial_cohorts: "train" and "validation" -> cohort of the initial studies
        studies: patient key -> studies, oldest first
        next_arrival: virtual time of the next study in s, infinite if there is none
    """

    def __init__(
        self,
        name: str,
        seed: int,
        shard: Shard,
        source: DataSource,
        cohorts: Mapping[str, Cohort],
        scanner: AcquisitionSettings,
        arrivals: StudyArrivalSettings | None = None,
        *,
        scanner_changes: Iterable[ScannerChange] = (),
        kernel_periods: Sequence[tuple[float, float]] = (),
        preview_folder: Path | None = None,
    ) -> None:
        """Create the archive with the initial studies.

        Args:
            cohorts: pixels of shard.train and shard.validation
            arrivals: None if there are no new studies
            scanner_changes: changes of the scanner. For each one, a comparison of the first study
                after it with the initial study is written to `preview_folder` as NAME-CHANGE.png.
            kernel_periods: start and end of the incidents that set the kernel, in virtual seconds
            preview_folder: folder for these comparisons, None for no comparisons
        """
        self.name = name
        self.seed = seed
        self.source = source
        self.usual_scanner = scanner
        self.arrivals = arrivals
        self.initial_cohorts = {part: cohorts[part] for part in LEARNING_PARTS}
        self.patients = {
            patient.key: patient
            for part in LEARNING_PARTS
            for patient in _list_patients(source, getattr(shard, part), cohorts[part], part)
        }
        initial = _draw_initial_patients(
            self.patients.values(), arrivals.start if arrivals else 1.0, seed, name
        )
        self.studies: dict[str, list[AcquiredStudy]] = {
            key: [INITIAL_STUDY] if key in initial else [] for key in self.patients
        }
        self.arrival_count = self._next_number = 0
        self.next_arrival = self._draw_next_arrival(0.0)
        self._patient_queue = _PatientQueue(self.patients, initial, seed, name)
        self._pending_changes = _number_repeated_changes(scanner_changes)
        self._kernel_periods = kernel_periods
        self._preview_folder = preview_folder
        # the studies that initial_cohorts consists of
        self._initial_studies: dict[str, StudyList] = {
            part: tuple((key, INITIAL_STUDY) for key, p in self.patients.items() if p.part == part)
            for part in LEARNING_PARTS
        }
        self._selected_studies = dict(self._initial_studies)
        # number of a selected study -> its pixels, a view into its cohort
        self._pixels_by_study: dict[int, Pixels] = {}
        self._available_studies = AvailableStudies(0, self.initial_cohorts)

    @property
    def quarantined_images(self) -> int:
        """Number of images left out because of a quarantine, as of the last `select_studies`."""
        return self._available_studies.quarantined_images

    def count_acquired_images(self) -> int:
        """Count the training images of all studies so far, including those that were replaced."""
        patients = (patient for patient in self.patients.values() if patient.part == "train")
        return sum(len(patient.samples) * len(self.studies[patient.key]) for patient in patients)

    @property
    def selected_times(self) -> set[float]:
        """Acquisition times of the new studies in use, as of the last `select_studies`."""
        parts = self._selected_studies.values()
        return {study.acquired_at for part in parts for _, study in part if study.number >= 0}

    def acquire_study(
        self,
        scanner: AcquisitionSettings | None = None,
        condition: HardwareCondition = NO_FAULTS,
        *,
        scanner_works: bool = True,
    ) -> StudyArrival:
        """Acquire the study that is due at `next_arrival`.

        Args:
            scanner: current settings of the scanner, None for the usual ones
            scanner_works: if False, the patient is not scanned
        """
        t = self.next_arrival
        number = self._next_number
        self._next_number = number + 1
        self.next_arrival = self._draw_next_arrival(t)
        if not scanner_works:
            return StudyArrival(t)
        patient = self.patients[self._patient_queue.pop_next_patient()]
        self._add_study(patient, AcquiredStudy(number, t, scanner or self.usual_scanner, condition))
        return StudyArrival(t, len(patient.samples), patient.part)

    def _add_study(self, patient: ArchivedPatient, study: AcquiredStudy) -> None:
        is_set = any(start <= study.acquired_at < stop for start, stop in self._kernel_periods)
        study = replace(study, has_new_kernel=is_set)
        self.studies[patient.key].append(study)
        self.arrival_count += 1
        self._write_change_preview(patient, study)

    def select_studies(
        self, is_quarantined: Callable[[float], bool] = lambda at: False
    ) -> AvailableStudies:
        """Return the newest studies of every patient that are not quarantined.

        The result is the same object until the selection changes. A cohort is the same object until
        the selection of its part changes.

        Args:
            is_quarantined: tells whether studies acquired at a virtual time are quarantined;
                initial studies never are

        Raises:
            ScenarioError: see `reacquire_patient`
        """
        selected = {part: self._select(part, is_quarantined) for part in LEARNING_PARTS}
        quarantined_images = self._count_quarantined_images(selected)
        available = self._available_studies
        if selected != self._selected_studies:
            previous = self._selected_studies
            self._selected_studies = selected
            cohorts = dict(available.cohorts)
            for part in LEARNING_PARTS:
                if selected[part] != previous[part]:
                    cohorts[part] = self._build_cohort(part)
            used = {study.number for studies in selected.values() for _, study in studies}
            self._pixels_by_study = {
                number: pixels for number, pixels in self._pixels_by_study.items() if number in used
            }
            self._available_studies = AvailableStudies(
                available.version + 1, cohorts, quarantined_images
            )
        elif quarantined_images != available.quarantined_images:
            self._available_studies = replace(available, quarantined_images=quarantined_images)
        return self._available_studies

    def _select(self, part: str, is_quarantined: Callable[[float], bool]) -> StudyList:
        """Return each patient's newest usable studies in the train or validation split."""
        keep = self.arrivals.keep if self.arrivals else 1
        selected: list[tuple[str, AcquiredStudy]] = []
        for key, patient in self.patients.items():
            if patient.part == part:
                usable = (
                    study
                    for study in reversed(self.studies[key])
                    if study.number < 0 or not is_quarantined(study.acquired_at)
                )
                selected += reversed([(key, study) for study in islice(usable, keep)])
        return tuple(selected)

    def _count_quarantined_images(self, selected: Mapping[str, StudyList]) -> int:
        """Count the images that are excluded from the selection because of a quarantine."""
        images = 0
        for part in LEARNING_PARTS:
            without_quarantine = set(self._select(part, lambda t: False))
            for key, _ in without_quarantine.difference(selected[part]):
                images += len(self.patients[key].samples)
        return images

    def _draw_next_arrival(self, t: float) -> float:
        """Return the time of the next arrival of a Poisson process."""
        if self.arrivals is None or not self.patients:
            return math.inf
        generator = make_generator(self.seed, "arrivals", self.name, "gap", self._next_number)
        return t + float(generator.exponential(SECONDS_PER_HOUR / self.arrivals.rate))

    def _build_cohort(self, part: str) -> Cohort:
        """Build a cohort from the selected studies, and cache the pixels of new studies."""
        selected = self._selected_studies[part]
        initial = self.initial_cohorts[part]
        if selected == self._initial_studies[part]:
            return initial
        if not selected:
            return initial.select(())
        rows = [row for key, _ in selected for row in self.patients[key].rows]
        studies = [self._read_pixels(self.patients[key], study) for key, study in selected]
        cohort: Cohort = _replace_pixels(initial.select(rows), studies)
        start = 0
        for (_, study), own in zip(selected, studies, strict=True):
            if study.number >= 0:
                self._pixels_by_study[study.number] = _get_pixels(cohort)[start : start + len(own)]
            start += len(own)
        return cohort

    def _read_pixels(self, patient: ArchivedPatient, study: AcquiredStudy) -> Pixels:
        """Return the pixels of a study, simulating the scan if they are not in memory."""
        if study.number in self._pixels_by_study:
            return self._pixels_by_study[study.number]
        stored = self.initial_cohorts[patient.part].select(patient.rows)
        if study.number < 0:
            return _get_pixels(stored)
        generator = make_generator(self.seed, "arrivals", self.name, "image", study.number)
        return reacquire_patient(
            self.source, patient.samples, stored, study, self.usual_scanner, generator
        )

    def _write_change_preview(self, patient: ArchivedPatient, study: AcquiredStudy) -> None:
        """Write a before-and-after image if `study` is the first since a scanner change."""
        while self._pending_changes and self._pending_changes[0][0] <= study.acquired_at:
            _, change = self._pending_changes.pop(0)
            if self._preview_folder is None:
                continue
            from p2pftl.data.previews import write_comparison  # here, as it imports Pillow

            middle = len(patient.rows) // 2
            before = self._read_pixels(patient, INITIAL_STUDY)[middle]
            after = self._read_pixels(patient, study)[middle]
            initial = self.initial_cohorts[patient.part]
            labels = np.full(2, patient.label)
            if self.source.has_masks or self.source.volume_slices:
                slices = [volume[len(volume) // 2] for volume in (before, after)]
                pair = Cohort(np.stack(slices), labels, "HU", initial.window)
            else:
                pair = replace(initial, pixels=np.stack([before, after]), labels=labels)
            path = self._preview_folder / f"{self.name}-{change}.png"
            write_comparison(pair, path, f"{self.name}: {change}")


class RescannedArchive(StudyArchive):
    """A fixed set of stored studies that follows the incidents of its scanner.

    All patients get a new study when an incident starts or ends, and on each later device day on
    which the scanner has visibly changed. A quarantine excludes these studies like any others.

    Args:
        incident_times: start and end of each incident that changes images, in virtual seconds
        day_s: length of a device day in virtual seconds
        args, kwargs: see `StudyArchive`
    """

    def __init__(
        self, incident_times: Sequence[float], day_s: float, *args: Any, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self._incident_times = incident_times
        self._day_s = day_s
        self._shown_condition = NO_FAULTS
        self._scanner_worked = True
        self.next_arrival = min(incident_times)

    def acquire_study(
        self,
        scanner: AcquisitionSettings | None = None,
        condition: HardwareCondition = NO_FAULTS,
        *,
        scanner_works: bool = True,
    ) -> StudyArrival:
        """Rescan all patients at `next_arrival`, if the scanner has changed or is back in use."""
        t = self.next_arrival
        days = [(t // self._day_s + ahead) * self._day_s for ahead in (1, 2)]  # 1 may round to t
        self.next_arrival = min(later for later in (*days, *self._incident_times) if later > t)
        is_due = t in self._incident_times or (scanner_works and not self._scanner_worked)
        self._scanner_worked = scanner_works
        if not (is_due or _differ_visibly(condition, self._shown_condition)):
            return StudyArrival(t)
        self._shown_condition = condition
        for patient in self.patients.values():
            study = AcquiredStudy(self.arrival_count, t, scanner or self.usual_scanner, condition)
            self._add_study(patient, study)
        return StudyArrival(t, sum(map(len, self.initial_cohorts.values())), "train")


def _get_pixels(cohort: Cohort | VolumeCohort) -> Pixels:
    return cohort.volumes if isinstance(cohort, VolumeCohort) else cohort.pixels


def _replace_pixels(cohort: Any, studies: Sequence[Any]) -> Any:
    if isinstance(cohort, VolumeCohort):  # its volumes differ in shape
        return replace(cohort, volumes=[volume for study in studies for volume in study])
    return replace(cohort, pixels=np.concatenate(studies))


def _differ_visibly(one: HardwareCondition, other: HardwareCondition) -> bool:
    water = 1000 * (one.gain - other.gain)
    errors = water, one.offset - other.offset, one.cupping - other.cupping, one.ring - other.ring
    return max(map(abs, errors)) >= VISIBLE_HU or abs(one.output - other.output) >= VISIBLE_OUTPUT


def reacquire_patient(
    source: DataSource,
    samples: Sequence[Sample],
    stored: Cohort,
    study: AcquiredStudy,
    usual: AcquisitionSettings,
    generator: np.random.Generator,
) -> Pixels:
    """Simulate a new study of a patient.

    If the source knows the true anatomy, the scan is simulated, with any settings. Otherwise the
    stored images are rescanned. Images without CT numbers stay as they are.

    Args:
        stored: the existing images of `samples`
        usual: the scanner's settings before any incident

    Returns:
        Slices [k, n, n] or k volumes, in the unit of `stored`

    Raises:
        ScenarioError: E118 or E336 if stored images cannot be given the new settings
    """
    from p2pftl.scanner.synthetic.acquisition import simulate_acquisition  # imports torch

    scanner = study.scanner
    anatomy = source.load_anatomy(samples, scanner.slice_mm, scanner.kvp)
    if anatomy is not None:
        hu = anatomy.hu.astype(np.float64)  # so rounding gives the same image on every machine
        return simulate_acquisition(
            hu, scanner, anatomy.pixel_mm, generator, condition=study.condition
        ).hu.numpy()
    change = _find_change(study, usual, seed=int(generator.integers(2**63)))
    if change == Rescan(kernels=change.kernels, seed=change.seed):
        return _get_pixels(stored)
    declared = StoredScan(kvp=usual.kvp, mas=usual.mas / usual.pitch, slice_mm=usual.slice_mm)
    if source.can_rescan:
        change = replace(change, declared=declared)
        return _get_pixels(source.read(attach_rescan(source, samples, change)))
    if stored.unit != "HU":
        return _get_pixels(stored)
    # The twin has not rescanned the images of a custom source, so all its settings describe them.
    declared = replace(declared, kernels=(usual.kernel,), mas=usual.mas * usual.dose / usual.pitch)
    return rescan_cohort(stored, replace(change, declared=declared)).pixels


def _find_change(study: AcquiredStudy, usual: AcquisitionSettings, seed: int) -> Rescan:
    scanner = study.scanner
    for name in ("kvp", "slice_mm"):
        if getattr(scanner, name) != getattr(usual, name):
            problem = f"{name} of stored images cannot be changed"
            fix = "use data: {use: synthetic_ct}, which can simulate new scans"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where="incidents", fix=fix)
    kernel = scanner.kernel if study.has_new_kernel or scanner.kernel != usual.kernel else None
    dose = scanner.mas * scanner.dose / (usual.mas * usual.dose)
    return Rescan(kernel, dose, condition=study.condition, kernels=scanner.kernels, seed=seed)


class _PatientQueue:
    """An endless, shuffled queue of the patients who arrive for a scan.

    Patients without a study come first, then all patients again and again, each time in a new
    random order.
    """

    def __init__(
        self, patients: Mapping[str, ArchivedPatient], initial: frozenset[str], seed: int, name: str
    ) -> None:
        self._patients = patients
        self._seed = seed
        self._name = name
        self._shuffles = 0
        self._queue = self._shuffle([key for key in patients if key not in initial])

    def pop_next_patient(self) -> str:
        """Remove and return the next patient."""
        self._queue = self._queue or self._shuffle(list(self._patients))
        return self._queue.pop(0)

    def _shuffle(self, keys: list[str]) -> list[str]:
        self._shuffles += 1
        generator = make_generator(self._seed, "arrivals", self._name, "order", self._shuffles)
        return [keys[i] for i in generator.permutation(len(keys))]


def _number_repeated_changes(changes: Iterable[ScannerChange]) -> list[ScannerChange]:
    """Sort scanner changes by time and number the repeated names, as in ring, ring-2."""
    counts: Counter[str] = Counter()
    numbered = []
    for t, change in sorted(changes):
        counts[change] += 1
        numbered.append((t, change if counts[change] == 1 else f"{change}-{counts[change]}"))
    return numbered


def _list_patients(
    source: DataSource, samples: Sequence[Sample], cohort: Cohort, part: str
) -> list[ArchivedPatient]:
    """Group the samples of the train or validation split by patient, keeping their order."""
    if len(cohort) != len(samples):  # with `broken: skip`, read() does not say what it left out
        samples = [sample for sample in samples if _is_readable(source, sample)]
    rows_by_patient: dict[str, list[int]] = {}
    for row, sample in enumerate(samples):
        rows_by_patient.setdefault(sample.patient, []).append(row)
    patients = []
    for key, rows in rows_by_patient.items():
        own_samples = tuple(samples[row] for row in rows)
        label = majority_label(own_samples)
        patients.append(ArchivedPatient(key, part, label, own_samples, tuple(rows)))
    return patients


def _is_readable(source: DataSource, sample: Sample) -> bool:
    try:
        return len(source.read([sample])) == 1
    except DataError:
        return False


def _draw_initial_patients(
    patients: Iterable[ArchivedPatient], share: float, seed: int, name: str
) -> frozenset[str]:
    """Choose the patients who already have a study when the run starts.

    A fraction `share` of each split and class is chosen, and at least one patient.
    """
    groups: dict[tuple[str, int], list[str]] = {}
    for patient in patients:
        groups.setdefault((patient.part, patient.label), []).append(patient.key)
    drawn: set[str] = set()
    for (part, label), keys in sorted(groups.items()):
        order = make_generator(seed, "arrivals", name, "start", part, label).permutation(len(keys))
        drawn |= {keys[i] for i in order[: max(1, round(share * len(keys)))]}
    return frozenset(drawn)
