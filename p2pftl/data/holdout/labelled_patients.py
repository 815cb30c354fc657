"""Simulate a small site: keep the labels of a few of its patients, and test on all the others."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue, Sample, Shard
from p2pftl.data.holdout.shards import check_shards, choose_validation_patients
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.split import group_by_patient, interleave_classes


def limit_labelled_patients(
    shards: Mapping[str, Shard],
    catalogue: Catalogue,
    limits: Mapping[str, int],
    validation: float,
    seed: int,
) -> dict[str, Shard]:
    """Return shards in which each twin of `limits` has that many patients outside the test set.

    The patients are drawn with the class mix of their twin, and a larger limit includes those of a
    smaller one. The twin's other patients become its test patients, unless they share a near
    copy with a patient outside the test set. Test patients stay so.

    Args:
        validation: fraction of the drawn patients for validation

    Raises:
        DataError: E304 if a twin has fewer patients, or if no training image of a class is left
    """
    limited = dict(shards)
    unlabelled: dict[str, tuple[Sample, ...]] = {}
    for twin, count in sorted(limits.items()):
        shard = shards[twin]
        samples = (*shard.train, *shard.validation)
        patients = group_by_patient(samples)
        if len(patients) < count:
            problem = f"{twin} has only {len(patients)} patients outside the test set, not {count}"
            where = f"data.labelled_patients.{twin}"
            fix = "give a lower number, or lower data.test"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where=where, fix=fix)
        order = interleave_classes(patients, seed, "labelled", twin)
        labelled = {key: patients[key] for key in order[:count]}
        held_out = set(choose_validation_patients(labelled, validation, (), {}, seed, twin))
        trained = labelled.keys() - held_out
        unlabelled[twin] = tuple(one for one in samples if one.patient not in labelled)
        limited[twin] = replace(
            shard,
            train=tuple(one for one in samples if one.patient in trained),
            validation=tuple(one for one in samples if one.patient in held_out),
        )
    seen = _find_seen_patients(limited.values(), catalogue)
    common = tuple(one for own in unlabelled.values() for one in own if one.patient not in seen)
    for twin, shard in limited.items():
        own = tuple(one for one in unlabelled.get(twin, ()) if one.patient not in seen)
        # Twins with their own domains have no common test set.
        added = own if catalogue.classes_by_twin else common
        limited[twin] = replace(shard, test=shard.test + added, own_test=shard.own_test + own)
    if not catalogue.classes_by_twin:
        check_shards(limited, catalogue, is_fold=False)
    return limited


def _find_seen_patients(shards: Iterable[Shard], catalogue: Catalogue) -> set[str]:
    """Return the patients who are linked by near copies to a training or validation patient.

    Such copies count as different patients if the data put them into different parts.
    """
    if not catalogue.fold_groups:
        return set()
    patients = [sample.patient for sample in catalogue.samples]
    merged = merge_linked_patient_keys(patients, catalogue.fold_groups)
    groups = dict(zip(patients, merged, strict=True))
    seen = {groups[one.patient] for shard in shards for one in shard.train + shard.validation}
    return {patient for patient, group in groups.items() if group in seen}
