"""Draw the pictures of docs/how-to/networks.md: `python docs/tools/network_pictures.py`.

The timelines are the report's own figures, from those runs of the page that have `--out`.
"""

import contextlib
import math
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import networkx as nx
import yaml
from matplotlib.axes import Axes

from p2pftl.core.plugins.registry import find_policy
from p2pftl.reporting.report.figures import Figure, list_figures
from p2pftl.reporting.report.figures.figure import BLUE, GREY, ORANGE, PAGE_WIDTH
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.topology.graph import CLOUD, Graph
from p2pftl.topology.layout import Point, compute_positions

ROOT = Path(__file__).resolve().parents[2]
IMAGES = ROOT / "docs/images"
PAGE = ROOT / "docs/how-to/networks.md"
EXAMPLES = (
    *("ring-8", "line-6", "star-8", "complete-8", "grid-3x4", "exponential-16", "regular-16"),
    *("erdos-renyi-16", "clusters-3x4", "epidemic-16", "one-peer-exponential-16"),
    *("small-world-16", "one-way-3", "hub-5", "regional-12"),
)
RUNS = {"gossip": "dropouts", "fedavg": "fedavg", "hybrid": "hybrid"}  # the folder of each method
ROW_HEIGHT = 40.0  # mm


class Panel(NamedTuple):
    """A titled graph, with the positions of its nodes in the unit square."""

    title: str
    graph: Graph
    positions: Mapping[str, Point]


@dataclass(frozen=True)
class Gallery:
    """A chart of several graphs, row by row."""

    panels: Sequence[Panel]
    columns: int

    @property
    def rows(self) -> int:
        return math.ceil(len(self.panels) / self.columns)

    @property
    def size(self) -> tuple[float, float]:
        return PAGE_WIDTH, self.rows * ROW_HEIGHT

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "graph", "source", "target"
        for panel in self.panels:
            yield from ((panel.title, *edge) for edge in panel.graph.edges)

    def draw(self, axes: Axes) -> None:
        axes.set(xlim=(0, self.columns), ylim=(-self.rows, 0))
        axes.set_axis_off()
        for index, panel in enumerate(self.panels):
            row, column = divmod(index, self.columns)
            axes.text(column + 0.5, -row - 0.2, panel.title, ha="center", va="bottom")
            bounds = (column, -row - 1, 1, 0.8)
            draw_panel(panel, axes.inset_axes(bounds, transform=axes.transData))


def draw_panel(panel: Panel, axes: Axes) -> None:
    """Draw one graph, with arrows if it is directed."""
    colours = [ORANGE if CLOUD in edge else GREY for edge in panel.graph.edges]
    nx.draw_networkx_edges(
        panel.graph, panel.positions, ax=axes, edge_color=colours, width=0.6, node_size=20
    )
    nx.draw_networkx_nodes(panel.graph, panel.positions, ax=axes, node_color=BLUE, node_size=20)
    if CLOUD in panel.graph:
        box = {"boxstyle": "round", "fc": "white", "ec": ORANGE}
        axes.text(*panel.positions[CLOUD], CLOUD, ha="center", va="center", bbox=box)
    axes.set(xlim=(-0.1, 1.1), ylim=(1.1, -0.1), aspect="equal")
    axes.set_axis_off()


def read_example(name: str) -> Panel:
    """Return the first round's graph of a file in topologies/."""
    keys = yaml.safe_load((ROOT / "topologies" / f"{name}.yaml").read_text("utf-8"))
    title = keys.pop("use")
    with contextlib.chdir(ROOT):
        topology = find_policy("topology", title)(**keys).build(1)
    if not topology.static:
        title += "\n(first round)"
    elif source := keys.get("generator") or keys.get("path"):
        title += f"\n({Path(source).name})"
    return Panel(title, topology.graph(), compute_positions(topology))


def read_used_links(title: str, folder: Path) -> Panel:
    """Return the graph of the links that carried messages in a run."""
    run = load_run(folder)
    positions = {name: (x, y) for name, (x, y) in run.facts.positions.items()}
    return Panel(title, nx.Graph(sorted(run.history.edge_bytes)), positions | {CLOUD: (0.5, 0.5)})


def run_page(folder: Path) -> None:
    """Save the page's files in `folder`, and run its network with each `--out` there."""
    page = PAGE.read_text("utf-8")
    for name, text in re.findall(r"```\w+ save=(\S+)\n(.*?)```", page, re.DOTALL):
        (folder / name).write_text(text, "utf-8")
    for command in re.findall(r"^\$ (p2pftl run network.yaml .*--out .*)", page, re.MULTILINE):
        words = shlex.split(f"{command} --executor local --no-report --quiet")
        subprocess.run([sys.executable, "-m", *words], cwd=folder, check=True)


def draw_runs(runs: Path) -> None:
    """Draw the timeline of each run, and the links that each method uses."""
    for method, name in RUNS.items():
        timeline = replace(list_figures(runs / name)["timeline"], note=f"method: {method}")
        timeline.save(IMAGES / f"network-{name}.svg")
    panels = [read_used_links(method, runs / name) for method, name in RUNS.items()]
    Figure("Methods", Gallery(panels, len(panels))).save(IMAGES / "network-methods.svg")


def main() -> None:
    gallery = Gallery([read_example(name) for name in EXAMPLES], columns=5)
    Figure("Topologies", gallery).save(IMAGES / "topologies.svg")
    with tempfile.TemporaryDirectory() as folder:
        run_page(Path(folder))
        draw_runs(Path(folder) / "runs")


if __name__ == "__main__":
    main()
