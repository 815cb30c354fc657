"""Draw a topology as a figure: twins by region, and links by their latency."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pftl.report.figures.figure import BLUE, GREY, PAGE_WIDTH, PALETTE, VERMILION, Figure
from p2pftl.report.topology.text import format_heading, shorten_name
from p2pftl.world.layout import Point, compute_bends, compute_positions, sample_curve
from p2pftl.world.links import Link
from p2pftl.world.topology import Pair, Topology

if TYPE_CHECKING:
    from matplotlib.axes import Axes

FONT_SIZES = (9, 8, 7, 5.5)  # points; if names touch in the smallest, twins are dots
UNIT_SQUARE = (340, 290)  # points that the twins take up, at least
MAX_NAMED_TWINS = 150
LOSSY = 0.004  # share of lost messages from which a link is dashed


def build_topology_figure(topology: Topology, round: int = 0, link: Link | None = None) -> Figure:
    """Return the graph of `round`; `link` has the values of links without their own."""
    link, own = link or Link(), topology.links
    pairs = sorted(topology.graph(round).edges)
    links = {pair: own[pair].apply_to(link) if pair in own else link for pair in pairs}
    title = format_heading(topology, round, len(links))
    places = compute_positions(topology)
    return Figure(title, TopologyChart(title, places, links, topology.groups, topology.directed))


@dataclass(frozen=True)
class TopologyChart:
    """The graph of one round.

    Attributes:
        places: twin -> (x, y) in [0, 1], y downwards
        regions: twin -> its region, if it has one
    """

    title: str
    places: Mapping[str, Point]
    links: Mapping[Pair, Link]
    regions: Mapping[str, str]
    directed: bool
    size = (PAGE_WIDTH, 135.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "twin", "neighbour", "latency_s", "bytes_per_s", "loss"
        for pair, link in self.links.items():
            yield *pair, link.latency, link.bandwidth, link.loss

    def draw(self, axes: Axes) -> None:
        size = self._choose_font_size()
        self._draw_twins(axes, size)
        self._draw_links(axes, 0.035 if size else 0.008)
        axes.set(xlim=(-0.14, 1.14), ylim=(1.07, -0.07), title=self.title)
        axes.set_axis_off()

    def _choose_font_size(self) -> float:
        """Return the largest size in which no two names touch; 0 if there is none."""
        if len(self.places) > MAX_NAMED_TWINS:
            return 0
        width = 0.62 * max(len(shorten_name(name)) for name in self.places) + 1  # font sizes
        gaps = (np.abs(np.subtract(a, b)) for a, b in combinations(self.places.values(), 2))
        room = min((max(gap * UNIT_SQUARE / (width, 2.0)) for gap in gaps), default=np.inf)
        return next((size for size in FONT_SIZES if size <= room), 0)

    def _draw_twins(self, axes: Axes, size: float) -> None:
        """Draw names in the colours of their regions, or dots if `size` is 0."""
        regions = sorted(set(self.regions.values()))
        colours = {region: PALETTE[index % 6] for index, region in enumerate(regions)}
        for region, colour in colours.items() if len(regions) > 1 else ():
            axes.plot([], [], "o", color=colour, label=f" {shorten_name(region, 24)}")
        area = min(40.0, 4000 / len(self.places))
        tints = [colours.get(self.regions.get(name, ""), GREY) for name in self.places]
        if not size:
            xs, ys = zip(*self.places.values(), strict=True)
            axes.scatter(xs, ys, s=area, c=tints, lw=0, zorder=3)
        for (name, place), tint in zip(self.places.items(), tints, strict=True) if size else ():
            box = {"boxstyle": "round,pad=0.4,rounding_size=0.8", "fc": "white", "ec": tint}
            style: dict[str, Any] = {"ha": "center", "va": "center", "size": size, "bbox": box}
            axes.text(*place, shorten_name(name), **style)

    def _draw_links(self, axes: Axes, clearance: float) -> None:
        """Draw the links, bent so that they stay `clearance` away from other twins."""
        from matplotlib.collections import LineCollection

        choose_colour = self._explain_latencies(axes)
        bends = compute_bends(self.links, self.places, clearance)
        width = max(0.3, min(1.3, 1.6 - len(self.links) / 260))
        curves = [sample_curve(self.places[a], self.places[b], bends[a, b]) for a, b in self.links]
        colours = [choose_colour(link.latency) for link in self.links.values()]
        dashes: Any = ["--" if link.loss > LOSSY else "-" for link in self.links.values()]
        axes.add_collection(LineCollection(curves, colors=colours, lw=width, ls=dashes or "-"))
        if self.directed and curves:
            # beyond the middle, so that the arrows of a link in both directions stay apart
            ends = [_find_stretch(curve, 0.6) for curve in curves]
            starts, steps = np.array(ends).transpose(1, 2, 0)
            head: dict[str, Any] = {"headwidth": 7, "headlength": 9, "headaxislength": 8}
            head |= {"units": "inches", "width": width / 100, "scale": 11 / width, "pivot": "mid"}
            axes.quiver(*starts, *steps, color=colours, angles="xy", **head)
        if (worst := max((link.loss for link in self.links.values()), default=0)) > LOSSY:
            axes.plot([], [], "--", color=GREY, label=f"loses messages, up to {100 * worst:g} %")

    def _explain_latencies(self, axes: Axes) -> Callable[[float], Any]:
        """Add the latencies to the legend, and return the colour of one: blue to red, by ratio."""
        from matplotlib.colors import LinearSegmentedColormap, LogNorm

        latencies = [link.latency for link in self.links.values()]
        low, high = min(latencies, default=0.0), max(latencies, default=0.0)
        if high <= 1.01 * low:
            label = f"every link {1000 * high:g} ms" if latencies else "no links"
            axes.plot([], [], color=BLUE, label=label)
            return lambda _: BLUE
        axes.plot([], [], color=BLUE, label=f"latency {1000 * low:g} ms")
        axes.plot([], [], color=VERMILION, label=f"latency {1000 * high:g} ms")
        floor = max(low, 1e-4 * high)
        colours, scale = (
            LinearSegmentedColormap.from_list("", [BLUE, VERMILION]),
            LogNorm(floor, high),
        )
        return lambda latency: colours(scale(max(floor, latency)))


def _find_stretch(curve: Sequence[Point], share: float) -> tuple[Point, Point]:
    """Return the point at a share of a curve's length, and its direction as a unit vector."""
    index, rest = divmod(share * (len(curve) - 1), 1)
    start, stop = np.array(curve[int(index) : int(index) + 2])
    return start + rest * (stop - start), (stop - start) / np.linalg.norm(stop - start)
