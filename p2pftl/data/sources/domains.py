"""Give every twin its own data source, label set and test set (data source `domains`)."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval, MultipleOf

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.core.plugins.registry import NestedPolicy, find_policy
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.core.utils.terminal_text import replace_patient_noun
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import (
    Catalogue,
    Cohort,
    DataSource,
    ImageLocation,
    PatientSplit,
    ProgressCallback,
    Sample,
    Shard,
    SiteSource,
)
from p2pftl.data.colour import compute_luma, get_pixel_shape, map_channels, repeat_as_rgb
from p2pftl.data.files import resize_to_square
from p2pftl.data.grouping import group_by
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.private_shards import list_split_keys
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.patients import make_sample_identity
from p2pftl.data.sources.medmnist import MedMnist
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.data.split import Iid, group_by_patient

Bound = Annotated[float, Interval(ge=0, le=1)]
# sources of volumes, or of images with boxes instead of a class
REGION_SOURCES = (
    "synthetic_boxes",
    "dicom_boxes",
    "volume_boxes",
    "coco_boxes",
    "labelled_volumes",
    "synthetic_volumes",
    "volumes",
)
_DOMAIN_SEPARATOR = "/"  # between the name of the domain and the patient's local key


@dataclass(frozen=True)
class Domain:
    """The data of one twin: a data source, and the classes and patients to use from it.

    Attributes:
        source: the data source
        keep_classes: classes to use, in label order. null uses all classes.
        share: which patients of each class to use, as a range [from, to] of fractions in the order
            of the source. Domains whose ranges do not overlap have no patient in common.
        max_patients: maximum number of patients per class, chosen at random. null keeps all
            patients.
    """

    source: DataSource
    keep_classes: tuple[str, ...] | None = None
    share: tuple[Bound, Bound] = (0.0, 1.0)
    max_patients: Annotated[int, Ge(2)] | None = None


@dataclass(frozen=True)
class Domains(DataSource):
    """Domain shift: every twin has its own data source, label set and test set.

    All images are converted to 8-bit grey or RGB. HU are scaled by the window of their source.

    Attributes:
        domains: maps each domain name to a data source, with the optional keys `keep_classes`,
            `share` and `max_patients`. Twins and domains are matched by name or, if the names
            differ, by order.
        left_out: name of a domain that the encoder does not learn from. The twin of this domain
            sends nothing and trains only its head.
        size: side length in pixels to which the images are resampled
        colour: true gives the network RGB images, and false grey images. null chooses RGB if any
            domain is in colour.
        independent_patients: see `SiteSource`
    """

    domains: dict[
        str,
        Annotated[Domain, NestedPolicy("data", ("domains", *REGION_SOURCES), slot="source")],
    ]
    left_out: str | None = None
    size: Annotated[int, Interval(ge=16, le=512), MultipleOf(8)] = 64
    colour: bool | None = None
    independent_patients: bool = field(default=False, repr=False, metadata={"key": False})

    def __post_init__(self) -> None:
        """Validate the names and patient ranges of the domains.

        Raises:
            DataError: E303 for an unknown domain in `left_out`, a name that is empty or contains
                "/", or an empty share
        """
        if self.left_out is not None and self.left_out not in self.domains:
            problem = f"there is no domain {self.left_out} to leave out"
            raise DataError(
                codes.SCANNER_MISMATCH,
                problem,
                where="data.left_out",
                fix=suggest_name(self.left_out, tuple(self.domains)),
            )
        for name, domain in self.domains.items():
            if _DOMAIN_SEPARATOR in name or not name:
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    "the name of a domain is empty or contains a /",
                    where="data.domains",
                    fix="rename the domain",
                )
            if not domain.share[0] < domain.share[1]:
                problem = (
                    f"the patient range from {domain.share[0]:g} to {domain.share[1]:g} is empty"
                )
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    problem,
                    where=f"data.domains.{name}.share",
                    fix="give the smaller number first",
                )

    def assign_domains(self, twins: Collection[str]) -> dict[str, str]:
        """Return the name of each twin's domain.

        Raises:
            DataError: E303 if the numbers of twins and domains differ
        """
        if set(twins) == set(self.domains):
            return {twin: twin for twin in twins}
        if len(twins) != len(self.domains):
            problem = f"the scenario has {len(self.domains)} domains for {len(twins)} twins"
            raise DataError(
                codes.SCANNER_MISMATCH,
                problem,
                where="data.domains",
                fix="give each twin one domain",
            )
        return dict(zip(twins, self.domains, strict=True))

    def is_left_out(self, twin: str, twins: Collection[str]) -> bool:
        """Return whether the domain of `twin` is left out of the encoder's training."""
        return self.left_out is not None and self.assign_domains(twins).get(twin) == self.left_out

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the samples of all domains. Classes are numbered within their domain.

        Raises:
            DataError: E303, E306, E333, and the errors of the domains' sources
        """
        domain_names = self.assign_domains(scanners)
        listed: list[tuple[DataSource, Catalogue]] = []  # to read the headers of a folder once
        catalogues: dict[str, Catalogue] = {}
        for twin, name in domain_names.items():
            domain = self.domains[name]
            domain_seed = _derive_domain_seed(seed, name)
            source = self._get_source(name)
            full = next((known for other, known in listed if other == source), None)
            if full is None:
                full = list_whole_study(source, {twin: scanners[twin]}, domain_seed)
                if not full.synthetic:  # synthetic samples depend on the seed
                    listed.append((source, full))
            if self.colour is None and full.is_colour:
                return replace(self, colour=True).list_samples(scanners, seed)
            if self.independent_patients:
                _check_private_domain(name, domain, full)
            catalogues[twin] = _select_domain_samples(name, domain, full, domain_seed)
        _check_domains_disjoint(catalogues)
        # Merge the catalogues. Label sets differ, so the common class names are placeholders.
        max_classes = max(len(catalogue.classes) for catalogue in catalogues.values())
        groups = {catalogue.group for catalogue in catalogues.values()}
        return Catalogue(
            group=groups.pop() if len(groups) == 1 else "block",
            has_split_groups=any(catalogue.has_split_groups for catalogue in catalogues.values()),
            samples=tuple(
                _add_domain_prefix(domain_names[twin], sample)
                for twin, catalogue in catalogues.items()
                for sample in catalogue.samples
            ),
            classes=tuple(f"class {k + 1}" for k in range(max_classes)),
            synthetic=all(catalogue.synthetic for catalogue in catalogues.values()),
            unit="grey",
            is_colour=self.reads_colour,
            notes=tuple(
                note.replace(" ", f" {twin}: ", 1)  # insert the twin after the error code
                for twin, catalogue in catalogues.items()
                for note in catalogue.notes
            ),
            classes_by_twin={twin: catalogue.classes for twin, catalogue in catalogues.items()},
            checksum="".join(catalogue.checksum for catalogue in catalogues.values()),
            identities=tuple(
                make_sample_identity([key], ())
                for catalogue in catalogues.values()
                if self.independent_patients
                for key in list_split_keys(catalogue)
            ),
            fold_groups=tuple(
                f"{domain_names[twin]}{_DOMAIN_SEPARATOR}{key}"
                for twin, catalogue in catalogues.items()
                for key in catalogue.fold_groups or [one.patient for one in catalogue.samples]
            ),
        )

    def make_shards(
        self,
        catalogue: Catalogue,
        twins: Sequence[str],
        test: float,
        validation: float,
        seed: int,
        fold: Fold | None = None,
        divide: Callable[..., dict[str, Shard]] = split_into_shards,
    ) -> dict[str, Shard]:
        """Return a shard per twin, with training, validation and test samples of its own domain.

        Raises:
            DataError: E304, E306
        """
        shards: dict[str, Shard] = {}
        for twin, name in self.assign_domains(twins).items():
            own = catalogue.select_samples([domain_of(one) == name for one in catalogue.samples])
            domain = replace(own, classes=catalogue.classes_by_twin[twin])
            shards |= divide(
                domain, (twin,), Iid(), test, validation, _derive_domain_seed(seed, name), fold=fold
            )
        return shards

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, AcquisitionSettings],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Let the source of each domain create the files that it needs."""
        prepared = {}
        for twin, shard in shards.items():
            name = domain_of(shard.train[0])
            source_shards = self._get_source(name).prepare(
                {twin: _map_samples(_strip_domain_prefix, shard)},
                {twin: scanners[twin]},
                _derive_domain_seed(seed, name),
                progress,
            )
            prepared[twin] = _map_samples(partial(_add_domain_prefix, name), source_shards[twin])
        return prepared

    def find_sample_source(self, sample: Sample) -> tuple[DataSource, Sample]:
        """Return the data source of a sample, and the sample without its domain prefix."""
        return self._get_source(domain_of(sample)), _strip_domain_prefix(sample)

    def _get_source(self, name: str) -> DataSource:
        """Return a domain's data source, which inherits `colour` unless it sets the key itself."""
        source = self.domains[name].source
        if self.independent_patients:
            source = read_patients_alone(source)
        if source.colour is None:
            return replace(source, colour=self.colour)  # type: ignore[type-var]
        return source

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels of any domain as [N, size, size] or [N, 3, size, size] uint8.

        Raises:
            DataError: E3xx
        """
        is_colour = self.reads_colour
        pixels = [np.empty((0, *get_pixel_shape(self.size, is_colour=is_colour)), np.uint8)]
        labels = [np.empty(0, np.int64)]
        for name, domain_samples in groupby(samples, domain_of):
            cohort = self._get_source(name).read(list(map(_strip_domain_prefix, domain_samples)))
            pixels.append(convert_to_8_bit(cohort, self.size, is_colour=is_colour))
            labels.append(cohort.labels)
        return Cohort(np.concatenate(pixels), np.concatenate(labels), "grey", is_colour=is_colour)

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the scenario settings that are incompatible with one domain per twin."""
        if not isinstance(scenario.data.split, Iid):
            problem = "every twin has its own domain, so there are no patients to distribute"
            yield Conflict("data.split", problem)
        if scenario.save_predictions is True:
            problem = "every twin has its own test images, so predictions cannot be compared"
            yield Conflict("save_predictions", problem)
        if self.left_out and scenario.aggregator != find_policy("aggregator", "weighted_mean")():
            problem = "the twin of data.left_out sends no model, which this aggregator needs"
            yield Conflict("aggregator", problem, "use weighted_mean with its default settings")
        if scenario.data.folds == "sites":
            problem = "every twin has a different task, so other twins' models cannot predict it"
            yield Conflict("data.folds", problem, "use a number of folds, or data.left_out")
        if scenario.data.left_out_sites:
            path = ("data", "left_out_sites", 0)
            problem = "every domain has a twin, so no extra site can be left out"
            yield Conflict(path, problem, "use data.left_out")


def read_patients_alone(source: DataSource) -> DataSource:
    """Return a copy of a source of files that reads each patient alone, or any other source."""
    if isinstance(source, SiteSource | MedMnist | Domains):
        return replace(source, independent_patients=True)
    return source


def _check_private_domain(name: str, domain: Domain, catalogue: Catalogue) -> None:
    """Raise a domain's objection, or E165 if it chooses real patients by their rank."""
    if catalogue.objection:
        raise catalogue.objection
    if not catalogue.synthetic and (domain.share != (0.0, 1.0) or domain.max_patients):
        problem = "with share or max_patients, one patient would displace others from a private run"
        fix = "give the domain a table of its patients instead"
        raise DataError(codes.PRIVACY_LEAK, problem, where=f"data.domains.{name}", fix=fix)


def convert_to_8_bit(
    cohort: Cohort, size: int, *, is_colour: bool = False
) -> npt.NDArray[np.uint8]:
    """Resize and window a cohort's images to [N, size, size], or [N, 3, size, size] in colour."""
    resize = partial(resize_to_square, size=size)
    resized = [
        np.rint(map_channels(resize, image.astype(np.float32))).astype(cohort.pixels.dtype)
        for image in cohort.pixels
    ]
    if not resized:
        return np.empty((0, *get_pixel_shape(size, is_colour=is_colour)), np.uint8)
    images = replace(cohort, pixels=np.stack(resized)).images()
    if not cohort.is_colour:
        images = repeat_as_rgb(images[:, 0]) if is_colour else images[:, 0]
    elif not is_colour:
        images = compute_luma(images)
    return np.rint(images * 255).astype(np.uint8)


def make_twin_shards(
    source: DataSource,
    catalogue: Catalogue,
    twins: Sequence[str],
    split: PatientSplit,
    test: float,
    validation: float,
    seed: int,
    left_out_sites: Sequence[str] = (),
    fold: Fold | None = None,
    divide: Callable[..., dict[str, Shard]] = split_into_shards,
) -> dict[str, Shard]:
    """Build each twin's shard, from the twin's domain or by splitting a common source.

    See `split_into_shards`, which `divide` replaces, for the arguments. The source `domains`
    ignores `split` and `left_out_sites`.

    Raises:
        DataError: E304, E306
    """
    try:
        if isinstance(source, Domains):
            return source.make_shards(catalogue, twins, test, validation, seed, fold, divide)
        return divide(catalogue, twins, split, test, validation, seed, left_out_sites, fold)
    except DataError as error:
        if error.code == codes.TOO_FEW_PATIENTS:
            error.problem = replace_patient_noun(error.problem, catalogue.group)
        raise


def domain_of(sample: Sample) -> str:
    """Return the name of the domain that a sample belongs to."""
    return sample.patient.partition(_DOMAIN_SEPARATOR)[0]


def _select_domain_samples(name: str, domain: Domain, full: Catalogue, seed: int) -> Catalogue:
    """Restrict a source's samples to the classes and patients configured for one domain."""
    classes = domain.keep_classes or full.classes
    for class_name in classes:
        if class_name not in full.classes:
            raise DataError(
                codes.INVALID_LABEL,
                f"{class_name} is not a class of domain {name}",
                where="data.domains",
                fix=suggest_name(class_name, full.classes),
            )
    if len(set(classes)) < 2 or len(set(classes)) < len(classes):
        raise DataError(
            codes.TOO_FEW_CLASSES,
            f"domain {name} has fewer than two classes, or lists a class twice",
            where="data.domains",
            fix="list at least two different classes in keep_classes",
        )
    # Keep the selected classes and renumber them, then restrict the patients.
    new_labels = {full.classes.index(class_name): i for i, class_name in enumerate(classes)}
    selected = full.select_samples([sample.label in new_labels for sample in full.samples])
    samples = [replace(sample, label=new_labels[sample.label]) for sample in selected.samples]
    selected = replace(selected, samples=tuple(samples), classes=tuple(classes))
    if domain.share != (0.0, 1.0):
        samples = list(_select_patient_share(samples, *domain.share))
        if len({sample.label for sample in samples}) < len(classes):
            problem = (
                f"the patient range {domain.share[0]:g} to {domain.share[1]:g} of domain {name} has"
                " no patient of at least one class"
            )
            raise DataError(
                codes.TOO_FEW_PATIENTS,
                problem,
                where=f"data.domains.{name}.share",
                fix="widen the range",
            )
    if domain.max_patients is not None:
        samples = list(_limit_patients(samples, domain.max_patients, seed))
    patients = {sample.patient for sample in samples}
    return selected.select_samples([sample.patient in patients for sample in selected.samples])


def _select_patient_share(samples: Sequence[Sample], start: float, stop: float) -> Iterator[Sample]:
    """Keep a fractional range of the patients, such as the first half, of each class and split."""
    kept: set[str] = set()
    for patients in _group_by_part_and_class(samples).values():
        kept |= set(patients[round(start * len(patients)) : round(stop * len(patients))])
    return (sample for sample in samples if sample.patient in kept)


def _limit_patients(samples: Sequence[Sample], max_patients: int, seed: int) -> Iterator[Sample]:
    """Return the samples of at most `max_patients` random patients per class and split."""
    kept: set[str] = set()
    for (part, label), patients in _group_by_part_and_class(samples).items():
        order = make_generator(seed, "most", part, label).permutation(len(patients))[:max_patients]
        kept |= {patients[i] for i in order}
    return (sample for sample in samples if sample.patient in kept)


def _group_by_part_and_class(samples: Sequence[Sample]) -> dict[tuple[str, int], list[str]]:
    """Group the patients by the (split, class) of their first image."""
    firsts = {key: own[0] for key, own in group_by_patient(samples).items()}
    return group_by(firsts, lambda key: (firsts[key].split, firsts[key].label))


def _check_domains_disjoint(catalogues: Mapping[str, Catalogue]) -> None:
    """Check that no image is in two domains, which could leak it into a test set."""
    owner: dict[ImageLocation, str] = {}
    for twin, catalogue in catalogues.items():
        if catalogue.synthetic:  # every domain has its own seed
            continue
        for sample in catalogue.samples:
            if owner.setdefault(sample.location, twin) != twin:
                problem = (
                    f"the domains of {owner[sample.location]} and {twin} have an image in common"
                )
                raise DataError(
                    codes.PATIENT_IDENTITY,
                    problem,
                    where="data.domains",
                    fix="separate the domains by keep_classes, or by non-overlapping share ranges",
                )


def _derive_domain_seed(seed: int, name: str) -> int:
    return derive_seed(seed, "domain", name)


def _map_samples(function: Callable[[Sample], Sample], shard: Shard) -> Shard:
    """Apply `function` to every sample of a shard."""
    return Shard(
        train=tuple(map(function, shard.train)),
        validation=tuple(map(function, shard.validation)),
        test=tuple(map(function, shard.test)),
    )


def _add_domain_prefix(name: str, sample: Sample) -> Sample:
    return replace(sample, patient=f"{name}{_DOMAIN_SEPARATOR}{sample.patient}")


def _strip_domain_prefix(sample: Sample) -> Sample:
    return replace(sample, patient=sample.patient.partition(_DOMAIN_SEPARATOR)[2])
