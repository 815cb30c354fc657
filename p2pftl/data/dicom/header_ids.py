"""Read the PatientID and the institution of the DICOM files that the rows of a table name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.dicom.folder import FolderReader
from p2pftl.data.dicom.patient_ids import is_placeholder_id
from p2pftl.data.grouping import group_by
from p2pftl.data.issuers import simplify_issuer
from p2pftl.data.manifest import list_table_paths

PATIENT_ID = "patientid"
INSTITUTION = "institutionname"
_Row = Mapping[str, str]


def add_header_ids(root: Path, rows: Sequence[_Row], column: str = "patient") -> Iterator[_Row]:
    """Yield the rows with their PatientID in `column`, and the further cell `INSTITUTION`.

    A row whose folder holds several patients becomes a row for each file. A placeholder such as
    ANONYMOUS gives an empty id, and so does a row without a readable CT slice.

    Args:
        root: the folder to which the cells `file` are relative
    """
    places = {root / row["file"] for row in rows}
    owners = {}
    for file in list_table_paths(str(root)):
        if owner := next(filter(places.__contains__, (file, *file.parents)), None):
            owners[file] = owner
    reader = FolderReader("skip", assume_hu=True)
    slices = reader.read_headers([ListedFile(file, "") for file in owners])
    by_owner = group_by(slices, lambda entry: owners[entry.file.path])
    for row in rows:
        by_file = {
            entry.file.path: _format_cells(column, entry.header.patient, entry.header.institution)
            for entry in by_owner.get(root / row["file"], ())
        }
        first = next(iter(by_file.values()), _format_cells(column, "", ""))
        if all(cells == first for cells in by_file.values()):
            yield {**row, **first}
            continue
        for file, cells in by_file.items():
            yield {**row, **cells, "file": file.relative_to(root).as_posix()}


def _format_cells(column: str, patient: str, institution: str) -> _Row:
    return {
        column: "" if is_placeholder_id(patient) else patient,
        INSTITUTION: simplify_issuer(institution),
    }
