"""Let other processes import the same modules as this one, and none of the working folder."""

import os
import sys

# Python accepts any value. This one tells p2pftl's setting from the user's.
_SAFE_PATH_BY_US = ("PYTHONSAFEPATH", "p2pftl")


def keep_children_from_working_folder() -> None:
    """Keep every Python that this process starts from importing files of the working folder.

    Libraries start Python too. Since Python 3.14, a progress bar of tqdm is enough to start the
    resource tracker of multiprocessing with `python -c`, which searches that folder first.
    """
    os.environ.setdefault(*_SAFE_PATH_BY_US)


def copy_users_environment() -> dict[str, str]:
    """Return the environment for a command of the user, whose script may import its neighbours."""
    return dict(item for item in os.environ.items() if item != _SAFE_PATH_BY_US)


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
