"""Let a file that a scenario names import the other modules of its project, and track them."""

import hashlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.fingerprints import is_library

_added_folders: set[str] = set()
_imported: dict[str, dict[Path, str]] = {}


class ModuleClashError(ScenarioError):
    """Two projects in one process have a module of the same name."""


def add_project_folder(folder: Path) -> None:
    """Put a folder on the import path, after the installed packages and before other projects.

    It stays there, because a function may import a module only when it is called.

    Raises:
        ModuleClashError: E139 if a module of the folder was already imported from another project
    """
    own = str(folder)
    others = _added_folders - {own}
    paths = folder.glob("*") if others else ()
    for path in paths:
        module = sys.modules.get(path.name.removesuffix(".py"))
        file = Path(getattr(module, "__file__", None) or "")
        home = file.parent.parent if file.name == "__init__.py" else file.parent
        if str(home) in others:
            problem = f"this process has already imported {path.name} from the project in {home}"
            fix = "run each project in a Python process of its own"
            raise ModuleClashError(codes.USER_CODE_NOT_LOADED, problem, where=own, fix=fix)
    if own in sys.path and own not in _added_folders:  # the user has put it there
        return
    _added_folders.add(own)
    with suppress(ValueError):
        sys.path.remove(own)
    later = (index for index, entry in enumerate(sys.path) if entry in others)
    sys.path.insert(next(later, len(sys.path)), own)


@contextmanager
def record_imports(importer: str) -> Iterator[None]:
    """Record the user's modules that the first import of the module `importer` brings with it."""
    if importer in sys.modules:
        yield
        return
    before = set(sys.modules)
    yield
    names = [name for name in sys.modules.keys() - before - {importer} if not is_library(name)]
    files = [Path(vars(sys.modules[name]).get("__file__") or "") for name in names]
    _imported[importer] = {file: hash_file(file) for file in files if file.is_file()}


def list_imported_files(importer: str) -> Mapping[Path, str]:
    """Return the files that `record_imports` has recorded, each with its SHA-256 at that time."""
    return _imported.get(importer, {})


def hash_file(file: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal, or "" if it cannot be read."""
    with suppress(OSError):
        return hashlib.sha256(file.read_bytes()).hexdigest()
    return ""


def list_places(file: Path, folder: Path) -> list[str]:
    """Return the paths by which a record in `folder` refers to a file: relative, then absolute."""
    return [os.path.relpath(file, folder), str(file)]


def choose_place(places: Sequence[str], folder: Path) -> Path:
    """Return the file for a result of `list_places`.

    The relative path holds if a project was moved or copied with its runs, and else the absolute.
    """
    moved = Path(os.path.abspath(folder / places[0]))
    return moved if moved.is_file() else Path(places[-1])
