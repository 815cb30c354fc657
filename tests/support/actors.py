"""Helpers for tests of Ray actors."""

import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Sequence

import pytest

from p2pftl.core import events
from p2pftl.core.events import Event
from p2pftl.simulation.ray.executor import RayExecutor

needs_forks = pytest.mark.skipif(sys.platform != "linux", reason="actors are forked only on Linux")


def killer(
    executor: RayExecutor, names: Sequence[str], rounds: int, number: int = signal.SIGKILL
) -> Callable[[Event], None]:
    """A sink that kills the processes of `names` when so many rounds are done, or sends them
    another signal.
    """
    left = Counter(rounds=rounds)

    def watch(event: Event) -> None:
        left["rounds"] -= isinstance(event, events.RoundDone)
        if left["rounds"] == 0:
            left["rounds"] = -1
            for pid in {executor.get_process_id(name) for name in names}:
                os.kill(pid, number)

    return watch
