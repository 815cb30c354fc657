"""Find the user's modules that some code imports, also inside functions, without running it."""

import ast
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path

from p2pftl.core.plugins.fingerprints import is_library_spec

_IMPORT_FUNCTIONS = ("import_module", "__import__")
_ANY = "*"  # ends a name that is computed at run time


def list_import_names(source: bytes, package: str = "") -> Iterator[str]:
    """Yield the absolute names that a file may import. Some are attributes, and no modules.

    Args:
        package: the package of the file, for its relative imports
    """
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:  # the import itself reports this
        return
    for node in ast.walk(tree):
        with suppress(ImportError):  # a relative import outside a package
            yield from [resolve_name(name, package) for name in _read_names(node)]


def find_project_files(names: Iterable[str], project: Path | None) -> set[Path]:
    """Return the files of the user's modules among `names`, and of all that those import.

    A name that is computed at run time stands for each module that it could be.

    Args:
        project: a folder that is searched before the import path, except for libraries
    """
    files: set[Path] = set()
    pending = [*names]
    seen = set()
    while pending:
        name = pending.pop()
        if name in seen:
            continue
        seen.add(name)
        for spec in _find_specs(name, project):
            if spec.origin and (file := Path(spec.origin)) not in files and file.is_file():
                files.add(file)
                with suppress(OSError):
                    pending += list_import_names(file.read_bytes(), spec.parent or "")
        if name.endswith(_ANY):
            pending += _list_candidates(name.removesuffix(_ANY), project)
    return files


def _read_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Import(names=aliases):
            yield from (alias.name for alias in aliases)
        case ast.ImportFrom(module=module, names=aliases, level=level):
            base = "." * level + (f"{module}." if module else "")
            yield from (base + alias.name for alias in aliases)
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=[first, *_]):
            if name in _IMPORT_FUNCTIONS:
                yield _read_computed_name(first)


def _read_computed_name(node: ast.expr) -> str:
    """Return a constant name, or else its constant start followed by `_ANY`."""
    match node:
        case ast.Constant(value=str(name)):
            return name
        case ast.JoinedStr(values=[start, *_]) | ast.BinOp(left=start, op=ast.Add()):
            return _read_computed_name(start).removesuffix(_ANY) + _ANY
    return _ANY


def _find_specs(name: str, project: Path | None) -> list[ModuleSpec]:
    """Return the user's packages along a dotted name and its module, as far as they exist."""
    top, *parts = name.split(".")
    spec = _find_top_level(top, project)
    specs = []
    while spec:
        specs.append(spec)
        if not (parts and spec.submodule_search_locations):
            break
        # Under its bare name, because a namespace package would ask for its imported parent.
        inner = PathFinder.find_spec(part := parts.pop(0), [*spec.submodule_search_locations])
        if inner:
            places = inner.submodule_search_locations
            inner.submodule_search_locations = None if places is None else [*places]
            inner.name = f"{spec.name}.{part}"
        spec = inner
    return specs


def _find_top_level(name: str, project: Path | None) -> ModuleSpec | None:
    if not name.isidentifier() or name == "__main__" or name in sys.stdlib_module_names:
        return None
    found = None
    with suppress(ImportError, ValueError):
        found = find_spec(name)
    if found and is_library_spec(name, found):
        return None
    return (PathFinder.find_spec(name, [str(project)]) if project else None) or found


def _list_candidates(start: str, project: Path | None) -> Iterator[str]:
    """Yield the names of the user's modules that begin with `start`, and those in packages."""
    package, dot, prefix = start.rpartition(".")
    folders: Sequence[str | Path] = [project] if project else []
    if package:
        specs = [spec for spec in _find_specs(package, project) if spec.name == package]
        folders = [place for spec in specs for place in spec.submodule_search_locations or ()]
    for path in (path for folder in folders for path in Path(folder).glob(f"{prefix}*")):
        if path.suffix == ".py":
            yield f"{package}{dot}{path.stem}"
        elif path.name.isidentifier() and any(path.glob("*.py")):
            yield f"{package}{dot}{path.name}.{_ANY}"
