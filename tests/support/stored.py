"""Unpack the files that released versions wrote; see tests/stored/add_release.py."""

import os
import re
import tarfile
from contextlib import chdir
from pathlib import Path

from typer.testing import CliRunner

from tests.support.cli.app import app

ARCHIVES = Path(__file__).parents[1] / "stored/releases"
RELEASES = sorted(file.name.removesuffix(".tar.xz") for file in ARCHIVES.glob("*.tar.xz"))
WRITTEN_IN = Path("/tmp/p2pftl-release")


def unpack_release(release: str, target: Path, *parts: str) -> Path:
    """Unpack some top-level folders of a release's files, and return the first of them.

    The absolute paths in the YAML files are changed to the new place. All else stays as written.
    """
    with tarfile.open(ARCHIVES / f"{release}.tar.xz") as archive:
        wanted = (one for one in archive if Path(one.name).parts[:1] in [(p,) for p in parts])
        archive.extractall(target, wanted, filter="tar")  # keeps the permissions of key folders
    for file in target.rglob("*.yaml"):
        file.write_bytes(file.read_bytes().replace(os.fsencode(WRITTEN_IN), os.fsencode(target)))
    return target / parts[0]


def read_tree(folder: Path) -> dict[str, bytes]:
    """Return the content of each file below a folder, except logs and locks."""
    files = (file for file in folder.rglob("*") if file.suffix not in (".log", ".lock", ".pyc"))
    return {str(file.relative_to(folder)): file.read_bytes() for file in files if file.is_file()}


def call(folder: Path | str, command: str, expected: int = 0) -> str:
    """Run a command in `folder`, check its exit code, and return its output on one line."""
    with chdir(folder):
        result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
    assert result.exit_code == expected, result.output
    return " ".join(result.output.split())


def read_fingerprint(printed: str) -> str:
    """Return the fingerprint in the output of `p2pftl federate`."""
    (fingerprint,) = re.findall(r"\bfingerprint (\S{39})\b", printed)
    return str(fingerprint)
