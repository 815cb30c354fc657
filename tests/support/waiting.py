"""Wait for other threads and processes, however slow the machine is."""

import time
from collections.abc import Callable

# Only a fault makes a test wait so long. A quick test reaches its own limit first (time_limit.py).
PATIENCE = 900.0  # seconds
NEVER = 10 * PATIENCE  # seconds, for a time limit that must not be what ends a test's wait


def wait_for(holds: Callable[[], object]) -> None:
    """Poll until `holds` returns a true value, and fail after `PATIENCE` seconds."""
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline, "the condition never became true"
        time.sleep(0.02)
