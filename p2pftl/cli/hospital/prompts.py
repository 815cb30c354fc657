"""Ask the operator to confirm a decision on the terminal."""

import sys

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import print_text, status_line


def has_terminal() -> bool:
    """Return whether standard input is a terminal, so that a prompt can be answered."""
    return bool(sys.stdin and sys.stdin.isatty())


def require_confirmation(action: str, refusal: str) -> None:
    """Ask the operator to confirm an action by typing yes on the terminal.

    Raises:
        UsageError: E643 with the text `refusal`, unless the operator types yes
    """
    if has_terminal():
        print_text(f"To {action}, type yes:", sys.stderr)
        with status_line.suspend():
            if sys.stdin.readline().strip().lower() == "yes":
                return
    raise UsageError(codes.NO_CONSENT, refusal, fix="type yes at the prompt, or give --yes")
