"""Write a notebook's classes and functions to a Python file that actors can import."""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import re
import symtable
import sys
import textwrap
from collections.abc import Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

_FIX = "put the code into a Python file beside the scenario, and refer to it as FILE:NAME"


def write_module(objects: Mapping[str, object]) -> str:
    """Return the source of a module that defines the given objects and their dependencies.

    Args:
        objects: name -> class or function

    Raises:
        ScenarioError: E139 if an object's source is unavailable, or uses a variable that is not a
            literal
    """
    module = _Module()
    for name, value in objects.items():
        if not (inspect.isclass(value) or inspect.isfunction(value)) or not name.isidentifier():
            problem = f"classes: {name} must be a class or function with a valid Python name"
            raise ScenarioError(
                codes.USER_CODE_NOT_LOADED, problem, fix='write classes={"MyNet": MyNet}'
            )
        module.add_definition(name, value)
    return "\n\n".join(dict.fromkeys(module.statements)) + "\n"


class _Module:
    """The statements of a generated Python module, in dependency order."""

    def __init__(self) -> None:
        self.statements: list[str] = []
        self._values: dict[str, object] = {}

    def add_definition(self, name: str, value: Any) -> None:
        """Add the source of a class or function, preceded by its dependencies."""
        own_name = value.__name__
        namespace = _find_namespace(value)
        if self._claim_name(own_name, value):
            source = _read_source(value, namespace)
            if type(namespace.get("annotations")).__module__ == "__future__":
                self.statements.insert(0, "from __future__ import annotations")
            for needed in sorted(_list_free_names(source) & namespace.keys()):
                self._add_value(needed, namespace[needed], value.__module__)
                self.statements += _import_submodules(needed, namespace[needed], source)
            self.statements.append(source)
        if self._claim_name(name, value):
            self.statements.append(f"{name} = {own_name}")

    def _add_value(self, name: str, value: object, home: str) -> None:
        """Add the import, definition or literal assignment that binds `name` to `value`."""
        module = getattr(value, "__module__", None)
        own_name = getattr(value, "__name__", "")
        if module == home and (inspect.isclass(value) or inspect.isfunction(value)):
            self.add_definition(name, value)
            return
        self._claim_name(name, value)
        alias = f" as {name}" if name != own_name else ""
        if isinstance(value, ModuleType):
            self.statements.append(f"import {own_name}{alias}")
        elif module != home and getattr(sys.modules.get(module or ""), own_name, None) is value:
            self.statements.append(f"from {module} import {own_name}{alias}")
        elif _is_literal(value):
            self.statements.append(f"{name} = {value!r}")
        else:
            problem = (
                f"classes: the code uses {name}, a {type(value).__name__} that exists only in the"
                " notebook"
            )
            fix = f"create the value inside the class, or {_FIX}"
            raise ScenarioError(codes.USER_CODE_NOT_LOADED, problem, fix=fix)

    def _claim_name(self, name: str, value: object) -> bool:
        """Reserve a module-level name for `value`, and return whether the name is new."""
        is_new = name not in self._values
        if self._values.setdefault(name, value) is not value:
            problem = f"classes: two different objects are called {name}"
            raise ScenarioError(
                codes.USER_CODE_NOT_LOADED, problem, fix="rename one, or run their cells again"
            )
        return is_new


def _import_submodules(name: str, value: object, source: str) -> list[str]:
    """Return import statements for the submodules that `source` uses, such as `PIL.Image`."""
    if not (isinstance(value, ModuleType) and value.__name__ == name):
        return []
    paths = re.findall(rf"\b({name}(?:\.\w+)+)\.\w", source)
    return [f"import {p}" for p in paths if (module := sys.modules.get(p)) and module.__name__ == p]


def _is_literal(value: object) -> bool:
    with suppress(SyntaxError, ValueError):
        return bool(ast.literal_eval(repr(value)) == value)
    return False


def _list_functions(value: Any) -> list[Any]:
    """Return the methods of a class, or a function itself, if their source is available."""
    members = vars(value).values() if inspect.isclass(value) else [value]
    functions = [inspect.unwrap(member) for member in members if inspect.isfunction(member)]
    return [f for f in functions if linecache.getlines(f.__code__.co_filename)]


def _find_namespace(value: Any) -> dict[str, Any]:
    """Return the global and closure variables that are visible to a class or function."""
    namespace = dict(vars(sys.modules.get(value.__module__, builtins)))
    for function in _list_functions(value):
        if function.__globals__.get("__name__") == value.__module__:
            namespace |= {**function.__globals__, **inspect.getclosurevars(function).nonlocals}
    return namespace


def _read_source(value: Any, namespace: Mapping[str, Any]) -> str:
    """Return the source code of a class or function.

    `inspect` cannot find a class defined in a notebook, but each method records its cell. For a
    class without methods, the latest definition of that name in IPython's history is used.
    """
    with suppress(OSError, TypeError):
        if value.__name__.isidentifier():
            return textwrap.dedent(inspect.getsource(value)).rstrip()
    cells = ["".join(linecache.getlines(f.__code__.co_filename)) for f in _list_functions(value)]
    for cell in [*cells, *reversed(namespace.get("_ih", []))]:
        with suppress(SyntaxError):
            for node in reversed(list(ast.walk(ast.parse(cell)))):
                if isinstance(node, ast.ClassDef) and node.name == value.__name__:
                    first = min([node.lineno, *(part.lineno for part in node.decorator_list)])
                    lines = cell.split("\n")[first - 1 : node.end_lineno]
                    return textwrap.dedent("\n".join(lines)).rstrip()
    raise ScenarioError(
        codes.USER_CODE_NOT_LOADED,
        f"classes: the source code of {value.__name__} is not available, so it cannot be saved",
        fix=_FIX,
    )


def _list_free_names(source: str) -> set[str]:
    """Return the global names that a definition reads."""
    tables = [symtable.symtable(source, "notebook", "exec")]
    names = set()
    while tables:
        table = tables.pop()
        tables += table.get_children()
        symbols = table.get_symbols()
        names |= {s.get_name() for s in symbols if s.is_global() and s.is_referenced()}
    return names
