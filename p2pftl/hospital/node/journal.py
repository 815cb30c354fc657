"""Record the events of a live run, across restarts and a full disk, and pass them to sinks."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from p2pftl.core import events
from p2pftl.core.formats.stored_format import suppress_damage
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.experiments.runner.event_sinks import EventSink, SinkGroup
from p2pftl.hospital.node.append_log import AppendLog
from p2pftl.reporting.results import event_log
from p2pftl.simulation.checkpoint_store import translate_disk_errors


class EventJournal(SinkGroup):
    """Event sink that appends to `events.msgpack` across restarts of the node.

    Recorded wall times count only the time during which the node was running.

    Raises:
        CheckpointError: E509 if the disk is full, E505 if a newer release has written the log
    """

    def __init__(
        self, folder: Path, planned: events.RunPlanned, sinks: Sequence[EventSink]
    ) -> None:
        super().__init__(sinks)
        self._file = file = folder / event_log.EVENTS_FILE
        planned = event_log.continue_plan(planned, (event for _, event in self._read_file()))
        self._digest = event_log.EventDigest()
        self._log = AppendLog(file)
        self._start = time.monotonic()
        self._earlier_count = 0
        # Rewrite the file, because a killed node may have left a truncated event at its end.
        with translate_disk_errors("the events"):
            event_log.keep_original_log(file)
            write_atomically(file, self._pack_earlier(planned), mode=0o600)
        self.send(planned)
        for event in self.read_earlier():
            self.send(event, replayed=True)

    def read_earlier(self) -> Iterator[events.Event]:
        """Yield the events of earlier starts, except `RunPlanned` and `RunFinished`.

        They are read from the file one by one, because a node may have run for years.
        """
        return (event for _, event in islice(self._read_file(), 1, 1 + self._earlier_count))

    def __call__(self, event: events.Event) -> None:
        self._log.append(self._pack(event, self.wall_seconds))
        with suppress(OSError):  # the entry stays queued, and the twin reports the full disk
            self._log.flush()
        self.send(event)

    @property
    def wall_seconds(self) -> float:
        return time.monotonic() - self._start

    @property
    def digest(self) -> str:
        """Digest of the events so far."""
        return self._digest.hexdigest

    def _read_file(self) -> Iterator[tuple[float, events.Event]]:
        with suppress_damage():  # no file yet, or a power failure has damaged its end
            yield from event_log.read_events(self._file)

    def _pack_earlier(self, planned: events.RunPlanned) -> Iterator[bytes]:
        """Yield the content of the new file, count its events, and continue their wall time."""
        yield self._pack(planned, 0.0)
        last_wall = 0.0
        for wall, event in self._read_file():
            if not isinstance(event, events.RunPlanned | events.RunFinished):
                self._earlier_count += 1
                last_wall = wall
                yield self._pack(event, wall)
        self._start = time.monotonic() - last_wall

    def _pack(self, event: events.Event, wall: float) -> bytes:
        packed = events.pack_event(event)
        self._digest.add_event_bytes(events.serialize_for_run_hash(event, packed))
        return event_log.add_wall_time(packed, wall)
