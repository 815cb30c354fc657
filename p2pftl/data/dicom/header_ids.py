"""Copy the PatientID, its issuer and the institution from DICOM headers into a table."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cells import normalize_id
from p2pftl.data.column_aliases import simplify_column_name
from p2pftl.data.dicom.folder import FolderReader
from p2pftl.data.dicom.patient_ids import is_placeholder_id
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.issuers import simplify_issuer
from p2pftl.data.manifest import ID_COLUMNS, list_table_paths

PATIENT_ID = "patientid"
INSTITUTION = "institutionname"
ISSUER = "issuerofpatientid"
ID_SCOPES = (INSTITUTION, ISSUER)  # the tags within which a PatientID may be unique
_Row = Mapping[str, str]


def add_header_ids(
    root: Path, rows: Sequence[_Row], id_column: str, tags: Mapping[str, str]
) -> Iterator[_Row]:
    """Yield the rows with further cells from the headers of their CT slices.

    A folder whose slices differ in these cells becomes a row for each file. The cells are empty if
    the slices of a DICOM id differ, if a row has no readable slice, and for a placeholder such as
    ANONYMOUS.

    Args:
        root: the folder of all files, to which the cells `file` are relative
        id_column: "file", or the column of DICOM ids that replaces it
        tags: `PATIENT_ID` or one of `ID_SCOPES`, by the column to fill
    """
    headers = _read_headers(root, {row[id_column] for row in rows}, id_column)
    empty = dict.fromkeys(tags, "")
    for row in rows:
        by_file = {
            file: {column: _read_tag(header, tag) for column, tag in tags.items()}
            for file, header in headers[_normalize_key(row[id_column], id_column)].items()
        }
        first = next(iter(by_file.values()), empty)
        if all(cells == first for cells in by_file.values()):
            yield {**row, **first}
        elif id_column == "file":
            yield from ({**row, **cells, "file": file} for file, cells in by_file.items())
        else:
            yield {**row, **empty}


def _read_headers(
    root: Path, ids: set[str], id_column: str
) -> defaultdict[str, dict[str, SliceHeader]]:
    """Return the header of each file that belongs to a cell of `id_column`, by that cell."""
    field = ID_COLUMNS.get(simplify_column_name(id_column))
    files = [ListedFile(file, "") for file in list_table_paths(str(root))]
    headers: defaultdict[str, dict[str, SliceHeader]] = defaultdict(dict)
    for entry in FolderReader("skip", assume_hu=True).read_headers(files):
        file = entry.file.path.relative_to(root)
        places = (place.as_posix() for place in (file, *file.parents))
        key = getattr(entry.header, field) if field else next(filter(ids.__contains__, places), "")
        headers[_normalize_key(key, id_column)][file.as_posix()] = entry.header
    return headers


def _normalize_key(cell: str, id_column: str) -> str:
    """Let the id 7 of a table match the header's 007. The folders 7 and 007 stay apart."""
    return cell if id_column == "file" else normalize_id(cell)


def _read_tag(header: SliceHeader, tag: str) -> str:
    if tag in ID_SCOPES:
        return simplify_issuer(header.issuer if tag == ISSUER else header.institution)
    return "" if is_placeholder_id(header.patient) else header.patient
