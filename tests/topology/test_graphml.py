"""GraphML topologies: attributes are used, and faults are refused."""

from pathlib import Path

import networkx as nx
import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.topology.graphml import read_graphml
from p2pftl.topology.links import Link

REGIONAL = Path(__file__).parents[2] / "topologies" / "regional-12.graphml"

HEAD = """<?xml version="1.0"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<key id="l" for="edge" attr.name="latency" attr.type="double"/>
<key id="w" for="edge" attr.name="bandwidth" attr.type="int"/>
<key id="t" for="edge" attr.name="loss" attr.type="string"/>
<key id="n" for="node" attr.name="name" attr.type="string"/>
<key id="x" for="edge" attr.name="latancy" attr.type="double"/>
"""
TAIL = "\n</graph></graphml>"
NODES = '<node id="a"/><node id="b"/><node id="c"/>'
CHAIN = '<edge source="a" target="b"/><edge source="b" target="c"/>'


def drawn(body: str, *, directed: bool = False) -> str:
    return f'{HEAD}<graph edgedefault="{"directed" if directed else "undirected"}">\n{body}{TAIL}'


@pytest.fixture
def draw(tmp_path: Path) -> Path:
    return tmp_path / "net.graphml"


def test_bundled_regional_topology_has_twelve_hospitals_in_three_regions() -> None:
    topology = read_graphml(str(REGIONAL))
    assert topology.names == tuple(f"ct-{i:02d}" for i in range(1, 13))
    assert len(set(topology.groups.values())) == 3
    assert all(len(topology.neighbours(name)) >= 3 for name in topology.names)
    assert topology.notes == ()
    for a, b in topology.graph().edges:
        own = topology.links[a, b].apply_to(Link())
        assert topology.links[b, a] == topology.links[a, b]
        assert 0 < own.latency < 0.1
        assert own.bandwidth != Link().bandwidth


def test_graphml_edge_attributes_override_only_given_link_defaults(draw: Path) -> None:
    draw.write_text(
        drawn(
            NODES
            + CHAIN.replace(
                '"b"/>', '"b"><data key="l">0.25</data><data key="w">1000</data></edge>', 1
            )
        )
    )
    topology = read_graphml(str(draw))
    assert topology.links["a", "b"].apply_to(Link(jitter=0.5)) == Link(
        latency=0.25, bandwidth=1000.0, jitter=0.5
    )
    assert ("b", "c") not in topology.links


@pytest.mark.parametrize("scope", ['for="edge"', 'for="all"', ""])
def test_graphml_key_default_applies_when_value_is_missing(draw: Path, scope: str) -> None:
    keys = (
        f'<key id="j" {scope} attr.name="jitter" attr.type="double"><default>0.5</default></key>'
        '<key id="r" for="node" attr.name="region" attr.type="string"><default>west</default></key>'
    )
    edges = CHAIN.replace('"b"/>', '"b"><data key="j">0.25</data></edge>', 1)
    draw.write_text(drawn(NODES + edges).replace(HEAD, HEAD + keys))
    topology = read_graphml(str(draw))
    assert (topology.links["a", "b"].jitter, topology.links["c", "b"].jitter) == (0.25, 0.5)
    assert topology.groups == dict.fromkeys("abc", "west")


def test_graphml_empty_region_default_creates_no_groups(draw: Path) -> None:
    key = '<key id="r" for="node" attr.name="region" attr.type="string"><default/></key>'
    draw.write_text(drawn(NODES + CHAIN).replace(HEAD, HEAD + key))
    assert read_graphml(str(draw)).groups == {}


def test_graphml_duplicate_edge_discards_earlier_attributes(draw: Path) -> None:
    earlier = '<edge source="b" target="a"><data key="l">9</data></edge>'
    draw.write_text(drawn(NODES + earlier + CHAIN))
    assert read_graphml(str(draw)).links == {}


def test_graphml_rejects_integer_too_large_for_float(draw: Path) -> None:
    edge = f'<edge source="a" target="c"><data key="w">{10**400}</data></edge>'
    draw.write_text(drawn(NODES + CHAIN + edge))
    with pytest.raises(P2pftlError, match="E212"):
        read_graphml(str(draw))


def test_symmetric_directed_graphml_becomes_undirected_with_per_direction_latency(
    draw: Path,
) -> None:
    there = (
        '<edge source="a" target="b"><data key="l">0.1</data></edge><edge source="b"'
        ' target="a"><data key="l">0.2</data></edge>'
    )
    draw.write_text(drawn('<node id="a"/><node id="b"/>' + there, directed=True))
    topology = read_graphml(str(draw))
    assert not topology.directed
    assert topology.links["a", "b"].latency == 0.1
    assert topology.links["b", "a"].latency == 0.2


def test_graphml_directed_cycle_stays_directed(draw: Path) -> None:
    draw.write_text(drawn(NODES + CHAIN + '<edge source="c" target="a"/>', directed=True))
    topology = read_graphml(str(draw))
    assert topology.directed
    assert isinstance(topology.graph(), nx.DiGraph)
    assert (
        topology.neighbours("a"),
        topology.in_neighbours("a"),
        topology.possible_neighbours("a"),
    ) == (("b",), ("c",), ("b", "c"))


def test_graphml_twin_names_come_from_node_name_attribute(draw: Path) -> None:
    nodes = "".join(f'<node id="n{i}"><data key="n">site-{i}</data></node>' for i in range(3))
    draw.write_text(
        drawn(nodes + CHAIN.replace('"a"', '"n0"').replace('"b"', '"n1"').replace('"c"', '"n2"'))
    )
    assert read_graphml(str(draw)).names == ("site-0", "site-1", "site-2")


def test_graphml_duplicate_edge_warns_and_last_wins(draw: Path) -> None:
    draw.write_text(
        drawn(NODES + CHAIN + '\n<edge source="b" target="a"><data key="l">0.5</data></edge>')
    )
    topology = read_graphml(str(draw))
    assert topology.notes[0].startswith("E203")
    assert topology.links["a", "b"].latency == 0.5


def test_graphml_misspelled_attribute_warns_with_suggestion(draw: Path) -> None:
    draw.write_text(drawn(NODES + CHAIN.replace('"b"/>', '"b"><data key="x">1</data></edge>', 1)))
    assert "latency?" in read_graphml(str(draw)).notes[0]


def test_disconnected_graphml_is_accepted_when_explicitly_allowed(draw: Path) -> None:
    draw.write_text(drawn(NODES))
    assert read_graphml(str(draw), disconnected=True).possible_neighbours("a") == ()


EDGE = '<edge source="a" target="b"><data key="{}">{}</data></edge><edge source="b" target="c"/>'
BOMB = (
    '<?xml version="1.0"?>\n<!DOCTYPE x [<!ENTITY a "aaaa"><!ENTITY b'
    ' "&a;&a;">]>\n<graphml>&b;</graphml>'
)
BAD = {
    "edge to an unknown twin": (drawn(NODES + CHAIN + '\n<edge source="a" target="d"/>'), "E201"),
    "self loop": (drawn(NODES + CHAIN + '\n<edge source="c" target="c"/>'), "E202"),
    "disconnected": (drawn(NODES + '<edge source="a" target="b"/>'), "E204"),
    "directed, not strongly connected": (drawn(NODES + CHAIN, directed=True), "E204"),
    "entity bomb": (BOMB, "E211"),
    "external entity": ('<!DOCTYPE x SYSTEM "file:///etc/passwd"><graphml/>', "E211"),
    "not XML": ("twins: 8\n", "E211"),
    "cut off": (drawn(NODES)[:-20], "E211"),
    "other XML": ("<html><body/></html>", "E211"),
    "empty graph": (drawn(""), "E211"),
    "two graphs": (
        drawn(NODES + CHAIN).replace("</graph>", '</graph><graph edgedefault="undirected"/>'),
        "E211",
    ),
    "node without id": (drawn('<node/><node id="b"/><edge target="b"/>'), "E211"),
    "node in a node": (drawn('<node id="a"><node id="b"/></node>'), "E211"),
    "node twice": (drawn(NODES + '\n<node id="b"/>' + CHAIN), "E211"),
    "unknown attribute type": (
        drawn(NODES + CHAIN).replace('attr.type="int"', 'attr.type="colour"'),
        "E212",
    ),
    "text for a number": (drawn(NODES + EDGE.format("l", "fast")), "E212"),
    "number in a string attribute": (drawn(NODES + EDGE.format("t", "0.1")), "E212"),
    "negative latency": (drawn(NODES + EDGE.format("l", "-1")), "E212"),
    "latency nan": (drawn(NODES + EDGE.format("l", "nan")), "E212"),
    "bandwidth 0": (drawn(NODES + EDGE.format("w", "0")), "E212"),
    "undeclared key": (drawn(NODES + EDGE.format("zz", "1")), "E212"),
    "hyperedge": (drawn(NODES + CHAIN + '<hyperedge><endpoint node="a"/></hyperedge>'), "E212"),
    "reserved name": (
        drawn(NODES.replace('"b"', '"cloud"') + CHAIN.replace('"b"', '"cloud"')),
        "E125",
    ),
    "name with a slash": (
        drawn(NODES.replace('"b"', '"a/b"') + CHAIN.replace('"b"', '"a/b"')),
        "E125",
    ),
    "names that differ in case": (
        drawn(NODES.replace('"b"', '"A"') + CHAIN.replace('"b"', '"A"')),
        "E125",
    ),
}


@pytest.mark.parametrize("what", BAD)
def test_invalid_graphml_is_rejected_with_error_code_and_file(what: str, draw: Path) -> None:
    text, code = BAD[what]
    draw.write_text(text)
    with pytest.raises(P2pftlError) as caught:
        read_graphml(str(draw))
    assert caught.value.code == code
    assert caught.value.where == str(draw)
    assert "\n" not in str(caught.value)


def test_graphml_reader_rejects_missing_oversized_or_binary_file(tmp_path: Path) -> None:
    (tmp_path / "north.graphml").write_text("x")
    big = tmp_path / "big.graphml"
    big.write_bytes(b" " * 10_000_001)
    (tmp_path / "bytes.graphml").write_bytes(b"\xff\xfe\x00\x00\x01")
    for path, says in (
        (tmp_path, "folder"),
        (tmp_path / "nord.graphml", ".*north.graphml"),
        (big, "10 MB"),
        (tmp_path / "bytes.graphml", "not well-formed"),
        (Path("/dev/null"), "regular"),
        (Path("nul\0.graphml"), "opened"),
    ):
        with pytest.raises(P2pftlError, match=says) as caught:
            read_graphml(str(path))
        assert caught.value.code == "E211"


def test_graphml_reader_handles_deeply_nested_xml(draw: Path) -> None:
    draw.write_text(drawn(NODES + CHAIN + "<desc>" + "<b>" * 50_000 + "</b>" * 50_000 + "</desc>"))
    assert len(read_graphml(str(draw)).names) == 3


def test_graphml_reader_rejects_too_many_nodes(draw: Path) -> None:
    draw.write_text(drawn("".join(f'<node id="n{i}"/>' for i in range(10_001))))
    with pytest.raises(P2pftlError, match="E209"):
        read_graphml(str(draw))


def test_unused_attributes_are_noted_except_those_for_drawing(draw: Path) -> None:
    graph: nx.Graph[str] = nx.Graph()
    graph.add_node("a", speed=2.0, name="north", region="east", x=1.0)
    graph.add_edge("a", "b", weight=0.45, latency=0.1)
    nx.write_graphml(graph, draw)
    notes = read_graphml(str(draw)).notes
    assert [note.split("'")[1] for note in notes] == ["name", "speed", "weight"]
