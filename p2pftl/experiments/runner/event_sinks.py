"""Dispatch a run's events to its sinks; a sink that fails does not end the run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol, runtime_checkable

from p2pftl.core.events import Event, MergeRejected, RunFinished, SinkPolicy, TrainingRejected
from p2pftl.core.plugins.policy_files import locate_error
from p2pftl.reporting.results.event_log import EventRecorder

logger = logging.getLogger(__name__)

EventSink = Callable[[Event], None]


@runtime_checkable
class ReplayingSink(Protocol):
    """A sink that treats the past events of a resumed run differently from new ones."""

    def replay(self, event: Event) -> None: ...


class SinkGroup:
    """Passes each event to all sinks.

    A sink that raises an exception gets no more events, and the run continues.
    """

    def __init__(self, sinks: Sequence[EventSink]) -> None:
        self.sinks = list(sinks)
        self.failed_sinks: list[str] = []

    def send(self, event: Event, *, replayed: bool = False) -> None:
        """Pass on an event. A `ReplayingSink` takes a `replayed` one in `replay`."""
        for sink in list(self.sinks):
            send = sink.replay if replayed and isinstance(sink, ReplayingSink) else sink
            self._send_event(sink, send, event)

    def _send_event(self, sink: EventSink, send: EventSink, event: Event) -> None:
        try:
            send(event)
        except Exception as error:
            self.sinks.remove(sink)
            name = sink.name if isinstance(sink, OpenedSink) else type(sink).__name__
            self.failed_sinks.append(
                f"{name} stopped: {type(error).__name__} at {locate_error(error)}"
            )
            logger.warning(self.failed_sinks[-1])


class EventDispatcher(SinkGroup):
    """Passes each event to a recorder, whose errors end the run, and then to the sinks."""

    def __init__(self, recorder: EventRecorder, sinks: Sequence[EventSink]) -> None:
        super().__init__(sinks)
        self.recorder = recorder

    def __call__(self, event: Event) -> None:
        self.recorder(event)
        self.send(event)

    def replay(self, event: Event, wall: float) -> None:
        """Pass on an event of a run that continues, recorded at `wall` seconds of the run."""
        self.recorder.copy_event(event, wall)
        self.send(event, replayed=True)


class OpenedSink:
    """Passes events to a sink of the scenario.

    The sink is opened before its first event, and closed after the last one or when it fails.

    Args:
        folder: folder for its files; created if it does not exist
    """

    def __init__(self, sink: SinkPolicy, folder: Path) -> None:
        self.name = type(sink).__name__
        self._sink = sink
        self._folder = folder
        self._send: EventSink | None = None
        self._resources = ExitStack()

    def __call__(self, event: Event) -> None:
        with self._resources.pop_all() as resources:
            if self._send is None:
                self._folder.mkdir(exist_ok=True)
                self._send = resources.enter_context(self._sink.open(self._folder))
            self._send(event)
            if not isinstance(event, RunFinished):
                self._resources = resources.pop_all()


def check_sinks(sinks: Sequence[SinkPolicy]) -> None:
    """Let each sink refuse the run, such as for a missing library."""
    for sink in sinks:
        sink.check()


class DivergedRounds:
    """Event sink that collects diverged local training, which makes a run degraded."""

    def __init__(self) -> None:
        self.reasons: list[str] = []

    def __call__(self, event: Event) -> None:
        if isinstance(event, MergeRejected):
            self.reasons.append(f"{event.twin}: {event.reason}")
        if isinstance(event, TrainingRejected):
            self.reasons.append(f"local training of {event.twin} diverged and was discarded")
