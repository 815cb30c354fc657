"""Render a self-contained HTML page from a Jinja2 template of the folder `templates`.

All values are escaped, and a name that a template misspells is an error.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from p2pftl.core.metrics import Metric
from p2pftl.core.utils.terminal_text import escape_control_characters, join_names, pluralize
from p2pftl.reporting.report.glossary import TERMS, explain_metric
from p2pftl.reporting.results import formatting
from p2pftl.reporting.results.table import Cell, Table

# A page loads nothing from elsewhere. The browser enforces it, whatever names a run contains.
CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"


@dataclass
class _Outline:
    """Collects the headings and terms of a page, for its table of contents and its glossary."""

    headings: dict[str, str] = field(default_factory=dict)
    terms: dict[str, str] = field(default_factory=dict)

    def add_heading(self, title: str) -> Markup:
        anchor = re.sub(r"\W+", "-", title.lower()).strip("-")
        while anchor in self.headings:
            anchor += "-"
        self.headings[anchor] = title
        return Markup('<h2 id="{}">{}</h2>').format(anchor, escape_control_characters(title))

    def add_terms(self, *words: str, metrics: Iterable[Metric] = ()) -> str:
        self.terms |= {word: TERMS[word] for word in words}
        self.terms |= {metric.title: text for metric in metrics if (text := explain_metric(metric))}
        return ""


def render_page(template: str, title: str, **context: object) -> str:
    """Render a template that extends base.html.

    Besides `context`, it can call the macros of macros.html, `heading(title)` for an entry of the
    table of contents, and `explain(*terms, metrics=())` for entries of the glossary.
    """
    outline = _Outline()
    page = {"title": title, "policy": CONTENT_SECURITY_POLICY, "outline": outline}
    calls = {"heading": outline.add_heading, "explain": outline.add_terms}
    return _create_environment().get_template(template).render(page | calls | context)


def _embed_png(picture: Path | bytes) -> str:
    content = picture.read_bytes() if isinstance(picture, Path) else picture
    return f"data:image/png;base64,{base64.b64encode(content).decode()}"


def _write_out_controls(value: object) -> object:
    """Make control characters visible, which HTML does not allow."""
    return escape_control_characters(value) if type(value) is str else value


@cache
def _create_environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("p2pftl.reporting.report"),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=_write_out_controls,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        auto_reload=False,
    )
    environment.filters |= {
        "bytes": formatting.format_bytes,
        "count": formatting.format_count,
        "plural": pluralize,
        "difference": formatting.format_difference,
        "metric": formatting.format_metric,
        "names": join_names,
        "percent": formatting.format_percent,
        "png": _embed_png,
        "printable": escape_control_characters,
        "seconds": formatting.format_seconds,
        "sentence": formatting.format_sentence,
        "setting": formatting.format_setting,
        "thousands": "{:,}".format,
        "times": formatting.format_times,
    }
    macros = vars(environment.get_template("macros.html").module)
    environment.globals |= {name: macro for name, macro in macros.items() if name[0] != "_"}
    environment.globals |= {"Cell": Cell, "Table": Table}
    return environment
