"""Keep the patients of a listing independent, as differential privacy requires.

The noise of a release hides one patient only if that patient has no effect on the others. With
`SiteSource.independent_patients`, a `FileSource` therefore works in three steps:

1. *List.* `find_items` lists each row by itself. Wherever one row does affect another, as when two
   lines name one file, it records one of `WarningCollector.objections`.
2. *Clean.* The items are grouped by their `ListedItem.key`, and each group is cleaned alone. Where
   the data name no patients, the key is a path or a study.
3. *Check.* The functions here compare patients, but never change a sample. Like the objections of
   step 1, they give at most a `Catalogue.objection`, for which an unsealed cohort is refused.

A sealed cohort has passed these checks, and can only lose rows. So an effect that arises when a
row is *absent* needs an objection while that row is still there.

The key is the unit of clipping, splitting and charging.
"""

from collections.abc import Sequence

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.bags import BagMembership, encode_keys_as_integers
from p2pftl.data.cohort import SiteSource
from p2pftl.data.faults import Fault, format_fault_list, summarize_faults
from p2pftl.data.grouping import collect_values, group_by
from p2pftl.data.manifest import Manifest
from p2pftl.data.patients import pseudonymize_keys
from p2pftl.data.sources.listing import ListedItem, Listing, group_into_bags
from p2pftl.data.sources.table_patients import check_one_id_per_person
from p2pftl.data.tables import GuessedEncodingWarning

NAME_THE_PATIENTS = "list the images in a table with the columns file,label,patient"


def refuse_blocks(block: int | None, key: str = "data.block") -> None:
    """Raise E165 if the setting `key` groups neighbouring files instead of naming patients."""
    if block:
        problem = (
            "differential privacy cannot use blocks of files, because adding or removing one"
            " person shifts the other blocks"
        )
        fix = f"remove this key. Unless DICOM headers name the patients, {NAME_THE_PATIENTS}"
        raise DataError(codes.PRIVACY_LEAK, problem, where=key, fix=fix)


def group_by_key(listing: Listing) -> list[list[ListedItem]]:
    """Make each item's own key its patient, and return the items of each patient."""
    items = listing.items
    for item in items:
        item.patient = item.key or item.patient
        if item.grey_fingerprint and not any(item.signature):
            # Many patients have the same blank picture, so it must not identify any of them.
            item.grey_fingerprint += item.names[0].encode(errors="surrogatepass")
    return list(group_by(items, lambda item: item.patient).values())


def replace_keys_by_pseudonyms(items: Sequence[ListedItem]) -> None:
    """Give each patient key its own pseudonym, in place."""
    for item, key in zip(items, pseudonymize_keys([i.patient for i in items]), strict=True):
        item.patient = key


def form_bags(items: Sequence[ListedItem], manifest: Manifest) -> None:
    """Form the bags of each patient alone, and number them so that no two patients share one.

    An image with a label of its own becomes a bag of one, which is pooled to itself.
    """
    for own in group_by(items, lambda item: item.patient).values():
        group_into_bags(own, manifest, has_blocks=False)
    units = {item.place.unit for item in items if item.place}
    if not units:
        return
    unit = min(units, key=("patient", "study", "series", "folder").index)
    bags = encode_keys_as_integers((i.patient, i.place.bag) if i.place else i for i in items)
    series = encode_keys_as_integers((item.patient, item.series) for item in items)
    for item, *numbers in zip(items, bags.tolist(), series.tolist(), strict=True):
        item.place = BagMembership(unit, *numbers)


# ---------------------------------------------------------------------- checks across patients


def find_objection(listing: Listing, source: SiteSource) -> DataError | None:
    """Return the first reason for which differential privacy refuses a cleaned listing, or None."""
    if listing.notes.objections:
        return listing.notes.objections[0]
    if any(isinstance(finding, GuessedEncodingWarning) for finding in listing.notes.findings):
        problem = "the encoding of the table is unknown, but differential privacy must not guess"
        fix = "save the table as CSV UTF-8"
        return DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    try:
        _check_patients_are_distinct(listing, source)
        _check_classes_are_common(listing, source)
    except DataError as error:
        return error.with_traceback(None)
    return None


def _check_patients_are_distinct(listing: Listing, source: SiteSource) -> None:
    """Refuse a cohort in which one person seems to have several keys.

    Raises:
        DataError: E305 if two patients share an image, E306 for doubtful ids
    """
    if listing.group != "patient":
        return
    items = listing.items
    check_one_id_per_person(items)
    problem = "two patient ids have the same image or study, so one person would count twice"
    firsts: dict[object, ListedItem] = {}
    faults = {}
    for item in items:
        images = [item.grey_fingerprint] if item.grey_fingerprint else item.fingerprints
        for mark in filter(None, (*item.names, *images)):
            first = firsts.setdefault(mark, item)
            if first.patient != item.patient:
                fix = f"see {first.where}; give that person one id, or remove one of the two"
                error = DataError(codes.DUPLICATE_IMAGE, problem, where=item.where, fix=fix)
                faults[item] = Fault(error, item.file, first.file)
    if faults:
        error = summarize_faults([*faults.values()])
        if file := source.open_cache().save_fault_list(format_fault_list([*faults.values()])):
            error.fix += f". The files are listed in {file}"
        raise error


def _check_classes_are_common(listing: Listing, source: SiteSource) -> None:
    """Raise E165 if the list of classes, which is not protected, depends on one patient."""
    if source.get_declared_classes() or source.has_boxes or source.has_masks:
        return
    patients = collect_values((item.label, item.patient) for item in listing.items)
    if any(len(keys) == 1 for keys in patients.values()):
        problem = "a class has only one patient, whom the list of classes would reveal"
        raise DataError(codes.PRIVACY_LEAK, problem, where="data", fix="set data.classes")
