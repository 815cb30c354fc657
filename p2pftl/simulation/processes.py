"""Find and kill child processes, so that none outlives a run."""

import shutil
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import psutil
from psutil import Process

CLOCK_TOLERANCE = 2.0  # seconds
KILL_TIMEOUT = 8.0  # seconds after which processes that do not end are left alone


def find_descendants(root: int | None = None) -> list[Process]:
    """Return all running descendants of process `root`, parents before children.

    Args:
        root: process id; None: this process
    """
    try:
        descendants = Process(root).children(recursive=True)
    except psutil.NoSuchProcess:
        return []
    return [process for process in descendants if is_process_alive(process)]


def find_process(pid: int, created: float) -> Process | None:
    """Return the process `pid` if it was created at `created`, else None.

    A process that has ended is not confused with a later one with the same id.

    Args:
        created: creation time, seconds since 1970
    """
    try:
        process = Process(pid)
        # the reported creation time shifts when the clock of the machine is set
        return process if abs(process.create_time() - created) < CLOCK_TOLERANCE else None
    except psutil.NoSuchProcess:
        return None


def is_process_alive(process: Process) -> bool:
    """Return whether a process is still running; a zombie is not."""
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def kill_processes(processes: Iterable[Process], patience: float = 2.0) -> None:
    """Kill processes, and wait at most `patience` seconds until they have ended."""
    running = [process for process in processes if is_process_alive(process)]
    for process in running:
        with suppress(psutil.Error):
            process.kill()
    deadline = time.monotonic() + patience
    # psutil.wait_procs would collect the exit codes, which the parent process needs
    while running and time.monotonic() < deadline:
        time.sleep(0.01)
        running = [process for process in running if is_process_alive(process)]


def find_matching_processes(matches: Callable[[Process], bool]) -> list[Process]:
    """Return the running processes of this machine that can be inspected and satisfy `matches`."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if matches(process) and is_process_alive(process):
                found.append(process)
    return found


def kill_matching_processes(matches: Callable[[Process], bool]) -> None:
    """Kill all processes that satisfy `matches`, until there are none."""
    deadline = time.monotonic() + KILL_TIMEOUT
    while (found := find_matching_processes(matches)) and time.monotonic() < deadline:
        kill_processes(found)


def kill_process_tree(process: Process) -> None:
    """Kill a process and all its descendants.

    Each is suspended before its children are listed, so that it cannot start more of them.
    """
    tree: list[Process] = []
    new = [process]
    while new:
        for member in new:
            with suppress(psutil.Error):
                member.suspend()
        tree += new
        new = [member for member in find_descendants(process.pid) if member not in tree]
    kill_processes(tree)


def find_processes_by_command(command: str) -> list[Process]:
    """Return the descendants of this process whose command line contains `command`."""
    found = []
    for process in find_descendants():
        with suppress(psutil.Error):
            if command in " ".join(process.cmdline()):
                found.append(process)
    return found


def remove_folder(folder: Path, patience: float = 2.0) -> None:
    """Remove a folder and its contents.

    Tries again for `patience` seconds, because a process that was just killed may still write.
    """
    deadline = time.monotonic() + patience
    while folder.exists():
        shutil.rmtree(folder, ignore_errors=True)
        if time.monotonic() > deadline:
            return
        time.sleep(0.01)
