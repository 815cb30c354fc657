"""Print how a run or a comparison ended, and choose the exit code."""

import signal
from typing import TYPE_CHECKING

from p2pftl.core.utils.terminal_text import print_text

if TYPE_CHECKING:
    from p2pftl.experiments.runner.finalize import RunOutcome

DEGRADED_EXIT_CODE = 3
TIME_LIMIT_EXIT_CODE = 124  # the same as timeout(1)


def report_outcome(outcome: RunOutcome) -> int:
    """Print the final summary of a run or comparison, and return the exit code."""
    for line in outcome.lines:
        print_text(line)
    if outcome.stop_signal == signal.SIGALRM:
        return TIME_LIMIT_EXIT_CODE
    if outcome.stop_signal is not None:
        return 128 + outcome.stop_signal
    return DEGRADED_EXIT_CODE if outcome.degraded else 0
