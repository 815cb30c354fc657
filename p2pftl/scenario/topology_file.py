"""Read a topology from a scenario, a topology file or a GraphML file."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import ValidationError

from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.dataclass_forms import Policy, fill_form
from p2pftl.scenario.parsing.error_messages import explain_validation_error
from p2pftl.scenario.parsing.yaml_text import read_document
from p2pftl.scenario.schema import TopologyPolicy
from p2pftl.world.links import Link
from p2pftl.world.topologies import GraphmlFile
from p2pftl.world.topology import Topology


@dataclass(frozen=True)
class TopologyDocument:
    """A topology file: the value of a scenario's `topology` key."""

    topology: Annotated[TopologyPolicy, Policy("topology")]


def read_topology(path: Path, seed: int | None) -> tuple[Topology, Link]:
    """Return the topology of a file and the default settings of its links.

    Args:
        path: a scenario, a YAML file with the value of its key `topology`, or a .graphml file
        seed: seed for random topologies; by default that of the scenario, or 0 for other files

    Raises:
        ScenarioError: the file cannot be read
        TopologyError: the topology cannot be built
    """
    if path.suffix.lower() == ".graphml":
        return GraphmlFile(path=str(path)).build(seed or 0), Link()
    document = read_document(path)
    if "use" not in document.value:
        scenario = load_scenario(path, [] if seed is None else [f"seed={seed}"])
        return scenario.topology.build(scenario.seed), scenario.links
    try:
        filled: TopologyDocument = fill_form(
            TopologyDocument, {"topology": document.value}, path.absolute().parent
        )
    except ValidationError as error:
        raise explain_validation_error(error, document) from None
    return filled.topology.build(seed or 0), Link()
