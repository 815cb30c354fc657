"""Start a private Ray cluster on this machine, or connect to an existing one."""

import contextlib
import json
import logging
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import psutil
import ray

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.utils.resources import count_usable_cores, match_gpu_numbering, measure_free_memory
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.simulation import processes
from p2pftl.simulation.ray import head
from p2pftl.simulation.ray.address import check_address
from p2pftl.simulation.ray.environment import (
    LOOPBACK_ONLY,
    NO_SPARE_WORKERS,
    RAY_ENVIRONMENT,
    create_private_folder,
    create_ray_home,
    find_token_command,
    forget_token,
    set_environment,
    use_own_token,
    use_private_token,
)
from p2pftl.simulation.ray.failures import classify_ray_errors
from p2pftl.simulation.ray.forking.control import NO_FORKS, ForkServer, take_fork_server
from p2pftl.simulation.ray.placement import Machine
from p2pftl.simulation.ray.worker_setup import make_setup_hook

logger = logging.getLogger(__name__)


# Ray gives its agents a fixed 15 s to start, which a busy machine can miss:
# https://github.com/ray-project/ray/issues/65983
START_ATTEMPTS = 5
AGENT_TIMEOUT_MESSAGE = b"Timed out waiting for file"  # in the raylet's log
MAX_CAUSE_LENGTH = 200  # characters
CHECK_INTERVAL = 1.0  # seconds of waiting between two checks that Ray is alive
START_POLL_INTERVAL = 0.05  # seconds
SEARCH_INTERVAL = 1.0  # seconds; finding a process's children reads every process of the machine
ADDRESS_FILE = "ray/ray_current_cluster"  # below RAY_TMPDIR; `ray.init` connects to this address
MIN_OBJECT_STORE_BYTES = 100_000_000
MEMORY_HINT = "check that there is enough free memory"
HEAD_LOG = "head.log"
QUIET: dict[str, Any] = {
    "log_to_driver": False,
    "logging_level": "ERROR",
    "configure_logging": False,
}
# Folders of all clusters that this process has started. Ray writes its log into the first one, and
# creates it again when a later cluster ends.
_used_folders: list[Path] = []
BUILT_IN_RESOURCES = (
    "CPU",
    "GPU",
    "memory",
    "object_store_memory",
    "accelerator_type",
    "node:",
    "bundle",
)


class RayCluster:
    """A connection to a Ray cluster that cleans up the processes and files it creates.

    Attributes:
        address: address of an existing cluster; None starts a private one on this machine
        namespace: Ray's namespace for the names of the actors
        notice: shows a line of progress
        dashboard: URL of the dashboard's page of actors and how to log in, "" if there is none
        fork_server: forks the actors of a private cluster; None if they start as new processes
    """

    def __init__(
        self, address: str | None, namespace: str, notice: Callable[[str], None] = lambda text: None
    ) -> None:
        self.notice = notice
        self.address = address
        self.namespace = namespace
        self.folder: Path | None = None
        self.dashboard = ""
        self.fork_server: ForkServer | None = None
        self._head: subprocess.Popen[bytes] | None = None
        self._vital_processes: list[psutil.Process] = []
        self._private_machines: list[Machine] = []
        self._stopping = False
        self._ray_log_level = logging.getLogger("ray").level

    def connect(self, raise_if_stopped: Callable[[], None] = lambda: None) -> None:
        """Start a cluster or connect to one; this takes seconds.

        Args:
            raise_if_stopped: called while a private cluster starts; its exception ends the start

        Raises:
            UsageError: E604 if there is no cluster at the address, Ray does not start, or this
                process is connected already; E606 if the cluster's token cannot be used
        """
        _check_disconnected()
        for key, value in RAY_ENVIRONMENT.items():
            os.environ.setdefault(key, value)
        logging.getLogger("ray").setLevel(logging.ERROR)
        with self._stop_on_error():
            if self.address is None:
                self._start(raise_if_stopped)
            else:
                logger.info("on an existing cluster, %s", NO_FORKS)
                with use_own_token(check_address(self.address)):
                    self._attach()

    @contextlib.contextmanager
    def _stop_on_error(self) -> Iterator[None]:
        """Stop the cluster if the `with` block fails, and convert the error to E604."""
        try:
            yield
        except UsageError:
            self.stop()
            raise
        except Exception as error:
            cause = self._describe_start_failure(error)  # before Ray's logs are deleted
            self.stop()
            # `check_address` reached the head node, so this machine is not a node of the cluster.
            if isinstance(error, ConnectionError) and self.address and "://" not in self.address:
                raise UsageError(
                    codes.NO_RAY_CLUSTER,
                    f"cannot connect to the Ray cluster at {self.address} from this machine",
                    fix="run this on a machine of the cluster, or join it first:"
                    f" ray start --address={self.address}",
                ) from error
            if self.address is None:
                problem = f"Ray did not start: {cause}"
                fix = "free some cores and try again, or use --executor local"
                raise UsageError(codes.NO_RAY_CLUSTER, problem, fix=fix) from error
            problem = f"no Ray cluster at {self.address} ({type(error).__name__})"
            raise UsageError(
                codes.NO_RAY_CLUSTER, problem, fix="check --address, or use --executor local"
            ) from error
        except BaseException:  # Ctrl-C while Ray starts
            self.stop()
            raise

    @property
    def is_alive(self) -> bool:
        """Whether the raylet and the GCS server run, as far as they are on this machine."""
        return all(map(processes.is_process_alive, self._vital_processes))

    def check_alive(self, fix: str = MEMORY_HINT) -> None:
        """Raise E624 if the raylet or GCS server on this machine has died.

        Ray raises no error of its own for that. It waits, and later ends this process.
        """
        if not self.is_alive:
            problem = "Ray has stopped, because its raylet or GCS server died"
            raise P2pftlError(codes.RAY_DIED, problem, fix=fix)

    def wait[T](
        self, refs: Collection[ray.ObjectRef[T]], count: int = 1, timeout: float = math.inf
    ) -> list[ray.ObjectRef[T]]:
        """Return `count` results that are ready, or fewer after `timeout` seconds.

        Raises:
            P2pftlError: E624 if Ray dies meanwhile
        """
        deadline = time.monotonic() + timeout
        while True:
            seconds = max(0.0, min(CHECK_INTERVAL, deadline - time.monotonic()))
            done, _ = ray.wait(list(refs), num_returns=count, timeout=seconds)
            self.check_alive()
            if len(done) == count or time.monotonic() >= deadline:
                return done

    def get[T](self, ref: ray.ObjectRef[T], timeout: float = math.inf) -> T:
        """Return a result as `ray.get` does.

        Raises:
            ActorLost: see `classify_ray_errors`
            P2pftlError: likewise, and E624 if Ray dies meanwhile
        """
        with classify_ray_errors():
            return ray.get(ref, timeout=None if self.wait([ref], timeout=timeout) else 0)

    def machines(self) -> list[Machine]:
        """Return the machines that are up."""
        self.check_alive()
        # A private cluster never changes. A query would block for a minute, and then end this
        # process, if the GCS server died just after the check.
        return self._private_machines or _query_machines()

    def stop(self) -> None:
        """Disconnect from Ray, and shut down and delete the cluster if it is private.

        If the first call is interrupted, a second call kills the processes by force.
        """
        by_force = self._stopping
        self._stopping = True
        # In a child of process 1, such as a service of systemd, disconnecting from a dead raylet
        # ends the process at once, before it has reported the error.
        may_disconnect = os.getppid() != 1 or self.is_alive
        try:
            if may_disconnect and not by_force:
                ray.shutdown()
        finally:
            if self.fork_server:
                self.fork_server.stop()
            self._kill_head()
            if not ray.is_initialized():
                forget_token()  # a later `ray.init` by the user must read the user's own
            for folder in _used_folders:
                processes.remove_folder(folder)
            logging.getLogger("ray").setLevel(self._ray_log_level)

    def _attach(self) -> None:
        """Connect this process to a running cluster."""
        runtime_env: dict[str, Any] = {}
        # Ray Client cannot send a hook, and passes no folder of this machine to the workers.
        if "://" not in (self.address or ""):
            runtime_env["worker_process_setup_hook"] = make_setup_hook()
        if self.fork_server:
            runtime_env["py_executable"] = self.fork_server.command
        context = ray.init(self.address, namespace=self.namespace, runtime_env=runtime_env, **QUIET)
        address = context.dashboard_url
        node = ray.get_runtime_context().get_node_id()
        self._vital_processes = processes.find_matching_processes(
            lambda one: one.name() in head.VITAL_PROCESSES and node in " ".join(one.cmdline())
        )
        # Not the token itself: terminal output ends up in logs of batch jobs and in bug reports.
        login = f" (login token: {command})" if (command := find_token_command()) else ""
        self.dashboard = f"http://{address}/#/actors{login}" if address else ""

    def _start(self, raise_if_stopped: Callable[[], None]) -> None:
        """Start a private cluster in up to START_ATTEMPTS attempts, and connect to it."""
        _check_loopback()
        self.folder = folder = create_private_folder()
        _used_folders.append(folder)
        variables: dict[str, str | None] = {**LOOPBACK_ONLY, **NO_SPARE_WORKERS}
        variables |= match_gpu_numbering()
        variables |= {"TMPDIR": str(folder), "RAY_TMPDIR": str(folder), "RAY_ADDRESS": None}
        # A file such as yaml.py in the working folder must not replace a module of Ray's processes.
        variables["PYTHONSAFEPATH"] = "1"
        self.fork_server = take_fork_server()
        if self.fork_server:
            logger.info("the actors are forked from one process")
        for attempt in range(1, START_ATTEMPTS + 1):
            try:
                with set_environment(**variables), use_private_token(folder):
                    self._start_head(folder, raise_if_stopped)
                    # Given an address instead of ADDRESS_FILE, Ray would not use the token.
                    self._attach()
                if len(self._vital_processes) == len(head.VITAL_PROCESSES):
                    self._private_machines = _query_machines()
                    return
                raise ChildProcessError("its raylet or GCS server died")
            except Exception as error:
                raise_if_stopped()
                if attempt == START_ATTEMPTS or isinstance(error, UsageError):
                    raise
                cause = self._describe_start_failure(error)
            logger.warning("starting Ray failed: %s", cause)
            self.notice(f"starting Ray, attempt {attempt + 1} of {START_ATTEMPTS}: {cause}")
            ray.shutdown()
            self._kill_head()

    def _start_head(self, folder: Path, raise_if_stopped: Callable[[], None]) -> None:
        """Run `head.py`, and wait until its cluster is ready.

        Raises:
            ChildProcessError: if the head or a vital process ends meanwhile
        """
        options = QUIET | {
            "address": "local",
            "include_dashboard": True,
            "num_cpus": count_usable_cores(),
            "resources": {"TPU": 0},  # Ray would ask Google's metadata server about any it finds
            "object_store_memory": _choose_object_store_size(),
        }
        address_file = folder / ADDRESS_FILE
        address_file.unlink(missing_ok=True)
        with (folder / HEAD_LOG).open("wb") as log:
            self._head = subprocess.Popen(
                [sys.executable, "-P", head.__file__, address_file, json.dumps(options)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=log,
                env=os.environ | create_ray_home(folder),
                start_new_session=True,
            )
        next_search = 0.0
        while not address_file.exists():
            raise_if_stopped()
            if (code := self._head.poll()) is not None:
                lines = (folder / HEAD_LOG).read_text(errors="replace").splitlines()
                raise ChildProcessError(lines[-1] if lines and code > 0 else "it was killed")
            if time.monotonic() > next_search:
                _check_vital_processes(self._head.pid)
                next_search = time.monotonic() + SEARCH_INTERVAL
            time.sleep(START_POLL_INTERVAL)

    def _kill_head(self) -> None:
        """Kill all processes of a private cluster, including those whose parent has died."""
        if process := self._head:
            with process:  # closes the pipe, and collects the exit code
                processes.kill_matching_processes(lambda one: os.getsid(one.pid) == process.pid)
            self._head = None

    def _describe_start_failure(self, error: Exception) -> str:
        """Name the cause of a failed start. Ray has seen no data yet, so its message is safe."""
        cause = " ".join(str(error).split())[:MAX_CAUSE_LENGTH] or type(error).__name__
        logs = self.folder.glob("ray/session_latest/logs/raylet.*") if self.folder else ()
        with contextlib.suppress(OSError):
            if any(AGENT_TIMEOUT_MESSAGE in log.read_bytes() for log in logs):
                cause = "its agent missed Ray's limit of 15 s"
        cores = format_count(count_usable_cores(), "core")
        return f"{cause} (load {os.getloadavg()[0]:.0f} on {cores})"


def _check_vital_processes(head_pid: int) -> None:
    """Raise `ChildProcessError` if one has died, for which Ray would wait for minutes."""
    for child in psutil.Process(head_pid).children():
        with contextlib.suppress(psutil.Error):
            if child.name() in head.VITAL_PROCESSES and child.status() == "zombie":
                raise ChildProcessError(f"its process {child.name()} died")


def _check_disconnected() -> None:
    """Raise E604 if the user's own Ray session is open, which a failed start would end."""
    if ray.is_initialized():
        raise UsageError(
            codes.NO_RAY_CLUSTER,
            "this process is already connected to a Ray cluster",
            fix="call ray.shutdown() first, or use the local executor",
        )


def _check_loopback() -> None:
    """Raise E604 if a new cluster could be reached from other machines."""
    if not ip_address(ray.util.get_node_ip_address()).is_loopback:  # type: ignore[no-untyped-call]
        [(name, value)] = LOOPBACK_ONLY.items()
        raise UsageError(
            codes.NO_RAY_CLUSTER,
            "Ray was imported earlier in this process, so a new cluster would listen on the"
            " network",
            fix=f"set {name}={value} before importing ray, or use the local executor",
        )


def _query_machines() -> list[Machine]:
    """Ask the GCS server for the machines that are up."""
    return [_parse_machine(node) for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]


def _parse_machine(node: dict[str, Any]) -> Machine:
    """Return a machine from an entry of `ray.nodes`."""
    resources = node["Resources"]
    custom = frozenset(key for key in resources if not key.startswith(BUILT_IN_RESOURCES))
    return Machine(node["NodeID"], resources.get("CPU", 0.0), resources.get("GPU", 0.0), custom)


def _choose_object_store_size() -> int | None:
    """Return Ray's object store size in bytes: a quarter of the memory that this process may take.

    If the messages in transit need more, Ray spills some to disk. Without /dev/shm, as on macOS,
    the result is None, and Ray chooses.
    """
    try:
        shared = os.statvfs("/dev/shm")
    except OSError:
        return None
    free = min(measure_free_memory(), shared.f_bavail * shared.f_frsize)
    return max(MIN_OBJECT_STORE_BYTES, free // 4)
