"""Record the events of a live run, across restarts and a full disk, and pass them to sinks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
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

    Attributes:
        earlier: the events of earlier starts, except `RunPlanned` and `RunFinished`

    Raises:
        CheckpointError: E509 if the disk is full, E505 if a newer release has written the log
    """

    def __init__(
        self, folder: Path, planned: events.RunPlanned, sinks: Sequence[EventSink]
    ) -> None:
        super().__init__(sinks)
        file = folder / event_log.EVENTS_FILE
        stored = []
        with suppress_damage():  # no file yet, or a power failure has damaged its end
            for entry in event_log.read_events(file):
                stored.append(entry)  # noqa: PERF402
        planned = event_log.continue_plan(planned, (event for _, event in stored))
        past = [
            one for one in stored if not isinstance(one[1], events.RunPlanned | events.RunFinished)
        ]
        self.earlier = [event for _, event in past]
        self._digest = event_log.EventDigest()
        self._log = AppendLog(file)
        self._start = time.monotonic() - (past[-1][0] if past else 0.0)
        # Rewrite the file, because a killed node may have left a truncated event at its end.
        entries = [self._pack(event, wall) for wall, event in [(0.0, planned), *past]]
        with translate_disk_errors("the events"):
            event_log.keep_original_log(file)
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
