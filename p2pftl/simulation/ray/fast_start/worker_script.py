"""What Ray's raylet runs to start a worker: hands the order to the process that is ready
(`prefork.py`), or does as Ray would.

It runs by its path, and every worker waits for it, so it imports little and nothing of p2pftl.
"""

import json
import os
import socket
import sys

LANGUAGE = "--language=PYTHON"  # meant for the script that runs first, which is this one


def main() -> None:
    command = sys.argv[1:]
    if not _hand_over_order([word for word in command if word != LANGUAGE]):
        first = os.path.join(os.path.dirname(command[0]), "setup_worker.py")
        os.execv(sys.executable, [sys.executable, first, *command])


def _hand_over_order(command: list[str]) -> bool:
    """Whether the process that is ready has become the worker.

    One with an environment of its own is left to Ray.
    """
    address = os.environ.get("P2PFTL_READY")
    if (
        address is None
        # elsewhere a process that has imported torch may not survive a fork
        or sys.platform != "linux"
        or not command[0].endswith("default_worker.py")
        or any(word.startswith("--serialized-runtime-env") for word in command)
    ):
        return False
    order = (
        json.dumps(
            {"command": command, "environment": dict(os.environ), "folder": os.getcwd()}
        ).encode()
        + b"\n"
    )
    try:
        with socket.socket(socket.AF_UNIX) as ready:
            ready.connect(address)
            sent = socket.send_fds(ready, [order], [0, 1, 2])
            ready.sendall(order[sent:])
            return ready.recv(1) != b""
    except OSError:
        return False


if __name__ == "__main__":
    main()
