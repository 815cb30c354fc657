"""Ask the operator to confirm a decision on the terminal."""

import os
import sys

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import print_text, status_line


def has_terminal() -> bool:
    """Return whether standard input is a terminal, so that a prompt can be answered."""
    return bool(sys.stdin and sys.stdin.isatty())


def is_in_background() -> bool:
    """Return whether this is a shell's background job, which a prompt would suspend."""
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    except OSError:  # no controlling terminal
        return False


def confirm(action: str) -> bool:
    """Return whether the operator confirms an action by typing yes on the terminal."""
    if not has_terminal():
        return False
    print_text(f"To {action}, type yes:", sys.stderr)
    with status_line.suspend():
        return sys.stdin.readline().strip().lower() == "yes"


def require_confirmation(action: str, refusal: str) -> None:
    """Ask the operator to confirm an action by typing yes on the terminal.

    Raises:
        UsageError: E643 with the text `refusal`, unless the operator types yes
    """
    if not confirm(action):
        raise UsageError(codes.NO_CONSENT, refusal, fix="type yes at the prompt, or give --yes")
