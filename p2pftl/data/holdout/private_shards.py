"""Divide the patients of a private simulation among twins and parts.

A stratified split assigns all patients together, so that one more patient moves many others.
A private run therefore draws twin, part and fold from the seed and the patient's own key.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, Shard
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.partition_table import PartitionTable
from p2pftl.data.holdout.shards import check_one_split_per_patient, check_shards, split_into_shards
from p2pftl.data.split import (
    ByScanner,
    Dirichlet,
    Iid,
    Pathological,
    Patients,
    Quantity,
    find_majority_site_or_scanner,
    group_by_patient,
    majority_label,
)

PARTS = ("train", "val", "test")


def choose_part(draw: float, test: float, validation: float) -> str:
    """Convert a uniform number in [0, 1) to "train", "val" or "test"."""
    if draw < test:
        return "test"
    if draw < test + (1 - test) * validation:
        return "val"
    return "train"


def choose_own_part(
    given: str, known: Collection[str], draw: float, test: float, validation: float
) -> str:
    """Choose train, val or test for one patient, independently of all other patients.

    The manifest (`given`) takes precedence over earlier splits (`known`), and these over the draw.
    """
    if given in ("val", "test"):
        return given
    if given == "train":  # the table excludes this patient from the test set
        known = [part for part in known if part != "test"]
        test = 0.0
    if known:
        return min(known, key=PARTS.index)
    return choose_part(draw, test, validation)


def draw_shards_independently(
    catalogue: Catalogue,
    twins: Sequence[str],
    split: PatientSplit,
    test: float,
    validation: float,
    seed: int,
    left_out_sites: Sequence[str] = (),
    fold: Fold | None = None,
) -> dict[str, Shard]:
    """Draw each patient's twin and part from the seed and that patient's own samples.

    See `split_into_shards` for the arguments.

    Raises:
        DataError: E165 for a split that needs all patients, E303, E304, E306
    """
    if isinstance(split, PartitionTable) and not fold:  # each patient's own lines decide
        return split_into_shards(catalogue, twins, split, test, validation, seed, left_out_sites)
    patients = group_by_patient(catalogue.samples)
    check_one_split_per_patient(patients)
    stable_keys = dict(zip(catalogue.samples, list_split_keys(catalogue), strict=True))
    sites = sorted((*twins, *left_out_sites))
    choices = _list_site_choices(patients, split, sites, len(catalogue.classes), seed)
    held_out_site = fold.find_held_out_site(twins) if fold else ""
    keeps_training_marks = fold is not None or _has_given_test_set(patients)
    members: dict[tuple[str, str], list[Sample]] = defaultdict(list)
    tested: list[Sample] = []
    for patient, samples in patients.items():
        key = min(stable_keys[sample] for sample in samples)
        generator = make_generator(seed, "split", "alone", key)
        draw = generator.random()
        shares = _compute_twin_shares(split, len(choices[patient]), majority_label(samples), seed)
        site = str(generator.choice(choices[patient], p=shares))
        given = samples[0].split
        if site in (held_out_site, *left_out_sites) or (fold and fold.has_patient(key, seed)):
            given = "test"
        elif fold and given != "val":
            given = "train"
        elif given == "train" and not keeps_training_marks:
            given = ""
        part = choose_own_part(given, (), draw, test, validation)
        if isinstance(split, ByScanner) and part != "test":
            members[site, part] += split.group_by_scanner({patient: samples})[patient][1]
        else:
            members[site, part] += samples
        if part == "test" and site not in left_out_sites:
            tested += samples
    common_test = _require_test_samples(tested)
    shards = {}
    for name in twins:
        if name != held_out_site:
            train, held_out, own_test = (tuple(members[name, part]) for part in PARTS)
            shards[name] = Shard(train, held_out, common_test, own_test)
    check_shards(shards, catalogue, is_fold=fold is not None)
    for name in left_out_sites:
        own_test = _require_test_samples(members[name, "test"])
        shards[name] = Shard((), (), own_test, own_test)
    return shards


def list_split_keys(catalogue: Catalogue) -> list[str]:
    """Return the hash of each sample's patient ID, or of its pixels if no patients are named.

    Pseudonyms will not do, because they count the other patients.
    """
    if not catalogue.identities:  # a custom data source, whose keys are its own
        return [sample.patient for sample in catalogue.samples]
    if catalogue.group == "patient":
        return [(one.patient or one.images)[0].hex() for one in catalogue.identities]
    return [(one.images or one.patient)[0].hex() for one in catalogue.identities]


def _has_given_test_set(patients: Patients) -> bool:
    """Return whether the data mark test patients, or raise E165 if one patient decides that."""
    marks = [samples[0].split for samples in patients.values()]
    if marks.count("test") == 1 and "train" in marks:
        problem = "only one patient is marked as test, and so decides how all others are split"
        raise DataError(codes.PRIVACY_LEAK, problem, where="data", fix="mark more, or none")
    return "test" in marks


def _require_test_samples(samples: Sequence[Sample]) -> tuple[Sample, ...]:
    if not samples:
        problem = "no test patient was drawn"
        fix = "mark some patients as test, raise data.test, or use fewer folds or sites"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix=fix)
    return tuple(samples)


def _list_site_choices(
    patients: Patients, split: PatientSplit, sites: list[str], classes: int, seed: int
) -> dict[str, list[str]]:
    """Return the sites to which each patient may go."""
    choices = dict.fromkeys(patients, sites)
    if isinstance(split, ByScanner):
        scanners = {
            key: split.group_by_scanner({key: own})[key][0]
            for key, own in patients.items()
            if own[0].split != "test" or find_majority_site_or_scanner(own)
        }
        by_scanner = split.match_twins(sorted(set(scanners.values())), sites)
        choices |= {key: by_scanner[scanner] for key, scanner in scanners.items()}
    elif isinstance(split, Pathological):
        by_class = split.assign_classes(range(classes), sites, seed)
        choices = {key: by_class[majority_label(own)] for key, own in patients.items()}
    elif isinstance(split, PartitionTable):
        listed = split.assign_patients(patients, sites, classes, seed)
        choices = {key: [site] for site, keys in listed.items() for key in keys}
    return choices


def _compute_twin_shares(split: PatientSplit, twins: int, label: int, seed: int) -> list[float]:
    """Return the probability of each twin for a patient of one class."""
    weights: npt.NDArray[np.floating]
    if type(split) is Iid or isinstance(split, ByScanner | Pathological | PartitionTable):
        weights = np.ones(twins)
    elif type(split) is Quantity:
        weights = (make_generator(seed, "split", "sizes").permutation(twins) + 1.0) ** -split.skew
    elif type(split) is Dirichlet:
        weights = make_generator(seed, "split", "shares", label).dirichlet([split.alpha] * twins)
    else:
        problem = "this split sees all patients together, so one patient could move the others"
        fix = "use a built-in split, or a partition table"
        raise DataError(codes.PRIVACY_LEAK, problem, where="data.split", fix=fix)
    return list(weights / weights.sum())
