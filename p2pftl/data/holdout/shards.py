"""Divide the patients into shards: test, validation and training patients of each twin."""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.bags import group_rows
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, Shard, collect_class_labels
from p2pftl.data.grouping import group_by
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.partition_table import PartitionTable
from p2pftl.data.holdout.stratify import draw_test_patients, draw_validation_patients
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.split import (
    Patients,
    ScannerSplit,
    find_majority_site_or_scanner,
    group_by_patient,
    majority_label,
    shuffle_within_sites,
)

MIN_TRAINING_IMAGES = 2


def split_into_shards(
    catalogue: Catalogue,
    twins: Sequence[str],
    split: PatientSplit,
    test: float,
    validation: float,
    seed: int,
    left_out_sites: Sequence[str] = (),
    fold: Fold | None = None,
) -> dict[str, Shard]:
    """Divide a catalogue into a common test set and a training and validation set per twin.

    All parts are stratified by site and class. If the split invents the sites, as `dirichlet` does,
    the test set is drawn first and is therefore the same for every split. Each test patient is
    then attributed to one twin, in proportion to the twins' other patients of that class.

    Args:
        split: divides the patients that are not in the test set among the twins
        test: fraction of the patients for the test set. Ignored if the data source defines a test
            set (Sample.split).
        validation: fraction of each twin's patients for validation, at least one patient if the
            twin has three or more. Ignored for a twin with samples that the source marks as "val".
        left_out_sites: names of additional sites that receive patients like a twin but do not
            train. Their shards hold only test samples, which are in no other shard.
        fold: cross-validation fold that replaces `test` and the source's test set. A patient has
            the same site in all folds. The twin of a held-out site gets no shard.

    Raises:
        DataError: E304 (too few patients or images), E306 (one patient in two parts), and the
            errors of the split
    """
    patients = group_by_patient(catalogue.samples)
    if isinstance(split, PartitionTable) and not fold:
        listed = split.read_shards(catalogue, patients, twins, left_out_sites)
        check_shards({twin: listed[twin] for twin in twins}, catalogue, is_fold=False)
        return listed
    check_one_split_per_patient(patients)
    if fold and catalogue.fold_groups:  # folds replace the given parts, which separated the copies
        patients = _group_by_near_copies(catalogue)
    sites = _divide_among_sites(
        patients, twins, left_out_sites, split, len(catalogue.classes), None if fold else test, seed
    )
    tested_site = ""
    if fold:
        sites = _hold_out_fold(sites, twins, fold, seed)
        tested_site = fold.find_held_out_site(twins)
    shards = _build_twin_shards(sites, twins, tested_site, validation, seed)
    check_shards(shards, catalogue, is_fold=fold is not None)
    return shards | {site: _build_left_out_shard(sites, site) for site in left_out_sites}


@dataclass(frozen=True)
class _SitePatients:
    """The patients of each twin and left-out site, before validation patients are drawn.

    Attributes:
        patients: all samples of each patient
        trainable: the samples of each patient that a twin may train on
        test, remaining: the test patients and the other patients of each site
        is_test_drawn_by_site: whether each site gave its test patients from its own patients
    """

    patients: Patients
    trainable: Patients
    test: Mapping[str, Sequence[str]]
    remaining: Mapping[str, Sequence[str]]
    is_test_drawn_by_site: bool

    @cached_property
    def rank(self) -> dict[str, int]:
        """Each patient's position in the catalogue, which gives sets a reproducible order."""
        return {key: position for position, key in enumerate(self.patients)}


def _group_by_near_copies(catalogue: Catalogue) -> dict[str, list[Sample]]:
    """Group the samples of patients who are linked by near-duplicate images."""
    samples = catalogue.samples
    keys = merge_linked_patient_keys([sample.patient for sample in samples], catalogue.fold_groups)
    return {keys[rows[0]]: [samples[row] for row in rows] for rows in group_rows(keys)}


def _divide_among_sites(
    patients: Patients,
    twins: Sequence[str],
    left_out_sites: Sequence[str],
    split: PatientSplit,
    classes: int,
    test: float | None,
    seed: int,
) -> _SitePatients:
    """Hold out the test patients, unless `test` is None, and give every patient a site."""
    in_test = [key for key in patients if patients[key][0].split == "test" and test is not None]
    site_of, trainable = _group_by_real_site(patients, split, in_test)
    # The split matches a site that has only test patients to its name in `left_out_sites`.
    external = _find_patients_of_test_only_sites(site_of, in_test) if left_out_sites else set()
    in_test = [key for key in in_test if key not in external]
    is_drawn_by_site = bool(site_of) and not in_test
    if test is not None and not in_test:
        internal = {key: samples for key, samples in patients.items() if key not in external}
        in_test = _draw_test_patients(internal, site_of, test, seed)
    tested = set(in_test)
    rest = {key: samples for key, samples in trainable.items() if key not in tested}
    sites = (*twins, *left_out_sites)
    assigned = split.assign_patients(rest, sites, classes, seed)
    _check_assignment(assigned, rest, sites)
    for twin in twins:
        if external.intersection(assigned[twin]):
            problem = f"twin {twin} cannot train, because its site has only test images"
            fix = "name it in data.left_out_sites, or match twins to sites in data.split.twins"
            raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split", fix=fix)
    own_test = _assign_test_patients_to_sites(in_test, assigned, patients, site_of)
    return _SitePatients(patients, trainable, own_test, assigned, is_drawn_by_site)


def _find_patients_of_test_only_sites(
    site_of: Mapping[str, str], test_patients: Collection[str]
) -> set[str]:
    other_sites = {site_of[key] for key in site_of.keys() - test_patients}
    return {key for key, site in site_of.items() if site not in other_sites}


def _hold_out_fold(
    sites: _SitePatients, twins: Sequence[str], fold: Fold, seed: int
) -> _SitePatients:
    """Make the patients of one cross-validation fold the test patients of their sites."""
    assigned = sites.remaining
    tested = fold.select_patients(sites.patients, {twin: assigned[twin] for twin in twins}, seed)
    test = {site: [key for key in keys if key in tested] for site, keys in assigned.items()}
    rest = {site: [key for key in keys if key not in tested] for site, keys in assigned.items()}
    return replace(sites, test=test, remaining=rest, is_test_drawn_by_site=True)


def _build_twin_shards(
    sites: _SitePatients, twins: Sequence[str], tested_site: str, validation: float, seed: int
) -> dict[str, Shard]:
    """Draw the validation patients of each twin except `tested_site`, and return the shards."""
    common_test = [key for twin in twins for key in sites.test[twin]]
    test_samples = _collect_samples(sites.patients, common_test, sites.rank)
    shards = {}
    shortfall: dict[Hashable, float] = {}
    for twin in sorted(twin for twin in twins if twin != tested_site):
        own = {key: sites.trainable[key] for key in sites.remaining[twin]}
        # Only a test set that was drawn from this site's own patients affects its class mix.
        test_classes = []
        if sites.is_test_drawn_by_site:
            test_classes = [majority_label(sites.patients[key]) for key in sites.test[twin]]
        held_out = choose_validation_patients(own, validation, test_classes, shortfall, seed, twin)
        shards[twin] = Shard(
            _collect_samples(own, own.keys() - set(held_out), sites.rank),
            _collect_samples(own, held_out, sites.rank),
            test_samples,
            _collect_samples(sites.patients, sites.test[twin], sites.rank),
        )
    return {twin: shards[twin] for twin in twins if twin in shards}


def _build_left_out_shard(sites: _SitePatients, site: str) -> Shard:
    """Return a shard in which all patients of a site are test patients."""
    keys = [*sites.remaining[site], *sites.test[site]]
    samples = _collect_samples(sites.patients, keys, sites.rank)
    return Shard((), (), samples, own_test=samples)


def _group_by_real_site(
    patients: Patients, split: PatientSplit, given_test: Collection[str]
) -> tuple[dict[str, str], Patients]:
    """Return each patient's site, and the samples that a twin may train on.

    The sites are empty unless the split follows the real sites or scanners. Patients of a given
    test set need no site.
    """
    if not isinstance(split, ScannerSplit):
        return {}, patients
    without_site = {key for key in given_test if not find_majority_site_or_scanner(patients[key])}
    grouped = split.group_by_scanner(
        {key: samples for key, samples in patients.items() if key not in without_site}
    )
    site_of = {key: site for key, (site, _) in grouped.items()}
    return site_of, {key: samples for key, (_, samples) in grouped.items()}


def _assign_test_patients_to_sites(
    test_patients: Sequence[str],
    assigned: Mapping[str, Sequence[str]],
    patients: Patients,
    site_of: Mapping[str, str],
) -> dict[str, list[str]]:
    """Attribute each test patient to a twin of their own site or, without one, to any twin."""
    labels = {key: majority_label(samples) for key, samples in patients.items()}
    twins_by_site: dict[str, dict[str, Sequence[str]]] = defaultdict(dict)
    for twin, keys in assigned.items():
        for site in {site_of.get(key, "") for key in keys}:
            twins_by_site[site][twin] = keys
    test_by_site = group_by(test_patients, lambda key: site_of.get(key, ""))
    own_test: dict[str, list[str]] = {twin: [] for twin in assigned}
    for site, tested in test_by_site.items():
        for key, twin in _match_class_mixes(tested, twins_by_site.get(site, assigned), labels):
            own_test[twin].append(key)
    return own_test


def _match_class_mixes(
    test_patients: Sequence[str], assigned: Mapping[str, Sequence[str]], labels: Mapping[str, int]
) -> Iterator[tuple[str, str]]:
    """Assign test patients to twins so that each test set has its twin's class distribution.

    Each twin has a quota per class, in proportion to its `assigned` patients. A patient goes to
    the twin that is furthest below its quota for the patient's class. Near-ties favour a twin
    that is also below its total quota.
    """
    sizes = {twin: Counter(labels[key] for key in keys) for twin, keys in sorted(assigned.items())}
    known = sum(sizes.values(), Counter[int]())
    drawn = Counter(labels[key] for key in test_patients)
    lacking = {
        twin: {label: drawn[label] * count / known[label] for label, count in size.items()}
        for twin, size in sizes.items()
    }
    for key in test_patients:
        label = labels[key]
        twins = [twin for twin in sizes if lacking[twin].get(label, 0.0) > 0] or list(sizes)
        need = {
            twin: lacking[twin].get(label, 0.0) + 0.5 * min(1.0, sum(lacking[twin].values()))
            for twin in twins
        }
        twin = max(twins, key=need.__getitem__)
        lacking[twin][label] = lacking[twin].get(label, 0.0) - 1
        yield key, twin


def _draw_test_patients(
    patients: Patients, site_of: Mapping[str, str], fraction: float, seed: int
) -> list[str]:
    """Draw the test patients, or raise E304 if a twin's real site has only one patient."""
    # The source's validation patients keep their role.
    free = [key for key, samples in patients.items() if samples[0].split != "val"]
    if not site_of:
        # The twins are not the real sites, and a site may have a single patient. So site and class
        # swap roles: every class gives its fraction, with the mix of sites that the class has.
        class_of = {key: str(majority_label(patients[key])) for key in free}
        by_class = {
            name: {key: find_majority_site_or_scanner(patients[key]) for key in order}
            for name, order in shuffle_within_sites(patients, class_of, seed, "test").items()
        }
        return draw_test_patients(by_class, fraction, needs_every_class=False)
    sites = shuffle_within_sites(patients, {key: site_of[key] for key in free}, seed, "test")
    if too_small := sorted(site for site, own in sites.items() if len(own) < 2):
        raise DataError(
            codes.TOO_FEW_PATIENTS,
            f"{too_small[0]} has 1 patient, who cannot be both trained on and tested on",
            where="data.split",
            fix="add patients, or split them by data.block (optimistic scores)",
        )
    return draw_test_patients(sites, fraction)


def choose_validation_patients(
    patients: Patients,
    fraction: float,
    test_classes: Sequence[int],
    shortfall: dict[Hashable, float],
    seed: int,
    twin: str,
) -> list[str]:
    """Return a twin's validation patients, drawn at random unless the source defines them.

    Raises:
        DataError: E128 if the source defines some, but `fraction` is 0
    """
    fixed = [key for key, samples in patients.items() if samples[0].split == "val"]
    if fixed and not fraction:
        problem = "validation is switched off, but the data have a validation set of their own"
        fix = "leave out either data.validation or that set"
        raise DataError(codes.CONFLICTING_SETTINGS, problem, where="data.validation", fix=fix)
    if fixed:
        return fixed
    shuffled = shuffle_within_sites(patients, dict.fromkeys(patients, twin), seed, "validation")
    return draw_validation_patients(shuffled.get(twin, {}), fraction, test_classes, shortfall)


def check_shards(shards: Mapping[str, Shard], catalogue: Catalogue, *, is_fold: bool) -> None:
    """Raise E304 if a twin has too few images, or the training or test set lacks a class."""
    for twin, shard in shards.items():
        if len(shard.train) < MIN_TRAINING_IMAGES:
            patients = {sample.patient for sample in (*shard.train, *shard.validation)}
            problem = (
                f"twin {twin} has {format_count(len(shard.train), 'training image')} of"
                f" {format_count(len(patients), 'patient')}; at least {MIN_TRAINING_IMAGES} are"
                " needed"
            )
            fix = (
                "use more data or fewer twins, lower test or validation, or soften the split"
                " (alpha, skew, min_patients)"
            )
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)
    present = collect_class_labels(catalogue.samples)
    if catalogue.has_background:
        present.discard(0)
    test = next(iter(shards.values())).test if shards else ()
    train = [sample for shard in shards.values() for sample in shard.train]
    parts: dict[str, Sequence[Sample]] = {"test": test, "training": train}
    if is_fold:
        # One fold may lack a class, since the folds are scored together.
        del parts["test"]
    for part, samples in parts.items():
        if not samples:  # targets and masks all have the label 0, which must not be named
            problem = f"there are no {part} images"
            fix = "add patients, or change test"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)
        absent = present - collect_class_labels(samples)
        if missing := sorted(catalogue.classes[label] for label in absent):
            problem = f"the {part} images lack class {', '.join(missing)}: too few patients have it"
            fix = "add patients of that class, or change test"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split", fix=fix)


def check_one_split_per_patient(patients: Patients) -> None:
    """Raise E306 if a patient's samples are in more than one of train, val and test."""
    for samples in patients.values():
        parts = sorted({sample.split for sample in samples})
        if len(parts) > 1:
            names = " and ".join(part or "(none)" for part in parts)
            problem = f"one patient has images in {names}"
            fix = "give all images of a patient the same split"
            raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)


def _check_assignment(
    assigned: Mapping[str, Sequence[str]], patients: Patients, twins: Sequence[str]
) -> None:
    """Check that a split, which may come from a plugin, gave every patient to exactly one twin."""
    mismatched = sorted(set(assigned) ^ set(twins))
    if mismatched:
        problem = f"the split returned missing or unexpected twins: {', '.join(mismatched)}"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split")
    counts = Counter(key for keys in assigned.values() for key in keys)
    repeated = sum(n > 1 for n in counts.values())
    if repeated:
        problem = f"the split assigned {repeated} patients more than once"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data.split")
    if set(counts) != set(patients):
        problem = f"the split assigned {len(counts)} patients, but was given {len(patients)}"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.split")


def _collect_samples(
    patients: Patients, keys: Collection[str], rank: Mapping[str, int]
) -> tuple[Sample, ...]:
    """Return all samples of the given patients, with the patients sorted by `rank`."""
    return tuple(sample for key in sorted(keys, key=rank.__getitem__) for sample in patients[key])
