"""Start and stop the fork server, and tell it which modules to import."""

import errno
import logging
import os
import platform
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from p2pftl.core.errors import describe_os_error
from p2pftl.core.utils.import_path import export_import_path
from p2pftl.simulation import processes
from p2pftl.simulation.ray.environment import RAY_ENVIRONMENT, create_private_folder

logger = logging.getLogger(__name__)

NO_FORKS = "each actor starts as a new Python process, which takes longer"
COMMON_MODULES = (
    "torch",
    "numpy.random",
    "pydantic.v1",  # Ray's serializer imports it
    "cryptography.hazmat.backends.openssl",  # loading a key imports it
    "p2pftl.simulation.worker",
    "p2pftl.scenario.plan",
    "p2pftl.learning.tasks.network_learner",
)
MODULES_WITH_RAY = ("p2pftl.simulation.ray.actor",)


class ForkServer:
    """A running fork server, which serves one Ray cluster.

    Args:
        late_modules: modules to import only in the environment of the first client

    Attributes:
        address: the server's socket, in a folder that only the current user can enter
        command: a shell command that takes the place of `python`

    Raises:
        OSError: if the server cannot be started
        UsageError: E605, if there is no temporary folder
    """

    def __init__(self, late_modules: Sequence[str] = ()) -> None:
        self.address = create_private_folder() / "fork"
        client = str(Path(__file__).with_name("client.py"))
        self.command = shlex.join(
            [sys.executable, "-IS", client, str(self.address), sys.executable]
        )
        self._is_stopping = False
        try:
            self._process = _start_process(self.address, late_modules)
        except BaseException:
            processes.remove_folder(self.address.parent)
            raise
        self.process = psutil.Process(self._process.pid)
        self._monitor = threading.Thread(target=self._log_failures, daemon=True)
        self._monitor.start()

    def preload(self, modules: Iterable[str]) -> None:
        """Have the server import `modules` before its next fork. They must not import Ray."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # the end of the server is in the log
            self._process.stdin.write("".join(f"{name}\n" for name in modules).encode())

    def stop(self) -> None:
        """End the server and its forks, and remove its folder."""
        self._is_stopping = True
        if processes.is_process_alive(self.process):
            processes.kill_process_tree(self.process)
        with self._process:  # closes the pipes
            self._monitor.join()
        processes.remove_folder(self.address.parent)

    def _log_failures(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # for the main thread
        assert self._process.stdout is not None
        for line in self._process.stdout:
            logger.warning("an actor was not forked: %s", line.decode(errors="replace").strip())
        code = self._process.wait()
        if not self._is_stopping:
            logger.warning("the fork server ended with code %d; from now on %s", code, NO_FORKS)


def _start_process(address: Path, late_modules: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start the server on a socket that listens already, so that no client comes too early."""
    environment = {**RAY_ENVIRONMENT, **os.environ}
    environment["TMPDIR"] = str(address.parent)
    # The forks must run the same copy of each package as the driver.
    environment |= export_import_path()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(address))
        listener.listen(socket.SOMAXCONN)
        arguments = [str(listener.fileno()), *late_modules]
        return subprocess.Popen(
            [sys.executable, "-P", "-m", f"{__package__}.server", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            pass_fds=[listener.fileno()],
            env=environment,
            process_group=0,  # out of reach of Ctrl-C
        )


_waiting_servers: list[ForkServer] = []  # at most one, which no cluster has taken yet


@contextmanager
def warm_up_fork_server(modules: Iterable[str] = ()) -> Iterator[None]:
    """Let the fork server of the next private cluster import while the caller does other work.

    Nested blocks share one server. If no cluster takes it, it stops at the end of the block.

    Args:
        modules: modules to import besides those that every actor needs
    """
    try:
        if not _waiting_servers:
            with suppress(OSError):  # `take_fork_server` tries again, and logs the reason
                _waiting_servers.append(_start_actor_server())
        for server in _waiting_servers:
            server.preload(modules)
        yield
    finally:
        while _waiting_servers:
            _waiting_servers.pop().stop()


def take_fork_server() -> ForkServer | None:
    """Return a fork server for a new private cluster, which must stop it.

    Returns:
        The server that is warming up, or a new one. None, with a line in the log, if there is none.
    """
    if _waiting_servers:
        server = _waiting_servers.pop()
        if processes.is_process_alive(server.process):
            return server
        server.stop()
    try:
        return _start_actor_server()
    except OSError as error:
        logger.warning("no fork server (%s): %s", describe_os_error(error), NO_FORKS)
        return None


def _start_actor_server() -> ForkServer:
    if platform.system() != "Linux":  # elsewhere, the system's libraries do not survive a fork
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
    server = ForkServer(MODULES_WITH_RAY)
    server.preload(COMMON_MODULES)
    return server
