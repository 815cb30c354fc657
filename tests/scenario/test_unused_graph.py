"""A method without partners builds no graph."""

from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.scenario.scenario_files import write

MANY = {"use": "complete", "twins": 1500}


@pytest.mark.parametrize("method", ["fedavg", "local"])
def test_method_without_partners_accepts_too_many_twins_for_a_complete_graph(
    tmp_path: Path, method: str
) -> None:
    topology = load_scenario(write(tmp_path, topology=MANY, method=method)).build_topology()
    assert len(topology.names) == 1500
    assert topology.graph().number_of_edges() == 0


def test_method_with_partners_refuses_too_many_twins_for_a_complete_graph(tmp_path: Path) -> None:
    with pytest.raises(P2pftlError, match="E209"):
        load_scenario(write(tmp_path, topology=MANY, method="hybrid"))


def test_plan_without_partners_has_no_edges_and_no_warning_about_them(tmp_path: Path) -> None:
    facts = compile_plan(load_scenario(write(tmp_path, method="fedavg"))).to_plan_info()
    assert facts["edges"] == []
    assert facts["topology"] == {"twins": 4, "notes": []}


def test_incident_of_an_unused_link_is_checked_against_the_stated_graph(tmp_path: Path) -> None:
    def load(peer: str) -> None:
        cut = {"kind": "cut_link", "link": ["ct-01", peer], "at": 1}
        ring = {"use": "ring", "twins": 4}
        load_scenario(write(tmp_path, topology=ring, method="fedavg", incidents=[cut]))

    load("ct-02")
    with pytest.raises(P2pftlError, match="no such link"):
        load("ct-03")
