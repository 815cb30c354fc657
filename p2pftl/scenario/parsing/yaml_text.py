"""Parse YAML strictly, and record the file location of each value for error messages.

Scalars are read as in YAML 1.2: `1e-3` and `5e7` are numbers, `no` and `off` are text. Everything
that could be misunderstood is an error with file, line and column (E103 to E117): duplicate keys,
numbers that look octal, dates, tags, infinite numbers, too many aliases, and deep nesting.
"""

import difflib
import errno
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path as File
from typing import Any

import yaml

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.bundled_scenarios import list_bundled_scenarios
from p2pftl.core.utils.terminal_text import CONTROL_CHARACTERS
from p2pftl.core.utils.text_files import decode_text
from p2pftl.scenario.parsing.scalars import Scalar, ScalarError, parse_scalar

KeyPath = tuple[str | int, ...]

MAX_BYTES = 1_000_000
MAX_DEPTH = 32
MAX_ALIASES = 100
MAX_VALUES = 100_000


@dataclass(frozen=True)
class Document:
    """The parsed values of a YAML document, with their locations in the file.

    Attributes:
        value: dicts, lists and scalars
        places: location of each value as "file:line:column", by key path
        keys: location of each mapping key, by key path
    """

    value: Any
    places: dict[KeyPath, str]
    keys: dict[KeyPath, str]

    def get_file_location(self, path: KeyPath, *, key: bool = False) -> str:
        """Return the file location of the value at `path`, or of its nearest parent."""
        if key and path in self.keys:
            return self.keys[path]
        while path and path not in self.places:
            path = path[:-1]
        return self.places.get(path, "")


def parse_yaml(text: str, name: str, *, fixed_place: str | None = None) -> Document:
    """Parse one YAML document.

    Args:
        name: the file name to show in locations, as in "quickstart.yaml:12:3"
        fixed_place: a single location for all values, instead of file, line and column

    Raises:
        ScenarioError: E105 (syntax), E106 (two documents), E107 (control character), E108
            (duplicate key), E111 to E116
    """
    try:
        return _DocumentBuilder(name, fixed_place).build_document(text)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        column = error.position - (text.rfind("\n", 0, error.position) + 1) + 1
        place = fixed_place or f"{name}:{line}:{column}"
        problem = (
            f"the YAML contains a control character (U+{ord(text[error.position]):04X}) at"
            f" character {error.position}"
        )
        raise ScenarioError(
            codes.INVALID_ENCODING, problem, where=place, fix="save the file as plain UTF-8 text"
        ) from None
    except yaml.MarkedYAMLError as error:
        raise _explain_syntax_error(error, name, fixed_place) from None


_provided: ContextVar[tuple[File, Document] | None] = ContextVar("provided_document", default=None)


@contextmanager
def use_in_memory_document(path: File, document: Document) -> Iterator[None]:
    """Make `read_document(path)` return `document` inside the `with` block."""
    token = _provided.set((path, document))
    try:
        yield
    finally:
        _provided.reset(token)


def read_document(path: File) -> Document:
    """Read a YAML file whose top level is a mapping.

    Raises:
        ScenarioError: E101 to E104, E117, and the errors of `parse_yaml`
    """
    if (provided := _provided.get()) and provided[0] == path:
        return provided[1]
    document = parse_yaml(_read_text(path), str(path))
    if document.value is None:
        raise ScenarioError(
            codes.EMPTY_FILE,
            "the scenario is empty",
            where=str(path),
            fix="`p2pftl new NAME` writes a starter scenario",
        )
    if not isinstance(document.value, dict):
        kind = "a list" if isinstance(document.value, list) else "a single value"
        raise ScenarioError(
            codes.NOT_A_MAPPING,
            f"the file contains {kind}, but a scenario must be a mapping (key: value)",
            where=document.get_file_location(()),
            fix="start with a line such as `name: my-scenario`",
        )
    return document


def _read_text(path: File) -> str:
    """Read a UTF-8 file of at most `MAX_BYTES`, raising `ScenarioError` on any failure."""
    try:
        if path.exists() and not path.is_file():
            kind = "a folder" if path.is_dir() else "not a regular file"
            raise ScenarioError(
                codes.FILE_NOT_ACCESSIBLE,
                f"the path is {kind}, but a YAML file is needed",
                where=str(path),
                fix=_suggest_file_inside(path),
            )
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise ScenarioError(
            codes.SCENARIO_NOT_FOUND,
            "no such scenario",
            where=str(path),
            fix=_suggest_scenario(path),
        ) from None
    except (OSError, ValueError) as error:
        number = error.errno if isinstance(error, OSError) else None
        name = errno.errorcode.get(number or 0, "EINVAL")
        raise ScenarioError(
            codes.FILE_NOT_ACCESSIBLE,
            f"the file cannot be read ({name})",
            where=str(path),
            fix="check the name and its permissions",
        ) from None
    if len(data) > MAX_BYTES:
        raise ScenarioError(
            codes.FILE_TOO_LARGE,
            "the YAML file is larger than 1 MB",
            where=str(path),
            fix="put data into other files, and write their names into the scenario",
        )
    text, guessed_line = decode_text(data)
    if guessed_line:
        raise ScenarioError(
            codes.INVALID_ENCODING,
            "the line is not UTF-8",
            where=f"{path}:{guessed_line}",
            fix="save the file as plain UTF-8 text",
        )
    return text


def _suggest_scenario(path: File) -> str:
    """Suggest a scenario with a similar name: in the same folder, in `scenarios/`, or bundled."""
    folders = [File("scenarios"), path.parent]  # for equal names, the second folder wins
    by_name = {file.name: file for folder in folders for file in _list_yaml_files(folder)}
    by_stem = {file.stem: file for file in by_name.values()}
    if similar := difflib.get_close_matches(path.name, by_name, n=1):
        return f"did you mean {by_name[similar[0]]}?"
    if similar := difflib.get_close_matches(path.stem, by_stem, n=1):
        return f"did you mean {by_stem[similar[0]]}?"
    if similar := difflib.get_close_matches(path.stem, list_bundled_scenarios(), n=1, cutoff=0.8):
        return f"did you mean the bundled scenario {similar[0]}?"
    if by_name:
        return "available: " + ", ".join(sorted(by_name)[:8])
    return "`p2pftl new NAME` writes one"


def _suggest_file_inside(path: File) -> str:
    files = _list_yaml_files(path)
    if not files:
        return "give the path of a .yaml file"
    return "the folder contains: " + ", ".join(file.name for file in files[:8])


def _list_yaml_files(folder: File) -> list[File]:
    try:
        return sorted(item for item in folder.iterdir() if item.suffix in (".yaml", ".yml"))
    except OSError, ValueError:
        return []


@dataclass(frozen=True)
class _Node:
    """A node of the YAML syntax tree, before aliases are expanded.

    Attributes:
        content: a scalar, a list of nodes, or a list of (key, location of the key, node)
        kind: "scalar", "list" or "mapping"
    """

    content: Any
    place: str
    kind: str
    size: int


class _DocumentBuilder:
    """Builder that converts the YAML parser's events into one `Document`."""

    def __init__(self, name: str, fixed: str | None) -> None:
        self._name = name
        self._fixed = fixed
        self._anchors: dict[str, _Node | None] = {}
        self._aliases = 0

    def build_document(self, text: str) -> Document:
        """Parse YAML text into a `Document`, whose value is None if the text is empty."""
        events = iter(yaml.parse(text, yaml.SafeLoader))
        next(events)  # skip the start of the stream
        first = next(events)
        if isinstance(first, yaml.StreamEndEvent):
            return Document(None, {(): self._fixed or f"{self._name}:1:1"}, {})
        root = self._read_node(next(events), events, 0)
        next(events)  # skip the end of the document
        after = next(events)
        if not isinstance(after, yaml.StreamEndEvent):
            self._refuse(
                codes.MULTIPLE_DOCUMENTS,
                "a second document starts here, but a scenario must be a single YAML document",
                self._format_place(after),
                "keep one document per file",
            )
        document = Document(None, {}, {})
        value = self._build_value(root, (), document)
        return Document(value, document.places, document.keys)

    def _format_place(self, event: yaml.Event) -> str:
        mark = event.start_mark
        return self._fixed or (
            f"{self._name}:{mark.line + 1}:{mark.column + 1}" if mark else self._name
        )

    def _refuse(self, code: str, problem: str, place: str, fix: str) -> None:
        raise ScenarioError(code, problem, where=place, fix=fix)

    def _read_node(self, event: yaml.Event, events: Iterator[yaml.Event], depth: int) -> _Node:
        place = self._format_place(event)
        anchor = event.anchor if isinstance(event, yaml.NodeEvent) else None
        if isinstance(event, yaml.AliasEvent):
            return self._resolve_alias(anchor or "", place)
        if isinstance(event, yaml.ScalarEvent | yaml.CollectionStartEvent) and (tag := event.tag):
            self._refuse(
                codes.YAML_TAG,
                f"tag {tag[:40]}: tags are not allowed",
                place,
                "remove it; quote the value if it is text",
            )
        if depth > MAX_DEPTH:
            self._refuse(
                codes.NESTED_TOO_DEEPLY,
                f"the YAML is nested deeper than {MAX_DEPTH} levels",
                place,
                "a scenario needs about 5",
            )
        # None marks an anchor that is still being read, so that a recursive alias is detected.
        if anchor:
            self._anchors[anchor] = None
        if isinstance(event, yaml.ScalarEvent):
            node = _Node(self._read_scalar(event, place), place, "scalar", 1)
        elif isinstance(event, yaml.SequenceStartEvent):
            items = self._read_items(events, depth)
            node = _Node(items, place, "list", 1 + sum(item.size for item in items))
        else:
            entries = self._read_entries(events, depth)
            node = _Node(entries, place, "mapping", 1 + sum(entry[2].size for entry in entries))
        # Nested aliases grow exponentially, so limit the size before they are expanded.
        if node.size > MAX_VALUES:
            self._refuse(
                codes.TOO_MANY_ALIASES,
                f"aliases expand to more than {MAX_VALUES:,} values",
                place,
                "write the values out",
            )
        if anchor:
            self._anchors[anchor] = node
        return node

    def _resolve_alias(self, anchor: str, place: str) -> _Node:
        self._aliases += 1
        if self._aliases > MAX_ALIASES:
            self._refuse(
                codes.TOO_MANY_ALIASES,
                f"the YAML has more than {MAX_ALIASES} aliases",
                place,
                "write the values out",
            )
        if anchor not in self._anchors:
            self._refuse(
                codes.SYNTAX_ERROR,
                f"*{anchor[:40]}: no such anchor above",
                place,
                f"mark the value with &{anchor[:40]} first",
            )
        node = self._anchors[anchor]
        if node is None:
            raise ScenarioError(
                codes.TOO_MANY_ALIASES,
                f"the YAML alias *{anchor[:40]} contains itself",
                where=place,
                fix="write the values out",
            )
        return node

    def _read_scalar(self, event: yaml.ScalarEvent, place: str) -> Scalar:
        if found := CONTROL_CHARACTERS.search(event.value):  # written as an escape: "\\x1b"
            raise ScenarioError(
                codes.INVALID_ENCODING,
                f"a string contains a control character (U+{ord(found[0]):04X})",
                where=place,
                fix="remove it",
            )
        if event.style is not None:
            return str(event.value)
        try:
            return parse_scalar(event.value)
        except ScalarError as refused:
            raise ScenarioError(
                refused.code, refused.problem, where=place, fix=refused.fix
            ) from None

    def _read_items(self, events: Iterator[yaml.Event], depth: int) -> list[_Node]:
        items = []
        while not isinstance(event := next(events), yaml.SequenceEndEvent):
            items.append(self._read_node(event, events, depth + 1))
        return items

    def _read_entries(
        self, events: Iterator[yaml.Event], depth: int
    ) -> list[tuple[str, str, _Node]]:
        """Read the entries of a mapping. Explicit keys override keys merged in with `<<`."""
        entries: dict[str, tuple[str, str, _Node]] = {}
        merged: dict[str, tuple[str, str, _Node]] = {}
        while not isinstance(event := next(events), yaml.MappingEndEvent):
            merge = (
                isinstance(event, yaml.ScalarEvent) and event.style is None and event.value == "<<"
            )
            key, place = self._read_key(event, events, depth)
            node = self._read_node(next(events), events, depth + 1)
            if merge:
                for entry in self._list_merged_entries(node):
                    merged.setdefault(entry[0], entry)
                continue
            if key in entries:
                problem = f"{key} is written twice, first at {entries[key][1]}"
                self._refuse(codes.DUPLICATE_KEY, problem, place, "keep one of them")
            entries[key] = (key, place, node)
        return [*entries.values(), *(entry for key, entry in merged.items() if key not in entries)]

    def _read_key(
        self, event: yaml.Event, events: Iterator[yaml.Event], depth: int
    ) -> tuple[str, str]:
        node = self._read_node(event, events, depth + 1)
        if node.kind != "scalar" or not isinstance(node.content, str):
            subject = f"{node.content}: " if node.kind == "scalar" else ""
            self._refuse(
                codes.AMBIGUOUS_TEXT, f"{subject}a key must be text", node.place, "quote it"
            )
        return str(node.content), node.place

    def _list_merged_entries(self, node: _Node) -> list[tuple[str, str, _Node]]:
        parts = node.content if node.kind == "list" else [node]
        if any(part.kind != "mapping" for part in parts):
            self._refuse(
                codes.SYNTAX_ERROR,
                "<< takes a mapping or a list of mappings",
                node.place,
                "write <<: *anchor",
            )
        return [entry for part in parts for entry in part.content]

    def _build_value(self, node: _Node, path: KeyPath, into: Document) -> object:
        if len(path) > MAX_DEPTH:
            self._refuse(
                codes.NESTED_TOO_DEEPLY,
                f"the YAML is nested deeper than {MAX_DEPTH} levels",
                node.place,
                "a scenario needs about 5",
            )
        into.places[path] = node.place
        if node.kind == "scalar":
            return node.content
        if node.kind == "list":
            return [
                self._build_value(item, (*path, at), into) for at, item in enumerate(node.content)
            ]
        values = {}
        for key, place, child in node.content:
            into.keys[(*path, key)] = place
            values[key] = self._build_value(child, (*path, key), into)
        return values


# Each entry holds a fragment of PyYAML's message, the problem to report, and the fix.
_SYNTAX_ERRORS = (
    ("\\t", "a tab is used for indentation", "indent with spaces"),
    ("undefined tag handle", "tags are not allowed", "remove it; quote the value if it is text"),
    (
        "mapping values are not allowed",
        "a `:` is not allowed here",
        "check the indentation above, or quote the text",
    ),
    ("expected ',' or", "a bracket is not closed", "add the missing ] or }"),
    ("flow node", "a bracket is not closed", "add the missing ] or }"),
    ("node content", "a value is missing", "add it, or close the bracket above"),
    ("unexpected end of stream", "a quote is not closed", "add the missing quote"),
    ("could not find expected ':'", "not a `key: value` line", "add the colon, or quote the text"),
    (
        "expected <block end>",
        "the indentation does not fit the lines above",
        "align the line with those above",
    ),
    ("cannot start any token", "a character that cannot start a value", "quote the text"),
    ("unknown escape", "an unknown escape in double quotes", "use single quotes"),
)


def _explain_syntax_error(
    error: yaml.MarkedYAMLError, name: str, fixed: str | None
) -> ScenarioError:
    parser_message = error.problem or ""
    problem, fix = next(
        ((problem, fix) for part, problem, fix in _SYNTAX_ERRORS if part in parser_message),
        ("this is not valid YAML", "check brackets, quotes and indentation"),
    )
    mark = error.problem_mark or error.context_mark
    place = fixed or (f"{name}:{mark.line + 1}:{mark.column + 1}" if mark else name)
    opened = error.context_mark
    if opened and ("bracket" in problem or "quote is" in problem) and not fixed:
        problem += f" (opened at line {opened.line + 1}, column {opened.column + 1})"
    code = codes.YAML_TAG if "tag handle" in parser_message else codes.SYNTAX_ERROR
    return ScenarioError(code, problem, where=place, fix=fix)
