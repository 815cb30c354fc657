"""Partition patients among the twins: IID, label skew, quantity skew, by scanner or site.

A patient is what the data source says cannot be divided (Sample.patient). Splits only move whole
patients, so images of one patient are never in two twins, or in both training and test set.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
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

Patients = Mapping[str, Sequence[Sample]]


@dataclass(frozen=True)
class Iid(PatientSplit):
    """IID partition: the same number of patients (+-1) and mix of classes for every twin."""

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Give each twin in turn one patient, class after class, in random order.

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
    """Non-IID label skew: the twins' shares of each class are drawn from Dirichlet(alpha).

    Hsu, Qi, Brown 2019 (arXiv:1909.06335); shares per class, over the twins, as in Li et al. 2022
    (arXiv:2102.02079).

    Attributes:
        alpha: concentration; 100 is nearly IID, with 0.1 most twins have one or two classes
        min_patients: least number of patients per twin; other draws are rejected
    """

    alpha: Annotated[float, Gt(0), Le(1e6)] = 0.5
    min_patients: Annotated[int, Ge(1)] = 3
    needs_classes: ClassVar[bool] = True

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Use the first of 20,000 draws that gives every twin `min_patients` patients.

        Raises:
            DataError: E304 if no draw does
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
            f"no Dirichlet({self.alpha:g}) draw of 20,000 gives {len(names)} twins"
            f" {self.min_patients} patients each of {len(patients)}",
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
        """Assign `counts` [classes, twins] random patients of each class."""
        assigned: dict[str, list[str]] = {name: [] for name in names}
        for (label, keys), class_counts in zip(by_class.items(), counts, strict=True):
            order = _shuffle(keys, seed, "dirichlet", label)
            for name, run in _cut_into_runs(order, class_counts, names).items():
                assigned[name] += run
        return assigned


@dataclass(frozen=True)
class Quantity(PatientSplit):
    """Quantity skew: the k-th largest twin gets a share of patients proportional to k^-skew.

    The mix of classes is the same for all twins. The order of the twins by size is random.

    Attributes:
        skew: exponent; 0 gives equal shares, 1 a Zipf distribution
        min_patients: least number of patients per twin
    """

    skew: Annotated[float, Interval(ge=0, le=4)] = 1.0
    min_patients: Annotated[int, Ge(1)] = 3

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Cut an order with evenly mixed classes into runs of unequal length.

        Raises:
            DataError: E304 with too few patients
        """
        names = sorted(twins)
        _check_patient_count(patients, names, self.min_patients)
        weights = np.arange(1, len(names) + 1, dtype=np.float64) ** -self.skew
        counts = _apportion_patients(len(patients), weights, self.min_patients)
        by_size = _shuffle(names, seed, "quantity")
        return _cut_into_runs(interleave_classes(patients, seed, "quantity"), counts, by_size)


@dataclass(frozen=True)
class OneClass(PatientSplit):
    """Strongest label skew: every twin has patients of one class only.

    The class of a patient is the most frequent label of its images.
    """

    needs_classes: ClassVar[bool] = True

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Give twin i an equal share of class i mod K.

        Raises:
            DataError: E304 with fewer twins than classes
        """
        names = sorted(twins)
        by_class = _group_by_class(patients)
        if len(names) < len(by_class):
            problem = (
                f"one_class needs a twin per class: {len(by_class)} classes, {len(names)} twins"
            )
            fix = "use dirichlet, or more twins"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)
        assigned: dict[str, list[str]] = {}
        for i, (label, keys) in enumerate(by_class.items()):
            class_twins = names[i :: len(by_class)]
            _check_patient_count(keys, class_twins, 1)
            order = _shuffle(keys, seed, "one_class", label)
            assigned |= _cut_evenly(order, class_twins)
        return assigned


@runtime_checkable
class ScannerSplit(Protocol):
    """Interface of splits that give each twin the images of one scanner.

    The common test set then has patients of every scanner.
    """

    def group_by_scanner(self, patients: Patients) -> dict[str, tuple[str, list[Sample]]]:
        """Return patient -> (its scanner group, its images from that group)."""
        ...


@dataclass(frozen=True)
class ByScanner(PatientSplit):
    """Feature skew: every twin has the patients of its own scanner.

    A patient with images from several groups belongs to the group with most of them (at a tie, to
    the rarer group). The other images are left out, so that a twin sees its own scanner only.

    Attributes:
        by: grouping of the images: vendor ("SIEMENS") or scanner ("SIEMENS B70f"). Groups and twins
            are matched in alphabetical order, one group per twin.
        twins: replaces `by`: twin -> the name of its scanner, the first characters of its scanners'
            names ("SIEMENS", "GE"), or a list of these. Twins with the same text share the
            patients evenly.
    """

    by: Literal["vendor", "scanner"] = "vendor"
    twins: dict[str, str | tuple[str, ...]] | None = None

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Divide the patients of each scanner among its twins.

        Raises:
            DataError: E303 if scanners and twins do not match, E304 if a scanner has too few
                patients
        """
        patient_group = {key: group for key, (group, _) in self.group_by_scanner(patients).items()}
        twins_by_group = self._match_twins(sorted(set(patient_group.values())), sorted(twins))
        assigned: dict[str, list[str]] = {}
        for group, names in twins_by_group.items():
            members = {key: patients[key] for key in patients if patient_group[key] == group}
            _check_patient_count(members, names, 1, f" from {group}")
            order = interleave_classes(members, seed, "scanner", group)
            assigned |= _cut_evenly(order, names)
        return assigned

    def group_by_scanner(self, patients: Patients) -> dict[str, tuple[str, list[Sample]]]:
        """Return patient -> (its scanner group, its images from that group).

        Raises:
            DataError: E303 if an image has no scanner, or its scanner belongs to no single twin
        """
        origin = self._get_origin
        all_samples = [sample for samples in patients.values() for sample in samples]
        scanners = sorted({*map(origin, all_samples)})
        group_of = {scanner: self._scanner_group(scanner, scanners) for scanner in scanners}
        group_sizes = Counter(group_of[origin(sample)] for sample in all_samples)
        grouped = {}
        for key, samples in patients.items():
            counts = Counter(group_of[origin(sample)] for sample in samples)
            _, _, group = min((-counts[name], group_sizes[name], name) for name in counts)
            grouped[key] = group, [s for s in samples if group_of[origin(s)] == group]
        return grouped

    def _get_origin(self, sample: Sample) -> str:
        return sample.scanner or sample.site

    def _list_texts(self) -> dict[str, tuple[str, ...]]:
        given = (self.twins or {}).items()
        return {name: (own,) if isinstance(own, str) else own for name, own in given}

    def _scanner_group(self, scanner: str, scanners: Sequence[str]) -> str:
        if not scanner:
            problem = "some images have no scanner name"
            fix = "fill a column site or scanner in every line, or use another split"
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split", fix=fix)
        if self.twins is None:
            return scanner.split(" ")[0] if self.by == "vendor" else scanner
        fitting = {own for own in self._list_texts().values() if scanner.startswith(own)}
        exact = {own for own in fitting if scanner in own}  # CT10 is not one of CT1
        texts = sorted(map(", ".join, exact or fitting))
        if len(texts) != 1:
            matches = f"several texts: {', '.join(texts)}" if texts else "no twin"
            problem = f"scanner {scanner} belongs to {matches}"
            fix = "scanners: " + ", ".join(scanners)
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split.twins", fix=fix)
        return texts[0]

    def _match_twins(self, groups: Sequence[str], names: Sequence[str]) -> dict[str, list[str]]:
        """Return scanner group -> twins that share its patients; all `groups` have patients."""
        if self.twins is None:
            if len(groups) != len(names):
                scanners = format_count(len(groups), "scanner")
                problem = f"{scanners} ({', '.join(groups)}) for {format_count(len(names), 'twin')}"
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    problem,
                    where="data.split",
                    fix=f"use {format_count(len(groups), 'twin')}, or name the scanner of each in"
                    " split.twins",
                )
            return {group: [name] for group, name in zip(groups, names, strict=True)}
        for name in sorted(set(self.twins) ^ set(names)):
            if name in names:
                problem = f"twin {name} has no scanner"
                fix = suggest_name(name, groups)
            else:
                problem = f"{name} is not a twin"
                fix = suggest_name(name, names)
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split.twins", fix=fix)
        texts = {name: ", ".join(own) for name, own in self._list_texts().items()}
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
        twins: twin -> the name of its site, the first characters of its sites' names, or a list of
            these. Default: sites and twins are matched in alphabetical order, one site per twin.
    """

    by: Literal["scanner"] = field(default="scanner", init=False)

    def _get_origin(self, sample: Sample) -> str:
        return sample.site or sample.scanner


def _check_patient_count(
    patients: Collection[str], names: Sequence[str], min_patients: int, origin: str = ""
) -> None:
    if len(patients) < min_patients * len(names):
        problem = (
            f"{format_count(len(patients), 'patient')}{origin} for"
            f" {format_count(len(names), 'twin')} with at least {min_patients} each"
        )
        fix = "use more data or fewer twins, or lower split.min_patients or test"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)


def group_by_patient(samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    """Return the samples of each patient, in the order in which the patients first occur."""
    grouped: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        grouped[sample.patient].append(sample)
    return dict(grouped)


def majority_label(samples: Sequence[Sample]) -> int:
    """Return the class of a patient: its most frequent label, at a tie the smallest."""
    count = Counter(sample.label for sample in samples)
    return min(count, key=lambda label: (-count[label], label))


def _group_by_class(patients: Patients) -> dict[int, list[str]]:
    by_class: dict[int, list[str]] = defaultdict(list)
    for key in sorted(patients):
        by_class[majority_label(patients[key])].append(key)
    return dict(sorted(by_class.items()))


def _shuffle(keys: Sequence[str], seed: int, *purpose: str | int) -> list[str]:
    return [keys[i] for i in make_generator(seed, "split", *purpose).permutation(len(keys))]


def interleave_classes(patients: Patients, seed: int, *purpose: str) -> list[str]:
    """Return the patients in a random order in which every class is spread evenly."""
    positions = []
    for label, keys in _group_by_class(patients).items():
        order = _shuffle(keys, seed, *purpose, label)
        # else every run would begin with the first class
        start = make_generator(seed, "split", *purpose, label, "start").random()
        positions += [((i + start) / len(order), label, key) for i, key in enumerate(order)]
    return [key for _, _, key in sorted(positions)]


def _apportion_patients(count: int, weights: npt.NDArray[np.float64], min_share: int) -> list[int]:
    """Divide `count` in proportion to `weights` by the largest remainder method.

    Shares below `min_share` are then raised, at the cost of the largest.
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
    """Cut `order` into one run per name, of the same length (+-1)."""
    return _cut_into_runs(order, _apportion_patients(len(order), np.ones(len(names)), 1), names)


def _cut_into_runs(
    order: Sequence[str], counts: Sequence[int] | npt.NDArray[np.int64], names: Sequence[str]
) -> dict[str, list[str]]:
    """Cut `order` into one run per name, of the lengths `counts`."""
    ends = np.cumsum(counts)
    return {
        name: list(order[int(end) - int(n) : int(end)])
        for name, n, end in zip(names, counts, ends, strict=True)
    }
