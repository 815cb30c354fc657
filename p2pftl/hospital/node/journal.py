"""Record the events of a live run, across restarts and a full disk, and pass them to sinks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pftl.core import events
from p2pftl.core.errors import CheckpointError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.experiments.runner.event_sinks import EventSink, SinkGroup
from p2pftl.hospital.node.append_log import AppendLog
from p2pftl.reporting.results import event_log
from p2pftl.simulation.checkpoint_store import translate_disk_errors


class EventJournal(SinkGroup):
    """Event sink that appends to `events.msgpack` across restarts of the node.

    Recorded wall times count only the time during which the node was running.

    Attributes:
        earlier: the events of earlier starts, except `RunPlanned` and `RunFinished`

    Raises:
        CheckpointError: E509 if the disk is full
    """

    def __init__(
        self, folder: Path, planned: events.RunPlanned, sinks: Sequence[EventSink]
    ) -> None:
        super().__init__(sinks)
        file = folder / event_log.EVENTS_FILE
        past = []
        with suppress(CheckpointError):  # no file yet, or a power failure has damaged its end
            for entry in event_log.read_events(file):
                if not isinstance(entry[1], events.RunPlanned | events.RunFinished):
                    past.append(entry)  # noqa: PERF401
        self.earlier = [event for _, event in past]
        self._digest = event_log.EventDigest()
        self._log = AppendLog(file)
        self._start = time.monotonic() - (past[-1][0] if past else 0.0)
        # Rewrite the file, because a killed node may have left a truncated event at its end.
        entries = [self._pack(event, wall) for wall, event in [(0.0, planned), *past]]
        with translate_disk_errors("the events"):
            write_atomically(file, entries, mode=0o600)
        self.send(planned)
        for event in self.earlier:
            self.send(event, replayed=True)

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

    def _pack(self, event: events.Event, wall: float) -> bytes:
        packed = events.pack_event(event)
        self._digest.add_event_bytes(events.serialize_for_run_hash(event, packed))
        return event_log.add_wall_time(packed, wall)
