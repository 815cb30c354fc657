"""Decide which items of a user's datasets belong to the same patient."""

from collections import Counter
from collections.abc import Sequence

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import normalize_id
from p2pftl.data.datasets.site_dataset import SiteDataset
from p2pftl.data.findings import DataWarning
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.sources.table_patients import ids_restart_at_sites

_NAME_ISSUERS = (
    "if they are different people, say who gave each dataset's IDs, as in"
    ' p2pftl.Data(dataset, issuer="north")'
)


def name_stated_patients(
    datasets: Sequence[SiteDataset], ids: Sequence[Sequence[str]]
) -> tuple[list[str], list[DataWarning]]:
    """Return a key for the patient of each item, and a warning if sites share patients.

    As in a table, one ID is one patient at all sites, and 7, 7.0 and 007 are one ID.

    Args:
        ids: for each dataset, the patient ID of each item

    Raises:
        DataError: E306 if a held-out set has patients of another set, or if it is unclear whether
            equal IDs mean one person
    """
    people = [
        [(one.issuer, normalize_id(patient.strip())) for patient in own]
        for one, own in zip(datasets, ids, strict=True)
    ]
    _check_issuers(datasets, ids)
    _check_parts_are_disjoint(datasets, people)
    keys = [
        f"{one.name} {patient}" for one, own in zip(datasets, ids, strict=True) for patient in own
    ]
    keys = merge_linked_patient_keys(keys, (person for own in people for person in own))
    counts = Counter(person for own in people for person in set(own))
    if not (shared := sum(count > 1 for count in counts.values())):
        return keys, []
    problem = f"occur at several sites, and count as one patient each; {_NAME_ISSUERS}"
    return keys, [DataWarning(codes.PATIENT_IDENTITY, problem, shared, len(counts), "patient IDs")]


def name_unknown_patients(datasets: Sequence[SiteDataset]) -> list[str]:
    """Return a key for each item of datasets without patient IDs. Only copies share a key."""
    # Sites keep their copies of each other's items if no test set is drawn from them.
    has_test = any(one.argument == "test" for one in datasets)
    keys = [f"{one.name} {index}" for one in datasets for index in range(len(one.dataset))]
    links = (
        item.copy_key and (one.name if has_test else one.argument, item.copy_key)
        for one in datasets
        for item in one.survey.items
    )
    return merge_linked_patient_keys(keys, links)


def _check_issuers(datasets: Sequence[SiteDataset], ids: Sequence[Sequence[str]]) -> None:
    """Check that all datasets name an issuer, or that none needs to."""
    if any(one.issuer for one in datasets):
        if unnamed := [one.name for one in datasets if not one.issuer]:
            problem = "the dataset names no issuer of its patient IDs, but others do"
            fix = "give every dataset an issuer, and the same one where equal IDs are one person"
            raise DataError(codes.PATIENT_IDENTITY, problem, where=unnamed[0], fix=fix)
        return
    pairs = {(one, site.site) for site, own in zip(datasets, ids, strict=True) for one in own}
    if ids_restart_at_sites([one for one, _ in pairs], [site for _, site in pairs]):
        problem = "several sites have largely the same patient IDs, as if each counted from 1"
        fix = f"{_NAME_ISSUERS}; if they are the same people, give all datasets the same issuer"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)


def _check_parts_are_disjoint(
    datasets: Sequence[SiteDataset], people: Sequence[Sequence[tuple[str, str]]]
) -> None:
    """Check that no patient is in two of the arguments `data`, `validation` and `test`."""
    first: dict[tuple[str, str], SiteDataset] = {}
    for dataset, own in zip(datasets, people, strict=True):
        holders = [first.setdefault(person, dataset) for person in dict.fromkeys(own)]
        others = Counter(one.name for one in holders if one.argument != dataset.argument)
        for name, count in others.most_common(1):
            problem = f"{count} of its {len(holders)} patients are also in {name}"
            fix = f"remove these patients from one side; {_NAME_ISSUERS}"
            raise DataError(codes.PATIENT_IDENTITY, problem, where=dataset.name, fix=fix)
