"""Build HTML and SVG markup.

Names and texts of a run must pass `escape_text`, or a function here that calls it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape

from p2pftl.terminal_text import escape_control_characters


def escape_text(value: object) -> str:
    """Escape text for use in HTML; control characters, which it does not allow, are written out."""
    return escape(escape_control_characters(str(value)), quote=True)


def format_coordinate(value: float) -> str:
    """Format a coordinate with at most one decimal."""
    text = f"{value:.1f}"
    return text[:-2] if text.endswith(".0") else text


def make_tag(name: str, /, *children: str, **attributes: object) -> str:
    """Build an HTML or SVG element.

    Args:
        children: its content as HTML, not escaped
        attributes: its attributes, escaped; those that are None are left out. `class_` and
            `stroke_width` become class and stroke-width.
    """
    parts = [f"<{name}"]
    for key, value in attributes.items():
        if value is None:
            continue
        shown = format_coordinate(value) if isinstance(value, float) else escape_text(value)
        parts.append(f' {key.rstrip("_").replace("_", "-")}="{shown}"')
    inner = "".join(children)
    return "".join(parts) + (f">{inner}</{name}>" if inner or name in _NEVER_SELF_CLOSING else "/>")


def make_tooltip(value: object) -> str:
    """Build the text that is shown while the pointer rests on the parent element."""
    return make_tag("title", escape_text(value))


def make_line(x1: float, y1: float, x2: float, y2: float, class_: str) -> str:
    """Build a line in a drawing."""
    return make_tag("line", x1=x1, x2=x2, y1=y1, y2=y2, class_=class_)


def make_rect(x: float, y: float, width: float, height: float, class_: str, *children: str) -> str:
    """Build a rectangle in a drawing."""
    return make_tag("rect", *children, x=x, y=y, width=width, height=height, class_=class_)


def make_circle(x: float, y: float, radius: float, class_: str | None, *children: str) -> str:
    """Build a circle in a drawing."""
    return make_tag("circle", *children, cx=x, cy=y, r=radius, class_=class_)


def make_label(
    x: float, y: float, value: object, class_: str = "", anchor: str | None = None
) -> str:
    """Build a text in a drawing."""
    return make_tag("text", escape_text(value), x=x, y=y, class_=class_ or None, text_anchor=anchor)


def make_path_data(points: Iterable[tuple[float, float]]) -> str:
    """Return the attribute `d` of a path through the points."""
    return "M" + "L".join(f"{format_coordinate(x)} {format_coordinate(y)}" for x, y in points)


def make_path(points: Iterable[tuple[float, float]], class_: str, closed: bool = False) -> str:
    """Build a line through the points, or the area inside it if `closed`."""
    return make_tag("path", d=make_path_data(points) + ("Z" if closed else ""), class_=class_)


def make_svg(width: float, height: float, *children: str, name: str = "") -> str:
    """Build an SVG image that scales with its column; screen readers read `name` aloud."""
    view_box = f"0 0 {format_coordinate(width)} {format_coordinate(height)}"
    return make_tag(
        "svg",
        *children,
        viewBox=view_box,
        role="img",
        aria_label=name or None,
        style=f"max-width:{format_coordinate(width)}px",
    )


def make_html_table(
    headings: Sequence[str], rows: Iterable[Sequence[str]], class_: str = ""
) -> str:
    """Build a table.

    Args:
        headings: one per column; a column of numbers has a heading that begins with ">"
        rows: cells as HTML
    """
    kinds = ["n" if heading.startswith(">") else None for heading in headings]
    top = "".join(
        make_tag("th", heading.lstrip(">"), class_=kind, scope="col")
        for heading, kind in zip(headings, kinds, strict=True)
    )
    lines = [
        make_tag(
            "tr",
            *(make_tag("td", cell, class_=kind) for cell, kind in zip(row, kinds, strict=True)),
        )
        for row in rows
    ]
    table = make_tag(
        "table",
        make_tag("thead", make_tag("tr", top)),
        make_tag("tbody", "\n".join(lines)),
        class_=class_ or None,
    )
    return make_tag("div", table, class_="wide")


_NEVER_SELF_CLOSING = frozenset(
    {"p", "td", "th", "div", "span", "section", "li", "text", "tr", "tbody", "i"}
)
