"""Stop a graph generator of networkx that would exhaust the machine.

The arguments do not tell the size of a graph: `balanced_tree(10, 9)` has a billion nodes. Nor do
they tell the time, because some generators try until they succeed.
"""

import math
import resource
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import networkx as nx
import psutil

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError
from p2pftl.topology.graph import MAX_TWINS

MAX_BYTES = 1 << 30
MAX_NODES = MAX_TWINS * 5 // 4  # some generators remove nodes at the end
MAX_SECONDS = 10.0  # of processor time; a graph of the largest allowed size takes about 3
_TOOL = 4  # an id of `sys.monitoring` that Python does not reserve
_lock = threading.Lock()  # the limits belong to the whole process


@contextmanager
def limit_generator(name: str) -> Iterator[None]:
    """Raise E209 within the block if a generator takes too many nodes, bytes or seconds."""
    try:
        with limit_nodes_and_time(name), _limit_memory():
            yield
    except MemoryError:
        raise _refuse(name, f"needs more than {MAX_BYTES >> 30} GB") from None


def _refuse(name: str, reason: str) -> TopologyError:
    fix = "use a smaller or sparser graph, or give its edges in a file"
    return TopologyError(codes.GRAPH_TOO_LARGE, f"the graph of {name} {reason}", fix=fix)


@contextmanager
def _limit_memory() -> Iterator[None]:
    """Raise MemoryError within the block if the process grows by more than `MAX_BYTES`."""
    # Some generators import SciPy, whose BLAS reserves memory for each core when it is loaded.
    import scipy.linalg  # noqa: F401

    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    with suppress(ValueError):  # a lower limit is in force, or the system lacks this one
        limit = psutil.Process().memory_info().vms + MAX_BYTES
        resource.setrlimit(resource.RLIMIT_AS, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


@contextmanager
def limit_nodes_and_time(name: str) -> Iterator[None]:
    """Raise E209 like `limit_generator`, for a generator whose graph is known to fit the memory."""
    with _lock, _watch_thread(name):
        yield


@contextmanager
def _watch_thread(name: str) -> Iterator[None]:
    """Watch this thread with `sys.monitoring`, which unlike a signal works in any thread."""
    thread = threading.get_ident()
    deadline = time.thread_time() + MAX_SECONDS
    monitoring = sys.monitoring
    events = monitoring.events

    def check_nodes(*_: object) -> None:
        if threading.get_ident() == thread and len(sys._getframe(1).f_locals["self"]) > MAX_NODES:
            raise _refuse(name, f"has more than {MAX_TWINS} nodes")

    def check_time(*_: object) -> None:
        if threading.get_ident() == thread and time.thread_time() > deadline:
            monitoring.set_events(_TOOL, events.NO_EVENTS)
            raise _refuse(name, f"is not ready after {MAX_SECONDS:g} s of computing")

    # Checking in every loop is slow, so it begins only when the time may be up.
    timer = threading.Timer(MAX_SECONDS, monitoring.set_events, (_TOOL, events.JUMP))
    monitoring.use_tool_id(_TOOL, "p2pftl")
    monitoring.register_callback(_TOOL, events.PY_RETURN, check_nodes)
    monitoring.register_callback(_TOOL, events.JUMP, check_time)
    for kind in nx.Graph, nx.DiGraph, nx.MultiGraph, nx.MultiDiGraph:
        for add in kind.add_node, kind.add_nodes_from, kind.add_edge, kind.add_edges_from:
            monitoring.set_local_events(_TOOL, add.__code__, events.PY_RETURN)
    timer.start()
    try:
        yield
    finally:
        deadline = math.inf
        timer.cancel()
        timer.join()
        monitoring.free_tool_id(_TOOL)  # also removes the events and the callbacks
