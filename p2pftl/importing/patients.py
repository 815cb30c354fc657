"""Find the patient, site and split of each case: in templates, in tables and in folders.

The column `patient` holds only what the user has stated. A guess goes to the column `split_group`,
which keeps files together in a split and does nothing else.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cells import normalize_id
from p2pftl.data.dicom.header_ids import ID_SCOPES, PATIENT_ID, add_header_ids
from p2pftl.data.grouping import collect_values
from p2pftl.data.manifest import ORIGIN_COLUMNS
from p2pftl.data.sources.table_patients import ids_restart_at_sites
from p2pftl.data.volumes.picture_cases import choose_training_part
from p2pftl.importing.imported_data import ImportedData, Row
from p2pftl.importing.layouts.label_tables import STANDARD_NAMES, MatchedTable, TableReader
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.name_patterns import find_name_groups
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.stated_layout import StatedLayout

UNKNOWN_SITE = "unknown"


def add_origins(
    data: ImportedData, reader: TableReader, layout: StatedLayout | None
) -> ImportedData:
    """Fill the columns patient, site, scanner and split from the template and the tables.

    Args:
        reader: a reader whose images are the files of the cases

    Raises:
        DataError: E335 for an unclear table
    """
    root = data.path
    if layout:
        columns = [name for name in layout.columns if name != "label"]
        found = (layout.find_fields(root / row["file"]) or {} for row in data.rows)
        cells = ({name: own.get(name, "") for name in columns} for own in found)
        rows = [{**row, **own} for row, own in zip(data.rows, cells, strict=True)]
        stated = {name: f"{{{name}}} of --files" for name in columns}
        data = replace(data, rows=rows, stated={**data.stated, **stated})
    elif "split" not in data.stated:
        rows = [{"split": reader.folder.get_split(root / row["file"]), **row} for row in data.rows]
        data = replace(data, rows=rows)
    others = [one for one in reader.tables if Path(one.name) not in data.tables]
    if {*ORIGIN_COLUMNS} - data.stated.keys():
        tables = replace(reader, tables=others).matched
        tables.sort(key=lambda one: one.path.stem.lower() not in STANDARD_NAMES)
        for column in ORIGIN_COLUMNS:
            data = _join_column(data, column, tables, reader)
    if data.boxes or not data.stated.get("split", "").startswith("the column"):
        parts, notes = choose_training_part({row.get("split", "") for row in data.rows})
        if parts:
            rows = [
                {**row, "split": parts.get(row.get("split", ""), row.get("split", ""))}
                for row in data.rows
            ]
            data = replace(data, rows=rows, notes=[*data.notes, *notes])
    return data


def settle_patients(data: ImportedData, options: ImportOptions) -> ImportedData:
    """Copy the named DICOM tags, and qualify the stated patients. Without any, guess groups.

    Raises:
        DataError: E334 for a name in `--patient-column` that is unknown or has empty cells
    """
    tags = {
        column: tag
        for column, tag in options.header_tags.items()
        if column != "file"
        and tag not in data.rows[0]
        and not data.stated.get(column, "").startswith(f"the column {tag} ")
    }
    if (
        tags == {"patient": PATIENT_ID}
        and "patient" not in data.stated
        and not options.patient_parts[1:]
    ):
        tags = {}  # a run reads the PatientIDs itself, so no copy can go stale
    if data.is_dicom and tags:
        rows = [*add_header_ids(data.path, data.rows, data.id_column, tags)]
        origins = dict.fromkeys(tags, "the DICOM headers")
        data = replace(data, rows=rows, stated={**data.stated, **origins})
    if any(row.get("patient") for row in data.rows):
        return _qualify_patients(data, options)
    return data if data.is_dicom else _guess_groups(data)


def check_patients_are_clear(data: ImportedData, options: ImportOptions) -> None:
    """Ask whether equal ids are one person, if each site seems to count its patients from 1.

    Another column can name the sites too, if the folders repeat its cells.

    Raises:
        DataError: E335, unless `--patient-column` answers the question
    """
    if options.patient_column or not data.rows:
        return
    rows = data.rows
    column = re.match(r"the column (.+) of ", data.stated.get("patient", ""))
    name = column[1] if column else "patient"
    if data.is_dicom:
        unstated = {} if "patient" in data.stated else {"patient": PATIENT_ID}
        tags = {tag: tag for tag in ID_SCOPES} | unstated
        rows = [*add_header_ids(data.path, rows, data.id_column, tags)]
        name = "PatientID" if unstated else name
    others = (one for one in rows[0] if one not in ("label", "split"))
    folders = [one for one in others if all(row.get(one) in _list_folders(row) for row in rows)]
    for scope in ("site", *ID_SCOPES, *folders):
        if _ids_restart(rows, scope):
            problem = "each site seems to count its patients from the start: is one id one person?"
            fix = f"if so, add --patient-column '{name}'; if not, --patient-column '{scope},{name}'"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(data.path), fix=fix)


def check_dicom_patients_are_whole(data: ImportedData) -> None:
    """Raise E306 if {patient} has several values for one PatientID, which would divide a person."""
    rows = add_header_ids(data.path, data.rows, "file", {PATIENT_ID: PATIENT_ID})
    by_id = collect_values((row[PATIENT_ID], row["patient"]) for row in rows)
    count = sum(len(own) > 1 for key, own in by_id.items() if key)
    if count and len(by_id) > 1:  # otherwise the one id is a placeholder
        problem = f"{{patient}} has several values for {format_count(count, 'PatientID')}"
        fix = "write * in its place to use the PatientIDs, or add --patient-column patient"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="--files", fix=fix)


def _join_column(
    data: ImportedData, column: str, tables: Sequence[MatchedTable], reader: TableReader
) -> ImportedData:
    """Copy a column from the first table that has each case, or that has the case's folder."""
    given = reader.options.columns.get(column)
    if column in data.stated and (
        not given or data.stated[column].startswith(f"the column {given} ")
    ):
        return data
    cells: dict[Path, str] = {}
    used = []
    for one in tables:
        if (
            one.id_column == "file"
            and column in one.sources
            and given in (None, one.sources[column])
        ):
            own = {data.path / row["file"]: row[column] for row in reader.read_rows(one)}
            if own.keys() - cells.keys():
                used.append(one)
            cells = own | cells
    files = [data.path / row["file"] for row in data.rows]
    found = [next(filter(None, map(cells.get, (file, *file.parents))), "") for file in files]
    if not any(found):
        return data
    origin = f"the column {used[0].sources[column]} of {name_table(used[0].path)}"
    data = replace(
        data,
        stated={**data.stated, column: origin},
        tables=[*dict.fromkeys([*data.tables, *(one.path for one in used)])],
    )
    return _fill_column(data, column, found, origin)


def _fill_column(
    data: ImportedData, column: str, cells: Sequence[str], origin: str
) -> ImportedData:
    """Set a column. A case without a site is from an unknown one, but no patient is invented."""
    default = UNKNOWN_SITE if column in ("site", "scanner") else ""
    rows = [
        {**row, column: cell or row.get(column) or default}
        for row, cell in zip(data.rows, cells, strict=True)
    ]
    if (missing := cells.count("")) and column != "split":
        problem = f"{missing:,} of {len(rows):,} cases get no {column} from {origin}"
        data = data.add_note(codes.PATIENT_IDENTITY, f"{problem}; complete the column {column}")
    return replace(data, rows=rows)


def _list_folders(row: Row) -> list[str]:
    return row.get("file", "").split("/")[:-1]


def _ids_restart(rows: Sequence[Row], column: str) -> bool:
    ids = [row.get("patient", "") for row in rows]
    return ids_restart_at_sites(ids, [row.get(column, "") for row in rows])


def _qualify_patients(data: ImportedData, options: ImportOptions) -> ImportedData:
    """Put the cells of the first columns in `--patient-column` before each id."""
    *scope, last = options.patient_parts
    # An empty cell would make a further patient of a person whose other cells are filled.
    named = [row for row in data.rows if row.get("patient")]
    unknown = [name for name in scope if not all(row.get(name) for row in named)]
    if options.has_field("patient") and last not in ("", "patient"):
        unknown.append(last)
    if unknown:
        problem = f"some or all cases have no {unknown[0]} that could name their patients"
        fix = "name a filled column of your table, or fields of --files, as in site,patient"
        raise DataError(codes.INVALID_MANIFEST, problem, where="--patient-column", fix=fix)
    for column in ("label", "split"):
        if options.has_field("patient") and not last and _ids_restart(data.rows, column):
            problem = (
                f"the same ids occur in each {column}, and count as one patient each; if they are"
                f" different people, add --patient-column {column},patient"
            )
            data = data.add_note(codes.PATIENT_IDENTITY, problem)
    rows = [
        {**row, "patient": "/".join(normalize_id(row[name]) for name in (*scope, "patient"))}
        if scope and row.get("patient")
        else row
        for row in data.rows
    ]
    return replace(data, rows=rows)


def _guess_groups(data: ImportedData) -> ImportedData:
    """Look in the paths for files that may be of one patient, or copies of one image."""
    groups = find_name_groups(data.rows)
    if groups is None or any(row.get("split_group") for row in data.rows):
        return data
    rows = [{**row, "split_group": key} for row, key in zip(data.rows, groups, strict=True)]
    splits = collect_values((row["split_group"], row.get("split", "")) for row in rows)
    if crossing := sum(len(own) > 1 for own in splits.values()):
        problem = (
            f"the given split divides {crossing:,} groups of files with similar names; if they"
            " are patients, scores are optimistic until you empty the column split"
        )
        data = data.add_note(codes.PATIENT_IDENTITY, problem)
    return replace(data, rows=rows)
