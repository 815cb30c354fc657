"""Convert policy objects in the arguments of `run` and `compare` to scenario settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError, UsageError
from p2pftl.core.plugins.registry import INTERFACES, list_policies
from p2pftl.core.utils.logs import notices
from p2pftl.scenario.parsing.yaml_text import MAX_BYTES, MAX_VALUES
from p2pftl.scenario.serialize import dump_yaml
from p2pftl.topology.conversion import note_unused_attributes
from p2pftl.topology.edge_list import describe_graph
from p2pftl.topology.incidents import Incident


def convert_policy_objects(value: Any, classes: dict[str, Any]) -> Any:
    """Convert policy objects passed to the Python API into plain scenario settings.

    Each policy in the nested settings is replaced by its name and keys, as in a scenario file.

    A policy class stands for the policy with its defaults, and a networkx graph for its edge list.

    Args:
        classes: the user's classes by name. The classes of policies that are not installed are
            added, so that their source is saved with the run.

    Raises:
        UsageError: E613 if two different classes have the same name
    """
    if isinstance(value, Mapping):
        section = {key: convert_policy_objects(part, classes) for key, part in value.items()}
        if _is_policy(value.get("use")):  # as in cloud={"use": MyServer(), "every": 2}
            policy = section.pop("use")
            return policy | section
        return section
    if type(value) in (list, tuple) and any(_may_hold_policy(part) for part in value):
        return [convert_policy_objects(part, classes) for part in value]
    if not _is_policy(value):
        return value
    if isinstance(value, nx.Graph):
        return _convert_graph(value)
    if isinstance(value, type):
        return _name_policy(value, classes)
    if not is_dataclass(value):  # loading the scenario explains the mistake
        return _name_policy(type(value), classes)
    keys = {
        item.name: getattr(value, item.name)
        for item in fields(value)
        if item.init and item.metadata.get("key", True)
        if getattr(value, item.name) is not item.default
    }
    return _name_policy(type(value), classes) | convert_policy_objects(keys, classes)


def _convert_graph(graph: nx.Graph[Any]) -> dict[str, Any]:
    """Return the `topology` section for a graph, or raise E209 if a run could not be reloaded."""
    section = describe_graph(graph)
    # An edge has up to four values besides its attributes. A tenth is left for the other keys.
    values = 2 * len(graph) + sum(4 + sum(map(len, edge[2:])) for edge in section["edges"])
    if values > 0.9 * MAX_VALUES or len(dump_yaml({"topology": section})) > 0.9 * MAX_BYTES:
        problem = f"the graph's {graph.number_of_edges():,} edges do not fit into a scenario file"
        fix = 'save it by networkx.write_edgelist, and pass {"use": "file", "path": "g.edgelist"}'
        raise TopologyError(codes.GRAPH_TOO_LARGE, problem, where="topology", fix=fix)
    for note in note_unused_attributes(graph):
        notices.warning("note %s", note)
    return section


def _may_hold_policy(value: object) -> bool:
    return isinstance(value, Mapping) or _is_policy(value)


def _is_policy(value: object) -> bool:
    """Return whether a value is a graph, or a class or object derived from p2pftl's classes."""
    if isinstance(value, nx.Graph):
        return True
    cls = value if isinstance(value, type) else type(value)
    if hasattr(value, "state_dict"):  # a network
        return False
    return any(base.__module__.startswith("p2pftl.") for base in cls.__mro__)


def _name_policy(cls: type, classes: dict[str, Any]) -> dict[str, str]:
    """Return the scenario setting that selects a policy class, such as {"use": NAME}.

    A class that is a section of the scenario, such as `TrainingConfig`, gives {}.
    """
    key = "kind" if Incident in cls.__mro__ else "use"
    for interface in INTERFACES:
        for name, target in list_policies(interface).items():
            if target == f"{cls.__module__}:{cls.__qualname__}":
                return {key: name}
    if cls.__module__.startswith("p2pftl."):
        return {}
    if classes.setdefault(cls.__name__, cls) is not cls:
        problem = f"two different classes are called {cls.__name__}"
        fix = "rename one, or create the objects again after changing their class"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    return {key: cls.__name__}
