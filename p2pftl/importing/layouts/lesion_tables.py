"""Import scans whose lesions a table gives by position and diameter, as that of LUNA16 does."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import normalize_id
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.dicom.box_table import has_box_columns
from p2pftl.data.grouping import group_by
from p2pftl.data.tables import Table
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.formats import get_stem
from p2pftl.importing.columns import find_column
from p2pftl.importing.imported_data import ImportedData, format_cell
from p2pftl.importing.layouts.label_tables import TableReader
from p2pftl.importing.layouts.names import name_table

_COORDINATE = r"(coord(inate)?|world|cent(er|re)|pos(ition)?)?{}(coord(inate)?|world)?(mm)?"
_PATTERNS = (*map(_COORDINATE.format, "xyz"), r"(diam(eter)?|d)(mm)?")
_UNIT = re.compile(r"coord|world|mm")


def find_lesion_columns(table: Table) -> list[str]:
    """Return the columns of x, y, z and the diameter, or [] unless the table has one of each.

    A table of predictions also has a score, and does not count. Drawn boxes win over spheres.
    """
    if "score" in table.columns or has_box_columns(table.columns):
        return []
    plain = {name: re.sub(r"[\W_]", "", name) for name in table.columns}
    found = [[name for name in plain if re.fullmatch(one, plain[name])] for one in _PATTERNS]
    return [own[0] for own in found] if all(len(own) == 1 for own in found) else []


def import_lesion_table(reader: TableReader) -> ImportedData | None:
    """Give each scan the lesions that a table lists for it, or return None without such a table.

    Raises:
        DataError: E335 if it is unclear which table, scan or unit is meant; E334 for a number
    """
    options = reader.options
    root = reader.folder.root
    named = (one for one in reader.tables if options.labels in (None, Path(one.name)))
    tables = [table for table in named if find_lesion_columns(table)]
    scans = _name_scans(reader) if tables else {}
    keys = {table.name: _find_scan_column(table, scans) for table in tables}
    tables = [table for table in tables if keys[table.name]]
    if not tables:
        return None
    table, *others = tables
    columns = find_lesion_columns(table)
    if others:
        problem = f"{len(tables)} tables give the positions of lesions: which one is to be used?"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(root), fix="name it by --labels")
    if not (options.task or _UNIT.search(columns[0])):
        problem = "the table gives positions: are they in mm, and not in voxels?"
        fix = "if so, add --task detection; if not, convert them"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=table.header_place, fix=fix)
    table.check_numbers(columns)
    lines = defaultdict(list)
    for number, cells in table.lines:
        found = scans.get(_get_key(cells[keys[table.name]]), [])
        if found[1:]:
            problem = "this line of the table matches several scans: which is meant?"
            fix = "name each scan by its path, or choose the scans by --files"
            raise DataError(
                codes.AMBIGUOUS_LAYOUT, problem, where=f"{table.name}:{number}", fix=fix
            )
        for scan in found:
            lines[scan].append(cells)
    if table.ragged_lines:  # its scan would count as free of that lesion
        raise table.ragged_lines[0][0]
    places = dict.fromkeys(scan for own in scans.values() for scan in own)
    rows = [
        {"file": format_cell(root, scan), "lesions": _format_lesions(lines[scan], columns)}
        for scan in places
    ]
    layout = f"in {name_table(Path(table.name))}, as mm in DICOM's patient coordinates (LPS)"
    data = ImportedData("volume_boxes", root, layout, rows, tables=[Path(table.name)])
    if free := sum(not row["lesions"] for row in rows):
        problem = f"{free:,} of {len(rows):,} scans have no line, and count as free of lesions"
        data = data.add_note(codes.INVALID_LABEL, problem)
    return _copy_origins(data, table, [lines[scan] for scan in places], options.columns)


def _name_scans(reader: TableReader) -> dict[str, list[Path]]:
    """Return the volume files, or the folders of DICOM series, by each name that they have."""
    root = reader.folder.root
    names = {file: [get_stem(file)] for file in reader.folder.images}
    if reader.is_dicom:
        folders = group_by(reader.folder.images, lambda file: file.parent)
        kinds = {folder: identify_dicom_file(own[len(own) // 2]) for folder, own in folders.items()}
        names = {folder: [kind.series] for folder, kind in kinds.items() if kind.name == "CT"}
    scans = defaultdict(list)
    for scan, own in names.items():
        path = scan.relative_to(root)
        for name in {*map(_get_key, (*own, *path.parts, path.as_posix()))}:
            scans[name].append(scan)
    return dict(scans)


def _get_key(name: str) -> str:
    path = Path(name.replace("\\", "/"))
    return normalize_id((path.parent / get_stem(path)).as_posix())


def _find_scan_column(table: Table, scans: Mapping[str, Sequence[Path]]) -> str:
    """Return the column that names the most scans, or "". Numbers need a fitting title."""
    counts = {
        name: len({_get_key(cells[name]) for _, cells in table.lines if cells[name]} & scans.keys())
        for name in table.columns
        if not table.has_numbers(name)
        or is_alias(name, "file")
        or is_alias(name, "patient")
        or re.search("series|scan|case", name)
    }
    return max(filter(counts.get, counts), key=counts.__getitem__, default="")


def _format_lesions(lines: Sequence[Mapping[str, str]], columns: Sequence[str]) -> str:
    lesions = (" ".join(cells[name] for name in columns).strip() for cells in lines)
    return ";".join(dict.fromkeys(filter(None, lesions)))


def _copy_origins(
    data: ImportedData,
    table: Table,
    lines: Sequence[Sequence[Mapping[str, str]]],
    given: Mapping[str, str],
) -> ImportedData:
    """Copy the patient, site and split of each scan from the first of its `lines`."""
    for standard in ("patient", "site", "split"):
        column = given.get(standard) or find_column(table, standard)
        if column not in table.columns:
            continue
        cells = [own[0][column] if own else "" for own in lines]
        # The scans without a lesion have no line, and a run would drop them for lack of a patient.
        name = "split_group" if standard == "patient" and not all(cells) else standard
        rows = [{**row, name: cell} for row, cell in zip(data.rows, cells, strict=True)]
        origin = f"the column {column} of {name_table(Path(table.name))}"
        data = replace(data, rows=rows, stated={**data.stated, name: origin})
    return data
