"""Keep nodes running, and wait for their status."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.hospital.nodes import p2pftl
from tests.support.waiting import PATIENCE

SITES = "north", "south", "west"


@contextmanager
def stay(sites_folder: Path, site: str, fingerprint: str) -> Iterator[subprocess.Popen[bytes]]:
    options = "--stay", "--executor=local", "--accept", fingerprint
    command = [sys.executable, "-m", "p2pftl", "run", "../lung.federation", *options]
    with (
        (sites_folder / f"{site}.log").open("a") as log,
        subprocess.Popen(command, cwd=sites_folder / site, stdout=log, stderr=log) as node,
    ):
        try:
            yield node
        finally:
            node.kill()


def wait_for(sites_folder: Path, holds: Callable[[], object]) -> None:
    until = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < until, [
            log.read_text()[-1500:] for log in sites_folder.glob("*.log")
        ]
        time.sleep(0.2)


def wait_for_status(sites_folder: Path, site: str, *parts: str) -> None:
    def is_shown() -> bool:
        output = p2pftl(sites_folder / site, "site", "status").output
        return all(part in output for part in parts)

    wait_for(sites_folder, is_shown)
