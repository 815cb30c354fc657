"""Import modules once, and fork a process for each client.

    python -m p2pftl.simulation.ray.forking.server LISTENING_DESCRIPTOR [LATE_MODULE ...]

The server reads module names from stdin, one on each line, and exits when stdin closes. It writes
one line to stdout for each client that it refuses. It computes nothing and never sees a twin's keys
or images, so forks inherit no secret of a twin.

The late modules are imported in the environment of the first client. Ray needs this, because it
reads the job's id and whether to demand a token when it is imported.
"""

import fcntl
import gc
import io
import json
import os
import resource
import runpy
import select
import signal
import socket
import struct
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass
from importlib import import_module

MAX_REQUEST_BYTES = 1 << 20
REQUEST_TIMEOUT = 30.0  # seconds
PEER_CREDENTIALS = struct.Struct("iII")  # process, user and group id, see unix(7)

# Neither a thread pool nor an initialised CUDA driver survives a fork.
FORK_SAFE_ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}


@dataclass(frozen=True)
class _Request:
    """A client's request for a fork.

    Attributes:
        descriptors: stdin, stdout, stderr, and a pipe that closes when the client exits
        open_files: soft and hard limit of open files
    """

    connection: socket.socket
    descriptors: list[int]
    arguments: list[str]
    environment: dict[str, str]
    folder: str
    blocked_signals: list[int]
    open_files: tuple[int, int]


def main() -> None:
    """Serve until the driver ends. In each fork, run the script of its client."""
    gc.disable()  # imports create little garbage
    os.environ.update(FORK_SAFE_ENVIRONMENT)
    signal.signal(signal.SIGCHLD, _collect_exit_codes)
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        request = _serve(listener, sys.argv[2:])
    _exit_with_client(request.descriptors[3])
    _adopt_client_state(request)
    _reseed_generators()
    gc.enable()
    request.connection.send(b"+")
    request.connection.detach()  # stays open until this process has ended
    runpy.run_path(sys.argv[0], run_name="__main__")


def _serve(listener: socket.socket, late_modules: Sequence[str]) -> _Request:
    """Answer the driver and the clients. Return only in a fork, with its client's request."""
    first_environment = None
    # Without a buffer, `select` sees every line that has not been read.
    with open(0, "rb", buffering=0, closefd=False) as modules:
        while True:
            if modules.fileno() in select.select([modules.fileno(), listener.fileno()], [], [])[0]:
                if not (line := modules.readline()):
                    os._exit(0)
                _preload(line.decode().strip())
                continue
            connection, _ = listener.accept()
            if (request := _receive_request(connection)) is None:
                connection.close()
                continue
            if first_environment is None:
                first_environment = request.environment
                _replace_environment(request.environment | FORK_SAFE_ENVIRONMENT)
                for module in late_modules:
                    _preload(module)
            gc.freeze()  # a collection in a fork would write to the shared pages
            if obstacle := _find_obstacle(request, first_environment):
                _report_refusal(obstacle)
            elif os.fork() == 0:
                return request
            for descriptor in request.descriptors:
                os.close(descriptor)
            connection.close()


def _preload(module: str) -> None:
    # An actor that needs a missing package reports it, with the way to install it.
    # A library's banner on stdout would be logged as a refusal.
    with suppress(ImportError), redirect_stdout(io.StringIO()):
        import_module(module)


def _receive_request(connection: socket.socket) -> _Request | None:
    """Read a client's request. Return None if it is incomplete or comes from another user."""
    peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
    _, user, _ = PEER_CREDENTIALS.unpack(peer)
    if user != os.geteuid():
        _report_refusal("the client belongs to another user")
        return None
    connection.settimeout(REQUEST_TIMEOUT)
    try:
        content, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 4)
        return _Request(connection, descriptors, **json.loads(content))
    except OSError, ValueError, TypeError:
        _report_refusal("the request was incomplete")
        return None


def _find_obstacle(request: _Request, first_environment: Mapping[str, str]) -> str:
    """Return why a fork could behave differently from a new interpreter, or ""."""
    if request.environment != first_environment:
        return "its environment variables differ from those of the first actor"
    if request.arguments[0].startswith("-"):
        return "it needs options of the Python interpreter"
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
        return "an imported library has initialised CUDA"
    if len(os.listdir("/proc/self/task")) > 1:
        return "an imported library has started a thread"
    return ""


def _report_refusal(reason: str) -> None:
    os.write(1, f"{reason}\n".encode())


def _collect_exit_codes(*_: object) -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _replace_environment(environment: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # read TMPDIR again


def _exit_with_client(exit_pipe: int) -> None:
    """Have the kernel kill this process when the client ends, even if this one is suspended."""
    os.set_inheritable(exit_pipe, False)
    fcntl.fcntl(exit_pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(exit_pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(exit_pipe, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([exit_pipe], [], [], 0)[0]:
        _report_refusal("it had stopped waiting for the fork server")
        os._exit(1)


def _adopt_client_state(request: _Request) -> None:
    """Take over the streams, arguments and limits that a child of the client would have."""
    os.setpgid(0, 0)  # Ray ends the whole process group of a worker
    for number, descriptor in enumerate(request.descriptors[:3]):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.argv = request.arguments
    os.chdir(request.folder)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)
    resource.setrlimit(resource.RLIMIT_NOFILE, request.open_files)


def _reseed_generators() -> None:
    """Keep forks from drawing the same unseeded numbers. Python reseeds `random` by itself."""
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()


if __name__ == "__main__":
    main()
