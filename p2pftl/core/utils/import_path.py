"""Describe this process's import path, so that other processes can import the same modules."""

from __future__ import annotations

import os
import sys


def list_import_path() -> list[str]:
    """Return `sys.path` with absolute paths, which mean the same in any working folder."""
    # The import system ignores entries that are no strings.
    return [_make_absolute(entry) for entry in sys.path if isinstance(entry, str)]


def export_import_path() -> dict[str, str]:
    """Return the environment variable that gives a child of `python -P` this import path."""
    return {"PYTHONPATH": os.pathsep.join(list_import_path())}


def _make_absolute(entry: str) -> str:
    path = os.path.abspath(entry)
    # An editable install may add a name that is no path, and that only its own finder knows.
    return path if os.path.exists(path) else entry
