"""Edges and outages are read from files, whose errors name the line."""

from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.policies.network_files import TopologyFile
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.topology.incidents import Outage
from p2pftl.topology.links import LinkOverride
from tests.support.textbook import write_textbook_scenario

EDGES = {
    "g.edgelist": "# a cycle\n10 0 {'latency': 0.5, 'loss': 0.1}\n0 2\n2 10 {}\n",
    "g.csv": "Source;Target;latency;loss\n10;0;0,5;0,1\n0;2;;\n2;10;;\n",
}


@pytest.mark.parametrize("name", EDGES)
def test_edge_file_keeps_directions_and_link_settings(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text(EDGES[name])
    topology = TopologyFile(str(tmp_path / name), directed=True).build(0)
    assert topology.neighbours("ct-01") == ("ct-02",)
    assert topology.links == {("ct-03", "ct-01"): LinkOverride(latency=0.5, loss=0.1)}
    assert topology.notes == ()


@pytest.mark.parametrize(
    ("name", "line", "code"),
    [
        ("g.edgelist", "7", "E211"),
        ("g.edgelist", "0 7 __import__('os')", "E211"),
        ("g.edgelist", "7 7", "E202"),
        ("g.csv", "0;7;fast;", "E212"),
        ("g.csv", "0;;;", "E201"),
    ],
)
def test_invalid_edge_is_refused_with_its_line(
    tmp_path: Path, name: str, line: str, code: str
) -> None:
    (tmp_path / name).write_text(EDGES[name] + line)
    with pytest.raises(P2pftlError, match=f"{code} .*{name}:5"):
        TopologyFile(str(tmp_path / name)).build(0)


def write_outages(folder: Path, rows: str, unit: str = "seconds") -> Path:
    (folder / "off.csv").write_text(f"twin,at,until\nct-01,2,\n{rows}\n")
    incidents = [{"kind": "outages", "path": "off.csv", "unit": unit}]
    return write_textbook_scenario(folder, incidents=incidents)


def test_rows_become_outages_and_those_of_the_cloud_need_a_cloud(tmp_path: Path) -> None:
    file = write_outages(tmp_path, "cloud,0.5,3")
    served = build_federation(load_scenario(file)).simulated_network
    assert served.incidents == (Outage("ct-01", 2), Outage("cloud", 0.5, 3))
    gossip = build_federation(load_scenario(file, method="gossip")).simulated_network
    assert gossip.incidents == (Outage("ct-01", 2),)


@pytest.mark.parametrize(
    ("row", "code"),
    [
        ("ct-09,1,2", "E120"),
        *((f"ct-02,{times}", "E121") for times in ("3,2", "-1,2", ",2", "1,noon", "1.5,2")),
        ("ct-01,3,4", "E121"),
        ("ct-02,1", "E334"),
    ],
)
def test_invalid_outage_is_refused_with_its_row(tmp_path: Path, row: str, code: str) -> None:
    with pytest.raises(P2pftlError, match=f"{code} .*off.csv:3"):
        load_scenario(write_outages(tmp_path, row, "rounds"))


@pytest.mark.parametrize("name", ["off.csv", "g.csv"])
def test_saved_scenario_is_refused_after_its_file_has_changed(tmp_path: Path, name: str) -> None:
    (tmp_path / "g.csv").write_text(EDGES["g.csv"])
    scenario = load_scenario(write_outages(tmp_path, ""), ["topology={use: file, path: g.csv}"])
    saved = tmp_path / "saved.yaml"
    saved.write_text(dump_scenario(scenario))
    assert load_scenario(saved) == scenario
    (tmp_path / name).write_text((tmp_path / name).read_text().replace("2", "3"))
    with pytest.raises(P2pftlError, match=f"E128 .*{name}"):
        load_scenario(saved)
