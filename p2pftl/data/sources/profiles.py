"""Summarise a twin's data, so that sites can be compared before training."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

import numpy as np
from annotated_types import Interval, Len, MaxLen

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.bags import Floats
from p2pftl.data.cohort import (
    Catalogue,
    Cohort,
    DataSource,
    Group,
    Sample,
    SiteSource,
    collect_class_labels,
)
from p2pftl.data.split import group_by_patient
from p2pftl.data.volumes.cohort import VolumeCohort

BINS = 32
MAX_NAMES = 32
MAX_NAME_LENGTH = 100
RANGES = {"HU": (-1024, 1024), "grey": (0, 256)}  # values outside fall into the outer bins
SAMPLED_PATIENTS = 32
SAMPLED_IMAGES = 3
SAMPLED_SIDE = 64
PROFILED_TWINS = 24

# These limits validate the profiles received from other sites.
_Patients = Annotated[int, Interval(ge=0, le=10**9)]
Counts = Annotated[dict[Annotated[str, MaxLen(MAX_NAME_LENGTH)], _Patients], MaxLen(MAX_NAMES)]
_Histogram = Annotated[tuple[Annotated[float, Interval(ge=0, le=1)], ...], Len(BINS, BINS)]


@dataclass(frozen=True)
class DataProfile:
    """A summary of a twin's data: patient counts and an intensity histogram.

    Attributes:
        classes: number of patients with each class, label or structure. A patient can count under
            several names, here and in `kernels` and `thicknesses`.
        histogram: mean fraction of a patient's pixels in each bin of `RANGES`, or None if not
            measured
        group: the unit that is counted as a patient: patient, block or image
        suppressed_below: 0 if the counts are exact. Otherwise the counts are noisy, and counts
            below this number are omitted.
    """

    patients: _Patients
    classes: Counts = field(default_factory=dict)
    kernels: Counts = field(default_factory=dict)
    thicknesses: Counts = field(default_factory=dict)
    histogram: _Histogram | None = None
    unit: Literal["HU", "grey"] = "HU"
    group: Group = "patient"
    suppressed_below: _Patients = 0

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> DataProfile:
        """Restore a profile that this machine has stored as JSON."""
        profile = cls(**values)
        return replace(profile, histogram=profile.histogram and tuple(profile.histogram))


def count_patients(
    source: DataSource,
    catalogue: Catalogue,
    scanner: AcquisitionSettings | None = None,
) -> DataProfile:
    """Count a catalogue's patients by class, kernel and slice thickness, without noise.

    Args:
        scanner: the simulated scanner that acquires all images, if any
    """
    patients = [*group_by_patient(catalogue.samples).values()]
    kernel = f"{scanner.vendor} {scanner.kernel}" if scanner else ""
    mm = scanner.slice_mm if scanner else 0.0
    thicknesses = [{mm or sample.slice_mm for sample in own} - {0} for own in patients]
    return DataProfile(
        len(patients),
        _count(
            [catalogue.classes[k] for k in find_classes(source, catalogue, own)] for own in patients
        ),
        _count([kernel or s.acquisition or s.kernel for s in own] for own in patients),
        _count([f"{value:.3g} mm" for value in own] for own in thicknesses),
        unit="grey" if source.is_normalised else catalogue.unit,
        group=catalogue.group,
    )


def measure_histograms(
    source: DataSource, samples: Sequence[Sample], patients: int = SAMPLED_PATIENTS
) -> Floats:
    """Return a normalised intensity histogram per sampled patient, [patients, BINS].

    At most `patients` patients are sampled. A few images of each are read at the network's input
    size, before any CT window is applied.

    Raises:
        DataError: as the source's `read`
    """
    groups = _sample_evenly([*group_by_patient(samples).values()], patients)
    chosen = [_sample_evenly(own, SAMPLED_IMAGES) for own in groups]
    cohort: object = source.read([sample for own in chosen for sample in own]) if chosen else None
    if not isinstance(cohort, Cohort | VolumeCohort) or source.item_shape is not None:
        return np.zeros((0, BINS))
    images = iter(cohort.pixels if isinstance(cohort, Cohort) else cohort.volumes)
    limits = RANGES["grey" if source.is_normalised else cohort.unit]
    shares = np.zeros((len(chosen), BINS))
    for row, own in zip(shares, chosen, strict=True):
        for _, image in zip(own, images, strict=False):
            # Subsample large images to about SAMPLED_SIDE pixels per axis.
            steps = tuple(slice(None, None, max(1, side // SAMPLED_SIDE)) for side in image.shape)
            values = image[steps].astype(np.float32).clip(*limits)
            row += np.histogram(values, BINS, limits)[0] / values.size / len(own)
    return shares


def average_histograms(shares: Floats, digits: int = 4) -> tuple[float, ...] | None:
    """Return the rounded mean of per-patient histograms, or None if there are none."""
    return tuple(shares.mean(0).round(digits).tolist()) if len(shares) else None


def find_classes(source: DataSource, catalogue: Catalogue, samples: Sequence[Sample]) -> set[int]:
    """Return the indices of the classes, positive labels or structures that samples have."""
    if source.has_masks:
        return source.find_present_classes(samples) if isinstance(source, SiteSource) else set()
    if source.targets:
        found = {k for sample in samples for k, value in enumerate(sample.targets) if value == 1}
        return {k for k in found if catalogue.classes[k] not in catalogue.amounts}
    return collect_class_labels(samples)


def _count(patients: Iterable[Sequence[str]]) -> dict[str, int]:
    """Count the patients in each of the most common categories, such as classes or kernels."""
    counts = Counter[str]()
    # Most patients have the same few combinations of names.
    for names, count in Counter(map(tuple, patients)).items():
        for name in sorted({name[:MAX_NAME_LENGTH] for name in names if name}):
            counts[name] += count
    return dict(sorted(counts.most_common(MAX_NAMES)))


def _sample_evenly[Item](items: Sequence[Item], count: int) -> list[Item]:
    """Return up to `count` evenly spaced items."""
    count = min(count, len(items))
    return [items[(2 * k + 1) * len(items) // (2 * count)] for k in range(count)]
