"""Estimate the peak memory of a run on this machine, from that of the timing trial."""

import resource
import sys

from p2pftl.core.utils.terminal_text import format_count

# Measured on Linux, where the actors share the pages of torch with the process that forks them.
RAY_BYTES = 0.7e9  # with the driver
IDLE_ACTOR_BYTES = 0.1e9


def measure_peak_memory() -> int:
    """Return the highest resident memory that this process has had, in bytes."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else 1024 * peak


def describe_peak_memory(before: int, after: int, actors: int, usable: int) -> str:
    """Describe in one line the memory of a run on Ray, if all actors have their peak at once.

    Args:
        before, after: peak bytes of a process before and after it has trained and scored
        usable: the bytes that the machine has
    """
    total = RAY_BYTES + before + actors * (IDLE_ACTOR_BYTES + after - before)
    text = (
        f"up to about {total / 1e9:.1f} GB of {usable / 1e9:.0f} GB with"
        f" {format_count(actors, 'actor')}, {after / 1e9:.1f} GB in one process"
    )
    if total > usable:
        text += "; too much, so lower --workers, training.batch or the size of images or patches"
    return text
