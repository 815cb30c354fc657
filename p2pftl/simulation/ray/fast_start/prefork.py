"""A process that imports what actors need while Ray starts, and forks to become Ray's workers.

A new worker needs seconds for importing Python's modules, Ray and torch. A forked one is ready in a
tenth of a second, and shares memory with the others. Ray starts workers by a script: here
`worker_script.py`, which asks this process to fork, or starts the worker as Ray would if it does
not answer.
"""

from __future__ import annotations

import ctypes
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from p2pftl.simulation import processes
from p2pftl.simulation.ray.environment import RAY_ENVIRONMENT, create_private_folder

# environment variable that tells worker_script.py where to ask
PREFORK_ADDRESS_VARIABLE = "P2PFTL_READY"
WORKER_SCRIPT = Path(__file__).with_name("worker_script.py")
READ_SIZE = 1 << 16  # bytes read at a time
_prefork_processes: list[PreforkProcess] = []


class PreforkProcess:
    """Starts the process. Each cluster needs its own, because Ray's settings are part of it.

    Attributes:
        folder: private folder for the files of the cluster; the caller removes it
        address: path of the socket at which the process takes orders
    """

    def __init__(self) -> None:
        self.folder = create_private_folder()
        self.address = str(self.folder / "ready")
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__, self.address],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={"OMP_NUM_THREADS": "1", **RAY_ENVIRONMENT, **os.environ},
            process_group=0,
        )

    def end(self) -> None:
        """End the process; Ray ends the workers that it has forked."""
        self._process.kill()
        self._process.wait()


@contextmanager
def start_prefork_process(wanted: bool) -> Iterator[None]:
    """Start the process now if `wanted`, for the first cluster that starts in the `with` block."""
    if wanted:
        _prefork_processes.append(PreforkProcess())
    try:
        yield
    finally:
        while _prefork_processes:  # no cluster was started
            unused = _prefork_processes.pop()
            unused.end()
            processes.remove_folder(unused.folder)


def take_prefork_process() -> PreforkProcess:
    """Return the process that was started already, or a new one; the caller has to end it."""
    return _prefork_processes.pop() if _prefork_processes else PreforkProcess()


def main() -> None:
    """Fork for each order that arrives at a socket, and become the worker that it describes.

    The path of the socket is the first argument.
    """
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(sys.argv[1])
        server.listen(1024)
        _import_all_but_ray()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Ray notices the end of a worker itself
        order = _fork_for_orders(server)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    sys.argv = order["command"]
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")


def _import_all_but_ray() -> None:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()
    import scipy.interpolate  # noqa: F401  # for simulated devices

    import p2pftl.data.sources.dicom
    import p2pftl.protocol.twin
    import p2pftl.scanner.simulator.device
    import p2pftl.scenario.participant_factory
    import p2pftl.tasks.classification.task  # noqa: F401


def _fork_for_orders(server: socket.socket) -> dict[str, Any]:
    """Fork for every order, and return it in the new process."""
    while True:
        connection, _ = server.accept()
        with connection:
            order, streams = _read_order(connection)
            os.environ.clear()
            os.environ.update(order["environment"])
            # Ray reads its settings when it is imported, and they come with the first order.
            import ray._private.workers.default_worker  # noqa: F401

            import p2pftl.simulation.ray.actor  # noqa: F401

            with suppress(OSError, AttributeError):
                # otherwise the worker would get the freed memory again, in small pages
                ctypes.CDLL(None).malloc_trim(0)
            if os.fork() == 0:
                os.setpgrp()  # Ray ends a worker with its group
                os.chdir(order["folder"])
                for number, stream in enumerate(streams):
                    os.dup2(stream, number)
                    os.close(stream)
                return order
            for stream in streams:
                os.close(stream)
            connection.sendall(b"\n")


def _read_order(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Return an order, and the standard streams that came with it."""
    text, streams, _, _ = socket.recv_fds(connection, READ_SIZE, 3)
    while not text.endswith(b"\n") and (more := connection.recv(READ_SIZE)):
        text += more
    return json.loads(text), streams


if __name__ == "__main__":
    main()
