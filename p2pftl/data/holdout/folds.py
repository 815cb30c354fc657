"""Choose the test patients of one fold of a cross-validation."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.split import Patients, interleave_classes, majority_label


@dataclass(frozen=True)
class Fold:
    """Fold `number`, from 1, of `count` folds; with "sites", each site is a fold.

    Attributes:
        is_shuffled: False to deal the patients in their given order, whatever seed and sites are
    """

    count: int | Literal["sites"]
    number: int
    is_shuffled: bool = True

    def find_site(self, twins: Sequence[str]) -> str:
        """Return the twin whose site this fold leaves out; "" for a fold of patients."""
        return sorted(twins)[self.number - 1] if self.count == "sites" else ""

    def select_patients(
        self, patients: Patients, sites: Mapping[str, Sequence[str]], seed: int
    ) -> set[str]:
        """Return the test patients; each patient of `sites` is in exactly one fold.

        Raises:
            DataError: E304 if the fold is empty
        """
        if self.count == "sites":
            return {*sites[self.find_site(list(sites))]}
        site_of = {key: site for site, keys in sites.items() for key in keys}
        known = {key: samples for key, samples in patients.items() if key in site_of}
        if self.is_shuffled:
            folds = _deal_stratified(known, site_of, self.count, seed)
        else:
            folds = _deal_in_order(known, self.count)
        if tested := {key for key, fold in folds.items() if fold == self.number - 1}:
            return tested
        problem = f"{format_count(len(known), 'patient')} leave fold {self.number} empty"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.folds", fix="use fewer folds")


def _deal_stratified(
    patients: Patients, site_of: Mapping[str, str], count: int, seed: int
) -> dict[str, int]:
    """Give each patient the fold with the fewest like it: of its site and class, site, class."""
    labels = {key: majority_label(samples) for key, samples in patients.items()}
    sizes = Counter(labels.values())
    folds = {}
    dealt: dict[object, list[int]] = defaultdict(lambda: [0] * count)
    shuffled = interleave_classes(patients, seed, "folds")
    # Rare classes come first, while every fold is still open to them.
    for key in sorted(shuffled, key=lambda key: (sizes[labels[key]], labels[key], site_of[key])):
        groups = [
            dealt[one] for one in ((site_of[key], labels[key]), site_of[key], labels[key], ())
        ]
        folds[key] = min(zip(*groups, range(count), strict=True))[-1]
        for group in groups:
            group[folds[key]] += 1
    return folds


def _deal_in_order(patients: Patients, count: int) -> dict[str, int]:
    """Deal the patients of each class, which is their highest label, to the folds in turn."""
    dealt = Counter[int]()
    folds = {}
    for key, samples in patients.items():
        label = max(sample.label for sample in samples)
        folds[key] = dealt[label] % count
        dealt[label] += 1
    return folds
