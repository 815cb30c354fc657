"""Call the graph generators of networkx by name.

A scenario may come from a stranger. It can therefore name only a function that networkx exports
from its generator modules, and pass it only numbers. The size of the result cannot be told from
the arguments: `balanced_tree(10, 9)` has a billion nodes. So a scenario's generator runs in a child
process with limited memory and CPU time, which executes this module.
"""

from __future__ import annotations

import inspect
import json
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from difflib import get_close_matches
from functools import cache, lru_cache, partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError, suggest_name
from p2pftl.core.utils.rng import derive_seed
from p2pftl.topology.conversion import sort_nodes
from p2pftl.topology.graph import check_graph_size

MAX_DRAWS = 100
"""Number of draws of a random graph before it is rejected as disconnected."""

MAX_BYTES = 1 << 30
MAX_CPU_SECONDS = 30
_MODULES = ("networkx.generators.", "networkx.algorithms.bipartite.generators")
_OBJECT_PARAMETERS = {"create_using", "default", "backend", "backend_kwargs", "initial_graph"}


@cache
def list_generators() -> dict[str, Callable[..., Any]]:
    """Return the generators of networkx by name, without those that need another graph."""
    return {
        name: function
        for name, function in vars(nx).items()
        if callable(function) and getattr(function, "__module__", "").startswith(_MODULES)
        if "G" not in inspect.signature(function).parameters
    }


def draw_graph(
    name: str, arguments: Mapping[str, Any], make_seed: Callable[[int], int], draws: int = MAX_DRAWS
) -> nx.Graph[int]:
    """Call a generator in this process, and number the sorted nodes of its graph from 0.

    A random graph is drawn until it is connected. The last of the `draws` is returned in any case.

    Args:
        make_seed: returns the seed for the number of a draw

    Raises:
        TopologyError: E205 if the result is no graph or is empty, E209 if it is too large
    """
    generator = list_generators()[name]
    call = inspect.signature(generator).bind_partial()
    call.arguments.update(arguments)  # unlike keywords, this can also fill a *parameter
    is_random = _needs_seed(name, arguments)
    for attempt in range(draws if is_random else 1):
        if is_random:
            call.arguments["seed"] = make_seed(attempt)
        graph = generator(*call.args, **call.kwargs)
        if not (isinstance(graph, nx.Graph) and graph):
            problem = f"{name} does not give one graph with at least one node"
            raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, fix="change generator or args")
        check_graph_size(len(graph), graph.number_of_edges())
        if nx.is_strongly_connected(graph.to_directed(as_view=True)):
            break
    numbers = {node: number for number, node in enumerate(sort_nodes(graph))}
    numbered: nx.Graph[int] = nx.relabel_nodes(graph, numbers)
    return numbered


def draw_untrusted_graph(
    name: str, arguments: Mapping[str, Any], seed: int, draws: int
) -> nx.MultiGraph[int]:
    """Check a scenario's call, and return the edges of `draw_graph` from a child process.

    Raises:
        TopologyError: E205 for an invalid name or argument, E209 if the graph is too large
    """
    _check_call(name, arguments)
    seed = seed if _needs_seed(name, arguments) else 0  # one cached result for all seeds
    reply = _ask_child(json.dumps([name, arguments, seed, draws]))
    if "code" in reply:
        raise TopologyError(reply["code"], reply["problem"], fix=reply["fix"])
    graph: nx.MultiGraph[int] = nx.MultiDiGraph() if reply["directed"] else nx.MultiGraph()
    graph.add_nodes_from(range(reply["nodes"]))
    graph.add_edges_from(reply["edges"])
    return graph


def _needs_seed(name: str, arguments: Mapping[str, Any]) -> bool:
    parameters = inspect.signature(list_generators()[name]).parameters
    return "seed" in parameters and arguments.get("seed") is None


def _check_call(name: str, arguments: Mapping[str, Any]) -> None:
    generators = list_generators()
    if name not in generators:
        similar = get_close_matches(name[:64], generators, n=1)
        fix = f"did you mean {similar[0]}?" if similar else "use one such as wheel_graph"
        problem = f"{name!a:.64} is not a graph generator of networkx"
        raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, fix=fix)
    allowed = sorted(inspect.signature(generators[name]).parameters.keys() - _OBJECT_PARAMETERS)
    for key, value in arguments.items():
        if key not in allowed:
            problem = f"a scenario cannot pass {key!a:.64} to {name}"
            raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, fix=suggest_name(key, allowed))
        if not _is_numeric(value):
            problem = f"the argument {key} of {name} contains text or a mapping"
            fix = "use numbers, true, false, null or lists of these"
            raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, fix=fix)


def _is_numeric(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_numeric, value))
    return isinstance(value, int | float | None)


@lru_cache(maxsize=64)  # a topology is built several times for each run
def _ask_child(request: str) -> dict[str, Any]:
    # Each thread of a numerical library would reserve memory.
    settings = {"PYTHONHASHSEED": "0", "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
    with NamedTemporaryFile() as file:
        child = subprocess.run(
            [sys.executable, "-P", "-m", __name__, file.name],
            input=request,
            env=os.environ | settings,
            capture_output=True,
            text=True,
            check=False,
        )
        answer = file.read()
    if child.returncode in (-signal.SIGKILL, -signal.SIGXCPU) or "MemoryError" in child.stderr:
        problem = f"the generator needs more than {MAX_BYTES >> 30} GB or {MAX_CPU_SECONDS} s"
        return {"code": codes.GRAPH_TOO_LARGE, "problem": problem, "fix": "use a smaller graph"}
    if child.returncode:
        reason = child.stderr.strip().rpartition("\n")[2]
        problem = f"the generator fails with {reason!a:.200}"
        fix = "see its arguments in the documentation of networkx"
        return {"code": codes.IMPOSSIBLE_GRAPH, "problem": problem, "fix": fix}
    reply: dict[str, Any] = json.loads(answer)
    return reply


def _answer_parent(name: str, arguments: Mapping[str, Any], seed: int, draws: int) -> object:
    for kind, limit in (resource.RLIMIT_DATA, MAX_BYTES), (resource.RLIMIT_CPU, MAX_CPU_SECONDS):
        with suppress(ValueError):  # a lower limit is in force, or the system lacks this one
            resource.setrlimit(kind, (limit, limit))
    try:
        # Generators that use NumPy accept only seeds of 32 bits.
        graph = draw_graph(
            name, arguments, partial(derive_seed, seed, "topology", name, bits=32), draws
        )
    except TopologyError as error:
        return {"code": error.code, "problem": error.problem, "fix": error.fix}
    return {"nodes": len(graph), "edges": [*graph.edges()], "directed": graph.is_directed()}


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(_answer_parent(*json.load(sys.stdin))), "utf-8")
