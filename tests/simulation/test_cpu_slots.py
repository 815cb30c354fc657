"""Test that CPU slots limit concurrency across processes and survive a dead holder."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pftl.simulation.cpu_slots import CpuSlots
from tests.support.waiting import PATIENCE

WORKER = """
import sys, time
from pathlib import Path
from p2pftl.simulation.cpu_slots import CpuSlots
folder, turns = Path(sys.argv[1]), CpuSlots(Path(sys.argv[1]), 2)
for k in range(20):
    with turns.acquire():
        mine = folder / f"in-{sys.argv[2]}"
        mine.touch()
        time.sleep(0.002)
        print(len(list(folder.glob("in-*"))))
        mine.unlink()
"""
HOLDER = """
import sys, time
from pathlib import Path
from p2pftl.simulation.cpu_slots import CpuSlots
with CpuSlots(Path(sys.argv[1]), 1).acquire():
    print("mine", flush=True)
    time.sleep(60)
"""


@pytest.mark.slow
def test_cpu_slots_limit_number_of_concurrent_processes(tmp_path: Path) -> None:
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", WORKER, str(tmp_path), str(k)], stdout=subprocess.PIPE, text=True
        )
        for k in range(4)
    ]
    said = [
        int(line) for worker in workers for line in worker.communicate(timeout=PATIENCE)[0].split()
    ]
    assert len(said) == 80
    assert max(said) <= 2


def test_cpu_slot_is_released_when_holder_is_killed(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(tmp_path)], stdout=subprocess.PIPE, text=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "mine\n"
        os.kill(holder.pid, signal.SIGKILL)
        with CpuSlots(tmp_path, 1).acquire():
            pass


def test_cpu_slots_do_not_block_with_zero_limit_or_missing_folder(tmp_path: Path) -> None:
    for turns in (CpuSlots(tmp_path, 0), CpuSlots(tmp_path / "nowhere", 2)):
        with turns.acquire(), turns.acquire():
            pass
