"""Log the events of a run, in the words of the terminal views."""

from __future__ import annotations

import logging

from p2pftl.core import events
from p2pftl.reporting.report.terminal.console_log import (
    describe_run_end,
    describe_run_progress,
    describe_run_start,
)
from p2pftl.reporting.results.run_state import RunState

logger = logging.getLogger(__name__)

# Other fields can hold values of single patients or of scanners' headers.
DEBUG_FIELDS = ("twin", "round", "sender", "to", "bytes", "code", "site", "state", "split")


class EventLogger:
    """Event sink that logs rounds, incidents, refusals and peers; at DEBUG every event.

    Args:
        state: must get each event before this sink does
    """

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._round = 0
        self._note_count = 0

    def __call__(self, event: events.Event) -> None:
        state = self._state
        if logger.isEnabledFor(logging.DEBUG):
            fields = (f"{key}={value}" for key, value in vars(event).items() if key in DEBUG_FIELDS)
            logger.debug("%s t=%.3f %s", type(event).__name__, event.t, " ".join(fields))
        if isinstance(event, events.RunPlanned):
            logger.info(describe_run_start(state))
        if new := state.note_count - self._note_count:
            self._note_count = state.note_count
            for note in list(state.notes)[-new:]:
                level = logging.WARNING if note.tone in ("warn", "bad") else logging.INFO
                logger.log(level, note.text)
        if isinstance(event, events.RunFinished):
            logger.info(describe_run_end(state))
        elif isinstance(event, events.RoundDone | events.TwinDone | events.TwinLost):
            self._log_round()

    def replay(self, event: events.Event) -> None:
        """Skip an event from before the run was stopped, which was logged then."""
        self._round, self._note_count = self._state.mean_round, self._state.note_count

    def _log_round(self) -> None:
        if self._state.mean_round > self._round:
            self._round = self._state.mean_round
            logger.info(describe_run_progress(self._state))
