"""Manage the folder `figures` of a run or a comparison, and remove stale files.

`p2pftl figures` lists what it wrote there. So these files can be removed when the results change,
and what a user has added or edited stays.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

FIGURES_FOLDER = "figures"
LIST_FILE = ".written"


def record_figure(file: Path) -> None:
    """Add a file that was just written to the list of its folder."""
    with (file.parent / LIST_FILE).open("a", encoding="utf-8") as lines:
        lines.write(f"{_describe_file(file)}\n")


def remove_figures(results: Path) -> None:
    """Remove the figures that were written into the folder `results`, unless they were edited."""
    folder = results / FIGURES_FOLDER
    with suppress(OSError):  # most have none, and figures are no reason to stop a run
        written = set((folder / LIST_FILE).read_text("utf-8", errors="replace").splitlines())
        for file in list(folder.iterdir()):
            if file.is_file() and _describe_file(file) in written:
                file.unlink()
        (folder / LIST_FILE).unlink()
        folder.rmdir()  # if it is empty


def _describe_file(file: Path) -> str:
    return f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}"
