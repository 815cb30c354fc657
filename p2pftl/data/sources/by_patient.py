"""Read each patient alone, as differential privacy requires.

The noise of a release hides one patient only if that patient has no effect on the others. An
ordinary reader has many such effects: it guesses layouts, merges copies and compares labels. So
with `SiteSource.independent_patients`, a `FileSource` works in three steps:

1. *Divide.* Each table line and each file goes to the patient that it names itself. The result is
   one `PatientReader` for each *key*. Where the data name no patients, the key is a path or study.
2. *Read.* Each reader lists one patient. It holds that patient's lines and files and the public
   settings, and nothing else. The catalogue is the concatenation of these listings.
3. *Check.* The whole data set is also read in the ordinary way. This *survey* gives the warnings.
   The functions here that compare patients give at most a `Catalogue.objection`, for which the
   cohort is refused unless it is sealed already. They never change a sample.

The key is the unit of clipping, splitting and charging.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.bags import BagMembership, encode_keys_as_integers, group_rows
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.cohort import WHOLE_PATIENTS, SiteSource
from p2pftl.data.faults import Fault, format_fault_list, summarize_faults
from p2pftl.data.findings import DataWarning, WarningCollector
from p2pftl.data.manifest import Manifest, parse_manifest, resolve_cell_path
from p2pftl.data.patients import pseudonymize_keys
from p2pftl.data.sources.listing import ListedItem, Listing
from p2pftl.data.sources.table_patients import check_one_id_per_person
from p2pftl.data.tables import GuessedEncodingWarning, Table, read_table

PatientReader = Callable[[], Listing]
"""Lists the items of one patient, or raises a `DataError` if the patient has no usable item."""

Division = Mapping[str, PatientReader | DataError]
"""The reader of each key. Input that fits several patients has an objection instead."""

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


def object_to_guessed_table(findings: Iterable[DataWarning]) -> DataError | None:
    """Return E306 for a guess about a whole table that could change the patients' keys."""
    for finding in findings:
        if isinstance(finding, GuessedEncodingWarning):
            guess = "the encoding of the table is unknown"
            fix = "save the table as CSV UTF-8"
        else:
            continue
        problem = f"{guess}, but differential privacy must not rely on a guess"
        return DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    return None


def read_private_table(name: str) -> Table:
    """Read a table, and refuse a line break that could hide patients."""
    table = read_table(name, allow_ragged=True)
    if table.line_break:
        raise table.line_break
    return table


def keep_lines(table: Table, numbers: Iterable[int]) -> Table:
    """Return the table with only these lines."""
    cells = dict(table.lines)
    return replace(table, lines=tuple((n, cells[n]) for n in sorted(numbers)), ragged_lines=())


def locate_lines(table: Table, root: Path) -> dict[int, Path]:
    """Return the file or folder of each line that has a valid path, by line number."""
    paths = {}
    for number, cells in table.lines:
        with suppress(DataError):  # the survey reports it
            paths[number] = resolve_cell_path(cells["file"], root, "")
    return paths


def divide_table(
    table: Table, root: Path, find_key: Callable[[Path, Mapping[str, str]], str]
) -> dict[str, Table]:
    """Divide a table of files into one table for each patient.

    Args:
        find_key: gives the key of a line from its path and cells, without a column `patient`
    """
    cells = dict(table.lines)
    lines = defaultdict(list)
    for number, path in locate_lines(table, root).items():
        own = cells[number]
        key = own["patient"] if table.has_values("patient") else find_key(path, own)
        lines[key].append(number)
    return {key: keep_lines(table, numbers) for key, numbers in lines.items() if key}


def parse_patient_table(
    table: Table, root: str | None, source: SiteSource, *, allow_ids: bool = False
) -> Manifest:
    """Parse the lines of one patient, without the faulty ones, which the survey reports."""
    return parse_manifest(
        table,
        root,
        source.targets,
        allow_ids=allow_ids,
        at_site=True,
        further=source.columns,
        notes=WarningCollector(),
        needs_values=False,
    )


def read_patient(key: str, read: PatientReader) -> Listing | None:
    """List one patient's items under `key`, or return None if none is usable.

    Raises:
        DataError: E509 if the disk is full
    """
    try:
        listing = read()
    except DataError as error:
        if error.code == codes.DISK_FULL:
            raise
        return None  # `check_readings_agree` objects if the survey uses this patient
    for item in listing.items:
        item.patient = key
        if item.grey_fingerprint and not any(item.signature):
            # Many patients have the same blank picture, so it must not identify any of them.
            item.grey_fingerprint += item.names[0].encode(errors="surrogatepass")
    return listing


def replace_keys_by_pseudonyms(items: Sequence[ListedItem]) -> None:
    """Give each patient key its own pseudonym, in place."""
    for item, key in zip(items, pseudonymize_keys([i.patient for i in items]), strict=True):
        item.patient = key


def sort_like_survey(items: list[ListedItem], survey: Listing) -> None:
    """Interleave the patients as an ordinary run does, keeping the order of each one's items."""
    replace_keys_by_pseudonyms(survey.items)
    survey.arrange_items()  # also gives the warnings about series
    ranks = {(i.file, i.index, i.row.split): k for k, i in enumerate(survey.items)}
    own = {
        items[rows[0]].patient: iter([items[row] for row in rows])
        for rows in group_rows(item.patient for item in items)
    }
    items.sort(key=lambda i: ranks.get((i.file, i.index, i.row.split), len(ranks)))
    items[:] = [next(own[item.patient]) for item in items]


def number_bags(items: Sequence[ListedItem]) -> None:
    """Renumber the bags of separately read patients, so that no two patients share a number.

    An image with a label of its own becomes a bag of one, which is pooled to itself.
    """
    units = {item.place.unit for item in items if item.place}
    if not units:
        return
    unit = min(units, key=("patient", "study", "series", "folder").index)
    bags = encode_keys_as_integers((i.patient, i.place.bag) if i.place else i for i in items)
    series = encode_keys_as_integers((item.patient, item.series) for item in items)
    for item, *numbers in zip(items, bags.tolist(), series.tolist(), strict=True):
        item.place = BagMembership(unit, *numbers)


# ---------------------------------------------------------------------- checks across patients


def check_readings_agree(survey: Listing, patients: Sequence[Listing]) -> None:
    """Raise E165 unless the patients, read alone, have the items of the survey.

    Otherwise a private run would silently use other images or labels than an ordinary one.
    """
    together = _describe_items([survey])
    alone = _describe_items(patients)
    for description, where in (together | alone).items():
        if description not in together or description not in alone:
            problem = (
                "differential privacy reads each patient alone, but this image, its label or its"
                " patient is read differently among the other patients"
            )
            fix = (
                "name a table in `manifest` that lists each image once, by its full path or a UID,"
                " with a column patient and no empty cell; for patient folders set data.folders;"
                " for missing masks set data.complete; data.group_pattern must match every image"
            )
            raise DataError(codes.PRIVACY_LEAK, problem, where=where, fix=fix)


def check_patients_are_distinct(listing: Listing, source: SiteSource) -> None:
    """Refuse a cohort in which one person seems to have several keys.

    Raises:
        DataError: E305 if two patients share an image, E306 for doubtful ids
    """
    if listing.group not in WHOLE_PATIENTS:
        return
    items = listing.items
    sites = [item.row.scanner if source.has_masks else item.row.site for item in items]
    check_one_id_per_person(items, sites)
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


def check_classes_are_common(listing: Listing, source: SiteSource) -> None:
    """Raise E165 if the list of classes, which is not protected, depends on one patient."""
    if source.get_declared_classes() or source.has_boxes or source.has_masks:
        return
    patients = defaultdict(set)
    for item in listing.items:
        patients[item.label].add(item.patient)
    if any(len(keys) == 1 for keys in patients.values()):
        problem = "a class has only one patient, whom the list of classes would reveal"
        raise DataError(codes.PRIVACY_LEAK, problem, where="data", fix="set data.classes")


def _describe_items(listings: Iterable[Listing]) -> dict[object, str]:
    """Map what was read of each item to the item's place for an error message."""
    described: dict[object, str] = {}
    for listing in listings:
        for item in listing.items:
            label = simplify_spelling(item.class_name), item.row.targets
            origin = listing.group, bool(item.row.scanner)
            described[item.file, item.index, repr(item.content), label, origin] = item.where
    return described
