"""Dispatch a run's events to its sinks; a sink that fails does not end the run."""

import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol, runtime_checkable

from p2pftl.core.events import (
    Event,
    MergeRejected,
    RunFinished,
    RunPlanned,
    SinkPolicy,
    TrainingRejected,
)
from p2pftl.core.plugins.policy_files import locate_error
from p2pftl.reporting.results.event_log import EventRecorder, continue_plan

logger = logging.getLogger(__name__)

EventSink = Callable[[Event], None]


@runtime_checkable
class ReplayingSink(Protocol):
    """A sink that treats the past events of a resumed run differently from new ones."""

    def replay(self, event: Event) -> None: ...


class SinkGroup:
    """A group of event sinks that all receive each event.

    A sink that raises an exception gets no more events, and the run continues.
    """

    def __init__(self, sinks: Sequence[EventSink]) -> None:
        self.sinks = list(sinks)
        self.failed_sinks: list[str] = []

    def send(self, event: Event, *, replayed: bool = False) -> None:
        """Send an event to all sinks, using `ReplayingSink.replay` for a replayed event."""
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
    """A sink group that records each event before passing it on.

    Errors of the recorder end the run.
    """

    def __init__(self, recorder: EventRecorder, sinks: Sequence[EventSink]) -> None:
        super().__init__(sinks)
        self.recorder = recorder

    def __call__(self, event: Event) -> None:
        if isinstance(event, RunPlanned):
            event = continue_plan(event, past=())  # names this release
        self.recorder(event)
        self.send(event)

    def replay(self, event: Event, wall: float) -> None:
        """Record and dispatch a past event of a resumed run, with its original wall time."""
        self.recorder.copy_event(event, wall)
        self.send(event, replayed=True)


class OpenedSink:
    """A wrapper that opens and closes one of the scenario's sinks and forwards events to it.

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
        # Leaving the block closes the sink, unless its resources are moved back out at the end.
        with self._resources.pop_all() as resources:
            if self._send is None:
                self._folder.mkdir(exist_ok=True)
                self._send = resources.enter_context(self._sink.open(self._folder))
            self._send(event)
            if not isinstance(event, RunFinished):
                self._resources = resources.pop_all()


def check_sinks(sinks: Sequence[SinkPolicy]) -> None:
    """Check that every sink can be used, for example that its library is installed."""
    for sink in sinks:
        sink.check()


class DivergenceCheck:
    """An event sink that records diverged training and rejected merges, which degrade a run."""

    def __init__(self) -> None:
        self.reasons: list[str] = []

    def __call__(self, event: Event) -> None:
        if isinstance(event, MergeRejected):
            self.reasons.append(f"{event.twin}: {event.reason}")
        if isinstance(event, TrainingRejected):
            self.reasons.append(f"local training of {event.twin} diverged and was discarded")
