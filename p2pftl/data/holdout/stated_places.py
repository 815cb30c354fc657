"""Let a partition table, or a split by site, take precedence over patients that were merged.

A data source gives one key to patients who share a copy or a near copy. That is an inference, so it
must not move, drop or refuse an image whose place the user has stated.
"""

from collections import defaultdict
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample
from p2pftl.data.findings import DataWarning
from p2pftl.data.holdout.partition_table import PartitionTable
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.split import ScannerSplit

_SEPARATED = (
    "resemble or neighbour images that data.split puts into another twin or part. They stay where"
    " you have put them, so scores may be optimistic"
)


def separate_by_stated_place(catalogue: Catalogue, split: PatientSplit, unit: str) -> Catalogue:
    """Give merged patients a key for each of their stated places, and count them in a note.

    A patient whom the data name keeps one key. Copies in the same place stay together.

    Args:
        unit: "images" or "volumes"

    Raises:
        DataError: E303 or E334 if the split does not fit the data
    """
    places = _find_places(catalogue, split) if catalogue.identities else {}
    if not places:
        return catalogue
    samples = catalogue.samples
    named = [
        f"{sample.patient} {identity.patient[0].hex() if identity.patient else row}"
        for row, (sample, identity) in enumerate(zip(samples, catalogue.identities, strict=True))
    ]
    links = (sample in places and (sample.patient, places[sample]) for sample in samples)
    roots = merge_linked_patient_keys(named, links)
    numbers: dict[str, dict[str, int]] = defaultdict(dict)
    for sample, root in zip(samples, roots, strict=True):
        if sample in places:
            numbers[sample.patient].setdefault(root, len(numbers[sample.patient]) + 1)
    count = sum(len(numbers[sample.patient]) > 1 for sample in places)
    separated = []
    for sample, root in zip(samples, roots, strict=True):
        number = numbers[sample.patient].get(root, 1)
        key = f"{sample.patient}-{number}"
        separated.append(replace(sample, patient=key) if number > 1 else sample)
    # Folds join the copies that given parts have separated, but must not do so across twins.
    twin_of = (places.get(sample, ("", ""))[0] for sample in samples)
    groups = tuple(map(repr, zip(catalogue.fold_groups, twin_of, strict=False)))
    note = DataWarning(codes.DUPLICATE_IMAGE, _SEPARATED, count, len(samples), unit)
    notes = (*catalogue.notes, str(note)) if count else catalogue.notes
    return replace(catalogue, samples=tuple(separated), fold_groups=groups, notes=notes)


def _find_places(catalogue: Catalogue, split: PatientSplit) -> dict[Sample, tuple[str, str]]:
    """Return the twin or site, and the part, of each sample whose place the user has stated."""
    if isinstance(split, PartitionTable):
        return split.read_places(catalogue.samples)
    if not isinstance(split, ScannerSplit) or catalogue.group not in ("patient", "image"):
        return {}
    alone = {str(k): [one] for k, one in enumerate(catalogue.samples) if one.site or one.scanner}
    return {own[0]: (site, "") for site, own in split.group_by_scanner(alone).values()}
