"""Send DICOM objects on loopback, find free ports, wait for conditions, and end processes."""

import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle, islice
from typing import Any, NamedTuple

from pydicom.dataset import Dataset
from pynetdicom import AE, evt
from pynetdicom.status import STATUS_SUCCESS, STATUS_WARNING, code_to_category

HOST = "127.0.0.1"
PATIENCE_S = 180.0  # only a fault makes anything wait so long
POLL_S = 0.2
# below the ports that the system hands out, so that nobody gets one before its server listens
_PORTS = islice(cycle(range(12_000, 20_000)), os.getpid() * 20 % 8000, None)


class Address(NamedTuple):
    """AE title and port of a DICOM receiver on loopback."""

    title: str
    port: int

    def __str__(self) -> str:
        return f"{self.title}@{HOST}:{self.port}"


def find_free_port() -> int:
    """Return a free port, another one at each call."""
    for port in islice(_PORTS, 1000):
        with suppress(OSError), socket.create_server((HOST, port)):
            return port
    raise OSError("no free port")


def is_listening(port: int) -> bool:
    """Return whether a server accepts connections at a port."""
    with suppress(OSError), socket.create_connection((HOST, port)):
        return True
    return False


def wait_until(holds: Callable[[], object], what: str, patience: float = PATIENCE_S) -> None:
    """Call `holds` until it returns something true.

    Raises:
        TimeoutError: after `patience` seconds; its text names `what`
    """
    end = time.monotonic() + patience
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {patience:g} s in vain for {what}")
        time.sleep(POLL_S)


def end_process(process: subprocess.Popen[bytes], patience: float = 30.0) -> None:
    """Ask a process that has a session of its own to end; after `patience` s kill its group."""
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(patience)
    finally:  # also at a second Ctrl-C
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def send_once(
    objects: Sequence[Dataset], caller: str, to: Address, reply_timeout: float = 30.0
) -> list[Dataset]:
    """Send objects by C-STORE in one association; return those that were not acknowledged.

    The association is aborted if an object has no reply within `reply_timeout` seconds.
    """
    if not objects:
        return []
    sender = AE(caller)
    sender.dimse_timeout = reply_timeout
    for kind in {(data.SOPClassUID, data.file_meta.TransferSyntaxUID) for data in objects}:
        sender.add_requested_context(*kind)
    sockets = set()  # pynetdicom leaves its socket open if the receiver is gone
    handlers: list[Any] = [
        (evt.EVT_ACSE_SENT, lambda event: sockets.add(event.assoc.dul.socket.socket)),
        (evt.EVT_CONN_OPEN, _send_without_delay),
    ]
    association = sender.associate(HOST, to.port, ae_title=to.title, evt_handlers=handlers)
    left = []
    try:
        for number, data in enumerate(objects):
            try:
                status = association.send_c_store(data).get("Status")
            except RuntimeError, ValueError:  # no association, or none for this class
                left.append(data)
                continue
            if status is None:  # the receiver is gone, and a further request would wait too
                association.abort()
                return [*left, *objects[number:]]
            if code_to_category(status) not in (STATUS_SUCCESS, STATUS_WARNING):
                left.append(data)
    finally:
        association.release()
        for connection in filter(None, sockets):
            connection.close()
    return left


def send_until_stored(
    objects: Sequence[Dataset], caller: str, to: Address, patience: float = PATIENCE_S
) -> None:
    """Send objects by C-STORE, and repeat those that are not acknowledged.

    Raises:
        TimeoutError: if some are left after `patience` seconds
    """
    left = list(objects)

    def send_rest() -> bool:
        left[:] = send_once(left, caller, to)
        return not left

    wait_until(send_rest, f"{to} to store what {caller} sends", patience)


def _send_without_delay(event: Any) -> None:
    """Turn off Nagle's algorithm, with which each object would wait 40 ms."""
    event.assoc.dul.socket.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
