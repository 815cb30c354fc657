"""Diagrams of a whole run: the topology with its traffic, and the timeline of all participants."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import networkx as nx

from p2pftl.report.charts.svg import Scale
from p2pftl.report.html import (
    format_coordinate,
    make_circle,
    make_label,
    make_line,
    make_path,
    make_rect,
    make_svg,
    make_tag,
    make_tooltip,
)
from p2pftl.results.formatting import format_bytes, format_metric, format_seconds
from p2pftl.results.history import IncidentSpan, RunHistory
from p2pftl.results.run_state import CLOUD
from p2pftl.scanner.simulator.faults import FAULT_KINDS, INSTANT_FAULTS

MAX_TIMELINE_ROWS = 40
# limits of the topology diagram
MAX_LABELLED_TWINS = 40  # with more participants, names are left out
MAX_CLOUD_LINKS = 100  # with more participants, the edges to the cloud are left out
MAX_DRAWN_EDGES = 3000
# Nunez et al. 2018, readable with colour vision deficiency
CIVIDIS = ((0, 34, 78), (66, 78, 108), (124, 123, 120), (187, 173, 107), (254, 232, 56))
OVERLAY_INCIDENTS = frozenset({"slow_link", "cut_link", "partition", "slow_scanner"}) | (
    FAULT_KINDS.keys() - INSTANT_FAULTS
)


def draw_topology_traffic(history: RunHistory, width: float = 520, height: float = 430) -> str:
    """Draw the topology: edges by their traffic, twins by their last score, the cloud as a box."""
    facts = history.last_state.plan.facts if history.last_state.plan else {}
    places = place_participants(history, facts, width, height)
    edge_bytes = collect_edge_bytes(history, facts)
    max_bytes = max(edge_bytes.values(), default=0) or 1
    split = history.last_state.split
    score_name = f"{split} {history.last_state.headline_metric.title}"
    scores = {name: row.last_score(split) for name, row in history.last_state.rows.items()}
    defined = [score for score in scores.values() if score is not None]
    low, high = (min(defined), max(defined)) if defined else (0.0, 1.0)
    colour_scale = Scale(low, high, 0.0, 1.0)
    parts = []
    crowded = len(places) > MAX_CLOUD_LINKS
    for (a, b), count in sorted(edge_bytes.items(), key=lambda item: item[1])[-MAX_DRAWN_EDGES:]:
        if a in places and b in places and not (crowded and CLOUD in (a, b)):
            parts.append(_draw_edge(a, b, count, count / max_bytes, places))
    radius = 11.0 if len(places) <= 24 else 7.0 if not crowded else 3.0
    for name, (x, y) in places.items():
        if name == CLOUD:
            parts.append(_draw_cloud(history, x, y))
            continue
        score = scores.get(name)
        fill = _map_cividis_colour(colour_scale(score)) if score is not None else "none"
        class_ = None if crowded else "twin"
        class_ = "attacker" if name in history.last_state.attackers else class_
        dot = make_tag("circle", cx=x, cy=y, r=radius, fill=fill, class_=class_)
        sent = format_bytes(history.traffic[name].bytes)
        tooltip = make_tooltip(f"{name}: {score_name} {format_metric(score)}, {sent} sent")
        label = ""
        if len(places) <= MAX_LABELLED_TWINS:
            label = _draw_twin_name(name, x, y, radius, width, height)
        parts.append(make_tag("g", tooltip, dot, label))
    parts.append(_draw_topology_legend(colour_scale, max_bytes, score_name, width, height))
    title = f"topology: edges by bytes carried, twins by {history.last_state.headline_metric.title}"
    return make_svg(width, height, *parts, name=title)


def draw_run_timeline(
    history: RunHistory, spans: Sequence[IncidentSpan], width: float = 1060
) -> str:
    """Draw a row per participant over virtual time.

    It shows when the participant was present, trained its model, finished a round, or was affected
    by an incident.
    """
    names = select_timeline_rows(history, spans)
    left = 14.0 + 7.2 * max(map(len, names), default=0)
    right, top, pitch = 14.0, 26.0, 22.0
    height = top + pitch * len(names) + 40
    x = Scale(0.0, history.end_time or 1.0, left, width - right)
    # a pattern in a hidden drawing is not painted, so each width has its own
    parts = [_define_hatch_pattern("hatch" if width > 520 else "hatch-narrow")]
    for tick in x.ticks(round(width / 106)):
        parts.append(make_line(x(tick), top, x(tick), height - 36, "grid"))
        parts.append(make_label(x(tick), height - 20, f"{tick:,.6g}", "tick", "middle"))
    label = f"{history.last_state.clock_name}, s"
    parts.append(make_label((left + width - right) / 2, height - 4, label, "axis-name", "middle"))
    parts += _draw_incident_numbers(spans, x, top, height)
    for i, name in enumerate(names):
        parts.append(_draw_timeline_row(history, name, spans, x, top + pitch * i + 3, pitch - 7))
    return make_svg(width, height, *parts, name="timeline of every participant")


def select_timeline_rows(history: RunHistory, spans: Sequence[IncidentSpan]) -> list[str]:
    """Return all participants; of too many, those with incidents and with the lowest scores."""
    names = history.list_working_twins()
    if len(names) > MAX_TIMELINE_ROWS:
        affected = {name for span in spans for name in span.twins}
        split, metric = history.last_state.split, history.last_state.headline_metric
        scores = {name: row.last_score(split) for name, row in history.last_state.rows.items()}
        order = sorted(
            names,
            key=lambda name: (
                name not in affected,
                math.inf if (score := scores[name]) is None else metric.improvement(0.0, score),
                name,
            ),
        )
        names = sorted(order[:MAX_TIMELINE_ROWS])
    return names + ([CLOUD] if history.last_state.cloud is not None else [])


def get_presence(history: RunHistory, name: str) -> tuple[float, float]:
    """Return from when to when a participant took part, virtual seconds."""
    periods = history.training_times.get(name, [])
    start = periods[0][0] if periods else history.join_times.get(name, 0.0)
    return start, history.end_times.get(name, history.end_time)


def list_trainings(
    history: RunHistory, name: str, spans: Sequence[IncidentSpan]
) -> list[tuple[float, float]]:
    """Return start and end of a twin's local training runs; an outage or a crash ends one early."""
    outages = [span for span in spans if name in span.twins and span.kind in ("outage", "crash")]
    periods = []
    for start, planned_end in history.training_times.get(name, []):
        interruptions = [span.start for span in outages if start <= span.start < planned_end]
        end = min([planned_end, *interruptions])
        if end > start:
            periods.append((start, min(end, history.end_time)))
    return periods


def get_incident_end(span: IncidentSpan, run_end: float) -> float:
    """Return up to when an incident is drawn, virtual seconds."""
    if span.end is not None:
        return span.end
    return span.start if span.kind in ("join", "leave") else run_end


def place_participants(
    history: RunHistory, facts: Mapping[str, Any], width: float, height: float
) -> dict[str, tuple[float, float]]:
    """Return the pixel coordinates of every participant.

    Uses the positions of the plan if it has them, else `_compute_layout`. The cloud is placed in
    the middle if there is room, else in the top left corner.
    """
    names = list(history.last_state.rows)
    positions = {
        name: tuple(position)
        for name, position in facts.get("positions", {}).items()
        if name in history.last_state.rows
    }
    if len(positions) != len(names):
        positions = _compute_layout(names, facts)
    xs = [position[0] for position in positions.values()] or [0.0]
    ys = [position[1] for position in positions.values()] or [0.0]
    x = Scale(min(xs), max(xs), 56, width - 56)
    y = Scale(min(ys), max(ys), 44, height - 84)
    places = {name: (x(position[0]), y(position[1])) for name, position in positions.items()}
    if history.last_state.cloud is not None:
        middle = (width / 2, (44 + height - 84) / 2)
        lines = [
            (places[edge[0]], places[edge[1]])
            for edge in facts.get("edges", ())
            if edge[0] in places and edge[1] in places
        ]
        is_free = all(math.dist(middle, place) > 60 for place in places.values()) and all(
            _measure_line_distance(middle, *line) > 24 for line in lines
        )
        places[CLOUD] = middle if is_free else (44.0, 20.0)
    return places


def _measure_line_distance(
    point: tuple[float, float], a: tuple[float, float], b: tuple[float, float]
) -> float:
    """Return the distance of `point` from the line segment between `a` and `b`."""
    dx, dy = b[0] - a[0], b[1] - a[1]
    along = ((point[0] - a[0]) * dx + (point[1] - a[1]) * dy) / ((dx * dx + dy * dy) or 1.0)
    share = min(1.0, max(0.0, along))
    return math.dist(point, (a[0] + share * dx, a[1] + share * dy))


def _compute_layout(names: Sequence[str], facts: Mapping[str, Any]) -> dict[str, tuple[float, ...]]:
    """Place twins on a circle for a ring or a very large graph, else by a force-directed layout."""
    graph: nx.Graph[str] = nx.Graph()
    graph.add_nodes_from(names)
    graph.add_edges_from(
        (edge[0], edge[1])
        for edge in facts.get("edges", ())
        if edge[0] in graph and edge[1] in graph
    )
    if len(names) < 3 or max(degree for _, degree in graph.degree()) <= 2 or len(names) > 400:
        return {
            name: (math.sin(2 * math.pi * i / len(names)), -math.cos(2 * math.pi * i / len(names)))
            for i, name in enumerate(names)
        }
    layout = nx.spring_layout(graph, seed=1, iterations=60)
    return {name: (float(position[0]), float(position[1])) for name, position in layout.items()}


def collect_edge_bytes(history: RunHistory, facts: Mapping[str, Any]) -> dict[tuple[str, str], int]:
    """Return the bytes per undirected edge, 0 for planned edges that carried nothing."""
    planned = {(min(edge[0], edge[1]), max(edge[0], edge[1])): 0 for edge in facts.get("edges", ())}
    return planned | dict(history.edge_bytes)


def _draw_edge(
    a: str, b: str, count: int, share: float, places: Mapping[str, tuple[float, float]]
) -> str:
    (x1, y1), (x2, y2) = places[a], places[b]
    kind = "edge-idle" if not count else "edge-cloud" if CLOUD in (a, b) else "edge"
    line = make_tag(
        "line",
        x1=x1,
        y1=y1,
        x2=x2,
        y2=y2,
        class_=kind,
        stroke_width=1.2 + 3.8 * share,
        stroke_opacity=f"{0.25 + 0.75 * share:.2f}",
    )
    return make_tag("g", make_tooltip(f"{a} – {b}: {format_bytes(count)} both ways"), line)


def _draw_cloud(history: RunHistory, x: float, y: float) -> str:
    box = make_tag("rect", x=x - 24, y=y - 12, width=48, height=24, rx=6, class_="cloud")
    return make_tag(
        "g",
        make_tooltip(f"the cloud: {format_bytes(history.traffic[CLOUD].bytes)} sent"),
        box,
        make_label(x, y + 4, "cloud", "cloud-name", "middle"),
    )


def _draw_twin_name(
    name: str, x: float, y: float, radius: float, width: float, height: float
) -> str:
    """Write the name beside the dot, on the side away from the middle of the diagram."""
    dx, dy = x - width / 2, y - (height - 40) / 2
    length = 7.6 * len(name)
    if abs(dy) > abs(dx) or length + radius + 6 > min(x, width - x) + 2:  # no room beside it
        x = min(max(x, length / 2), width - length / 2)
        return make_label(x, y + (radius + 14 if dy > 0 else -radius - 6), name, "name", "middle")
    return make_label(
        x + (radius + 6 if dx > 0 else -radius - 6),
        y + 4,
        name,
        "name",
        "start" if dx > 0 else "end",
    )


def _draw_topology_legend(
    colour_scale: Scale, max_bytes: int, score_name: str, width: float, height: float
) -> str:
    y = height - 26.0
    parts = [make_label(8, y - 7, score_name, "tick")]
    low, high = format_metric(colour_scale.low), format_metric(colour_scale.high)
    if low == high:
        parts.append(make_label(8, y + 10, f"{low} at every twin", "tick"))
    else:
        parts += [
            make_tag(
                "rect", x=8 + i * 3.0, y=y, width=3.2, height=8, fill=_map_cividis_colour(i / 39)
            )
            for i in range(40)
        ]
        parts += [make_label(8, y + 21, low, "tick"), make_label(128, y + 21, high, "tick", "end")]
    left = width - 150
    parts.append(make_label(left, y - 7, "bytes on the edge", "tick"))
    wedge = [(left, y + 4), (left + 140, y), (left + 140, y + 7)]
    parts += [
        make_path(wedge, "wedge", closed=True),
        make_label(left, y + 20, "0", "tick"),
        make_label(left + 140, y + 20, format_bytes(max_bytes), "tick", "end"),
    ]
    return "".join(parts)


def _define_hatch_pattern(name: str) -> str:
    line = make_tag("path", d="M0 6L6 0", class_="hatch-line")
    ground = make_tag("rect", width=6, height=6, class_="hatch-ground")
    return make_tag(
        "defs",
        make_tag(
            "pattern", ground, line, id=name, width=6, height=6, patternUnits="userSpaceOnUse"
        ),
    )


def _draw_incident_numbers(
    spans: Sequence[IncidentSpan], x: Scale, top: float, height: float
) -> list[str]:
    """Write the numbers of the incidents along the top, moved right where they would overlap."""
    parts, last = [], -100.0
    for span in spans if len(spans) <= 40 else []:
        at = x(span.start)
        last = max(at, last + 15)
        line = make_line(at, top - 6, at, height - 36, "mark")
        parts.append(
            make_tag(
                "g",
                make_tooltip(f"{format_seconds(span.start)}: {span.text}"),
                line,
                make_label(last, top - 9, span.number, "number", "middle"),
            )
        )
    return parts


def _draw_timeline_row(
    history: RunHistory, name: str, spans: Sequence[IncidentSpan], x: Scale, y: float, height: float
) -> str:
    """Draw the presence, local training, ends of rounds and incidents of a participant."""
    row = history.last_state.rows.get(name)
    start, end = get_presence(history, name)
    state = row.state if row else "cloud"
    text = make_tooltip(f"{name}: {state}, {format_seconds(start)} to {format_seconds(end)}")
    presence = make_rect(x(start), y, _compute_bar_width(x, start, end), height, "up", text)
    parts = [make_label(x.pixel_start - 8, y + height - 3, name, "name", "end"), presence]
    parts += [
        make_rect(x(training[0]), y, _compute_bar_width(x, *training), height, "training")
        for training in list_trainings(history, name, spans)
    ]
    ticks = "".join(
        f"M{format_coordinate(x(tick))} {format_coordinate(y)}v{format_coordinate(height)}"
        for tick in history.round_ends.get(name, [])
    )
    parts.append(make_tag("path", d=ticks, class_="round") if ticks else "")
    parts += [
        _draw_incident_span(span, history.end_time, x, y, height)
        for span in spans
        if name in span.twins
    ]
    if row is not None and row.lost:
        parts.append(
            make_label(min(x(end) + 2, x.pixel_end - 30), y + height - 2, "✕ lost", "lost")
        )
    return make_tag("g", *parts)


def _draw_incident_span(
    span: IncidentSpan, run_end: float, x: Scale, y: float, height: float
) -> str:
    """Draw an incident as a bar over the row, a line below it, or a dot if it has no duration."""
    end = get_incident_end(span, run_end)
    text = make_tooltip(
        f"{span.number}: {span.text}, {format_seconds(span.start)} to {format_seconds(end)}"
    )
    width = _compute_bar_width(x, span.start, end)
    if span.kind in ("outage", "crash"):
        return make_rect(
            x(span.start), y, width, height, "dead" if span.kind == "crash" else "down", text
        )
    if span.kind in OVERLAY_INCIDENTS:
        return make_rect(x(span.start), y + height, width, 3, "overlay", text)
    return make_circle(x(span.start), y + height / 2, 4, "moment", text)


def _compute_bar_width(x: Scale, start: float, end: float) -> float:
    return max(1.0, x(end) - x(start))


def _map_cividis_colour(share: float) -> str:
    """Return the colour of a value from 0 to 1, interpolated between those of CIVIDIS."""
    position = min(max(share, 0.0), 1.0) * (len(CIVIDIS) - 1)
    index = min(int(position), len(CIVIDIS) - 2)
    fraction = position - index
    red, green, blue = (
        round(a + (b - a) * fraction)
        for a, b in zip(CIVIDIS[index], CIVIDIS[index + 1], strict=True)
    )
    return f"#{red:02x}{green:02x}{blue:02x}"
