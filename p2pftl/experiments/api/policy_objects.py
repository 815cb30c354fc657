"""Convert the Python objects in the arguments of `run` and `compare` to scenario settings."""

import inspect
import re
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from types import MethodType
from typing import Any

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError
from p2pftl.core.plugins.fingerprints import compute_fingerprint
from p2pftl.core.plugins.given_objects import GivenObject
from p2pftl.core.plugins.registry import INTERFACES, list_policies
from p2pftl.core.utils.logs import notices
from p2pftl.scenario.parsing.yaml_text import MAX_BYTES, MAX_VALUES
from p2pftl.scenario.serialize import dump_yaml
from p2pftl.topology.conversion import note_unused_attributes
from p2pftl.topology.edge_list import convert_matrix, describe_graphs
from p2pftl.topology.incidents import Incident

_NETWORK_KEY = re.compile(r"((variants|twins|tune)\..*\.)?model(\.use|\.backbone)?(\.\d+)?")
_TOPOLOGY_KEY = re.compile(r"(variants\..*\.)?topology")


def convert_objects(value: Any, objects: list[GivenObject], key: str = "") -> Any:
    """Replace the Python objects in nested settings by what a scenario file would contain.

    A policy becomes its name and keys, a policy class the policy with its defaults, and networkx
    graphs or mixing matrices their edge lists. A network, a function or a user's policy class
    becomes a reference.

    Args:
        objects: the objects that references stand for; new ones are appended
        key: the key of `value` in the scenario, such as "training.loss"

    Raises:
        P2pftlError: E140 if a network cannot be built, E209 if a graph is too large
    """
    if callable(value) and key.endswith("model") and _NETWORK_KEY.fullmatch(key):
        value = {"use": value}  # a resumed run then keeps the section's other keys
    if _TOPOLOGY_KEY.fullmatch(key) and (section := _convert_graphs(value)):
        return section
    if isinstance(value, Mapping):
        prefix = f"{key}." if key else ""
        section = {k: convert_objects(part, objects, f"{prefix}{k}") for k, part in value.items()}
        if _is_policy(value.get("use")):  # as in cloud={"use": MyServer(), "every": 2}
            policy = section.pop("use")
            return policy | section
        return section
    if type(value) in (list, tuple) and any(map(_may_hold_object, value)):
        return [convert_objects(part, objects, f"{key}.{k}") for k, part in enumerate(value)]
    if not _is_policy(value):
        return _refer_to_object(value, objects, key) if callable(value) else value
    if isinstance(value, nx.Graph):
        return _convert_graphs(value)
    if isinstance(value, type):
        return _name_policy(value, objects, key)
    if not is_dataclass(value):  # loading the scenario explains the mistake
        return _name_policy(type(value), objects, key)
    keys = {
        item.name: getattr(value, item.name)
        for item in fields(value)
        if item.init and item.metadata.get("key", True)
        if getattr(value, item.name) is not item.default
    }
    return _name_policy(type(value), objects, key) | convert_objects(keys, objects, key)


def _refer_to_object(value: Any, objects: list[GivenObject], key: str) -> str:
    """Add a network, function or class to `objects`, and return the reference to it."""
    name = _get_name(value)
    if _NETWORK_KEY.fullmatch(key):
        from p2pftl.learning.networks.given_network import make_network_builder  # imports torch

        builder, fingerprint = make_network_builder(value, key)
        objects.append(GivenObject(name, fingerprint, builder, key))
        return objects[-1].reference
    for given in objects:
        # Each access to a method creates another object.
        if given.value is value or (isinstance(value, MethodType) and value == given.value):
            return given.reference
    fingerprint = compute_fingerprint(value)
    # Objects with one fingerprint can still differ in their data, or keep separate states.
    if alike := sum(given.sha256 == fingerprint for given in objects):
        name += f"_{alike + 1}"
    objects.append(GivenObject(name, fingerprint, value, key))
    return objects[-1].reference


def _get_name(value: object) -> str:
    """Return the name of a class or function, or of an object's class, as an ASCII identifier."""
    named = value.func if isinstance(value, partial) else value
    if not (inspect.isclass(named) or inspect.isroutine(named)):
        named = type(named)
    return re.sub(r"^\d+", "", re.sub(r"\W", "", named.__name__, flags=re.ASCII)) or "unnamed"


def _convert_graphs(value: Any) -> dict[str, Any]:
    """Return the `topology` section for graphs or mixing matrices, or {} for any other value.

    Raises:
        TopologyError: E209 if a run could not be reloaded, or E2xx for an unusable graph
    """
    keys = dict(value) if isinstance(value, Mapping) else {"use": value}
    given = keys.pop("use", None)
    is_list = type(given) in (list, tuple) or getattr(given, "ndim", 0) == 3
    parts = [*given] if is_list else [given]
    if not (parts and all(isinstance(one, nx.Graph) or hasattr(one, "ndim") for one in parts)):
        return {}
    graphs = [one if isinstance(one, nx.Graph) else convert_matrix(one) for one in parts]
    weighted = bool(keys.get("weighted")) or not all(isinstance(one, nx.Graph) for one in parts)
    section = describe_graphs(graphs, weighted=weighted)
    edges = [edge for own in section.get("graphs") or [section["edges"]] for edge in own]
    # An edge has up to four values besides its attributes. A tenth is left for the other keys.
    values = 2 * len(section["nodes"]) + sum(4 + sum(map(len, edge[2:])) for edge in edges)
    if values > 0.9 * MAX_VALUES or len(dump_yaml({"topology": section})) > 0.9 * MAX_BYTES:
        problem = f"the graph's {len(edges):,} edges do not fit into a scenario file"
        fix = 'save it by networkx.write_edgelist, and pass {"use": "file", "path": "g.edgelist"}'
        raise TopologyError(codes.GRAPH_TOO_LARGE, problem, where="topology", fix=fix)
    stored = {name for edge in edges for attributes in edge[2:] for name in attributes}
    for note in note_unused_attributes(graphs, weighted, stored):
        notices.warning("note %s", note)
    return section | keys


def _may_hold_object(value: Any) -> bool:
    if type(value) in (list, tuple):
        return any(map(_may_hold_object, value))
    return isinstance(value, Mapping) or callable(value) or _is_policy(value)


def _is_policy(value: object) -> bool:
    """Return whether a value is a graph, or a class or object derived from p2pftl's classes."""
    if isinstance(value, nx.Graph):
        return True
    cls = value if isinstance(value, type) else type(value)
    is_function = callable(value) and not isinstance(value, type)
    if is_function or hasattr(cls, "state_dict"):  # the latter is a network
        return False
    return any(base.__module__.startswith("p2pftl.") for base in cls.__mro__)


def _name_policy(cls: type, objects: list[GivenObject], place: str) -> dict[str, str]:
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
    return {key: _refer_to_object(cls, objects, place)}
