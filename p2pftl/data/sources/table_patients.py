"""Decide which patient ids of a table mean the same person."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import combinations

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import is_rounded_id, normalize_id
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import WarningCollector
from p2pftl.data.grouping import collect_values
from p2pftl.data.patients import normalize_patient_id
from p2pftl.data.sources.listing import ListedItem

_MERGED = "are one number in several formats, such as 7 and 007, and count as one patient"
_OTHER_CASE = (
    "also occur in another letter case, such as ab and AB, which counts as another patient; if"
    " they are one person, scores are optimistic until the table gives them one id"
)
_SHARED = (
    "occur at several {}s, and count as one patient each; if they are different people, give"
    " them different ids"
)


def unify_patient_ids(
    items: Sequence[ListedItem],
    notes: WarningCollector,
    *,
    dicom_ids: Collection[str] = (),
    sites: Sequence[str] = (),
) -> None:
    """Decide which patient ids of a table mean the same person, and give them one key.

    The formats of a number, such as 7 and 007, are one id. Any other text is used as written.

    `ListedItem.names` keeps the spelling of the table, because a live site's records hold hashes
    of these names.

    Args:
        items: items whose patients are named by a table or an annotation file
        dicom_ids: the PatientIDs in the headers. If these include 7 and 007, they are two people.
        sites: the site of each item, by default that of its manifest row

    Raises:
        DataError: E306 for an id that a spreadsheet has rounded
    """
    _check_ids_are_exact(items)
    ids = [item.row.patient or item.patient for item in items]
    in_headers = Counter(map(normalize_id, {*dicom_ids} & {*ids}))
    keys = [one if in_headers[normalize_id(one)] > 1 else normalize_id(one) for one in ids]
    total = len({*keys})

    def warn_about_ids(problem: str, count: int) -> None:
        notes.add_counted_warning(codes.PATIENT_IDENTITY, problem, count, total, "patient ids")

    sites = sites or [item.row.site for item in items]
    scanners = [item.row.scanner for item in items]
    if shared := _count_shared_ids(keys, sites):
        warn_about_ids(_SHARED.format("site"), shared)
    elif _count_shared_ids(keys, scanners) and _numbering_restarts(keys, scanners):
        # The same patients are often scanned on two scanners, so the ids are not separated.
        warn_about_ids(_SHARED.format("scanner"), _count_shared_ids(keys, scanners))
    warn_about_ids(_MERGED, _count_shared_ids(keys, ids))
    warn_about_ids(_OTHER_CASE, _count_shared_ids(map(str.casefold, keys), keys))
    for item, key in zip(items, keys, strict=True):
        item.patient = key


def check_one_id_per_person(items: Sequence[ListedItem]) -> None:
    """Refuse the patient ids that `unify_patient_ids` would merge, doubt or refuse.

    Raises:
        DataError: E306
    """
    _check_ids_are_exact(items)
    firsts: dict[str, ListedItem] = {}
    for item in items:
        first = firsts.setdefault(normalize_patient_id(item.patient), item)
        if first.patient != item.patient:
            problem = (
                "a patient id has several spellings, such as 7 and 007 or ab and AB, and"
                " differential privacy must not guess whether they are one person"
            )
            fix = f"see {first.where}; give each person one distinct id in a column patient"
            raise DataError(codes.PATIENT_IDENTITY, problem, where=item.where, fix=fix)


def ids_restart_at_sites(ids: Sequence[str], sites: Sequence[str]) -> bool:
    """Return whether each site seems to number its patients from the start, in any spelling."""
    return _numbering_restarts([*map(normalize_patient_id, ids)], sites)


def _check_ids_are_exact(items: Sequence[ListedItem]) -> None:
    for item in items:
        if is_rounded_id(item.row.patient or item.patient):
            problem = (
                "a patient id is in scientific notation, as in 1.23457E+11, so it has lost digits"
            )
            fix = "restore the ids, and let the spreadsheet open that column as text"
            raise DataError(codes.PATIENT_IDENTITY, problem, where=item.where, fix=fix)


def _count_shared_ids(ids: Iterable[str], values: Iterable[str]) -> int:
    """Count the patient ids that occur with more than one site, scanner or spelling.

    `values` holds that property for each id. Empty values do not count.
    """
    counts = Counter(key for key, value in {*zip(ids, values, strict=True)} if value)
    return sum(count > 1 for count in counts.values())


def _numbering_restarts(ids: Sequence[str], sites: Sequence[str]) -> bool:
    """Return whether each site seems to number its patients from the start.

    This is assumed if two sites share half of their lowest ids.

    The ids of patients who visited two sites are fewer, and scattered over the whole range.
    """
    by_site = collect_values(pair for pair in zip(sites, ids, strict=True) if all(pair))
    ordered = [sorted(sorted(own), key=natural_sort_key) for own in by_site.values()]
    for first, second in combinations(ordered, 2):
        count = min(len(first), len(second))
        if len({*first[:count]} & {*second[:count]}) >= max(2, count / 2):
            return True
    return False
