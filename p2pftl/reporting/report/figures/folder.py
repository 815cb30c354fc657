"""Track exported figure files and remove them when they become stale.

`p2pftl figures` records the name and hash of each file that it writes to the `figures` folder.
These files are removed when the results change. Files that the user added or edited are kept.
"""

import hashlib
from contextlib import suppress
from pathlib import Path

FIGURES_FOLDER = "figures"
LIST_FILE = ".written"


def record_figure(file: Path) -> None:
    """Record the name and hash of an exported figure in its folder's manifest."""
    with (file.parent / LIST_FILE).open("a", encoding="utf-8") as lines:
        lines.write(f"{_describe_file(file)}\n")


def remove_figures(results: Path) -> None:
    """Remove the exported figures of the `results` folder, except edited files."""
    folder = results / FIGURES_FOLDER
    with suppress(OSError):  # most runs have no figures, and a failure must not stop a run
        written = set((folder / LIST_FILE).read_text("utf-8", errors="replace").splitlines())
        for file in list(folder.iterdir()):
            if file.is_file() and _describe_file(file) in written:
                file.unlink()
        (folder / LIST_FILE).unlink()
        folder.rmdir()  # if it is empty


def _describe_file(file: Path) -> str:
    return f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}"
