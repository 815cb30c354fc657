"""Markup that the pages of scanners and comparisons still build by hand."""

from __future__ import annotations

from importlib.resources import files

from p2pftl.report.html import escape_text, make_tag
from p2pftl.report.page import CONTENT_SECURITY_POLICY


def render_key_figure(name: str, value: str, detail: str = "") -> str:
    """Render a figure in large type under its name, with a detail in small type below."""
    small = make_tag("small", escape_text(detail)) if detail else ""
    return make_tag(
        "div", make_tag("dt", escape_text(name)), make_tag("dd", escape_text(value), small)
    )


def render_legend(*items: tuple[str, str]) -> str:
    """Render a legend from (CSS class of the key, text) pairs."""
    return make_tag(
        "p",
        *(
            make_tag("span", make_tag("i", class_=f"key {kind}"), escape_text(text))
            for kind, text in items
        ),
        class_="legend",
    )


def render_html_page(
    title: str, body: str, more_head: str = "", policy: str = CONTENT_SECURITY_POLICY
) -> str:
    """Render a whole page with the style of the report.

    Args:
        title: text for the tab of the browser
        body: content as HTML
        more_head: further elements of the head as HTML
        policy: content security policy
    """
    style = files("p2pftl.report").joinpath("templates/report.css").read_text(encoding="utf-8")
    head = (
        make_tag("meta", charset="utf-8"),
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">',
        make_tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        make_tag("title", escape_text(title)),
        more_head,
        make_tag("style", style),
    )
    return (
        "<!doctype html>\n"
        + make_tag(
            "html", make_tag("head", *head), make_tag("body", make_tag("main", body)), lang="en"
        )
        + "\n"
    )
