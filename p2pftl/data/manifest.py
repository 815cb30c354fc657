"""Read manifests: CSV tables with the columns `file,label[,patient][,split][,scanner]`."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import list_files_and_zip_members
from p2pftl.data.cells import (
    is_excluded,
    normalize_category,
    parse_numbers,
    parse_value,
)
from p2pftl.data.column_aliases import (
    SPLIT_NAMES,
    is_alias,
    simplify_column_name,
)
from p2pftl.data.columns import NO_COLUMNS, Columns, read_cell
from p2pftl.data.files import check_regular_file, translate_os_error
from p2pftl.data.findings import DataWarning, SkipReason, WarningCollector
from p2pftl.data.grouping import collect_values, group_by
from p2pftl.data.issuers import simplify_issuer
from p2pftl.data.tables import Table, read_table

MANIFEST_COLUMNS = "file,label[,patient][,split][,scanner]"
JSON_CAP = 64 * 2**20  # bytes
TEXT_CAP = 200  # characters of a label, patient or scanner
# DICOM id columns that can replace `file`, most specific first, with their SliceHeader fields.
ID_COLUMNS = {
    "sopinstanceuid": "instance",
    "seriesinstanceuid": "series",
    "studyinstanceuid": "study",
    "accessionnumber": "accession",
    "accessionno": "accession",
    "accession": "accession",
    "patientid": "patient",
}
BAG_COLUMNS = ("study", "series")  # the coarser column is used if its labels agree
ORIGIN_COLUMNS = ("patient", "site", "scanner", "split")
NOT_IN_TABLE = SkipReason(
    codes.INVALID_LABEL, "left out: no line of the table names them; p2pftl import adds new files"
)
EXCLUDED = SkipReason(codes.INVALID_MANIFEST, "left out: marked in the column exclude")


@dataclass(frozen=True)
class ManifestRow:
    """One row of a manifest, the CSV table that lists images and their labels.

    Attributes:
        file: path of the image, or of a folder of images
        patient, split, scanner, site, kernel: "" if the table has no such column
        slice_mm: slice thickness in mm, or 0 if not given
        targets: values of the requested target columns, with None for an empty cell
        id: the DICOM id that the row gives instead of a file, or ""
        bag: normalised value of the column `study` or `series`, or "" if the table has neither
        issuer: value of the column IssuerOfPatientID, or "" if the table has no such column
        covariates, subgroups: see `Sample`
        split_group: files with the same value stay together in a split if no patients are named.
            A group is no patient, and differential privacy ignores it.
    """

    where: str
    file: Path
    label: str
    patient: str = field(default="", repr=False)
    split: str = ""
    scanner: str = ""
    targets: tuple[float | None, ...] = ()
    id: str = field(default="", repr=False)
    bag: str = field(default="", repr=False)
    issuer: str = field(default="", repr=False)
    kernel: str = ""
    slice_mm: float = 0.0
    site: str = ""
    covariates: tuple[float, ...] = field(default=(), repr=False)
    subgroups: tuple[str, ...] = field(default=(), repr=False)
    split_group: str = field(default="", repr=False)


@dataclass(frozen=True)
class Manifest:
    """A parsed CSV table that lists images and their labels.

    Attributes:
        findings: warnings about the table
        id_field: the SliceHeader field that the row ids refer to, or "" if the rows name files
        bag_column: the column that `ManifestRow.bag` comes from, if any
        left_out: the files and folders of the lines that are excluded, or left out as faulty
    """

    rows: tuple[ManifestRow, ...]
    findings: tuple[DataWarning, ...] = ()
    id_field: str = ""
    bag_column: str = ""
    left_out: frozenset[Path] = field(default=frozenset(), repr=False)

    def is_left_out(self, file: Path) -> bool:
        """Return whether a faulty or excluded line names a file or one of its parent folders."""
        return bool(self.left_out) and not self.left_out.isdisjoint((file, *file.parents))


def read_manifest(
    manifest: str,
    root: str | None,
    targets: Sequence[str] = (),
    *,
    allow_ids: bool = False,
    further: Columns = NO_COLUMNS,
    notes: WarningCollector | None = None,
) -> Manifest:
    """Read and validate a CSV manifest of images and labels.

    See `read_table` for the format. Extra columns are ignored unless `further` names them.

    Args:
        root: folder to which the column `file` is relative, None for the folder of the table
        targets: numeric columns to read instead of `label`
        allow_ids: whether one of ID_COLUMNS can replace `file`
        notes: records the faulty lines, which are then left out. By default they are an error.

    Raises:
        DataError: E301, E307 or E308 if the table cannot be read, E333 for a missing label or
            value, E353 for a bad covariate, E335 for a standard column under another name,
            E334 for any other fault in it
    """
    return parse_manifest(
        read_table(manifest, allow_ragged=True, checks_numbers=False),
        root,
        targets,
        allow_ids=allow_ids,
        further=further,
        notes=notes,
    )


def parse_manifest(
    table: Table,
    root: str | None,
    targets: Sequence[str],
    *,
    allow_ids: bool,
    further: Columns = NO_COLUMNS,
    has_labels: bool = True,
    notes: WarningCollector | None = None,
) -> Manifest:
    """Validate a loaded table and convert it to a manifest, see `read_manifest`."""
    manifest = table.name
    columns = tuple(name.lower() for name in targets)
    folder = Path(root).expanduser() if root else Path(manifest).expanduser().parent
    key, id_field = find_id_column(table) if allow_ids else ("file", "")
    header = MANIFEST_COLUMNS.replace("label", ",".join(columns) or "label")
    required = [key, *columns]
    if has_labels and not columns:
        required.append("label")
    plain = {simplify_column_name(column): column for column in table.columns}
    standards = [*ORIGIN_COLUMNS]
    if allow_ids and "patientid" in plain:  # the headers name the patients, and their institutions
        standards.remove("patient")
    if id_field in ("", "patient"):  # `filename,PatientID` may have a line for each file
        standards.append("file")
    if "label" in required:
        standards.append("label")
    table.refuse_synonyms(standards)
    table.require_columns(required, header)
    warnings = [*table.findings]
    warnings += further.check_table(table)
    rows: list[ManifestRow] = []
    # Find the optional columns for bags and for the issuer of a PatientID.
    others = () if id_field else {*table.columns} - {*columns}
    bag_column = next((name for name in BAG_COLUMNS if name in others), "")
    issuers = plain.get("issuerofpatientid", "") if id_field == "patient" else ""
    # Parse each line, and leave out the faulty ones.
    collector = notes or WarningCollector("refuse")
    table.record_line_count_and_errors(collector)
    table.check_numbers([*columns, *further.covariates, *further.subgroups], collector)
    files = _find_files_of_ragged_lines(table, folder) if key == "file" else set()
    claims = []
    for number, cells in table.lines:
        where = f"{manifest}:{number}"
        file = None
        try:
            if key == "file" and cells[key]:
                file = resolve_cell_path(cells[key], folder, where)
                files.add(file)
                claims.append(ManifestRow(where, file, "", cells.get("patient", "")))
            if is_excluded(cells.get("exclude", "")):
                collector.reasons["lines"].append(EXCLUDED)
                continue
            row = _parse_manifest_row(cells, where, file or folder, columns, key)
            if has_labels and not (row.label or targets):
                problem = "the label is empty or NA in this line of the manifest"
                fix = "name a class or delete the line"
                raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
            if further != NO_COLUMNS:
                covariates = further.encode_row(table, cells, where)
                subgroups = tuple(read_cell(table, cells, name) for name in further.subgroups)
                row = replace(row, covariates=covariates, subgroups=subgroups)
        except DataError as error:
            collector.record_fault("lines", error, file=file)
            continue
        if issuers:
            row = replace(row, issuer=simplify_issuer(cells[issuers]))
        rows.append(replace(row, bag=normalize_category(cells[bag_column])) if bag_column else row)
    _object_to_nested_lines(claims, collector)
    rows = _drop_incomplete_rows(_drop_repeated_rows(rows, collector), collector)
    if notes is None:
        collector.raise_collected_errors()
    if table.lines and not rows:
        raise collector.make_no_usable_data_error("line", manifest)
    _check_rows(rows, targets, manifest, header)
    left_out = frozenset(files - {row.file for row in rows})
    return Manifest(tuple(rows), tuple(warnings), id_field, bag_column, left_out)


def is_reserved_column(name: str) -> bool:
    """Return whether a column holds the label or the split, or names a patient or an image."""
    plain = simplify_column_name(name)
    reserved = ("label", "split", "splitgroup", "exclude", "patientname", *BAG_COLUMNS, *ID_COLUMNS)
    return plain in reserved or is_alias(name, "patient") or is_alias(name, "file")


def find_id_column(table: Table) -> tuple[str, str]:
    """Return the table column that identifies images, and the DICOM header field it refers to.

    The field is "" if the column holds file paths.
    """
    plain = {simplify_column_name(column): column for column in table.columns}
    ids = [(plain[name], id_field) for name, id_field in ID_COLUMNS.items() if name in plain]
    return ids[0] if ids and "file" not in table.columns else ("file", "")


def _find_files_of_ragged_lines(table: Table, folder: Path) -> set[Path]:
    """Return the paths on lines with a wrong cell count, which must not get a folder's label."""
    files = set()
    for _, cells in table.ragged_lines:
        with suppress(DataError, KeyError):
            files.add(resolve_cell_path(cells["file"], folder, table.name))
    return files


def _check_rows(
    rows: Sequence[ManifestRow], targets: Sequence[str], manifest: str, header: str
) -> None:
    """Reject an empty table or one without any value of a target."""
    if not rows:
        raise DataError(
            codes.INVALID_MANIFEST,
            "the manifest is empty: the table has no files",
            where=manifest,
            fix=f"add lines below {header}",
        )
    if targets and all(value is None for row in rows for value in row.targets):
        raise DataError(
            codes.INVALID_LABEL,
            f"column {targets[0]} has no value in any line of the manifest",
            where=manifest,
            fix="fill the column, or remove it from the targets",
        )


def _object_to_nested_lines(lines: Sequence[ManifestRow], notes: WarningCollector) -> None:
    """Object to a line, faulty or not, that takes a file out of another patient's folder."""
    patients = collect_values((line.file, line.patient) for line in lines)
    for line in lines:
        outer = {patient for folder in line.file.parents for patient in patients.get(folder, ())}
        if outer - {line.patient or None}:
            problem = "the path is inside the folder of another line, which may be another patient"
            fix = "list each file once, or name the same patient in both lines"
            error = DataError(codes.INVALID_MANIFEST, problem, where=line.where, fix=fix)
            notes.objections.append(error)


def _drop_repeated_rows(rows: Sequence[ManifestRow], notes: WarningCollector) -> list[ManifestRow]:
    """Record an error for each file or id listed twice, and keep one row if its rows agree."""
    kept = []
    for first, *repeats in group_by(rows, lambda row: (row.file, row.id, row.issuer)).values():
        agree = all(replace(row, where=first.where) == first for row in repeats)
        problem = f"the same {'id' if first.id else 'file'} is in several lines"
        if agree:
            kept.append(first)
        else:
            problem += ", with different values"
            notes.reasons["lines"].append(
                SkipReason(codes.INVALID_MANIFEST, f"left out: {problem}")
            )
        for row in repeats:
            fix = f"it is already in line {first.where.rpartition(':')[2]}; keep one of the lines"
            error = DataError(codes.INVALID_MANIFEST, problem, where=row.where, fix=fix)
            notes.record_fault("lines", error, file=row.file)
            if not agree and (row.patient != first.patient or not row.patient):
                notes.objections.append(error)
    return kept


def _drop_incomplete_rows(rows: list[ManifestRow], notes: WarningCollector) -> list[ManifestRow]:
    """Drop the rows with an empty `patient` or `scanner` cell, recording error E334 for each."""
    for column in ("patient", "scanner"):
        filled = [row for row in rows if getattr(row, column)]
        if not filled:
            continue
        problem = f"the column {column} is empty or NA in this line but filled in other lines"
        fix = f"fill {column} in every line or in none"
        for row in rows:
            if not getattr(row, column):
                error = DataError(codes.INVALID_MANIFEST, problem, where=row.where, fix=fix)
                notes.record_conflict(error, file=row.file)
        rows = filled
    return rows


def check_has_table(targets: Sequence[str], manifest: str | None, further: Columns) -> None:
    """Check that there is a table to read `targets` and covariates from.

    Raises:
        DataError: E333 or E353
    """
    if further.covariates and not manifest:
        problem = "covariates are read from a manifest table, but no manifest is given"
        fix = f"add `manifest`, a table with the columns file,label,{','.join(further.covariates)}"
        raise DataError(codes.INVALID_COVARIATE, problem, where="model.covariates", fix=fix)
    if targets and not manifest:
        raise DataError(
            codes.INVALID_LABEL,
            "targets are read from a manifest table, but no manifest is given",
            where="data.targets",
            fix=f"add `manifest`, a CSV table with the columns file,{','.join(targets)}",
        )


def read_json(path: Path, where: str, code: str) -> Any:
    """Parse a JSON file, or return None if the file is not valid JSON.

    Raises:
        DataError: E301, E307, E308; `code` if the file is too large
    """
    if check_regular_file(path, where) > JSON_CAP:
        raise DataError(code, f"the JSON file is larger than {JSON_CAP >> 20} MB", where=where)
    try:
        return json.loads(path.read_bytes())
    except ValueError, RecursionError:
        return None
    except OSError as failure:
        problem = translate_os_error(failure, where)
    raise problem  # outside `except`, so that no file name is chained to it


def parse_split(cell: str, where: str) -> str:
    """Return "train", "val", "test" or "" for a cell of the column `split`.

    Raises:
        DataError: E334 for any other text
    """
    split = SPLIT_NAMES.get(cell.lower())
    if split is None:
        raise DataError(
            codes.INVALID_MANIFEST,
            "the value in the manifest's column split is not train, val or test",
            where=where,
            fix="write train, val, test or nothing",
        )
    return split


def resolve_cell_path(cell: str, folder: Path, where: str) -> Path:
    """Resolve the path in a table cell relative to `folder`, accepting Windows backslashes.

    Raises:
        DataError: E334 if the path is empty or outside `folder`
    """
    path = Path(os.path.normpath(folder / cell.replace("\\", "/")))
    if not cell or not path.is_relative_to(os.path.normpath(folder)):
        raise DataError(
            codes.INVALID_MANIFEST,
            "a path is empty, or outside the data folder",
            where=where,
            fix="paths are relative to data.path, or to the folder of the table",
        )
    return path


def list_table_paths(root: str | Path, where: str = "") -> list[Path]:
    """List the files under `root`, with paths normalised to match those of a manifest."""
    files = list_files_and_zip_members(root, where)
    return [Path(os.path.normpath(file)) if ".." in file.parts else file for file in files]


def _parse_manifest_row(
    cells: dict[str, str], where: str, file: Path, targets: Sequence[str], key: str
) -> ManifestRow:
    if not cells[key]:
        problem = f"the cell in column {key} is empty"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix="name an image")
    label = "" if targets else cells.get("label", "")
    split = parse_split(cells.get("split", ""), where)
    if any(len(cells.get(column, "")) > TEXT_CAP for column in ("label", "patient", "scanner")):
        raise DataError(
            codes.INVALID_MANIFEST,
            f"label, patient or scanner has more than {TEXT_CAP} characters in this line of the "
            "manifest",
            where=where,
        )
    return ManifestRow(
        where,
        file,
        label,
        cells.get("patient", ""),
        split,
        cells.get("scanner", ""),
        tuple(_parse_number(cells[name], f"{where}: {name}") for name in targets),
        "" if key == "file" else cells[key],
        kernel=cells.get("kernel", "")[:TEXT_CAP],
        slice_mm=max([0.0, *parse_numbers([cells.get("slice_mm", "").replace(",", ".")])]),
        site=cells.get("site", "")[:TEXT_CAP],
        split_group=cells.get("split_group", ""),
    )


def _parse_number(cell: str, where: str) -> float | None:
    """Parse the number in a table cell, or return None if the cell is empty.

    Raises:
        DataError: E333 if the cell is not a finite number
    """
    if not cell:
        return None
    if isinstance(value := parse_value(cell), float):
        return value
    raise DataError(
        codes.INVALID_LABEL,
        "the target value is not a number in this line of the manifest",
        where=where,
        fix="write numbers without units, and leave unknown values empty",
    )
