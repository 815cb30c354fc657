"""Pages of the site that are made from the code: the API, scenario keys and error messages."""

from __future__ import annotations

import ast
import html
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import p2pftl
from p2pftl import codes
from p2pftl.scenario.schema import build_json_schema

Schema = dict[str, Any]
BOUNDS = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
TYPES = {"string": "text", "boolean": "`true`, `false`", "null": "`null`", "array": "list"}
OWN = "[a class of your own](extending.md)"


def render_api() -> str:
    """Return the page that mkdocstrings fills from the docstrings."""
    names = [*reversed(p2pftl.__all__), "open"]
    paths = [f"api.{name}" for name in sorted(names, key=str.istitle)] + ["errors.P2pftlError"]
    parts = [
        f"::: p2pftl.{path}\n    options: {{heading: p2pftl.{path.removeprefix('api.')}}}"
        for path in paths
    ]
    intro = "What `import p2pftl` offers. [From Python](python.md) shows it at work."
    return "\n\n".join(["# Python API", intro, *parts])


def render_scenario_keys() -> str:
    """Return a section for each mapping in the JSON schema of a scenario."""
    sections = [
        "# All scenario keys\n\nMade from the code, as `p2pftl schema` is."
        " [A scenario](scenario.md) explains how the keys work together."
    ]
    waiting, anchors, chapter = [("", "", build_json_schema())], {}, None
    while waiting:
        path, anchor, mapping = waiting.pop()
        if chapter != (chapter := path.partition(".")[0]):
            sections.append(f"## {chapter or 'Top level'}")
        choice = _find_choice(mapping)
        if choice or "." in path:
            sections.append(f"### {path}{f': {choice}' * bool(choice)} {{#{anchor}}}")
        elif anchor:
            sections.append(f'<a id="{anchor}"></a>')
        sections.append(_escape_prose(mapping.get("description", "")))
        children: list[tuple[str, str, Schema]] = []
        for key, value in mapping["properties"].items():
            if choice and value.get("const") == choice:  # it is in the heading
                continue
            values = _describe_values(value, f"{path}.{key}".lstrip("."), anchors, children)
            default = f" · default `{json.dumps(value['default'])}`" if "default" in value else ""
            default = " · **required**" if key in mapping.get("required", ()) else default
            meaning = _escape_prose(value.get("description", ""))
            sections.append(f"`{key}`{default}\n:   {meaning}<br>*Values:* {values}")
        waiting += reversed(children)
    return "\n\n".join(sections)


def _describe_values(
    schema: Schema, path: str, anchors: dict[str, str], children: list[tuple[str, str, Schema]]
) -> str:
    """Say what a key may be. A mapping is a link; at its first use it is added to `children`."""
    options = schema.get("oneOf") or schema.get("anyOf")
    if options and "properties" not in schema:
        if any(map(_find_choice, options)):  # an enum holds the same names, without their keys
            options = [option for option in options if "enum" not in option]
        texts = (_describe_values(option, path, anchors, children) for option in options)
        return ", ".join(sorted(dict.fromkeys(texts), key=OWN.__eq__))
    if schema.get("properties", {}).get("use", schema).get("description", "").startswith("FILE:"):
        return OWN
    if "not" in schema:
        return "settings of the policy that `method` chose"
    if "properties" in schema:
        choice, identity = _find_choice(schema), json.dumps(schema["properties"])
        if identity not in anchors:
            anchor = f"{path}.{choice or 'keys'}"
            anchors[identity] = anchor + "-2" * (anchor in anchors.values())
            children.append((path, anchors[identity], schema))
        first = ", ".join(list(schema["properties"])[:2])
        return f"[{choice or f'a mapping ({first}, …)'}](#{anchors[identity]})"
    if "enum" in schema or "const" in schema:
        return ", ".join(f"`{value}`" for value in schema.get("enum") or [schema["const"]])
    if isinstance(inner := schema.get("items") or schema.get("additionalProperties"), dict):
        kind = "list of" if "items" in schema else "for each name:"
        return f"{kind} {_describe_values(inner, path, anchors, children)}"
    kind = schema.get("type", "anything")
    limits = {sign: schema[key] for key, sign in BOUNDS.items() if key in schema}
    bounds = [
        f"{sign}&nbsp;{limit:{',' if isinstance(limit, int) else 'g'}}"
        for sign, limit in limits.items()
    ]
    return f"{TYPES.get(kind, kind)} {' and '.join(bounds)}".strip()


def _find_choice(schema: Schema) -> str:
    """Return the name after `use:` or `kind:` that chooses this mapping, or ""."""
    keys = schema.get("properties", {})
    return next((keys[key]["const"] for key in ("use", "kind") if "const" in keys.get(key, {})), "")


def _escape_prose(text: str) -> str:
    """Return text as one line of Markdown; code between backticks stays as it is."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"([|*\[])", r"\\\1", html.escape(part, False)) for part in parts[::2]]
    return "`".join(parts)


def render_error_messages(root: Path) -> str:
    """Return each error code with its line of docs/errors.md and its texts in the source."""
    messages = defaultdict(set)
    for file in (root / "p2pftl").rglob("*.py"):
        for code, message in find_messages(file.read_text("utf-8")):
            messages[code].add(message)
    sections = [
        "# Error messages\n\nThe texts of [the error codes](errors.md) as they stand in the code,"
        " to search for. `…` is filled in when the error occurs; a text that is put together"
        " elsewhere is not shown."
    ]
    table = (root / "docs/errors.md").read_text("utf-8")
    for code, cells in re.findall(r"^\| (E\d{3}) \| (.*)\|$", table, re.MULTILINE):
        fault, _, cure = cells.partition(" | ")
        lines = [f"- <samp>{_escape_prose(text)}</samp>" for text in sorted(messages[code])]
        sections += [f"## {code}", f"**What is wrong:** {fault}"]
        sections += [f"**What helps:** {cure}" if cure.strip() else "", "\n".join(lines)]
    return "\n\n".join(sections)


def find_messages(source: str) -> Iterator[tuple[str, str]]:
    """Yield code and text of each call that begins with an error code and a text."""
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.Module):
            continue
        body = [
            item for item in function.body if not isinstance(item, ast.FunctionDef | ast.ClassDef)
        ]
        nodes = [node for item in body for node in ast.walk(item) if hasattr(node, "lineno")]
        texts: dict[str, str] = {}  # of variables, such as `problem` and `fix`
        for node in sorted(nodes, key=lambda node: node.lineno):
            match node:
                case ast.Assign(targets=[ast.Name(id=name)], value=value):
                    texts[name] = _render_text(value, texts)
                case ast.Call(
                    args=[ast.Attribute(value=ast.Name(id="codes"), attr=code), *rest],
                    keywords=keywords,
                ):
                    parts = [*rest, *(word.value for word in keywords if word.arg == "fix")]
                    shown = [_render_text(part, texts) for part in parts]
                    text = "; ".join(part for part in shown if re.search("[a-z]", part))
                    if text:
                        yield getattr(codes, code), text


def _render_text(node: ast.expr, texts: dict[str, str]) -> str:
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=values):
            return "".join(_render_text(value, texts) for value in values)
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return _render_text(left, texts) + _render_text(right, texts)
        case ast.Name(id=name) if name in texts:
            return texts[name]
    return "…"
