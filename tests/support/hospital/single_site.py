"""Create, configure and run a federation with one site."""

from pathlib import Path
from typing import Any

import yaml
from typer.testing import Result

from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    name_patients,
    p2pftl,
    read_fingerprint,
    write_pictures,
)

ALONE = {"use": "complete", "twins": 1}
PRIVATE = {"privacy": {"epsilon": 6}, "transfer": "head"}


def init(folder: Path, *options: str, count: int = 6, named: bool = False) -> None:
    write_pictures(folder / "north/ct", 1, learnable=True, count=count)
    if named:
        name_patients(folder / "north/ct")
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    result = p2pftl(folder / "north", "site", "init", "north", url, "--twin=ct-01=ct", *options)
    assert result.exit_code == 0, result.output


def edit(folder: Path, **keys: Any) -> None:
    file = folder / "north/site/site.yaml"
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | keys))


def join(folder: Path, *command: str, **changes: Any) -> Result:
    """Make a federation, and give a command its file; by default `site check`."""
    fingerprint = read_fingerprint(federate(folder, sites="north", topology=ALONE, **changes))
    options = "lung.federation", "--site=north/site", "--accept", fingerprint
    return p2pftl(folder, *(command or ("site", "check")), *options)


def run(folder: Path, **changes: Any) -> Path:
    """Run a new federation, and return its folder."""
    before = {*folder.glob("north/site/lung-*")}
    result = join(folder, "run", "--executor=local", **changes)
    assert result.exit_code == 0, result.output
    (made,) = {*folder.glob("north/site/lung-*")} - before
    return made
