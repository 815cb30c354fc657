"""`plan` scales the memory of its trial to the actors of a run."""

import re
import subprocess
import sys

import pytest

from p2pftl.experiments.runner.peak_memory import describe_peak_memory

GB = 10**9


def read_sizes(text: str) -> list[float]:
    return [float(size) for size in re.findall(r"([\d.]+) GB", text)]


def test_each_actor_adds_the_memory_of_the_trial_until_the_machine_is_too_small() -> None:
    few, many = (describe_peak_memory(GB, 3 * GB, actors, 16 * GB) for actors in (2, 8))
    assert read_sizes(many)[0] - read_sizes(few)[0] == pytest.approx(6 * 2, rel=0.1)
    assert read_sizes(few)[1:] == [16, 3]
    assert ["--workers" in text for text in (few, many)] == [False, True]


@pytest.mark.slow
def test_peak_memory_counts_bytes_that_were_freed_again() -> None:
    program = (
        "from p2pftl.experiments.runner.peak_memory import measure_peak_memory as measure\n"
        "size = measure() + 10**8\n"
        "bytearray(b'x') * size\n"
        "assert size < measure() < 2 * size"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
