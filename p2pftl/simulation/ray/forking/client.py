"""Stand in for `python SCRIPT ARGUMENTS`, and let a fork of the server run the script.

    python -IS client.py SOCKET PYTHON SCRIPT ARGUMENTS

This file imports only the standard library, so that it starts at once.
"""

import json
import os
import resource
import signal
import socket
import sys
from contextlib import suppress

FORK_TIMEOUT = 90.0  # seconds; on a busy machine the server may still be importing


def main() -> None:
    """Wait until the fork has ended. Without a fork, run the script in a new interpreter."""
    address, python, *arguments = sys.argv[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        if not _request_fork(connection, address, arguments):
            os.execv(python, [python, *arguments])
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, the actor must save its state
        connection.settimeout(None)
        with suppress(OSError):
            connection.recv(1)


def _request_fork(connection: socket.socket, address: str, arguments: list[str]) -> bool:
    """Send the server all that a child would inherit, and return whether a fork has answered."""
    request = {
        "arguments": arguments,
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "blocked_signals": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "open_files": resource.getrlimit(resource.RLIMIT_NOFILE),
    }
    # The writing end closes when this process exits or calls exec, which ends the fork.
    exit_pipe, _ = os.pipe()
    connection.settimeout(FORK_TIMEOUT)
    try:
        connection.connect(address)
        socket.send_fds(connection, [json.dumps(request).encode()], [0, 1, 2, exit_pipe])
        return bool(connection.recv(1))
    except OSError:
        return False


if __name__ == "__main__":
    main()
