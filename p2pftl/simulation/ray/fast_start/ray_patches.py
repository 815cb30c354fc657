"""Ray's own start, without its waits and with its helpers behind the actors: a first round comes
seconds earlier.

While Ray (2.60) starts a cluster on this machine it waits for its dashboard, waits for two agents
that report on the machine (a second or two of imports each, before anything that could run an
actor), and asks once a second whether all that has come up. None of it is a setting, so some of its
functions are replaced while it starts: the dashboard is left for later, the agents are told their
ports instead of asked, and come up beside the rest, at a low priority. A Ray that is built
otherwise starts as slowly as it likes.
"""

from __future__ import annotations

import contextlib
import secrets
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import ray._raylet
from ray._private import node, services, state

from p2pftl.simulation.ray.fast_start.prefork import WORKER_SCRIPT

# nothing in them has types
NODE, SERVICES, STATE = cast(Any, node.Node), cast(Any, services), cast(Any, state)
RAYLET = cast(Any, ray._raylet)
# seconds between two looks at what has come up, and until Ray's own way of looking is left to
# itself
NODE_POLL_INTERVAL, NODE_TIMEOUT = 0.02, 20.0
AGENT_NICENESS = 10  # niceness of what only looks on
AGENT_PORT_RANGE = range(12_000, 32_000)  # ports that no system gives out by itself
AGENT_PORTS = {
    "metrics_agent_port": "METRICS_AGENT_PORT_NAME",
    "metrics_export_port": "METRICS_EXPORT_PORT_NAME",
    "dashboard_agent_listen_port": "DASHBOARD_AGENT_LISTEN_PORT_NAME",
    "runtime_env_agent_port": "RUNTIME_ENV_AGENT_PORT_NAME",
}
"""Ports of the agents, as Ray's parameters have them -> what the files are called in which the
agents tell them.
"""


@dataclass
class DeferredStart:
    """What Ray's start left out.

    Attributes:
        start_dashboard: starts it and returns its address, host:port; None where this Ray started
            it
    """

    start_dashboard: Callable[[], str] | None = None


@contextlib.contextmanager
def speed_up_ray_start() -> Iterator[DeferredStart]:
    """Within this block `ray.init` waits for nothing that a run can do without."""
    later = DeferredStart()
    with contextlib.ExitStack() as until:
        for owner, name, instead in (
            (NODE, "start_api_server", lambda serve: _defer_dashboard(later, serve)),
            (NODE, "start_raylet", lambda start: _with_our_script(_with_ports(start))),
            (NODE, "start_monitor", lambda _: _start_nothing),  # of an autoscaler
            # which would bring what actors print to the driver
            (NODE, "start_log_monitor", lambda _: _start_nothing),
            (SERVICES, "get_node", _poll_for_node),
            (SERVICES, "_build_python_executable_command_memory_profileable", _lower_priority),
        ):
            if (before := getattr(owner, name, None)) is not None:
                setattr(owner, name, instead(before))
                until.callback(setattr, owner, name, before)
        yield later


def _start_nothing(self: Any) -> None:
    """Start nothing."""


def _defer_dashboard(later: DeferredStart, serve: Callable[..., None]) -> Callable[..., None]:
    def put_off(self: Any, **options: Any) -> None:
        def start() -> str:
            serve(self, **options)
            return str(self.webui_url)

        later.start_dashboard = start

    return put_off


def _with_our_script(start: Callable[..., Any]) -> Callable[..., Any]:
    """Tell the raylet to start workers by WORKER_SCRIPT."""

    def started(self: Any, *args: Any, **options: Any) -> Any:
        self._ray_params.setup_worker_path = str(WORKER_SCRIPT)
        return start(self, *args, **options)

    return started


def _with_ports(start: Callable[..., Any]) -> Callable[..., Any]:
    """The raylet waits for files in which its agents say what ports they have.

    So choose these, and write the files.
    """

    def started(self: Any, *args: Any, **options: Any) -> Any:
        with contextlib.suppress(AttributeError):  # another Ray: it asks its agents
            names = {key: getattr(RAYLET, name) for key, name in AGENT_PORTS.items()}
            folder, persist = (self._session_dir, self._node_id), RAYLET.persist_port
            for key, name in names.items():
                port = _free_port()
                setattr(self._ray_params, key, port)
                persist(*folder, name, port)
        return start(self, *args, **options)

    return started


def _free_port() -> int:
    while True:
        port = secrets.choice(AGENT_PORT_RANGE)
        with socket.socket() as trial, contextlib.suppress(OSError):
            trial.bind(("", port))
            return port


def _poll_for_node(ask: Callable[[str, str], Any]) -> Callable[[str, str], Any]:
    """Look for a node often until it is known to its cluster, then ask for it."""

    def asked(gcs_address: str, node_id: str) -> Any:
        known, until = STATE.GlobalState(), time.monotonic() + NODE_TIMEOUT
        known._initialize_global_state(SERVICES._get_gcs_client_options(gcs_address))
        while time.monotonic() < until and not any(
            one["NodeID"] == node_id for one in known.node_table()
        ):
            time.sleep(NODE_POLL_INTERVAL)
        return ask(gcs_address, node_id)

    return asked


def _lower_priority(command: Callable[..., list[str]]) -> Callable[..., list[str]]:
    """How Ray's helpers in Python are started: the agents."""
    nice = shutil.which("nice")
    return lambda *args, **options: [
        *([nice, "-n", str(AGENT_NICENESS)] if nice else []),
        *command(*args, **options),
    ]
