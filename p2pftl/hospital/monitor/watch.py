"""Watch a folder that scanners or a PACS export DICOM files into, and ingest each new file.

The folder is polled, and a file is read when it has stopped changing. Subfolders are included;
links, hidden files and unfinished files (.part, .tmp) are only counted. A damaged file is read
again when it changes. The store remembers the files that were read by inode, so that a restart or
a new name does not count them again.
"""

import os
import signal
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.logs import notices
from p2pftl.data.files import translate_os_error
from p2pftl.hospital.monitor.ingest import DOSE_REPORT_WAIT_S, SERIES_QUIET_S, DicomIngest
from p2pftl.hospital.monitor.ingest_outcomes import FILE_GONE, NOT_DICOM, is_successful_read
from p2pftl.hospital.monitor.left_out import ODD_VALUE, SET_ASIDE, format_skip_reasons
from p2pftl.hospital.monitor.phantom_reading import UNJUDGED_PHANTOM
from p2pftl.hospital.monitor.phantoms import check_pending_phantom_scans
from p2pftl.hospital.monitor.service import record_queued_services
from p2pftl.hospital.readers.headers import NO_SITE_RULE, SitePhantomRule
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.log import DeviceLog

UNFINISHED_SUFFIXES = (
    ".part",
    ".partial",
    ".tmp",
    ".temp",
    ".filepart",
    ".crdownload",
    ".download",
    "~",
)
FULL_LISTING_INTERVAL_S = 30.0  # folders that look unchanged are listed again after this time
# an unchanged folder is skipped only after this time, since time stamps of file systems are coarse
MTIME_SETTLE_S = 2.0
MAX_PENDING_FILES = 50_000  # files that are checked for changes at the same time
FILES_PER_COMMIT = 200
PROGRESS_INTERVAL_S = 2.0
UpdateHandler = Callable[[Mapping[str, DeviceLog]], None]


@dataclass(frozen=True)
class IngestTotals:
    """Numbers of files and exposures ingested so far.

    Attributes:
        again: files whose content was already known
        refused: error code -> files that could not be read
        twins: twin name -> number of images
        other: files that are not DICOM
        no_load: exposures without kV, mA or time
        late: estimated exams that a dose report replaced
        unjudged: phantom images that could not be judged
        set_aside: key of `left_out.SET_ASIDE` -> files
        odd_values: attribute, in words -> files in which its value was left out
    """

    images: int
    phantoms: int
    reports: int
    again: int
    refused: Mapping[str, int]
    twins: Mapping[str, int]
    other: int = 0
    no_load: int = 0
    late: int = 0
    unjudged: int = 0
    set_aside: Mapping[str, int] = field(default_factory=dict)
    odd_values: Mapping[str, int] = field(default_factory=dict)

    def format_lines(self) -> list[str]:
        """Format the totals as lines of text that contain no file names or file contents."""
        lines = [
            f"{_format_count(self.images, 'image')} ({self.phantoms} of phantoms),"
            f" {_format_count(self.reports, 'dose report')}, {self.again} came again"
        ]
        lines += [
            f"{name}: {_format_count(images, 'image')}" for name, images in self.twins.items()
        ]
        lines += format_skip_reasons(self.refused, self.set_aside, self.odd_values)
        if self.other:
            files = _format_count(self.other, "other file")
            lines.append(f"{files} left alone: not DICOM (unpack archives)")
        if self.no_load:
            lines.append(
                f"exposures without kV, mA or time: {self.no_load}, not in the tube's load"
            )
        if self.late:
            lines.append(f"estimates replaced by a late dose report: {self.late}")
        if self.unjudged:
            lines.append(
                f"phantoms not judged: {self.unjudged}; no water phantom or known module in them,"
                " or older than the last of their protocol"
            )
        return lines


def _format_count(number: int, singular: str) -> str:
    noun = singular if number == 1 else f"{singular}s"
    return f"{number} {noun}"


def collect_ingest_totals(ingest: DicomIngest) -> IngestTotals:
    """Return the ingestion totals since the store was created."""
    counts = ingest.store.outcome_counts()
    phantoms = counts.pop("phantom", 0)
    devices = sorted(ingest.store.device_records.items())
    return IngestTotals(
        images=counts.pop("image", 0) + phantoms,
        phantoms=phantoms,
        reports=counts.pop("report", 0),
        again=counts.pop("again", 0),
        other=counts.pop(NOT_DICOM, 0),
        no_load=counts.pop("no load", 0),
        late=counts.pop("late", 0),
        unjudged=counts.pop(UNJUDGED_PHANTOM, 0),
        set_aside={kind: counts.pop(kind) for kind in SET_ASIDE if kind in counts},
        odd_values={
            key.removeprefix(ODD_VALUE): counts.pop(key)
            for key in list(counts)
            if key.startswith(ODD_VALUE)
        },
        refused=counts,  # the rest: error codes
        twins={name: device.images for name, device in devices},
    )


@dataclass
class _Folder:
    """The cached result of listing a folder.

    Attributes:
        mtime: its time stamp, ns
        since: when this time stamp was first seen, monotonic seconds
        done: whether all its files are ingested
        ignored: number of its entries that are not read
    """

    mtime: int
    since: float
    done: bool
    subfolders: list[str] = field(default_factory=list)
    ignored: int = 0


@dataclass(frozen=True)
class _File:
    """A new or changed file that is waiting to be ingested.

    Attributes:
        place: keyed hash of the path
        marks: size in bytes, mtime and ctime in ns
        row: its id in the store, None for a new file
        previous_outcome: outcome of the previous read, or "" for a new file
    """

    path: str
    inode: str
    place: str
    marks: tuple[int, int, int]
    row: int | None = None
    previous_outcome: str = ""


class FolderWatcher:
    """Polls a folder and ingests its new DICOM files.

    Raises:
        DataError: E301, E307 if the folder cannot be read
    """

    def __init__(self, folder: Path, ingest: DicomIngest) -> None:
        self.root = str(folder)
        self.ingest = ingest
        self._pending: dict[str, tuple[str, tuple[int, int, int]]] = {}
        self._folders: dict[str, _Folder] = {}
        self._unreadable_folders: set[str] = set()
        self._last_full_listing = float("-inf")
        _check_folder_readable(folder)

    @property
    def pending_file_count(self) -> int:
        """Number of files that were seen once and may still be growing."""
        return len(self._pending)

    def poll(self, now: float, tick: float, stop: Callable[[], bool] = lambda: False) -> int:
        """Read the new files that have stopped changing, and return how many were read.

        Args:
            now: present time, POSIX seconds
            tick: present time of a monotonic clock, s
            stop: returns whether to stop after the present file
        """
        count = 0
        pending: dict[str, tuple[str, tuple[int, int, int]]] = {}
        for file in self._find_new_files(tick):
            if self._pending.get(file.path) != (file.inode, file.marks):
                if len(pending) < MAX_PENDING_FILES:
                    pending[file.path] = (file.inode, file.marks)
                continue
            count += self._ingest_file(file, now)
            if count % FILES_PER_COMMIT == 0:
                self.ingest.commit()
            if stop():
                break
        self._pending = pending
        return count

    def _ingest_file(self, file: _File, now: float) -> int:
        """Ingest a file and return 1, or return 0 if the file has been deleted."""
        result = self.ingest.ingest_file(Path(file.path), "a file", now, file.previous_outcome)
        outcome = result.outcome
        if outcome == FILE_GONE:
            return 0
        if outcome == "again" and is_successful_read(file.previous_outcome):
            outcome = file.previous_outcome
        self.ingest.store.save_file(file.row, file.inode, file.place, file.marks, outcome)
        return 1

    def _find_new_files(self, tick: float) -> Iterator[_File]:
        """Yield the files that are new or changed, folder by folder, in order of their paths."""
        list_all = tick - self._last_full_listing >= FULL_LISTING_INTERVAL_S
        if list_all:
            self._last_full_listing = tick
        remaining = [self.root]
        visited = set()
        while remaining:
            path = remaining.pop()
            visited.add(path)
            listing = self._list_folder(path, tick, list_all)
            if listing is None:
                continue
            folder, entries = listing
            remaining += sorted(folder.subfolders, reverse=True)
            all_done = True
            for entry in entries:
                file, done = self._compare_with_store(entry)
                all_done = all_done and done
                if file:
                    yield file
            folder.done = all_done
        for path in self._folders.keys() - visited:
            del self._folders[path]
        ignored = sum(folder.ignored for folder in self._folders.values())
        self.ingest.store.set_outcome_count("ignored", ignored)

    def _list_folder(
        self, path: str, tick: float, list_all: bool
    ) -> tuple[_Folder, list[os.DirEntry[str]]] | None:
        """Return a folder's record and its files. An unchanged folder yields no files.

        Return None if the folder cannot be read.
        """
        try:
            mtime = os.stat(path, follow_symlinks=path == self.root).st_mtime_ns
            known = self._folders.get(path)
            since = known.since if known and known.mtime == mtime else tick
            if known and known.done and not list_all and tick - since > MTIME_SETTLE_S:
                return known, []
            with os.scandir(path) as listing:
                entries = sorted(listing, key=lambda entry: entry.name)
            wanted = [entry for entry in entries if _is_wanted_file(entry.name)]
            subfolders = [entry.path for entry in wanted if entry.is_dir(follow_symlinks=False)]
            files = [entry for entry in wanted if entry.is_file(follow_symlinks=False)]
        except OSError as failure:
            self._count_unreadable(path, failure)
            return None
        self._unreadable_folders.discard(path)
        ignored = len(entries) - len(subfolders) - len(files)
        if known and known.mtime != mtime:  # do not count files that are still being written
            ignored = known.ignored
        folder = self._folders[path] = _Folder(mtime, since, False, subfolders, ignored)
        return folder, files

    def _count_unreadable(self, path: str, failure: OSError) -> None:
        """Count an unreadable folder as an error once, unless the folder was deleted."""
        deleted = isinstance(failure, FileNotFoundError | NotADirectoryError)
        if path not in self._unreadable_folders and not deleted:
            self._unreadable_folders.add(path)
            self.ingest.store.count_outcome(translate_os_error(failure, "").code)

    def _compare_with_store(self, entry: os.DirEntry[str]) -> tuple[_File | None, bool]:
        """Check whether a file needs reading, by comparing it with the files already seen.

        Returns the file to read (or None), and whether it has been processed already.
        """
        try:
            status = entry.stat(follow_symlinks=False)
        except OSError:
            return None, True  # deleted a moment ago
        store = self.ingest.store
        inode = f"{status.st_dev}:{status.st_ino}"
        place = store.salt.hash_text("place", entry.path)
        # SQLite integers have 64 bits, and a network share may report times in the year 1601.
        marks = (status.st_size, status.st_mtime_ns % 2**63, status.st_ctime_ns % 2**63)
        known = store.find_file(inode)
        if known is None:
            return _File(entry.path, inode, place, marks), False
        row, known_place, size, mtime, ctime, outcome = known
        same_content = (size, mtime) == marks[:2]
        readable = not outcome.startswith("E")
        if known_place != place:
            if not same_content:  # a new file that got the inode of a deleted one
                return _File(entry.path, inode, place, marks), False
            store.save_file(row, inode, place, marks, outcome)  # renamed, or a hard link
            return None, readable
        # Retry an unreadable file if its ctime changed, as it does with new permissions.
        if same_content and (readable or ctime == marks[2]):
            return None, readable
        return _File(entry.path, inode, place, marks, row, outcome), False


def watch_folder(
    folder: Path,
    out: Path,
    *,
    every: float = 1.0,
    series_timeout: float = SERIES_QUIET_S,
    report_timeout: float = DOSE_REPORT_WAIT_S,
    once: bool = False,
    site: SitePhantomRule = NO_SITE_RULE,
    policy: QaPolicy | None = None,
    stop: threading.Event | None = None,
    say: Callable[[str], None] = notices.info,
    on_update: UpdateHandler | None = None,
) -> IngestTotals:
    """Watch a folder, and update the scanner logs in `out` from each new DICOM file.

    Runs until `stop` is set, or until Ctrl-C or SIGTERM.

    Args:
        every: seconds between two polls
        series_timeout: seconds without a new image after which a series is complete
        report_timeout: seconds to wait for a dose report
        once: stop as soon as all existing files have been ingested
        on_update: called with the logs of all twins after each poll. With `once`, it is called only
            after the last poll.

    Raises:
        DataError: E301, E307 if `folder` cannot be read
        UsageError: E510, E512 if `out` cannot be used, E602 if it is inside `folder`
        CheckpointError: E5xx if a log or the store is damaged or cannot be written
    """
    if Path(os.path.realpath(out)).is_relative_to(os.path.realpath(folder)):
        problem = "the folder of the twins must not be inside the watched folder"
        fix = "choose another --out"
        raise UsageError(codes.OUTPUT_OVERLAPS_INPUT, problem, where=out.name, fix=fix)
    _check_folder_readable(folder)
    with DicomIngest(out, site) as ingest, _stop_on_signals(stop or threading.Event()) as stopped:
        watcher = FolderWatcher(folder, ingest)
        hint = _explain_missing_phantoms(site)
        last_text = ""
        last_time = float("-inf")
        while True:
            count = watcher.poll(time.time(), time.monotonic(), stopped.is_set)
            final = once and not count and not watcher.pending_file_count
            if final:
                # No more files will be read, so finish all open series now.
                series_timeout = report_timeout = 0.0
            update_device_logs(ingest, time.time(), series_timeout, report_timeout, policy)
            if on_update and (final or stopped.is_set() or not once):
                on_update(ingest.logs)
            totals = collect_ingest_totals(ingest)
            if hint and totals.images and not totals.phantoms and (final or not once):
                say(hint)
                hint = ""
            if final or stopped.is_set():
                break
            # Report progress only when the totals have changed, and at a limited rate.
            text = "; ".join(totals.format_lines())
            changed = totals != IngestTotals(0, 0, 0, 0, {}, {}) and text != last_text
            if not once and changed and time.monotonic() - last_time >= PROGRESS_INTERVAL_S:
                last_text = text
                last_time = time.monotonic()
                say(text)
            stopped.wait(every)
            if stopped.is_set() and not once:
                break
    for line in totals.format_lines():
        say(line)
    return totals


def _explain_missing_phantoms(site: SitePhantomRule) -> str:
    """Tell the user how to name phantom scans, which few scanners mark in the header."""
    cause = "Few scanners mark their phantom scans."
    if site.patient or site.protocol:
        cause = "No new image matches your pattern, which must cover the whole ID or name."
    return (
        f"No phantom scan was seen so far, so image quality is not checked. {cause}\n"
        'Name phantom scans by patient ID (--phantom-patient "QA*") or by protocol name'
        ' (--phantom-protocol "*daily*"). To read the same files again, choose a new --out.'
    )


def update_device_logs(
    ingest: DicomIngest,
    now: float,
    series_timeout: float,
    report_timeout: float,
    policy: QaPolicy | None,
) -> None:
    """Write queued services, completed series and phantom QA results to the device logs.

    `now` is in POSIX seconds; the other arguments and the errors are those of `watch_folder`.
    """
    ingest.commit()  # the log of a new twin must exist before its service
    record_queued_services(ingest)
    ingest.finish_series(now, series_timeout=series_timeout, report_timeout=report_timeout)
    ingest.commit()
    check_pending_phantom_scans(ingest, now, series_timeout=series_timeout, policy=policy)
    ingest.commit()


@contextmanager
def _stop_on_signals(event: threading.Event) -> Iterator[threading.Event]:
    """Make Ctrl-C and SIGTERM set `event`, so that the current file can be finished.

    Only the main thread can install signal handlers. In other threads this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield event
        return

    def set_event(number: int, frame: FrameType | None) -> None:
        event.set()

    previous: dict[int, Any] = {
        number: signal.signal(number, set_event) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield event
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _check_folder_readable(folder: Path) -> None:
    """Check that `folder` can be listed.

    Raises:
        DataError: E301, E307 or E308 if it cannot
    """
    try:
        if stat.S_ISDIR(folder.stat().st_mode):
            with os.scandir(folder):
                return
        problem = DataError(
            codes.DATA_NOT_FOUND,
            "the path to watch is not a folder",
            where=folder.name,
            fix="give the folder that files arrive in",
        )
    except OSError as failure:
        problem = translate_os_error(failure, folder.name)
    raise problem


def _is_wanted_file(name: str) -> bool:
    return not name.startswith(".") and not name.lower().endswith(UNFINISHED_SUFFIXES)
