"""Open files for ingestion, and classify the files that cannot be used."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError
from p2pftl.data.dicom.dicom_file import MULTI_FRAME_FILE_CAP, open_dicom_file
from p2pftl.data.files import translate_os_error

FILE_GONE = "gone"  # the file was deleted before it was read
NOT_DICOM = "other"  # not DICOM, and its name does not suggest it


@contextmanager
def open_dicom_or_raise(path: Path, where: str) -> Iterator[BinaryIO]:
    """Open a DICOM file, turning read errors into a DataError that reveals no path or value."""
    try:
        with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file:
            yield file
        return
    except OSError as failure:
        problem = translate_os_error(failure, where)
    except P2pftlError:
        raise
    except Exception:  # one malformed file must not stop the monitoring of all others
        problem = DataError(
            codes.MALFORMED_HEADER,
            "the DICOM file is malformed",
            where=where,
            fix="export it again",
        )
    raise problem


def is_successful_read(outcome: str) -> bool:
    """Return whether a file with this outcome was read successfully."""
    return outcome in ("image", "phantom", "report", "again")


def classify_read_error(path: Path, code: str) -> str:
    """Return the outcome of a file that could not be read, from its error code.

    A file without DICOM content is an error only if its name suggests DICOM; others, such as a
    README, may lie in the folder.
    """
    if code == codes.DATA_NOT_FOUND:
        return FILE_GONE
    if code != codes.NOT_DICOM:
        return code
    suffix = path.suffix.lower().lstrip(".")
    named_as_dicom = suffix.isdigit() or suffix in ("dcm", "dicom", "ima")
    if named_as_dicom or (not suffix and not _is_text(path)):
        return code
    return NOT_DICOM


def _is_text(path: Path) -> bool:
    """Return whether a file begins with ASCII text, as README and SHA256SUMS do."""
    try:
        with path.open("rb") as file:
            start = file.read(512)
    except OSError:
        return False
    return bool(start) and all(byte in b"\t\n\r" or 32 <= byte < 127 for byte in start)
