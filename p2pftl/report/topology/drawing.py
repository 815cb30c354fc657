"""Draw a topology as terminal text, SVG or PNG."""

from __future__ import annotations

import io
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from itertools import pairwise, takewhile

from PIL import Image, ImageDraw, ImageFont

from p2pftl.report.topology.scene import (
    BACKGROUND,
    HEIGHT,
    WIDTH,
    Box,
    Label,
    Line,
    Shape,
    compose_picture,
    format_heading,
    shorten_name,
)
from p2pftl.terminal_text import format_count
from p2pftl.world.layout import Point, compute_positions
from p2pftl.world.links import Link
from p2pftl.world.topology import Topology

__all__ = ["compute_positions", "render_png", "render_svg", "render_terminal"]

COLUMNS, ROWS = 78, 25
MAX_DRAWN_TWINS = 40
_DASH = (7.0, 5.0)
_SUPERSAMPLING = 3
_BRAILLE_BITS = ((0x01, 0x02, 0x04, 0x40), (0x08, 0x10, 0x20, 0x80))


def render_svg(
    topology: Topology,
    round: int = 0,
    link: Link | None = None,
) -> str:
    """Return an SVG of the graph of `round`; links are coloured by latency, with values on hover.

    Args:
        link: the scenario's link, for links without values of their own
    """
    marks = compose_picture(topology, round, link)
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}"'
        f' height="{HEIGHT}" font-family="system-ui, Segoe UI, Helvetica, Arial, sans-serif"'
        ' role="img">'
    )
    ground = f'<rect width="{WIDTH}" height="{HEIGHT}" fill="{BACKGROUND}"/>'
    return "\n".join([head, ground, *map(_format_svg_element, marks), "</svg>", ""])


def render_png(
    topology: Topology,
    round: int = 0,
    link: Link | None = None,
    *,
    scale: int = 2,
) -> bytes:
    """Return the same picture as PNG, with `scale` pixels per unit."""
    image = Image.new("RGB", (WIDTH * _SUPERSAMPLING, HEIGHT * _SUPERSAMPLING), BACKGROUND)
    brush = ImageDraw.Draw(image)
    for mark in compose_picture(topology, round, link):
        _paint_shape(brush, mark)
    small = image.resize((WIDTH * scale, HEIGHT * scale), Image.Resampling.LANCZOS)
    out = io.BytesIO()
    small.save(out, "PNG", optimize=True)
    return out.getvalue()


def render_terminal(topology: Topology, round: int = 0) -> str:
    """Return a text picture of the graph of `round`, at most 80 columns wide.

    For more than 40 twins it only lists them.
    """
    graph = topology.graph(round)
    degrees = dict.fromkeys(topology.names, 0) | {
        name: len(topology.neighbours(name, round)) for name in topology.names
    }
    low, high = min(degrees.values()), max(degrees.values())
    edges = graph.number_of_edges()
    title, facts = format_heading(topology, round, edges)
    lines = [f"{title} · {facts} · degree {low}" + (f"-{high}" if high > low else ""), ""]
    if len(topology.names) > MAX_DRAWN_TWINS:
        lines += [*_render_degrees(degrees), "", *_render_neighbours(topology, round, 12)]
        return "\n".join(lines) + "\n"
    drawn = _render_braille(topology, round) if edges <= 160 else []
    lists: list[str] = []
    if topology.directed:
        lists = _render_receivers(topology, round)
    elif not drawn:
        lists = _render_neighbours(topology, round, MAX_DRAWN_TWINS)
    gap = [""] if drawn and lists else []
    return "\n".join([*lines, *drawn, *gap, *lists, *_render_slowest_links(topology)]) + "\n"


def _format_svg_element(mark: Shape) -> str:
    if isinstance(mark, Label):
        weight = ' font-weight="600"' if mark.bold else ""
        place = (
            f'x="{mark.x:.1f}" y="{mark.y + 0.35 * mark.size:.1f}" font-size="{mark.size:g}"'
            f' text-anchor="{mark.anchor}"'
        )
        return f'<text {place} fill="{mark.colour}"{weight}>{escape(mark.text)}</text>'
    title = f"<title>{escape(mark.title)}</title>" if mark.title else ""
    if isinstance(mark, Box):
        stroke = f' stroke="{mark.colour}" stroke-width="1.6"' if mark.colour else ""
        place = (
            f'x="{mark.x - mark.width / 2:.1f}" y="{mark.y - mark.height / 2:.1f}"'
            f' width="{mark.width:.1f}" height="{mark.height:.1f}"'
        )
        return f'<rect {place} rx="{mark.radius:.1f}" fill="{mark.fill}"{stroke}>{title}</rect>'
    path = "M" + " L".join(f"{x:.1f} {y:.1f}" for x, y in mark.points)
    dash = f' stroke-dasharray="{_DASH[0]:g} {_DASH[1]:g}"' if mark.dashed else ""
    shape = f'd="{path}{"Z" if mark.fill else ""}" fill="{mark.fill or "none"}"'
    line = (
        f'<path {shape} stroke="{mark.colour}" stroke-width="{mark.width:.2f}"{dash}>{title}</path>'
    )
    if not mark.arrow:
        return line
    head = " ".join(f"{x:.1f},{y:.1f}" for x, y in _compute_arrowhead(mark))
    return line + f'<polygon points="{head}" fill="{mark.colour}"/>'


def _compute_arrowhead(line: Line) -> list[Point]:
    """Return the arrowhead: a triangle around the last point."""
    (x0, y0), (x1, y1) = line.points[-2], line.points[-1]
    length = math.hypot(x1 - x0, y1 - y0) or 1.0
    dx, dy = (x1 - x0) / length, (y1 - y0) / length
    return [
        (x1 + 5 * dx, y1 + 5 * dy),
        (x1 - 6 * dx - 4.2 * dy, y1 - 6 * dy + 4.2 * dx),
        (x1 - 6 * dx + 4.2 * dy, y1 - 6 * dy - 4.2 * dx),
    ]


def _paint_shape(brush: ImageDraw.ImageDraw, mark: Shape) -> None:
    match mark:
        case Label():
            font = ImageFont.load_default(mark.size * _SUPERSAMPLING)
            anchor = {"start": "lm", "middle": "mm", "end": "rm"}[mark.anchor]
            stroke = 0.35 * _SUPERSAMPLING if mark.bold else 0
            brush.text(
                (mark.x * _SUPERSAMPLING, mark.y * _SUPERSAMPLING),
                mark.text,
                mark.colour,
                font,
                anchor,
                stroke_width=stroke,
                stroke_fill=mark.colour,
            )
        case Box():
            left = (mark.x - mark.width / 2) * _SUPERSAMPLING
            top = (mark.y - mark.height / 2) * _SUPERSAMPLING
            right = left + mark.width * _SUPERSAMPLING
            bottom = top + mark.height * _SUPERSAMPLING
            brush.rounded_rectangle(
                (left, top, right, bottom),
                mark.radius * _SUPERSAMPLING,
                mark.fill,
                mark.colour or None,
                round(1.6 * _SUPERSAMPLING) if mark.colour else 0,
            )
        case Line(fill=str(fill)) if fill:
            brush.polygon(_scale_points(mark.points), fill)
        case Line():
            for piece in _split_dashes(mark):
                brush.line(
                    _scale_points(piece),
                    mark.colour,
                    max(1, round(mark.width * _SUPERSAMPLING)),
                    joint="curve",
                )
            if mark.arrow:
                brush.polygon(_scale_points(_compute_arrowhead(mark)), mark.colour)


def _scale_points(points: Iterable[Point]) -> list[Point]:
    return [(x * _SUPERSAMPLING, y * _SUPERSAMPLING) for x, y in points]


def _split_dashes(line: Line) -> Iterable[list[Point]]:
    """Yield the points of the line, or of each dash."""
    if not line.dashed:
        yield list(line.points)
        return
    on, off = _DASH
    walked, at = 0.0, 0.0
    for (x0, y0), (x1, y1) in pairwise(line.points):
        length = math.hypot(x1 - x0, y1 - y0)
        at = -math.fmod(walked, on + off)
        while at < length and length:
            start, stop = max(0.0, at), min(length, at + on)
            if stop > start:
                yield [
                    (x0 + (x1 - x0) * part / length, y0 + (y1 - y0) * part / length)
                    for part in (start, stop)
                ]
            at += on + off
        walked += length


def _render_braille(topology: Topology, round: int) -> list[str]:
    """Return the links as braille dots (2 x 4 per character) with the names on top.

    The result is empty if the names do not fit.
    """
    places, names = compute_positions(topology), topology.names
    prefix = _find_common_prefix(names)
    for labels in (
        {name: shorten_name(name, 12) for name in names},
        {name: shorten_name(name[len(prefix) :], 12) for name in names},
    ):
        margin = max(len(label) for label in labels.values()) + 2
        across, down = 2 * COLUMNS - 2 * margin, 4 * ROWS - 8
        spots = {name: (margin + x * across, 3 + y * down) for name, (x, y) in places.items()}
        page = _rasterize_links(topology, round, spots)
        if _write_labels(page, spots, labels):
            rows = "\n".join((" " + "".join(row)).rstrip() for row in page).strip("\n").split("\n")
            first = names[0]
            if labels[first] == shorten_name(first, 12):
                return rows
            return [*rows, "", f"  ({labels[first]} stands for {first})"]
    return []


def _find_common_prefix(names: Sequence[str]) -> str:
    """Return the common start of all (sorted) names, without digits at its end."""
    pairs = zip(names[0], names[-1], strict=False)
    prefix = "".join(a for a, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
    return "" if prefix in names else prefix.rstrip("0123456789")


def _rasterize_links(topology: Topology, round: int, spots: Mapping[str, Point]) -> list[list[str]]:
    cells = [[0] * COLUMNS for _ in range(ROWS)]
    for a, b in topology.graph(round).edges:
        for x, y in _trace_line(spots[a], spots[b]):
            cells[y // 4][x // 2] |= _BRAILLE_BITS[x % 2][y % 4]
    return [[chr(0x2800 + cell) if cell else " " for cell in row] for row in cells]


def _write_labels(
    page: list[list[str]], spots: Mapping[str, Point], labels: Mapping[str, str]
) -> bool:
    """Write the labels on the page; return False if two would touch."""
    taken: set[tuple[int, int]] = set()
    for name, (x, y) in sorted(spots.items()):
        word = f" {labels[name]} "
        row, left = int(y) // 4, max(0, min(COLUMNS - len(word), int(x) // 2 - len(word) // 2))
        room = {(row, column) for column in range(left, left + len(word) - 1)}
        if room & taken:
            return False
        taken |= room
        page[row][left : left + len(word)] = word
    return True


def _trace_line(start: Point, stop: Point) -> Iterable[tuple[int, int]]:
    steps = max(1, math.ceil(max(abs(stop[0] - start[0]), abs(stop[1] - start[1]))))
    for step in range(steps + 1):
        share = step / steps
        yield (
            int(start[0] + share * (stop[0] - start[0]) + 1e-6),
            int(start[1] + share * (stop[1] - start[1]) + 1e-6),
        )


def _render_degrees(degrees: Mapping[str, int]) -> list[str]:
    """Return the number of twins with each degree, as bars.

    If there are many degrees, several share a bar.
    """
    counts = Counter(degrees.values())
    low, high = min(counts), max(counts)
    step = max(1, math.ceil((high - low + 1) / 12))
    bins = [
        (first, sum(counts[d] for d in range(first, first + step)))
        for first in range(low, high + 1, step)
    ]
    most = max(count for _, count in bins)
    lines = ["  degree    twins"]
    for first, count in bins:
        last = min(first + step - 1, high)
        span = str(first) if first == last else f"{first}-{last}"
        lines.append(f"  {span:>9} {count:>6}  {_render_bar(count / most, 48)}".rstrip())
    return lines


def _render_bar(share: float, width: int) -> str:
    eighths = max(1, round(share * width * 8)) if share else 0
    return "█" * (eighths // 8) + ("", "▏", "▎", "▍", "▌", "▋", "▊", "▉")[eighths % 8]


def _render_neighbours(topology: Topology, round: int, most: int) -> list[str]:
    """Return up to `most` twins with their degree as a bar, and their neighbours."""
    names = topology.names[:most]
    wide = min(max(len(name) for name in names), 20)
    most_peers = max(len(topology.neighbours(name, round)) for name in topology.names) or 1
    sign = "→" if topology.directed else "–"
    lines = []
    for name in names:
        peers = topology.neighbours(name, round)
        start = (
            f"  {shorten_name(name, wide):<{wide}} {_render_bar(len(peers) / most_peers, 8):<8}"
            f" {len(peers):>4} {sign} "
        )
        lines.append(start + _fit_names(peers, 79 - len(start)))
    left = len(topology.names) - len(names)
    return [*lines, f"  ... and {format_count(left, 'more twin')}"] if left else lines


def _render_receivers(topology: Topology, round: int) -> list[str]:
    """Return the receivers of each twin, in columns."""
    words = [
        f"{name} → {' '.join(topology.neighbours(name, round)) or '-'}" for name in topology.names
    ]
    wide = max(len(word) for word in words) + 3
    per_row = max(1, 77 // wide)
    rows = math.ceil(len(words) / per_row)
    return [
        "  " + "".join(f"{word:<{wide}}" for word in words[row::rows]).rstrip()
        for row in range(rows)
    ]


def _fit_names(words: Sequence[str], width: int) -> str:
    """Return as many words as fit into `width`, and the number of the others."""
    text = " ".join(words)
    if len(text) <= width:
        return text
    shown: list[str] = []
    for word in words:
        if len(" ".join([*shown, word])) + len(f" +{len(words)}") > width:
            break
        shown.append(word)
    return " ".join([*shown, f"+{len(words) - len(shown)}"])


def _render_slowest_links(topology: Topology) -> list[str]:
    """Return the slowest links, if links have a latency of their own."""
    known = sorted(
        (
            (override.latency, a, b)
            for (a, b), override in topology.links.items()
            if override.latency is not None and a < b
        ),
        reverse=True,
    )
    if not known:
        return []
    slowest = ", ".join(f"{a} - {b} {1000 * latency:g} ms" for latency, a, b in known[:3])
    return ["", f"  slowest links: {slowest}"[:79]]
