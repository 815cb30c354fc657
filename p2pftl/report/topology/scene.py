"""Scene graph of a topology (lines, boxes, texts), independent of the output format."""

from __future__ import annotations

import colorsys
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pftl.world.layout import Point, compute_bends, compute_positions, sample_curve
from p2pftl.world.links import Link
from p2pftl.world.topology import Pair, Topology

WIDTH, HEIGHT = 800, 640
TEXT_COLOUR, MUTED_COLOUR, BACKGROUND = "#22313f", "#8795a1", "#fbfcfd"

_TOP, _TALL = 84.0, 452.0
_FAST, _SLOW = (0x2B, 0x7A, 0x9E), (0xD1, 0x3F, 0x4F)
_PLAIN = "#7f95a8"
_HUES = (0.56, 0.09, 0.36, 0.78, 0.94, 0.16, 0.47, 0.66)
_LOSSY = 0.004
_SIZES = (15.0, 13.0, 11.0, 9.0)


@dataclass(frozen=True)
class Line:
    """A line, or a filled shape.

    Attributes:
        points: at least two points
        arrow: whether it has an arrowhead at the last point
        fill: colour of the shape that the line encloses, or ""
        title: text that is shown on hover
    """

    points: Sequence[Point]
    colour: str
    width: float = 1.5
    dashed: bool = False
    arrow: bool = False
    fill: str = ""
    title: str = ""


@dataclass(frozen=True)
class Box:
    """A box with rounded corners.

    Attributes:
        x: centre
        y: centre
        colour: colour of the border, or ""
        title: text that is shown on hover
    """

    x: float
    y: float
    width: float
    height: float
    radius: float
    fill: str
    colour: str = ""
    title: str = ""


@dataclass(frozen=True)
class Label:
    """A text.

    Attributes:
        x: position of the anchor
        y: middle of the text
        anchor: part of the text that is at x: "start", "middle" or "end"
    """

    x: float
    y: float
    text: str
    size: float
    colour: str = TEXT_COLOUR
    anchor: str = "middle"
    bold: bool = False


Shape = Line | Box | Label


@dataclass(frozen=True)
class _LinkStyle:
    """How links are drawn.

    Attributes:
        links: the links by pair
        scale: lowest and highest latency of the colour scale, seconds; None if all are equal
    """

    links: Mapping[Pair, Link]
    scale: tuple[float, float] | None

    def colour(self, pair: Pair) -> str:
        if self.scale is None:
            return _PLAIN
        return _choose_latency_colour(self.links[pair].latency, *self.scale)


def shorten_name(name: str, max_length: int = 14) -> str:
    """Return `name` with at most `max_length` characters; its end is kept, where names differ."""
    tail = (max_length - 1) // 3
    return name if len(name) <= max_length else name[: max_length - 1 - tail] + "…" + name[-tail:]


def compose_picture(
    topology: Topology,
    round: int = 0,
    link: Link | None = None,
) -> list[Shape]:
    """Return the shapes of the picture of `round`, from back to front, on WIDTH x HEIGHT.

    Args:
        link: the scenario's link, for links without values of their own
    """
    regions = topology.groups
    unit = compute_positions(topology, regions)
    spots, size = _place_labels({name: unit[name] for name in topology.names})
    graph = topology.graph(round)
    pairs: list[Pair] = sorted(graph.edges)
    style = _build_link_style(topology, pairs, link or Link())
    title, facts = format_heading(topology, round, len(pairs))
    marks: list[Shape] = [
        Label(32, 32, title, 19, bold=True, anchor="start"),
        Label(WIDTH - 32, 33, facts, 13, MUTED_COLOUR, "end"),
        *_draw_regions(spots, regions),
    ]
    bows = compute_bends(pairs, unit, 0.035 if size else 0.008)
    ranked = sorted(pairs, key=lambda pair: style.links[pair].latency)
    marks += [
        _draw_link(pair, spots, bows[pair], style, size if topology.directed else None, len(pairs))
        for pair in ranked
    ]
    marks += _draw_twins(topology, round, spots, regions, size)
    return marks + _draw_legend(style, topology)


def _build_link_style(topology: Topology, pairs: Sequence[Pair], link: Link) -> _LinkStyle:
    links = {
        pair: topology.links[pair].apply_to(link) if pair in topology.links else link
        for pair in pairs
    }
    latencies = [value.latency for value in links.values()]
    scale = None
    if latencies and max(latencies) > 1.01 * min(latencies):
        scale = (min(latencies), max(latencies))
    return _LinkStyle(links, scale)


def format_heading(topology: Topology, round: int, edges: int) -> tuple[str, str]:
    """Return the title of the picture, and the numbers of twins and links."""
    lines = "arrow" if topology.directed else "link"
    facts = [
        f"{number} {word}" + ("s" if number != 1 else "")
        for number, word in ((len(topology.names), "twin"), (edges, lines))
    ]
    if not topology.static:
        facts.append(f"round {round}")
    title = "drawn network" if topology.kind == "file" else topology.kind.replace("_", " ")
    return title, " · ".join(facts)


def _draw_link(
    pair: Pair,
    spots: Mapping[str, Point],
    bend: float,
    style: _LinkStyle,
    arrow: float | None,
    edge_count: int,
) -> Line:
    """Return the line of one link.

    Args:
        pair: names of its ends
        spots: positions in the picture
        bend: see `sample_curve`
        arrow: font size of the label at which an arrow ends; None: a line without an arrowhead
        edge_count: number of links in the picture; many links are drawn thin
    """
    link = style.links[pair]
    width = max(0.5, min(2.2, 2.6 - edge_count / 160))
    line = sample_curve(spots[pair[0]], spots[pair[1]], bend)
    if arrow is not None:
        line = _cut_before_label(line, _measure_label(pair[1], arrow) if arrow else (10.0, 10.0))
    lossy = f", loses {100 * link.loss:g} %" if link.loss else ""
    sign = "–" if arrow is None else "→"
    title = (
        f"{pair[0]} {sign} {pair[1]}: {1000 * link.latency:g} ms, {link.bandwidth / 1e6:g}"
        f" MB/s{lossy}"
    )
    return Line(
        line,
        style.colour(pair),
        width,
        dashed=link.loss > _LOSSY,
        arrow=arrow is not None,
        title=title,
    )


def _cut_before_label(line: Sequence[Point], label: Point) -> list[Point]:
    """Return the line up to a few pixels before the label (width, height) at its end."""
    x, y = line[-1]
    wide, high = label[0] / 2 + 6, label[1] / 2 + 6
    outside = [
        point for point in line[:-1] if abs(point[0] - x) > wide or abs(point[1] - y) > high
    ] or [line[0]]
    dx, dy = x - outside[-1][0], y - outside[-1][1]
    share = 1 - min(wide / abs(dx) if dx else math.inf, high / abs(dy) if dy else math.inf, 0.7)
    return [*outside, (outside[-1][0] + share * dx, outside[-1][1] + share * dy)]


def _place_labels(unit: Mapping[str, Point]) -> tuple[dict[str, Point], float]:
    """Return the positions in the picture, and the largest font size in which no labels touch.

    The size is 0 if there is none; twins are then drawn as dots.
    """
    for size in (*_SIZES, 0.0):
        side = max(_measure_label(name, size)[0] for name in unit) / 2
        left, width = max(70.0, 30 + side), min(660.0, WIDTH - 60 - 2 * side)
        spots = {name: (left + width * x, _TOP + _TALL * y) for name, (x, y) in unit.items()}
        boxes = [
            (x, y, *_measure_label(name, size))
            for name, (x, y) in sorted(spots.items(), key=lambda item: item[1][0])
        ]
        if not size or not any(
            _labels_touch(a, b) for i, a in enumerate(boxes) for b in boxes[i + 1 : i + 60]
        ):
            break
    return spots, size


def _measure_label(name: str, size: float) -> tuple[float, float]:
    return 0.6 * size * len(shorten_name(name)) + 1.1 * size, 1.9 * size


def _labels_touch(
    a: tuple[float, float, float, float], b: tuple[float, float, float, float]
) -> bool:
    return abs(a[0] - b[0]) < (a[2] + b[2]) / 2 + 3 and abs(a[1] - b[1]) < (a[3] + b[3]) / 2 + 3


def _draw_twins(
    topology: Topology,
    round: int,
    spots: Mapping[str, Point],
    regions: Mapping[str, str],
    size: float,
) -> list[Shape]:
    hue = _assign_region_hues(regions)
    marks: list[Shape] = []
    for name, (x, y) in sorted(spots.items()):
        colour = (
            _convert_hls(hue[regions[name]], 0.38, 0.55)
            if name in regions and regions[name] in hue
            else "#3d5a73"
        )
        title = f"{name}: {len(topology.neighbours(name, round))} neighbours"
        if not size:
            dot = 10.0 if len(spots) <= 120 else 7.0 if len(spots) <= 400 else 4.5
            marks.append(Box(x, y, dot, dot, dot / 2, colour, BACKGROUND if dot > 5 else "", title))
            continue
        width, height = _measure_label(name, size)
        marks += [
            Box(x, y, width, height, height / 2, "#ffffff", colour, title),
            Label(x, y, shorten_name(name), size),
        ]
    return marks


def _draw_regions(spots: Mapping[str, Point], regions: Mapping[str, str]) -> list[Shape]:
    """Return a pale shape behind each region, with its name."""
    hue = _assign_region_hues(regions)
    marks: list[Shape] = []
    for region, tone in hue.items():
        members = [spots[name] for name in sorted(spots) if regions.get(name) == region]
        if len(members) < 2:
            continue
        hull = _compute_hull(members, 46.0)
        pale = _convert_hls(tone, 0.94, 0.6)
        marks.append(Line(hull, pale, 1.0, fill=pale))
        middle = sum(x for x, _ in members) / len(members)
        above = sum(y for _, y in members) / len(members) < _TOP + _TALL / 2
        edge = min(y for _, y in hull) + 13 if above else max(y for _, y in hull) - 12
        marks.append(
            Label(
                middle,
                edge,
                shorten_name(region, 24),
                12.5,
                _convert_hls(tone, 0.38, 0.5),
                bold=True,
            )
        )
    return marks


def _compute_hull(points: Sequence[Point], around: float) -> list[Point]:
    """Return the convex hull of circles of radius `around` at `points` (monotone chain)."""
    cloud = sorted(
        {
            (x + around * math.cos(k * math.pi / 16), y + around * 0.8 * math.sin(k * math.pi / 16))
            for x, y in points
            for k in range(32)
        }
    )
    return [*_compute_half_hull(cloud), *_compute_half_hull(cloud[::-1])]


def _compute_half_hull(cloud: Sequence[Point]) -> list[Point]:
    hull: list[Point] = []
    for x, y in cloud:
        while len(hull) > 1 and (hull[-1][0] - hull[-2][0]) * (y - hull[-2][1]) <= (
            hull[-1][1] - hull[-2][1]
        ) * (x - hull[-2][0]):
            hull.pop()
        hull.append((x, y))
    return hull[:-1]


def _draw_legend(style: _LinkStyle, topology: Topology) -> list[Shape]:
    y, x = HEIGHT - 34.0, 32.0
    marks: list[Shape] = []
    if style.scale is None:
        latency = next(iter(style.links.values())).latency if style.links else None
        text = "no links" if latency is None else f"every link {_format_latency(latency)}"
        marks += [
            Line([(x, y), (x + 30, y)], _PLAIN, 2.5),
            Label(x + 40, y, text, 12, MUTED_COLOUR, "start"),
        ]
        x += 190
    else:
        low, high = style.scale
        text = f"latency {_format_latency(low)}"
        marks.append(Label(x, y, text, 12, MUTED_COLOUR, "start"))
        x += 6.3 * len(text) + 8
        floor = max(low, high * 1e-4)
        steps = 48
        for step in range(steps):
            shade = _choose_latency_colour(
                floor * (high / floor) ** (step / (steps - 1)), low, high
            )
            marks.append(Box(x + 3 * step + 1.5, y, 3.4, 9, 0, shade))
        marks.append(Label(x + 3 * steps + 10, y, _format_latency(high), 12, MUTED_COLOUR, "start"))
        x += 3 * steps + 100
    if any(link.loss > _LOSSY for link in style.links.values()):
        worst = max(link.loss for link in style.links.values())
        marks += [
            Line([(x, y), (x + 34, y)], TEXT_COLOUR, 2, dashed=True),
            Label(x + 44, y, f"loses messages, up to {100 * worst:g} %", 12, MUTED_COLOUR, "start"),
        ]
    if topology.directed:
        marks += [
            Line([(x, y), (x + 30, y)], _PLAIN, 2, arrow=True),
            Label(x + 40, y, "sends to", 12, MUTED_COLOUR, "start"),
        ]
    return marks


def _format_latency(seconds: float) -> str:
    return f"{1000 * seconds:.3g} ms" if seconds < 1 else f"{seconds:.3g} s"


def _choose_latency_colour(latency: float, low: float, high: float) -> str:
    """Return a colour from blue (fast) to red (slow), on a logarithmic scale."""
    floor = max(low, high * 1e-4)
    share = min(1.0, max(0.0, math.log(max(latency, floor) / floor) / math.log(high / floor)))
    return "#" + "".join(
        f"{round(a + share * (b - a)):02x}" for a, b in zip(_FAST, _SLOW, strict=True)
    )


def _assign_region_hues(regions: Mapping[str, str]) -> dict[str, float]:
    names = list(dict.fromkeys(regions[name] for name in sorted(regions)))
    return (
        {region: _HUES[i % len(_HUES)] for i, region in enumerate(names)} if len(names) > 1 else {}
    )


def _convert_hls(hue: float, lightness: float, saturation: float) -> str:
    return "#" + "".join(
        f"{round(255 * part):02x}" for part in colorsys.hls_to_rgb(hue, lightness, saturation)
    )
