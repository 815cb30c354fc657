"""Divide the patients into shards: test, validation and training patients of each twin."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, Shard, collect_class_labels
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.partition_table import PartitionTable
from p2pftl.data.holdout.stratify import draw_test_patients, draw_validation_patients
from p2pftl.data.split import (
    Patients,
    ScannerSplit,
    find_origin,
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
        _check_shards({twin: listed[twin] for twin in twins}, catalogue, is_fold=False)
        return listed
    check_one_split_per_patient(patients)
    given_test = [key for key in patients if patients[key][0].split == "test" and not fold]
    site_of, usable = _group_by_real_site(patients, split, given_test)
    # Hold out the test patients. With cross-validation they are chosen below instead.
    in_test = given_test
    if not (fold or given_test):
        in_test = _draw_test_patients(patients, site_of, test, seed)
    tested = set(in_test)
    # Divide the remaining patients among the sites.
    rest = {key: samples for key, samples in usable.items() if key not in tested}
    sites = (*twins, *left_out_sites)
    assigned = split.assign_patients(rest, sites, len(catalogue.classes), seed)
    _check_assignment(assigned, rest, sites)
    own_test = _assign_test_patients_to_sites(in_test, assigned, patients, site_of)
    if fold:
        tested = fold.select_patients(patients, {twin: assigned[twin] for twin in twins}, seed)
        own_test = {site: [key for key in assigned[site] if key in tested] for site in sites}
        assigned = {site: [key for key in assigned[site] if key not in tested] for site in sites}
    # Patients pass through sets below, whose order differs between processes.
    rank = {key: i for i, key in enumerate(patients)}
    common_test = [key for twin in twins for key in own_test[twin]]
    test_samples = _collect_samples(patients, common_test, rank)
    # Split each twin's patients into training and validation.
    shards = {}
    tested_site = fold and fold.find_held_out_site(twins)
    shortfall: dict[Hashable, float] = {}
    for twin in sorted(twin for twin in twins if twin != tested_site):
        own = {key: rest[key] for key in assigned[twin]}
        # Only a test set that was drawn from this site's own patients affects its class mix.
        test_classes = []
        if fold or (site_of and not given_test):
            test_classes = [majority_label(patients[key]) for key in own_test[twin]]
        held_out = _draw_validation_patients(own, validation, test_classes, shortfall, seed, twin)
        train = _collect_samples(rest, own.keys() - set(held_out), rank)
        shards[twin] = Shard(
            train,
            _collect_samples(rest, held_out, rank),
            test_samples,
            _collect_samples(patients, own_test[twin], rank),
        )
    shards = {twin: shards[twin] for twin in twins if twin in shards}
    _check_shards(shards, catalogue, is_fold=fold is not None)
    # All patients of a left-out site are test patients.
    for site in left_out_sites:
        keys = [*assigned[site], *own_test[site]]
        samples = _collect_samples(patients, keys, rank)
        shards[site] = Shard((), (), samples, own_test=samples)
    return shards


def _group_by_real_site(
    patients: Patients, split: PatientSplit, given_test: Collection[str]
) -> tuple[dict[str, str], Patients]:
    """Return each patient's site, and the samples that a twin may train on.

    The sites are empty unless the split follows the real sites or scanners. Patients of a given
    test set need no site.
    """
    if not isinstance(split, ScannerSplit):
        return {}, patients
    without_site = {key for key in given_test if not find_origin(patients[key])}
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
    test_by_site: dict[str, list[str]] = defaultdict(list)
    for key in test_patients:
        test_by_site[site_of.get(key, "")].append(key)
    own_test: dict[str, list[str]] = {twin: [] for twin in assigned}
    for site, tested in test_by_site.items():
        for key, twin in _match_class_mixes(tested, twins_by_site.get(site, assigned), labels):
            own_test[twin].append(key)
    return own_test


def _match_class_mixes(
    test_patients: Sequence[str], assigned: Mapping[str, Sequence[str]], labels: Mapping[str, int]
) -> Iterator[tuple[str, str]]:
    """Yield (test patient, twin), so that each twin's test set resembles its other patients.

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
            name: {key: find_origin(patients[key]) for key in order}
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


def _draw_validation_patients(
    patients: Patients,
    fraction: float,
    test_classes: Sequence[int],
    shortfall: dict[Hashable, float],
    seed: int,
    twin: str,
) -> list[str]:
    """Return a twin's validation patients, drawn at random unless the source defines them."""
    if fixed := [key for key, samples in patients.items() if samples[0].split == "val"]:
        return fixed
    shuffled = shuffle_within_sites(patients, dict.fromkeys(patients, twin), seed, "validation")
    return draw_validation_patients(shuffled.get(twin, {}), fraction, test_classes, shortfall)


def _check_shards(shards: Mapping[str, Shard], catalogue: Catalogue, *, is_fold: bool) -> None:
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
    test = next(iter(shards.values())).test if shards else ()
    train = [sample for shard in shards.values() for sample in shard.train]
    parts: dict[str, Sequence[Sample]] = {"test": test, "training": train}
    if is_fold:
        # One fold may lack a class, since the folds are scored together.
        del parts["test"]
    for part, samples in parts.items():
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
