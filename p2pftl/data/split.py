"""Partition patients among the twins: IID, label skew, quantity skew, by scanner or site.

A simulation starts from one data set and must divide it the way that hospitals differ. A *patient*
is the unit that the data source declares indivisible (`Sample.patient`). A patient's *class* is the
most frequent label of their images.

Example with three twins and 66 patients, 33 in each of two classes:

- `Iid` gives each twin 22 patients, 11 of each class.
- `Quantity` with skew 1 uses the weights 1, 1/2 and 1/3, which gives 36, 18 and 12 patients.
- `OneClass` divides the first class between two twins (17 and 16 patients), and gives the second
  class to the remaining twin.
- `Dirichlet` draws three fractions for each class, and divides the class accordingly.

Every patient goes to exactly one twin. The result does not depend on the order of the twins in the
scenario. Most graphs join the twins in the order of their names, so a split that invents the sites
treats all names alike: a twin's data say nothing about its place in the graph.

The Dirichlet split follows Hsu, Qi and Brown 2019, https://arxiv.org/abs/1909.06335, and Li et al.
2022, https://arxiv.org/abs/2102.02079.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Literal, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Interval, Le

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.core.utils.rng import make_generator
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import PatientSplit, Sample
from p2pftl.data.grouping import group_by

Patients = Mapping[str, Sequence[Sample]]


@dataclass(frozen=True)
class Iid(PatientSplit):
    """IID partition: the same number of patients (+-1) and mix of classes for every twin."""

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Shuffle the patients of each class, and assign them to the twins round-robin.

        Raises:
            DataError: E304 with too few patients
        """
        names = sorted(twins)
        _check_patient_count(patients, names, 1)
        order = [
            key
            for label, keys in _group_by_class(patients).items()
            for key in _shuffle(keys, seed, "iid", label)
        ]
        turns = _shuffle(names, seed, "iid")
        return {name: order[start :: len(names)] for start, name in enumerate(turns)}


@dataclass(frozen=True)
class Dirichlet(PatientSplit):
    """Non-IID label skew: the twins' fractions of each class are drawn from Dirichlet(alpha).

    This follows Hsu, Qi and Brown 2019 (arXiv:1909.06335). The fractions are drawn per class over
    the twins, as in Li et al. 2022 (arXiv:2102.02079).

    Attributes:
        alpha: concentration parameter. 100 is nearly IID. With 0.1, most twins have only one or two
            classes.
        min_patients: minimum number of patients per twin. Draws that give a twin fewer are
            rejected.
        in_name_order: whether the twins take turns in the order of their names, as in runs of 0.7.0
            and earlier. A twin's data then depend on its place in the graph.
    """

    alpha: Annotated[float, Gt(0), Le(1e6)] = 0.5
    min_patients: Annotated[int, Ge(1)] = 3
    in_name_order: bool = False
    needs_classes: ClassVar[bool] = True

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Assign patients by the first Dirichlet draw that gives every twin `min_patients`.

        Raises:
            DataError: E304 if none of 20,000 draws does
        """
        # Sorted, so that the split does not depend on the order of the twins in the scenario.
        names = sorted(twins)
        _check_patient_count(patients, names, self.min_patients)
        by_class = _group_by_class(patients)
        sizes = np.array([len(keys) for keys in by_class.values()])
        for batch in range(20):
            shares = make_generator(seed, "split", "dirichlet", batch).dirichlet(
                np.full(len(names), self.alpha), size=(1000, len(sizes))
            )
            # Rounding the running sums, not the shares, keeps the size of each class exact.
            ends = np.rint(np.cumsum(shares, axis=2) * sizes[:, None]).astype(np.int64)
            counts = np.diff(ends, axis=2, prepend=0)
            fitting = np.flatnonzero(counts.sum(axis=1).min(axis=1) >= self.min_patients)
            if len(fitting):
                return self._assign_counts(by_class, counts[fitting[0]], names, seed)
        raise DataError(
            codes.TOO_FEW_PATIENTS,
            f"none of 20,000 Dirichlet({self.alpha:g}) draws gives each of {len(names)} twins at"
            f" least {self.min_patients} of the {len(patients)} patients",
            where="data.split",
            fix="raise alpha, lower min_patients, or use fewer twins",
        )

    def _assign_counts(
        self,
        by_class: Mapping[int, list[str]],
        counts: npt.NDArray[np.int64],
        names: Sequence[str],
        seed: int,
    ) -> dict[str, list[str]]:
        """Give each twin random patients of each class, as many as `counts` [classes, twins]."""
        assigned: dict[str, list[str]] = {name: [] for name in names}
        for (label, keys), class_counts in zip(by_class.items(), counts, strict=True):
            order = _shuffle(keys, seed, "dirichlet", label)
            # If the draw varies a twin's count by less than one patient, the rounding decides, and
            # it would favour the same places in the order of the names in every class.
            is_rounded = len(keys) < len(names) * math.sqrt(self.alpha)
            turns = names
            if is_rounded and not self.in_name_order:
                turns = _shuffle(names, seed, "dirichlet", label, "twins")
            for name, run in _cut_by_name(order, class_counts, turns).items():
                assigned[name] += run
        return assigned


@dataclass(frozen=True)
class Quantity(PatientSplit):
    """Quantity skew: the k-th largest twin gets patients in proportion to k^-skew.

    The mix of classes is the same for all twins. The order of the twins by size is random.

    Attributes:
        skew: exponent of the size distribution. 0 gives equal sizes, and 1 a Zipf distribution.
        min_patients: minimum number of patients per twin
    """

    skew: Annotated[float, Interval(ge=0, le=4)] = 1.0
    min_patients: Annotated[int, Ge(1)] = 3

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Give the twins unequal numbers of patients with the same mix of classes.

        Raises:
            DataError: E304 with too few patients
        """
        names = sorted(twins)
        _check_patient_count(patients, names, self.min_patients)
        weights = np.arange(1, len(names) + 1, dtype=np.float64) ** -self.skew
        counts = _apportion_patients(len(patients), weights, self.min_patients)
        by_size = _shuffle(names, seed, "quantity")
        return _cut_into_chunks(interleave_classes(patients, seed, "quantity"), counts, by_size)


@dataclass(frozen=True)
class Pathological(PatientSplit):
    """Label skew in which every twin has patients of exactly `classes` classes.

    This is the "pathological" split of McMahan et al. 2017 (arXiv:1602.05629), in the form "#C = k"
    of Li et al. 2022 (arXiv:2102.02079). Each class is divided evenly among the twins that have it.

    Attributes:
        classes: number of classes per twin. The class of a patient is the most frequent label of
            their images.
        in_name_order: whether the twins take turns in the order of their names, as in runs of 0.7.0
            and earlier. A twin's data then depend on its place in the graph.
    """

    classes: Annotated[int, Ge(1)] = 2
    in_name_order: bool = False
    needs_classes: ClassVar[bool] = True

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Give each twin random classes, such that all classes have equally many twins (+-1).

        Raises:
            DataError: E304 if there are too few classes, twins or patients
        """
        by_class = _group_by_class(patients)
        twins_by_class = self.assign_classes(list(by_class), twins, seed)
        assigned: dict[str, list[str]] = defaultdict(list)
        for label, keys in by_class.items():
            _check_patient_count(keys, twins_by_class[label], 1, " of one class")
            order = _shuffle(keys, seed, "one_class", label)
            for name, chunk in _cut_evenly(order, twins_by_class[label]).items():
                assigned[name] += chunk
        return dict(assigned)

    def assign_classes(
        self, present: Sequence[int], twins: Sequence[str], seed: int
    ) -> dict[int, list[str]]:
        """Return the twins of each class, or raise E304 if there are too few of either."""
        self._check_class_count(len(present), len(twins))
        twins_by_class: dict[int, list[str]] = {label: [] for label in present}
        # Consecutive turns complement each other, so neighbours in a graph must not have them.
        names = sorted(twins)
        turns = names if self.in_name_order else _shuffle(names, seed, "pathological")
        for name in turns:
            labels = list(present)
            if self.classes > 1:  # otherwise there are no combinations to vary
                make_generator(seed, "split", "pathological", name).shuffle(labels)
            labels.sort(key=lambda label: len(twins_by_class[label]))
            for label in labels[: self.classes]:
                twins_by_class[label].append(name)
        return twins_by_class

    def _check_class_count(self, classes: int, twins: int) -> None:
        if self.classes > classes:
            problem = f"each twin should get {self.classes} classes, but the data have {classes}"
            fix = "lower data.split.classes"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)
        if twins * self.classes < classes:
            problem = (
                f"the data have {classes} classes, but {format_count(twins, 'twin')} with"
                f" {self.classes} each can hold only {twins * self.classes}"
            )
            fix = "use more twins, or more classes per twin: {use: pathological, classes: N}"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)


@dataclass(frozen=True)
class OneClass(Pathological):
    """Strongest label skew: every twin has patients of one class only."""

    classes: int = field(default=1, init=False)


@runtime_checkable
class ScannerSplit(Protocol):
    """Interface of splits that give each twin the images of one scanner.

    The common test set then has patients of every scanner.
    """

    def group_by_scanner(self, patients: Patients) -> dict[str, tuple[str, list[Sample]]]:
        """Assign each patient to one scanner group, keeping only that group's images."""
        ...


@dataclass(frozen=True)
class ByScanner(PatientSplit):
    """Feature skew: each twin gets the patients of one scanner or vendor.

    A patient with images from several scanner groups belongs to the group that has most of the
    images. Ties go to the rarer group. The patient's other images are left out, so that a twin sees
    only its scanner.

    Attributes:
        by: whether images are grouped by `vendor` ("SIEMENS") or by `scanner` ("SIEMENS B70f").
            Each twin gets one group: that of its own name, or else the next in alphabetical order.
        twins: explicit assignment that replaces `by`. Maps each twin to a scanner name, a prefix of
            scanner names ("SIEMENS", "GE"), or a list of these. Twins with the same entry share the
            patients evenly.
        in_name_order: whether the twins take turns in the order of their names, as in runs of 0.7.0
            and earlier. A twin's data then depend on its place in the graph.
    """

    by: Literal["vendor", "scanner"] = "vendor"
    twins: dict[str, str | tuple[str, ...]] | None = None
    in_name_order: bool = False

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Divide the patients of each scanner among its twins.

        Raises:
            DataError: E303 if scanners and twins do not match, E304 if a scanner has too few
                patients
        """
        patient_group = {key: group for key, (group, _) in self.group_by_scanner(patients).items()}
        twins_by_group = self.match_twins(sorted(set(patient_group.values())), sorted(twins))
        assigned: dict[str, list[str]] = {}
        keys_by_group = group_by(patients, patient_group.__getitem__)
        for group, names in twins_by_group.items():
            members = {key: patients[key] for key in keys_by_group.get(group, ())}
            _check_patient_count(members, names, 1, f" from {group}")
            order = interleave_classes(members, seed, "scanner", group)
            turns = (
                names if self.in_name_order else _shuffle(names, seed, "scanner", group, "twins")
            )
            assigned |= _cut_evenly(order, turns)
        return assigned

    def group_by_scanner(self, patients: Patients) -> dict[str, tuple[str, list[Sample]]]:
        """Map each patient to their scanner group and their images from that group.

        Raises:
            DataError: E303 if an image has no scanner, or its scanner does not match exactly one
                entry of `twins`
        """
        origin = self._get_origin
        all_samples = [sample for samples in patients.values() for sample in samples]
        scanners = sorted({*map(origin, all_samples)})
        entries = {*self._list_prefixes().values()}
        group_of = {one: self._scanner_group(one, scanners, entries) for one in scanners}
        group_sizes = Counter(group_of[origin(sample)] for sample in all_samples)
        grouped = {}
        turns: list[int] = []  # a random order of the patients, in which they settle full ties
        for position, (key, samples) in enumerate(patients.items()):
            groups = [group_of[origin(sample)] for sample in samples]
            if groups.count(groups[0]) == len(groups):  # the usual case, and much faster
                grouped[key] = groups[0], list(samples)
                continue
            counts = Counter(groups)
            ranks = {name: (-counts[name], group_sizes[name]) for name in sorted(counts)}
            tied = [name for name, rank in ranks.items() if rank == min(ranks.values())]
            turns = turns or make_generator(0, "split", "ties").permutation(len(patients)).tolist()
            group = tied[0 if self.in_name_order else turns[position] % len(tied)]
            grouped[key] = group, [s for s in samples if group_of[origin(s)] == group]
        return grouped

    def _get_origin(self, sample: Sample) -> str:
        return sample.scanner or sample.site

    def _list_prefixes(self) -> dict[str, tuple[str, ...]]:
        given = (self.twins or {}).items()
        return {name: (own,) if isinstance(own, str) else own for name, own in given}

    def _scanner_group(
        self, scanner: str, scanners: Sequence[str], entries: Iterable[tuple[str, ...]]
    ) -> str:
        if not scanner:
            problem = "some images have no scanner name"
            fix = "fill a column site or scanner in every line, or use another split"
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split", fix=fix)
        if self.twins is None:
            return scanner.split(" ")[0] if self.by == "vendor" else scanner
        fitting = {entry for entry in entries if scanner.startswith(entry)}
        # Prefer exact matches, so that scanner CT10 does not also fall under the prefix CT1.
        exact = {entry for entry in fitting if scanner in entry}
        texts = sorted(map(", ".join, exact or fitting))
        if len(texts) != 1:
            matches = f"several entries: {', '.join(texts)}" if texts else "no twin"
            problem = f"scanner {scanner} belongs to {matches}"
            fix = "scanners: " + ", ".join(scanners)
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split.twins", fix=fix)
        return texts[0]

    def match_twins(self, groups: Sequence[str], names: Sequence[str]) -> dict[str, list[str]]:
        """Map each scanner group to the twins that share its patients."""
        if self.twins is None:
            if len(groups) != len(names):
                scanners = format_count(len(groups), "scanner")
                twins = format_count(len(names), "twin")
                problem = f"the data have {scanners} ({', '.join(groups)}) for {twins}"
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    problem,
                    where="data.split",
                    fix=f"use {format_count(len(groups), 'twin')}, or name the scanner of each in"
                    " split.twins",
                )
            if self.in_name_order:
                return {group: [name] for group, name in zip(groups, names, strict=True)}
            return _pair_by_name(groups, names)
        # An explicit assignment must name exactly the twins, and each entry needs patients.
        for name in sorted(set(self.twins) ^ set(names)):
            if name in names:
                problem = f"twin {name} has no scanner assigned to it in split.twins"
                fix = suggest_name(name, groups)
            else:
                problem = f"{name} is not a twin of this scenario"
                fix = suggest_name(name, names)
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split.twins", fix=fix)
        texts = {name: ", ".join(own) for name, own in self._list_prefixes().items()}
        for name, text in sorted(texts.items()):
            if text not in groups:
                problem = f"no patient belongs to scanner {text} of twin {name}"
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    problem,
                    where="data.split.twins",
                    fix=suggest_name(text, groups),
                )
        return {group: [name for name in names if texts[name] == group] for group in groups}


@dataclass(frozen=True)
class BySite(ByScanner):
    """Natural partition: every twin has the patients of its own site.

    Attributes:
        twins: maps each twin to a site name, a prefix of site names, or a list of these. By
            default, each twin gets the site of its own name, or else the next in alphabetical
            order.
    """

    by: Literal["scanner"] = field(default="scanner", init=False)

    def _get_origin(self, sample: Sample) -> str:
        return sample.site or sample.scanner


def _pair_by_name(groups: Sequence[str], names: Sequence[str]) -> dict[str, list[str]]:
    """Give each twin the group of its name in any letter case, and the others theirs in order."""
    by_spelling = {name.casefold(): name for name in names}
    pairs = {group: by_spelling.pop(group.casefold(), "") for group in groups}
    if len({*map(str.casefold, groups)}) < len(groups):  # only the exact spelling tells them apart
        pairs = {group: group if group in names else "" for group in groups}
    taken = set(pairs.values())
    others = (name for name in names if name not in taken)
    return {group: [name or next(others)] for group, name in pairs.items()}


def _check_patient_count(
    patients: Collection[str], names: Sequence[str], min_patients: int, origin: str = ""
) -> None:
    if len(patients) < min_patients * len(names):
        problem = (
            f"too few patients: {format_count(len(patients), 'patient')}{origin} for"
            f" {format_count(len(names), 'twin')} with at least {min_patients} each"
        )
        fix = "use more data or fewer twins, or lower split.min_patients or test"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)


def group_by_patient(samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    """Return the samples of each patient, in the order in which the patients first occur."""
    return group_by(samples, lambda sample: sample.patient)


def majority_label(samples: Sequence[Sample]) -> int:
    """Return the most frequent label of a patient's samples, or the smallest in a tie."""
    if len(samples) == 1:  # the common case in large data sets, where counting would be slow
        return samples[0].label
    count = Counter(sample.label for sample in samples)
    return min(count, key=lambda label: (-count[label], label))


def find_majority_site_or_scanner(samples: Sequence[Sample]) -> str:
    """Return the site or scanner of most of a patient's samples, or "" if it is unknown."""
    if len(samples) == 1:
        return samples[0].site or samples[0].scanner
    count = Counter(sample.site or sample.scanner for sample in samples)
    return min(count, key=lambda origin: (-count[origin], origin))


def _group_by_class(patients: Patients) -> dict[int, list[str]]:
    by_class = group_by(sorted(patients), lambda key: majority_label(patients[key]))
    return dict(sorted(by_class.items()))


def _shuffle(keys: Sequence[str], seed: int, *purpose: str | int) -> list[str]:
    order = make_generator(seed, "split", *purpose).permutation(len(keys))
    return [keys[i] for i in order.tolist()]


def interleave_classes(patients: Patients, seed: int, *purpose: str) -> list[str]:
    """Return the patients in a random order in which every class is spread evenly."""
    positions = []
    for label, keys in _group_by_class(patients).items():
        order = _shuffle(keys, seed, *purpose, label)
        # Without a random offset, every chunk would begin with the first class.
        start = make_generator(seed, "split", *purpose, label, "start").random()
        positions += [((i + start) / len(order), label, key) for i, key in enumerate(order)]
    return [key for _, _, key in sorted(positions)]


def shuffle_within_sites(
    patients: Patients, site_of: Mapping[str, str], seed: int, purpose: str
) -> dict[str, dict[str, int]]:
    """Group the patients in `site_of` by site, in a random order, each with their class."""
    sites: dict[str, dict[str, Sequence[Sample]]] = defaultdict(dict)
    for key, site in site_of.items():
        sites[site][key] = patients[key]
    return {
        site: {
            key: majority_label(own[key]) for key in interleave_classes(own, seed, purpose, site)
        }
        for site, own in sites.items()
    }


def _apportion_patients(count: int, weights: npt.NDArray[np.float64], min_share: int) -> list[int]:
    """Divide `count` in proportion to `weights` by the largest remainder method.

    Counts below `min_share` are then raised at the expense of the largest count.
    """
    exact = count * weights / weights.sum()
    shares = np.floor(exact).astype(np.int64)
    # Stable, so that equal remainders are served in the same order on every machine.
    for i in np.argsort(shares - exact, kind="stable")[: count - int(shares.sum())]:
        shares[i] += 1
    while shares.min() < min_share:
        shares[shares.argmax()] -= 1
        shares[shares.argmin()] += 1
    return [int(share) for share in shares]


def _cut_evenly(order: Sequence[str], names: Sequence[str]) -> dict[str, list[str]]:
    """Divide a list of patients among the twins in consecutive chunks of nearly equal size."""
    return _cut_by_name(order, _apportion_patients(len(order), np.ones(len(names)), 1), names)


def _cut_by_name(
    order: Sequence[str], counts: Sequence[int] | npt.NDArray[np.int64], names: Sequence[str]
) -> dict[str, list[str]]:
    """Cut randomly ordered patients into chunks, which only the twins' counts determine.

    A resumed run relies on this: it compares the counts to find out whether its split is the same.
    """
    count_of = dict(zip(names, counts, strict=True))
    return _cut_into_chunks(order, [count_of[name] for name in sorted(names)], sorted(names))


def _cut_into_chunks(
    order: Sequence[str], counts: Sequence[int] | npt.NDArray[np.int64], names: Sequence[str]
) -> dict[str, list[str]]:
    """Divide a list of patients among the twins in consecutive chunks of the given sizes."""
    ends = np.cumsum(counts)
    return {
        name: list(order[int(end) - int(n) : int(end)])
        for name, n, end in zip(names, counts, ends, strict=True)
    }
