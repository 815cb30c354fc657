"""The on-disk queue of received DICOM objects that await processing (identified/incoming).

An object's metadata is encoded in its file name, so one atomic rename stores both.
"""

import os
import re
import shutil
import threading
import time
from contextlib import suppress
from dataclasses import astuple, dataclass
from pathlib import Path

from p2pftl.core.utils.atomic_write import write_atomically

MAX_BACKLOG = 5000  # objects
RESERVE_BYTES = 256 * 2**20  # kept free, so that the worker can write its copies and the index
NO_SCANNER = "+"  # replaces the twin name if a pulled object matches no twin's scanner

# UIDs are hexadecimal here, so that the longest name of a twin still fits into 255 bytes
_UID_ROOT = "2.25."
_UID = "([0-9a-f]{32})"
_NAME = re.compile(rf"(\d{{20}})_(\w{{8}})_([0-9a-f-]+)_{_UID}_{_UID}_{_UID}_(.*)\.(dcm|cut)")


@dataclass(frozen=True)
class ObjectPseudonyms:
    """The pseudonymous identifiers of a DICOM object.

    For a mask, `series` is the image series that it was drawn on.
    """

    patient: str
    study: str
    series: str
    instance: str


@dataclass(frozen=True)
class InboxEntry:
    """A file in the inbox, with the metadata parsed from its name.

    Attributes:
        arrived: arrival time, POSIX seconds
        association: token of the DICOM association that delivered the object
        twin: name of the receiving twin, "" for a mask or a rejection note, or `NO_SCANNER`
        is_cut: whether the file is only a marker for an aborted transfer or a withdrawn patient
    """

    path: Path
    arrived: float
    association: str
    keys: ObjectPseudonyms
    twin: str
    is_cut: bool


class Inbox:
    """The on-disk queue between the DICOM receiver's threads and the intake worker.

    Attributes:
        has_news: set when a file is added
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.has_news = threading.Event()
        self._waiting = 0  # may be off by the few objects that are being written
        self._lock = threading.Lock()
        self._unwritten_cuts: dict[str, tuple[str, ObjectPseudonyms]] = {}

    def find_capacity_problem(self, size: int) -> str:
        """Return "backlog" or "disk_full" if there is no room for `size` bytes, else ""."""
        if self._waiting >= MAX_BACKLOG:
            return "backlog"
        return "disk_full" if shutil.disk_usage(self.folder).free < RESERVE_BYTES + size else ""

    def add(self, association: str, keys: ObjectPseudonyms, twin: str, data: bytes) -> None:
        """Add a DICOM object to the queue, and sync it to disk.

        Raises:
            OSError: if it cannot be written
        """
        self._write(association, keys, f"{twin}.dcm", data)
        with self._lock:
            self._unwritten_cuts.pop(keys.series, None)

    def mark_aborted(self, association: str, keys: ObjectPseudonyms) -> None:
        """Queue a marker that a series' transfer was aborted.

        If the disk is full, `write_abort_markers` writes the marker later.
        """
        with self._lock:
            self._unwritten_cuts[keys.series] = association, keys
        with suppress(OSError):
            self.write_abort_markers()

    def write_abort_markers(self) -> None:
        """Write the pending markers for aborted transfers.

        Raises:
            OSError: if the disk is still full
        """
        with self._lock:
            for series, (association, keys) in list(self._unwritten_cuts.items()):
                self._write(association, keys, ".cut", b"")
                del self._unwritten_cuts[series]

    def list_entries(self) -> list[InboxEntry]:
        """Return the waiting files, the oldest first."""
        names = [*filter(None, map(_NAME.fullmatch, sorted(os.listdir(self.folder))))]
        self._waiting = len(names)
        return [
            InboxEntry(
                self.folder / name[0],
                int(name[1]) / 1e9,
                name[2],
                ObjectPseudonyms(
                    name[3], *(f"{_UID_ROOT}{int(uid, 16)}" for uid in name.group(4, 5, 6))
                ),
                name[7],
                name[8] == "cut",
            )
            for name in names
        ]

    def _write(self, association: str, keys: ObjectPseudonyms, end: str, data: bytes) -> None:
        uids = (f"{int(uid.removeprefix(_UID_ROOT)):032x}" for uid in astuple(keys)[1:])
        name = "_".join((f"{time.time_ns():020d}", association, keys.patient, *uids, end))
        write_atomically(self.folder / name, data, mode=0o600, durable=True)
        self._waiting += 1
        self.has_news.set()
