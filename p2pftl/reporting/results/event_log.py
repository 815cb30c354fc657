"""Write, read and hash the event log of a run (`events.msgpack`).

The file is a stream of msgpack arrays [wall seconds, kind, fields]. The digest leaves out the wall
seconds. The first event is the plan, which states the format of the file.
"""

import errno
import hashlib
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import msgpack

from p2pftl import __version__
from p2pftl.core import codes, events
from p2pftl.core.errors import CheckpointError, describe_os_error
from p2pftl.core.events import Event
from p2pftl.core.formats.runs import EVENT_LOG
from p2pftl.core.formats.stored_format import find_number, suppress_damage
from p2pftl.core.utils.originals import keep_original

EVENTS_FILE = "events.msgpack"
MAX_EVENT_BYTES = 1 << 28  # the plan of 10,000 twins takes a tenth of it
DIGEST_BYTES = 16


class EventDigest:
    """BLAKE2b hash of the canonical bytes of all events, in order."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)

    def add_event_bytes(self, packed: bytes) -> None:
        """Add the canonical bytes of the next event."""
        self._hash.update(packed)

    def digest_with_event(self, packed: bytes) -> str:
        """Return the digest that adding one more event would give, without adding it."""
        copy = self._hash.copy()
        copy.update(packed)
        return copy.hexdigest()

    @property
    def hexdigest(self) -> str:
        return self._hash.hexdigest()


class EventRecorder:
    """Event sink that writes every event immediately, so that a killed run loses none.

    Args:
        path: the event log. An existing file is replaced at once, or by `replace_file` if `resumed`
            is set.
        clock: returns the wall time in seconds. Recorded times are relative to the creation of the
            recorder.
        resumed: whether the run is being resumed. Its earlier events are then copied to a temporary
            file with `copy_event` first.

    Attributes:
        size: bytes written, excluding the first event. That event is the plan, which may have more
            rounds when the run is resumed.
        checksum: CRC-32 of these bytes

    Raises:
        CheckpointError: E509 if the file cannot be written, E510 if it cannot be created
    """

    def __init__(
        self, path: Path, clock: Callable[[], float] = time.monotonic, *, resumed: bool = False
    ) -> None:
        self.path = path
        self.event_count = self.size = self.checksum = 0
        self._written_path = path.with_name(f".{path.name}.part") if resumed else path
        self._clock = clock
        self._start = clock()
        self._digest = EventDigest()
        self._failed = False
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file: BinaryIO = self._written_path.open("wb")
        except OSError as error:
            raise CheckpointError(
                codes.OUTPUT_NOT_WRITABLE,
                f"the event log cannot be written ({_describe_os_error(error)})",
                where=str(path),
                fix="choose another --out",
            ) from error

    def __call__(self, event: Event) -> None:
        self._write(event, self._clock() - self._start)

    def copy_event(self, event: Event, wall: float) -> None:
        """Copy an event from before a run was resumed, keeping its original timestamp."""
        self._write(event, wall)
        self._start = self._clock() - wall

    def replace_file(self) -> None:
        """Replace the old event log with the new copy. Call this after the last `copy_event`.

        Raises:
            CheckpointError: E509 if the file cannot be replaced
        """
        try:
            self._written_path.replace(self.path)
        except OSError as error:
            raise self._make_write_error(error) from error
        self._written_path = self.path

    def flush_to_disk(self) -> None:
        """Wait until all events are on the disk.

        Raises:
            CheckpointError: E509 if the events cannot be written
        """
        try:
            os.fsync(self._file.fileno())
        except OSError as error:
            raise self._make_write_error(error) from error

    def _write(self, event: Event, wall: float) -> None:
        packed = events.pack_event(event)
        line = add_wall_time(packed, wall)
        try:
            self._file.write(line)
            self._file.flush()
        except OSError as error:
            self._failed = True
            raise self._make_write_error(error) from error
        self._digest.add_event_bytes(events.serialize_for_run_hash(event, packed))
        if self.event_count:
            self.size += len(line)
            self.checksum = zlib.crc32(line, self.checksum)
        self.event_count += 1

    @property
    def digest(self) -> str:
        """Digest of the events so far, 32 hexadecimal characters.

        It does not depend on when and where the events were recorded.
        """
        return self._digest.hexdigest

    def preview_digest(self, event: Event) -> str:
        """Return the digest that recording `event` would give, without recording it."""
        return self._digest.digest_with_event(
            events.serialize_for_run_hash(event, events.pack_event(event))
        )

    def close(self) -> None:
        """Close the event log. Calling this more than once is safe.

        Raises:
            CheckpointError: E509 if the file cannot be written, unless this was reported before
        """
        try:
            self._file.close()
        except OSError as error:
            if not self._failed:
                raise self._make_write_error(error) from error
        finally:
            if self._written_path != self.path:  # resuming stopped before `replace_file`
                self._written_path.unlink(missing_ok=True)

    def _make_write_error(self, error: OSError) -> CheckpointError:
        problem = f"events cannot be written ({_describe_os_error(error)})"
        return CheckpointError(
            codes.DISK_FULL, problem, where=str(self.path), fix="free some space"
        )

    def __enter__(self) -> EventRecorder:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def add_wall_time(packed: bytes, wall: float) -> bytes:
    """Prepend the wall time to a packed event, giving one entry of the event log."""
    # pack_event returns the msgpack array [kind, fields], whose first byte 0x92 means "array of
    # 2 items". 0x93 makes it an array of 3.
    line: bytes = b"\x93" + msgpack.packb(round(wall, 4)) + packed[1:]
    return line


def event_log_matches_checksum(path: Path, size: int, checksum: int) -> bool:
    """Return whether the event log still matches a saved checksum.

    The checksum is the CRC-32 of the `size` bytes that follow the first event.
    """
    found = 0
    try:
        with path.open("rb") as file:
            unpacker = msgpack.Unpacker(file, max_buffer_size=MAX_EVENT_BYTES)
            unpacker.skip()
            file.seek(unpacker.tell())
            while size and (piece := file.read(min(size, 1 << 20))):
                found = zlib.crc32(piece, found)
                size -= len(piece)
    except OSError, ValueError, msgpack.UnpackException:
        return False
    return not size and found == checksum


def read_plan(path: Path) -> events.RunPlanned | None:
    """Return the first event of a log, or None if the log is missing, empty or damaged.

    Raises:
        FormatError: E505 if a newer release has written it
    """
    with suppress_damage():
        for _, event in read_events(path):
            return event if isinstance(event, events.RunPlanned) else None
    return None


def keep_original_log(path: Path) -> None:
    """Keep a copy of an event log of an older format, before a continued run rewrites it.

    Raises:
        OSError: if the copy cannot be written
    """
    with suppress_damage():
        for entry in islice(_read_entries(path), 1):
            if (found := _find_format(entry)) < EVENT_LOG.number:
                keep_original(path, found)


def continue_plan(planned: events.RunPlanned, past: Iterable[Event]) -> events.RunPlanned:
    """Return the plan of a run that continues after the `past` events, with all its releases."""
    earlier: Sequence[tuple[str, int]] = ()
    next_round = 0
    for event in past:
        if isinstance(event, events.RunPlanned):
            earlier = event.releases
        elif isinstance(event, events.RoundDone):
            next_round = max(next_round, event.round + 1)
    # A run that goes back to a checkpoint computes the later rounds again.
    releases = [(release, first) for release, first in earlier if first < next_round]
    if not releases or releases[-1][0] != __version__:
        releases.append((__version__, next_round))
    return replace(planned, releases=tuple(releases))


def read_events(path: Path) -> Iterator[tuple[float, Event]]:
    """Read an event log and yield (wall seconds, event) pairs in order.

    A truncated last event, which a killed run can leave behind, is skipped.

    Raises:
        CheckpointError: E501 if the file cannot be opened, E505 if an event cannot be read or its
            kind is unknown
        FormatError: E505 if a newer release has written it
    """
    found = 0
    for count, entry in enumerate(_read_entries(path), 1):
        if count == 1:
            found = _find_format(entry)
            EVENT_LOG.check(found, path)
        try:
            wall, kind, fields = entry
            decoded = float(wall), events.restore_event(kind, fields, found)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise _make_read_error(path, count) from error
        yield decoded


def _find_format(first_entry: object) -> int:
    match first_entry:
        case (_, _, fields):
            return find_number(fields)
    return 0


def _read_entries(path: Path) -> Iterator[Any]:
    try:
        if path.exists() and not path.is_file() and not path.is_dir():
            # Opening a pipe or a device could block.
            raise OSError(errno.EINVAL, "the event log is a pipe or device, not a regular file")
        file = path.open("rb")
    except OSError as error:
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            f"the event log cannot be opened ({_describe_os_error(error)})",
            where=str(path),
            fix="give the folder of a run",
        ) from error
    with file:
        unpacker = msgpack.Unpacker(
            file, use_list=False, raw=False, max_buffer_size=MAX_EVENT_BYTES, read_size=1 << 16
        )
        count = 0
        while True:
            try:
                item = unpacker.unpack()
            except msgpack.OutOfData:
                return
            except (
                ValueError,
                TypeError,
                RecursionError,
                msgpack.exceptions.UnpackException,
            ) as error:
                raise _make_read_error(path, count + 1) from error
            count += 1
            yield item


def compute_event_digest(stream: Iterable[Event]) -> str:
    """Compute the same digest of a sequence of events as `EventRecorder.digest`."""
    digest = EventDigest()
    for event in stream:
        digest.add_event_bytes(events.serialize_for_run_hash(event, events.pack_event(event)))
    return digest.hexdigest


def _make_read_error(path: Path, count: int) -> CheckpointError:
    return CheckpointError(
        codes.INCOMPATIBLE_VERSION,
        f"event {count} cannot be read",
        where=str(path),
        fix="check whether the event log was written by another version of p2pftl",
    )


def _describe_os_error(error: OSError) -> str:
    return {
        13: "no permission",
        2: "no such file",
        28: "the disk is full",
        30: "read-only",
        21: "is a folder",
        22: "not a regular file",
        20: "not a folder",
    }.get(error.errno or 0, describe_os_error(error))
