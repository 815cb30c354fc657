"""Draw test sets, validation sets and folds that are stratified by site and class.

Every part of a site has that site's own class mix, to within one patient. For example, a site with
10 ill and 90 normal patients gives 2 and 18 of them to a test set of 20 %, whatever the other
sites hold.

The functions take each site's patients in a random order, which the caller chooses, and decide how
many patients of each class to take from the front. They all round these numbers with
`_select_patients`. A rounding error at one site is made up for at the next, so that a rare class is
represented even if every site is small.

scikit-learn's `StratifiedGroupKFold` does not fit here. It balances images instead of patients,
gives no bound for a single site, and supports only fractions of the form 1/k.
"""

import math
from collections import Counter
from collections.abc import Collection, Hashable, Mapping

ShuffledPatients = Mapping[str, Hashable]
"""The class of each patient of one site, with the patients in a random order."""

MIN_PATIENTS_FOR_VALIDATION = 3


def draw_test_patients(
    sites: Mapping[str, ShuffledPatients], fraction: float, *, needs_every_class: bool = True
) -> list[str]:
    """Draw `fraction` of each site's patients for testing, stratified by class.

    A site with two or more patients gives at least one, and keeps at least one.

    Args:
        needs_every_class: whether a class with two or more patients must be in the test set,
            even if its share rounds to zero
    """
    if fraction <= 0:
        return []
    mixes = {site: Counter(patients.values()) for site, patients in sorted(sites.items())}
    # A class that is still missing is taken from the site that can spare it best.
    donors = _find_largest_sites(mixes) if needs_every_class else {}
    shortfall: dict[Hashable, float] = {}
    drawn: list[str] = []
    for site, mix in mixes.items():
        patients = sites[site]
        count = _count_held_out(len(patients), fraction)
        required = [label for label in mix if donors.get(label) == site]
        selected = _select_patients(patients, mix, count, fraction, shortfall, required)
        for key in selected[: len(patients) - 1]:
            donors.pop(patients[key], None)
            drawn.append(key)
    return drawn


def draw_validation_patients(
    patients: ShuffledPatients,
    fraction: float,
    test_classes: Collection[Hashable],
    shortfall: dict[Hashable, float],
) -> list[str]:
    """Draw `fraction` of one site's remaining patients for validation.

    The training patients are left with the class mix of the whole site, and with every class if
    possible. A site with three or more remaining patients gives at least one.

    Args:
        patients: the site's patients who are not in the test set
        test_classes: the class of each test patient who was drawn from this site
        shortfall: the rounding errors of the earlier sites, at first empty. Updated in place.
    """
    if fraction <= 0 or len(patients) < MIN_PATIENTS_FOR_VALIDATION:
        return []
    available = Counter(patients.values())
    mix = available + Counter(test_classes)
    count = len(patients) - _count_held_out(len(patients), fraction)
    # Select the training patients, so that two rounding errors do not add up in their class mix.
    backwards = dict(reversed(list(patients.items())))
    share = count / mix.total()
    training = set(_select_patients(backwards, mix, count, share, shortfall, available))
    held_out = [key for key in patients if key not in training]
    return held_out or [max(patients, key=lambda key: available[patients[key]])]


def draw_fold(sites: Mapping[str, ShuffledPatients], folds: int, number: int) -> list[str]:
    """Select the test patients of one stratified cross-validation fold.

    `number` counts from 1. Each patient is in exactly one fold.

    The first fold takes 1/k of the patients, the second 1/(k - 1) of the rest, and so on.
    """
    remaining = [dict(patients) for _, patients in sorted(sites.items())]
    drawn: list[str] = []
    for folds_left in range(folds, folds - number, -1):
        shortfall: dict[Hashable, float] = {}
        drawn = []
        patients_seen = 0
        for patients in remaining:
            # Rounding the running total spreads the patients of small sites over all folds.
            patients_seen += len(patients)
            count = math.ceil(patients_seen / folds_left) - len(drawn)
            mix = Counter(patients.values())
            for key in _select_patients(patients, mix, count, 1 / folds_left, shortfall):
                drawn.append(key)
                del patients[key]
    return drawn


def _select_patients(
    patients: ShuffledPatients,
    mix: Counter[Hashable],
    count: int,
    fraction: float,
    shortfall: dict[Hashable, float],
    required: Collection[Hashable] = (),
) -> list[str]:
    """Select a stratified sample of one site's patients.

    `count` patients are selected in the proportions of `mix`, by the largest remainder method.

    Args:
        mix: number of the site's patients in each class
        fraction: the fraction of `mix` from which `count` was rounded
        shortfall: how many patients of each class earlier sites gave too few. Updated in place.
        required: classes that get a patient even if this exceeds `count`
    """
    available = Counter(patients.values())
    total = mix.total()
    exact = {label: count * mix[label] / total for label in available}
    quotas = {label: min(math.floor(exact[label]), available[label]) for label in available}
    for label in required:
        quotas[label] = max(quotas[label], 1)

    def rank_class(label: Hashable) -> tuple[bool, bool, bool, float]:
        remainder = exact[label] - quotas[label]
        # The quota also stays within one patient of the class's unrounded share. The rounding
        # here only removes floating-point noise, as in 0.2 * 15.
        gap = round(fraction * mix[label] - quotas[label], 9)
        return remainder > 0, gap >= 1, gap > 0, remainder + shortfall.get(label, 0.0)

    for _ in range(count - sum(quotas.values())):
        unfilled = [label for label in quotas if quotas[label] < available[label]]
        quotas[max(unfilled, key=rank_class)] += 1
    for label, quota in quotas.items():
        shortfall[label] = shortfall.get(label, 0.0) + fraction * mix[label] - quota

    selected = []
    for key, label in patients.items():
        if quotas[label]:
            quotas[label] -= 1
            selected.append(key)
    return selected


def _count_held_out(patients: int, fraction: float) -> int:
    """Compute how many of a site's patients to hold out from training.

    This rounds `fraction` of the patients, holding out at least one and keeping at least one.
    """
    return min(max(round(fraction * patients), 1), patients - 1)


def _find_largest_sites(mixes: Mapping[str, Counter[Hashable]]) -> dict[Hashable, str]:
    """Find the site with the most patients of each class.

    Classes with fewer than two patients in total are left out.
    """
    totals = sum(mixes.values(), Counter[Hashable]())
    return {
        label: max((mix[label], site) for site, mix in mixes.items())[1]
        for label, total in totals.items()
        if total > 1
    }
