"""Call the graph generators of networkx by name.

A scenario can name only a function that networkx exports from its generator modules, and pass it
only numbers. A federation contains the edges of the graph instead, so a site calls no generator.
"""

import inspect
import json
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from functools import cache, lru_cache, partial
from typing import Any

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError, suggest_name
from p2pftl.core.utils.rng import derive_seed
from p2pftl.topology.conversion import sort_nodes
from p2pftl.topology.generator_limits import limit_generator
from p2pftl.topology.graph import check_graph_size

MAX_DRAWS = 100
"""Number of draws of a random graph before it is rejected as disconnected."""

HOPELESS_COMPONENTS = 25
"""Number of components of a random graph from which no further draw would be connected either.

A generator that gives a connected graph once in MAX_DRAWS draws gives about 6 components.
"""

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
    """Call a generator, and number the sorted nodes of its graph from 0.

    A random graph is drawn until it is connected. Without hope of that, the last one is returned.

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
        components = nx.number_strongly_connected_components(graph.to_directed(as_view=True))
        if not 1 < components < HOPELESS_COMPONENTS:
            break
    numbers = {node: number for number, node in enumerate(sort_nodes(graph))}
    numbered: nx.Graph[int] = nx.relabel_nodes(graph, numbers)
    return numbered


def draw_named_graph(
    name: str, arguments: Mapping[str, Any], seed: int, draws: int
) -> nx.Graph[int]:
    """Check a scenario's call of a generator, and return the read-only result of `draw_graph`.

    Raises:
        TopologyError: E205 for an invalid name or argument, E209 if the graph is too large
    """
    _check_call(name, arguments)
    seed = seed if _needs_seed(name, arguments) else 0  # one cached result for all seeds
    return _draw_once(name, json.dumps(arguments), seed, draws)


@lru_cache(maxsize=8)  # a topology is built several times for each run
def _draw_once(name: str, arguments: str, seed: int, draws: int) -> nx.Graph[int]:
    # Generators that use NumPy accept only seeds of 32 bits.
    make_seed = partial(derive_seed, seed, "topology", name, bits=32)
    try:
        with limit_generator(name):
            return draw_graph(name, json.loads(arguments), make_seed, draws)
    except TopologyError:
        raise
    except Exception as error:  # networkx raises many kinds for unsuitable arguments
        reason = f"{type(error).__name__}: {error}"
        problem = f"the generator fails with {reason!a:.200}"
        fix = "see its arguments in the documentation of networkx"
        raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, fix=fix) from None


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
