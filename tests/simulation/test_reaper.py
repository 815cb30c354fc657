"""Test that a killed run leaves no processes or temporary files."""

import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pftl.simulation import processes
from tests.support.cases import slow
from tests.support.runs import COMMAND, FAULTY_SCENARIO, Watched, strays, write_scenario
from tests.support.waiting import wait_for

DRIVER = """
import os, signal, subprocess, sys, time
from pathlib import Path
import psutil
from p2pftl.simulation.processes import is_process_alive
from p2pftl.simulation.reaper import start_cleanup_process

place, end = Path(sys.argv[1]), sys.argv[2]
sleep = [sys.executable, "-S", "-c", "import time; time.sleep(3600)"]
reaper = start_cleanup_process()
assert start_cleanup_process() is reaper
(place / "folder" / "full").mkdir(parents=True)
reaper.register_folder_cleanup(place / "folder")
with reaper.register_cleanup_module("json.tool", str(place / "in"), str(place / "forgotten")):
    pass
child = subprocess.Popen(sleep, start_new_session=True)
watched = psutil.Process(reaper._process.pid)
if not os.fork():  # who holds the pipe to the reaper open does not keep it from its work
    while is_process_alive(watched):
        time.sleep(0.05)
    os._exit(0)
print(os.getpid(), reaper._process.pid, child.pid, flush=True)
with reaper.register_cleanup_module("json.tool", str(place / "in"), str(place / "out")):
    if end == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
"""


def drive(place: Path, end: str) -> list[int]:
    """Run DRIVER to its end; return the ids of its processes: itself, its reaper, its child."""
    (place / "in").write_text("{}")
    with subprocess.Popen(
        [sys.executable, "-c", DRIVER, str(place), end], stdout=subprocess.PIPE, text=True
    ) as driver:
        assert driver.stdout is not None
        line = driver.stdout.readline()
    return [int(word) for word in line.split()]


def wait_until_gone(pids: list[int]) -> None:
    wait_for(lambda: not any(map(is_alive, pids)))


def is_alive(pid: int) -> bool:
    try:
        return processes.is_process_alive(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return False


def test_reaper_kills_children_and_removes_temp_folder_after_sigkill(tmp_path: Path) -> None:
    wait_until_gone(drive(tmp_path, "kill"))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["in", "out"]


def test_reaper_does_not_clean_up_after_normal_exit(tmp_path: Path) -> None:
    driver, reaper, child = drive(tmp_path, "exit")
    assert not is_alive(driver)
    assert not is_alive(reaper)
    assert is_alive(child)
    processes.kill_processes([psutil.Process(child)])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["folder", "in"]


@pytest.mark.slow
def test_killing_compare_command_terminates_child_runs(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    data = {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)}
    file = write_scenario(tmp_path, FAULTY_SCENARIO, rounds=400, data=data)
    command = [
        *COMMAND,
        "compare",
        file,
        "--bounds",
        "--seeds",
        "1",
        "--jobs",
        "2",
        "--out",
        tmp_path / "out",
    ]
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL) as comparison:
        wait_for(lambda: len(list(tmp_path.rglob("events.*"))) >= 2)
        started = processes.find_descendants(comparison.pid)
        comparison.kill()
    assert len(started) >= 5, "three reapers and two runs"
    wait_until_gone([process.pid for process in started])
    assert not list(tmp_path.rglob("summary.json")), "the runs went on to their end"


MOMENTS = [
    slow("round 2/400", ("--executor", "local")),
    *(
        pytest.param(moment, (), marks=[pytest.mark.slow, pytest.mark.ray])
        for moment in ("starting Ray", "importing torch", "round 2/400")
    ),
]


@pytest.mark.parametrize(("moment", "arguments"), MOMENTS)
def test_killed_run_leaves_no_processes_or_temporary_files(
    moment: str, arguments: tuple[str, ...], tmp_path: Path, short: Path, synthetic_cache: Path
) -> None:
    changes: dict[str, Any] = {
        "rounds": 400,
        "incidents": [],
        "cloud": None,
        "data": {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
    }
    file = write_scenario(tmp_path, FAULTY_SCENARIO, **changes)
    with Watched(file, *arguments, out=tmp_path / "out", temporary=short) as run:
        run.until(moment)
        time.sleep(0.5)
        run.signal(signal.SIGKILL)
        run.process.wait()
        wait_until_gone([process.pid for process in run.seen])
        wait_for(lambda: not strays(short))
