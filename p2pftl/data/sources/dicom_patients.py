"""Divide a folder of DICOM files and its table by patient, see `by_patient`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cells import normalize_id
from p2pftl.data.dicom.folder import FolderReader, ListedSlice
from p2pftl.data.dicom.patient_ids import identify_patient_alone
from p2pftl.data.manifest import find_id_column, list_table_paths
from p2pftl.data.sources.by_patient import locate_lines
from p2pftl.data.tables import Table


@dataclass(repr=False)
class PatientSlices:
    """The slices of one patient, and the numbers of the table lines that refer to them."""

    slices: list[ListedSlice] = field(default_factory=list)
    lines: set[int] = field(default_factory=set)


def divide_slices(
    root: str, table: Table | None, reader: FolderReader
) -> Mapping[str, PatientSlices | DataError]:
    """Give each slice to the patient that its table line names, or else its header.

    A line whose id matches several PatientIDs goes to nobody, and gives E334 under the key "".
    """
    patients: dict[str, PatientSlices] = defaultdict(PatientSlices)
    if table is None:
        for entry in _read_headers(list_table_paths(root), reader):
            patients[_find_key(entry)].slices.append(entry)
        return patients
    cells = dict(table.lines)
    matches = [*_match_lines(root, table, reader)]
    ambiguous = set()
    if find_id_column(table)[1]:
        owners = {number: entry.header.patient for entry, number in matches}
        ambiguous = {number for entry, number in matches if owners[number] != entry.header.patient}
    for entry, number in matches:
        key = cells[number]["patient"] if "patient" in cells[number] else _find_key(entry)
        if key and number not in ambiguous:
            patients[key].slices.append(entry)
            patients[key].lines.add(number)
    if not ambiguous:
        return patients
    problem = "several patients have the id in this line, so it belongs to none of them"
    fix = "name their studies by a unique StudyInstanceUID or by folder, or remove the line"
    where = f"{table.name}:{min(ambiguous)}"
    return {**patients, "": DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)}


def _find_key(entry: ListedSlice) -> str:
    """Return the PatientID or the study as written, so that spellings can be compared."""
    return identify_patient_alone(entry.header)[1:]


def _match_lines(
    root: str, table: Table, reader: FolderReader
) -> Iterator[tuple[ListedSlice, int]]:
    """Yield each slice with the number of every line that may refer to it."""
    column, id_field = find_id_column(table)
    paths = list_table_paths(root)
    lines: dict[Path | str, list[int]] = defaultdict(list)
    if id_field:
        for number, cells in table.lines:
            lines[normalize_id(cells[column])].append(number)
    else:
        for number, path in locate_lines(table, Path(root).expanduser()).items():
            lines[path].append(number)
        paths = [path for path in paths if not lines.keys().isdisjoint((path, *path.parents))]
    for entry in _read_headers(paths, reader):
        places: list[Path | str] = [entry.file.path, *entry.file.path.parents]
        if id_field:
            places = [normalize_id(getattr(entry.header, id_field))]
        yield from ((entry, number) for place in places for number in lines.get(place, ()))


def _read_headers(paths: list[Path], reader: FolderReader) -> list[ListedSlice]:
    return reader.read_headers([ListedFile(path, "") for path in paths])
