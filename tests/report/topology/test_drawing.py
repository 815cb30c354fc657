"""Topology drawings are complete and deterministic."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.report.topology.chart import build_topology_figure
from p2pftl.report.topology.text import render_terminal, shorten_name
from p2pftl.world.layout import compute_positions
from p2pftl.world.links import Link
from p2pftl.world.topologies import (
    Clusters,
    Complete,
    Epidemic,
    ErdosRenyi,
    Exponential,
    GraphmlFile,
    Grid,
    Line,
    OnePeerExponential,
    Regular,
    Ring,
    Star,
)  # fmt: skip
from tests.report.figures.test_figures import assert_readable, read_texts

LONG = tuple("Hospital_of_a_very_long_name_no." + "x" * 30 + str(i) for i in range(4))
REGIONAL = GraphmlFile(str(Path(__file__).parents[3] / "topologies" / "regional-12.graphml"))
EVERY: list[Any] = [
    Ring(8),
    Complete(8),
    Star(8),
    Line(5),
    Line(17),
    Grid(3, 4),
    Regular(4, 16),
    ErdosRenyi(0.3, 16),
    Exponential(16),
    Clusters(4, 3, 2),
    Clusters(1, 3),
    Clusters(7, 2),
    OnePeerExponential(8),
    Epidemic(4, 15),
    Ring(1),
    Star(2),
    Ring(3, ("a", "ab", "abc")),
    Complete(4, LONG),
    REGIONAL,
]


@pytest.mark.parametrize("policy", EVERY, ids=lambda policy: str(policy)[:40])
@pytest.mark.slow_after_first
def test_every_topology_has_its_picture_and_its_text(policy: Any) -> None:
    topology = policy.build(1)
    places = compute_positions(topology)
    assert set(places) == set(topology.names)
    assert all(-1e-9 <= part <= 1 + 1e-9 for place in places.values() for part in place)
    assert len(set(places.values())) == len(places)
    figure = build_topology_figure(topology, 1)
    words = [text.get_text() for text in figure.draw().axes[0].texts]
    assert sorted(words) == sorted(map(shorten_name, topology.names))
    assert len(figure.to_table().rows) == topology.graph(1).number_of_edges()
    assert_readable(figure)
    text = render_terminal(topology, 1)
    assert max(map(len, text.splitlines())) <= 80
    assert all(shorten_name(name, 12) in text for name in topology.names)


def test_pictures_are_the_same_every_time(tmp_path: Path) -> None:
    files = [
        build_topology_figure(Regular(4, 16).build(3)).save(tmp_path / f"{n}.svg") for n in "ab"
    ]
    assert files[0].read_bytes() == files[1].read_bytes()


def test_slower_links_have_another_colour_and_the_legend_says_so(tmp_path: Path) -> None:
    figure = build_topology_figure(Clusters(3, 2).build(0), link=Link(latency=0.01))
    assert {"latency 10 ms", "latency 40 ms"} < set(read_texts(figure, tmp_path))
    assert len({tuple(colour) for colour in figure.draw().axes[0].collections[0].get_colors()}) == 2
    figure = build_topology_figure(Ring(4).build(0), link=Link(latency=0.01))
    assert "every link 10 ms" in read_texts(figure, tmp_path)


def test_arrows_point_to_the_receiver() -> None:
    topology = OnePeerExponential(8).build(0)
    arrows, places = (
        build_topology_figure(topology).draw().axes[0].collections[1],
        compute_positions(topology),
    )
    for (a, b), dx, dy in zip(sorted(topology.graph(0).edges), arrows.U, arrows.V, strict=True):
        assert dx * (places[b][0] - places[a][0]) + dy * (places[b][1] - places[a][1]) > 0


def test_names_from_a_file_cannot_leave_their_place_in_the_svg(tmp_path: Path) -> None:
    topology = replace(
        Ring(3).build(0), groups={"ct-01": "<script>", "ct-02": "<script>", "ct-03": "b"}
    )
    assert "<script>" in read_texts(build_topology_figure(topology), tmp_path)


def test_large_topologies_are_summarised_in_the_terminal_and_dotted_in_pictures() -> None:
    topology = Regular(4, 300).build(0)
    text = render_terminal(topology)
    assert "and 288 more twins" in text
    assert max(map(len, text.splitlines())) <= 80
    axes = build_topology_figure(topology).draw().axes[0]
    assert (len(axes.texts), len(axes.collections[0].get_offsets())) == (0, 300)


def test_many_twins_on_a_ring_still_fit_the_terminal() -> None:
    assert "(01 stands for ct-01)" in render_terminal(Ring(40).build(0))
