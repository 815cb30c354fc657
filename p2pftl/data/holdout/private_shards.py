"""Divide the patients of a private simulation among twins and parts.

A stratified split deals all patients together, so that one more patient moves many others. A run
that protects real patients (`privacy.randomness: system`) therefore draws for each patient alone.

Seeded noise can be removed, and serves only to measure what privacy costs. Such a run takes over
the split of the run without privacy, so that the two can be compared.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, SampleIdentity, Shard
from p2pftl.data.holdout.shards import check_one_split_per_patient, check_shards
from p2pftl.data.split import ByScanner, Dirichlet, Iid, Quantity, group_by_patient, majority_label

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
) -> dict[str, Shard]:
    """Draw each patient's twin and part from the seed and that patient's own samples.

    See `split_into_shards` for the arguments.

    Raises:
        DataError: E165 for a split that needs all patients, E303, E304, E306
    """
    patients = group_by_patient(catalogue.samples)
    check_one_split_per_patient(patients)
    identities = catalogue.map_identities()
    if isinstance(split, ByScanner):
        scanners = {key: split.group_by_scanner({key: own})[key] for key, own in patients.items()}
        twins_of = split.match_twins(sorted({name for name, _ in scanners.values()}), sorted(twins))
    members: dict[tuple[str, str], list[Sample]] = defaultdict(list)
    for key, samples in patients.items():
        generator = make_generator(seed, "split", "alone", _hash_patient(samples, identities))
        part = choose_own_part(samples[0].split, (), generator.random(), test, validation)
        if isinstance(split, ByScanner):
            scanner, samples = scanners[key]
            twin = generator.choice(twins_of[scanner])
        else:
            shares = _compute_twin_shares(split, len(twins), majority_label(samples), seed)
            twin = generator.choice(sorted(twins), p=shares)
        members[str(twin), part] += samples
    tested = tuple(sample for twin in twins for sample in members[twin, "test"])
    if not tested:
        problem = "no test patient was drawn, and patients that the data mark as train never are"
        fix = "mark some patients as test, or raise data.test"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix=fix)
    shards = {}
    for name in twins:
        train, held_out, own_test = (tuple(members[name, part]) for part in PARTS)
        shards[name] = Shard(train, held_out, tested, own_test)
    check_shards(shards, catalogue, is_fold=False)
    return shards


def adopt_shards(shards: Mapping[str, Shard], catalogue: Catalogue) -> dict[str, Shard]:
    """Replace the samples of an ordinary split by those of a catalogue that was read by patient.

    Raises:
        DataError: E306 if the split divides one of these patients
    """
    by_location = {sample.location: sample for sample in catalogue.samples}

    def convert(samples: Sequence[Sample]) -> tuple[Sample, ...]:
        return tuple(by_location[one.location] for one in samples if one.location in by_location)

    adopted = {
        name: Shard(*map(convert, (one.train, one.validation, one.test, one.own_test)))
        for name, one in shards.items()
    }
    parts = [part for one in adopted.values() for part in (one.train, one.validation, one.own_test)]
    keys = [key for part in parts for key in {sample.patient for sample in part}]
    if len(set(keys)) < len(keys):
        problem = "one patient id seems to mean several people, so the split would divide it"
        fix = "name the patients in a column patient, or set privacy.randomness: system"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    return adopted


def _hash_patient(samples: Sequence[Sample], identities: Mapping[Sample, SampleIdentity]) -> str:
    """Hash a patient's images. Pseudonyms will not do, because they count the other patients."""
    if not identities:  # a custom data source, whose keys are its own
        return samples[0].patient
    images = sorted({image for sample in samples for image in identities[sample].images})
    return hashlib.sha256(b"".join(images)).hexdigest()


def _compute_twin_shares(split: PatientSplit, twins: int, label: int, seed: int) -> list[float]:
    """Return the probability of each twin for a patient of one class."""
    weights: npt.NDArray[np.floating]
    if type(split) is Iid:
        weights = np.ones(twins)
    elif type(split) is Quantity:
        weights = (make_generator(seed, "split", "sizes").permutation(twins) + 1.0) ** -split.skew
    elif type(split) is Dirichlet:
        weights = make_generator(seed, "split", "shares", label).dirichlet([split.alpha] * twins)
    else:
        problem = "this split deals all patients together, so one patient would move the others"
        fix = "use iid, dirichlet, quantity, scanner or site"
        raise DataError(codes.PRIVACY_LEAK, problem, where="data.split", fix=fix)
    return list(weights / weights.sum())
