"""Log the events of a run with the same wording as the terminal views."""

import logging

from p2pftl.core import events
from p2pftl.reporting.report.terminal.console_log import (
    describe_run_end,
    describe_run_progress,
    describe_run_start,
)
from p2pftl.reporting.results.checks import list_opening_findings
from p2pftl.reporting.results.run_state import RunState

logger = logging.getLogger(__name__)

# Only these fields are logged. Others can contain patient-level values or DICOM header values.
DEBUG_FIELDS = ("twin", "round", "sender", "to", "bytes", "code", "site", "state", "split")


class EventLogger:
    """Event sink that logs rounds, incidents, refused messages and peer status changes.

    At DEBUG level, every event is logged.

    Args:
        state: the run state, which must receive each event before this sink does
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
            for finding in list_opening_findings(state):
                logger.info(str(finding))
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
        """Skip an earlier event of a resumed run, because it has already been logged."""
        self._round = self._state.mean_round
        self._note_count = self._state.note_count

    def _log_round(self) -> None:
        if self._state.mean_round > self._round:
            self._round = self._state.mean_round
            logger.info(describe_run_progress(self._state))
