"""Clean up the processes and files of a run that was killed.

`start_cleanup_process` starts a small process, the reaper, that waits for the main process to die.
All descendants of the main process inherit a marker in an environment variable, by which the reaper
finds them even after their parent is gone.
"""

import atexit
import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pftl.simulation import processes

MARKER_VARIABLE = "P2PFTL_RUN"
POLL_INTERVAL = 0.5  # seconds between checks that the main process is alive


class CleanupProcess:
    """A handle to the helper process that cleans up if the current process is killed."""

    def __init__(self) -> None:
        self.marker = f"{os.getpid()}-{os.urandom(8).hex()}"
        # Drop an inherited marker, so that an ancestor's reaper does not kill this reaper.
        environment = {key: value for key, value in os.environ.items() if key != MARKER_VARIABLE}
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(os.getpid()), self.marker],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=environment,
            start_new_session=True,  # out of reach of the terminal and its Ctrl-C
        )

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def register_folder_cleanup(self, folder: Path) -> None:
        """Register `folder` for removal in case this process is killed."""
        self._send("remove", str(folder))

    @contextmanager
    def register_cleanup_module(self, module: str, *arguments: str) -> Iterator[None]:
        """Have `python -m MODULE ARGUMENTS` run if this process is killed in the `with` block.

        The command runs last, after all descendants of this process have been killed.
        """
        self._send("run", module, *arguments)
        try:
            yield
        finally:
            self._send("forget", module, *arguments)

    def stop_without_cleanup(self) -> None:
        """Stop the cleanup process without cleaning anything up."""
        self._process.kill()
        self._process.wait()
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()

    def _send(self, *order: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # the reaper was killed
            self._process.stdin.write(json.dumps(order).encode() + b"\n")
            self._process.stdin.flush()


_reapers: list[CleanupProcess] = []


def start_cleanup_process() -> CleanupProcess:
    """Return the cleanup process, starting it if it is not running.

    It kills only processes that are started after it.
    """
    if _reapers and not _reapers[-1].is_running:
        _reapers.pop().stop_without_cleanup()  # closes its pipe
    if not _reapers:
        _reapers.append(CleanupProcess())
    os.environ[MARKER_VARIABLE] = _reapers[-1].marker
    # Ray's processes write their titles over their environment unless this is set
    os.environ["SPT_NOENV"] = "1"
    return _reapers[-1]


@contextmanager
def end_new_cleanup_process() -> Iterator[None]:
    """End the cleanup process after the `with` block, if it was started within it."""
    before = list(_reapers)
    try:
        yield
    finally:
        if _reapers != before:
            _end_reaper()


@atexit.register
def _end_reaper() -> None:
    while _reapers:
        _reapers.pop().stop_without_cleanup()


def main() -> None:
    """Wait for the parent process to die, then clean up.

    The command-line arguments are the parent's process id and its marker.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # the process cleans up itself after these
    folders = []
    modules = []
    for line in _read_until_end(int(sys.argv[1])).splitlines():
        action, *words = json.loads(line)
        if action == "remove":
            folders.append(Path(words[0]))
        elif action == "run":
            modules.append(words)
        else:
            modules.remove(words)
    processes.kill_matching_processes(lambda one: one.environ().get(MARKER_VARIABLE) == sys.argv[2])
    for folder in folders:
        processes.remove_folder(folder)
    for words in modules:
        subprocess.run([sys.executable, "-P", "-m", *words], stdin=subprocess.DEVNULL, check=False)


def _read_until_end(pid: int) -> bytes:
    """Read commands from stdin until the parent process `pid` exits.

    A fork of the parent may keep the pipe open, so the parent's process id is also checked.
    """
    received = b""
    while True:
        if select.select([0], [], [], POLL_INTERVAL)[0]:
            received += (chunk := os.read(0, 1 << 16))
            if not chunk:
                return received
        elif os.getppid() != pid:
            return received


if __name__ == "__main__":
    main()
