"""Choose the test patients of one fold of a cross-validation."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.holdout.stratify import draw_fold
from p2pftl.data.split import Patients, find_majority_site_or_scanner, shuffle_within_sites


@dataclass(frozen=True)
class Fold:
    """One fold of a cross-validation over patients or sites.

    Attributes:
        count: number of folds, or "sites" to make each site a fold
        number: number of this fold, from 1
        is_shuffled: False for folds that depend only on the data, and not on the seed or the twins
    """

    count: int | Literal["sites"]
    number: int
    is_shuffled: bool = True

    def find_held_out_site(self, twins: Sequence[str]) -> str:
        """Return the twin whose site this fold holds out, or "" if folds divide patients."""
        return sorted(twins)[self.number - 1] if self.count == "sites" else ""

    def has_patient(self, key: str, seed: int) -> bool:
        """Return whether a draw for one patient alone gives this fold; never for a fold by site."""
        if self.count == "sites":
            return False
        generator = make_generator(seed if self.is_shuffled else 0, "folds", "alone", key)
        return int(generator.integers(self.count)) + 1 == self.number

    def select_patients(
        self, patients: Patients, sites: Mapping[str, Sequence[str]], seed: int
    ) -> set[str]:
        """Return this fold's test patients. Each patient of `sites` is in exactly one fold.

        Raises:
            DataError: E304 if the fold is empty
        """
        if self.count == "sites":
            return {*sites[self.find_held_out_site(list(sites))]}
        site_of = {key: site for site, keys in sites.items() for key in keys}
        if not self.is_shuffled:
            site_of = {key: find_majority_site_or_scanner(patients[key]) for key in site_of}
            seed = 0
        shuffled = shuffle_within_sites(patients, site_of, seed, "folds")
        if tested := draw_fold(shuffled, self.count, self.number):
            return set(tested)
        problem = f"fold {self.number} is empty with only {format_count(len(site_of), 'patient')}"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.folds", fix="use fewer folds")
