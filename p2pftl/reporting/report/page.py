"""Render self-contained HTML pages from the Jinja2 templates in `templates`.

All values are escaped. An undefined name in a template raises an error.
"""

import base64
import hashlib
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

# Make the browser block external resources, whatever text the run's files contain.
CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"


@dataclass
class _Outline:
    """Collects the headings and terms of a page, for its table of contents and its glossary."""

    headings: dict[str, str] = field(default_factory=dict)
    terms: dict[str, str] = field(default_factory=dict)

    def add_heading(self, title: str) -> Markup:
        """Add a heading to the table of contents, and return its `h2` element."""
        anchor = re.sub(r"\W+", "-", title.lower()).strip("-")
        while anchor in self.headings:
            anchor += "-"
        self.headings[anchor] = title
        return Markup('<h2 id="{}">{}</h2>').format(anchor, escape_control_characters(title))

    def add_glossary_terms(self, *words: str, metrics: Iterable[Metric] = ()) -> str:
        """Add terms and metrics to the page's glossary. Returns "" for use in templates."""
        self.terms |= {word: TERMS[word] for word in words}
        self.terms |= {metric.title: text for metric in metrics if (text := explain_metric(metric))}
        return ""


def render_page(template: str, title: str, **context: object) -> str:
    """Render a template that extends base.html.

    The template can use the values in `context` and the macros of macros.html. It can also call
    `heading(title)` to add to the table of contents, and `explain(*terms, metrics=())` to add to
    the glossary.
    """
    outline = _Outline()
    page = {"title": title, "policy": CONTENT_SECURITY_POLICY, "outline": outline}
    calls = {"heading": outline.add_heading, "explain": outline.add_glossary_terms}
    return _create_environment().get_template(template).render(page | calls | context)


def allow_script(script: str) -> str:
    """Return the content security policy under which `script` runs, and no other."""
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    return f"{CONTENT_SECURITY_POLICY}; script-src 'sha256-{digest}'"


def _embed_png(image: Path | bytes) -> str:
    content = image.read_bytes() if isinstance(image, Path) else image
    return f"data:image/png;base64,{base64.b64encode(content).decode()}"


def _mark_code(text: str) -> Markup:
    """Return a text as HTML, with what stands between backticks as code."""
    parts = re.split(r"`([^`]+)`", escape_control_characters(text))
    forms = (Markup("{}"), Markup("<code>{}</code>"))
    return Markup().join(forms[index % 2].format(part) for index, part in enumerate(parts))


def _escape_template_value(value: object) -> object:
    """Escape control characters in a string value, because HTML does not allow them."""
    return escape_control_characters(value) if type(value) is str else value


@cache
def _create_environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("p2pftl.reporting.report"),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=_escape_template_value,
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
        "times": formatting.format_repeat_count,
        "with_code": _mark_code,
    }
    macros = vars(environment.get_template("macros.html").module)
    environment.globals |= {name: macro for name, macro in macros.items() if name[0] != "_"}
    environment.globals |= {"Cell": Cell, "Table": Table}
    return environment
