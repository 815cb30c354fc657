"""Find the patient, site and split of each case: in tables, in folders and in the files' names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Sample
from p2pftl.data.manifest import ORIGIN_COLUMNS
from p2pftl.data.patients import normalize_patient_id
from p2pftl.data.sources.table_patients import ids_restart_at_sites
from p2pftl.data.volumes.picture_cases import choose_training_part
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.layouts.label_tables import STANDARD_NAMES, MatchedTable, TableReader
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.name_patterns import COPIES, find_name_groups, match_group

UNKNOWN_SITE = "unknown"


def add_origins(data: ImportedData, reader: TableReader) -> ImportedData:
    """Fill the columns patient, site, scanner and split, unless the user's labels have them.

    Args:
        reader: a reader whose images are the files of the cases

    Raises:
        DataError: E306 for a patient pattern that finds nothing, E335 for an unclear table
    """
    root = data.path
    rows = [{"split": reader.folder.get_split(root / row["file"]), **row} for row in data.rows]
    if "split" not in data.stated:
        data = replace(data, rows=rows)
    others = [one for one in reader.tables if Path(one.name) not in data.tables]
    if {*ORIGIN_COLUMNS} - data.stated.keys():
        tables = replace(reader, tables=others).matched
        tables.sort(key=lambda one: one.path.stem.lower() not in STANDARD_NAMES)
        for column in ORIGIN_COLUMNS:
            data = _join_column(data, column, tables, reader)
    if data.boxes or "split" not in data.stated:
        parts, notes = choose_training_part({row.get("split", "") for row in data.rows})
        if parts:
            rows = [{**row, "split": parts.get(row["split"], row["split"])} for row in data.rows]
            data = replace(data, rows=rows, notes=[*data.notes, *notes])
    if reader.options.patient_pattern:
        return _apply_pattern(data, reader.options.patient_pattern)
    if any(row.get("patient") for row in data.rows):
        return _separate_sites(data)
    return data if data.is_dicom else _guess_patients(data)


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
    """Set a column. A case without a value is its own patient, and is from an unknown site."""
    rows = []
    for row, cell in zip(data.rows, cells, strict=True):
        defaults = {"patient": row["file"], "original": row["file"], "split": ""}
        rows.append({**row, column: cell or row.get(column) or defaults.get(column, UNKNOWN_SITE)})
    if (missing := cells.count("")) and column != "split":
        problem = f"{missing:,} of {len(rows):,} cases get no {column} from {origin}"
        data = data.add_note(codes.PATIENT_IDENTITY, f"{problem}; complete the column {column}")
    return replace(data, rows=rows)


def _separate_sites(data: ImportedData) -> ImportedData:
    """Put the site before each patient's id, if every site numbers its patients from the start."""
    ids = [row.get("patient", "") for row in data.rows]
    sites = [row.get("site", "") for row in data.rows]
    if not ids_restart_at_sites(ids, sites):
        return data
    rows = [
        {**row, "patient": patient and f"{site}/{normalize_patient_id(patient)}"}
        for row, patient, site in zip(data.rows, ids, sites, strict=True)
    ]
    problem = (
        "the patient ids start anew at each site, and count as different patients; if they are the"
        " same people, rename the column of the sites to scanner"
    )
    return replace(data, rows=rows).add_note(codes.PATIENT_IDENTITY, problem)


def _guess_patients(data: ImportedData) -> ImportedData:
    """Look for patients or augmented copies in the paths."""
    classes = sorted({row.get("label", "") for row in data.rows})
    numbers = {name: number for number, name in enumerate(classes)}
    samples = [
        Sample(
            row["file"],
            0,
            numbers[row.get("label", "")],
            "",
            row.get("scanner", ""),
            row.get("split", ""),
            site=row.get("site", ""),
        )
        for row in data.rows
    ]
    groups = find_name_groups(samples, classes)
    if groups is None:
        folders = [row["file"].rpartition("/")[0] for row in data.rows]
        if (
            data.use in ("volumes", "labelled_volumes")
            and len({*folders} - {""}) == len(folders) > 1
        ):
            data = replace(data, patient_origin="from their folders")
            return _fill_column(data, "patient", folders, "")
        return data
    pattern = groups.expression.pattern
    if groups.crossing and "split" in data.stated:
        problem = (
            f"{data.stated['split']} divides {groups.crossing:,} groups in names like"
            f" {groups.example}; if they are patients, add --patient-pattern '{pattern}'"
        )
        return data.add_note(codes.PATIENT_IDENTITY, problem)
    origin = f"from the part in [] of names like {groups.example}"
    if not groups.are_patients:
        origin = f"files with the same part in [] of names like {groups.example} stay together"
    return replace(_apply_pattern(data, pattern), patient_origin=origin)


def _apply_pattern(data: ImportedData, pattern: str) -> ImportedData:
    """Name each case's patient, or its original, by what a pattern captures in its path."""
    fix = (
        r"the pattern is searched for in each path below the data folder, as in '([^/_]+)_\d+\.png'"
    )
    where = "--patient-pattern"
    try:
        expression = re.compile(pattern)
    except re.error as error:
        problem = f"the pattern is not a regular expression ({error.msg})"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=where, fix=fix) from None
    keys = [match_group(expression, row["file"]) for row in data.rows]
    if not any(keys):
        problem = f"the pattern matches none of the {len(keys):,} paths"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=where, fix=fix)
    data = replace(
        data,
        rows=[{**row, "patient": ""} for row in data.rows],
        stated={column: text for column, text in data.stated.items() if column != "patient"},
        patient_origin="from a pattern in their paths",
        patient_pattern=pattern,
    )
    column = "original" if COPIES in expression.groupindex else "patient"
    data = _fill_column(data, column, keys, "the pattern")
    return data if "split" in data.stated else _discard_leaking_split(data, column)


def _discard_leaking_split(data: ImportedData, column: str) -> ImportedData:
    """Forget the split of the folders if most test or validation cases have a group in training.

    Such a split was made by image. Dropping those images would leave a small, unusual remainder.
    """
    trained = {row[column] for row in data.rows if row["split"] in ("train", "")}
    for part in ("test", "val"):
        leaks = [row[column] in trained for row in data.rows if row["split"] == part]
        if 2 * sum(leaks) > len(leaks):
            problem = (
                f"{sum(leaks):,} of {len(leaks):,} {part} cases have their {column} in train too,"
                " so the split of the folders is replaced by a new one"
            )
            data = replace(data, rows=[{**row, "split": ""} for row in data.rows])
            return data.add_note(codes.PATIENT_IDENTITY, problem)
    return data
