"""Fixtures for tests of nodes that receive studies, each in a process of its own."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hospital.pacs_sites import Tap
from tests.support.hosts.namespaces import ROOT
from tests.support.hosts.traffic_tap import TAP


@pytest.fixture
def tap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Tap]:
    """Watch the processes that start from now on; a test that fails shows the nodes' logs."""
    (folder := tmp_path / "tap").mkdir()
    install = (
        f"import tests.support.hospital.tap\ntests.support.hospital.tap.install({str(folder)!r})\n"
    )
    (folder / "sitecustomize.py").write_text(TAP + install)
    monkeypatch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{ROOT}")
    yield Tap(folder)
    for log in sorted(tmp_path.glob("*/node.log")):
        print(f"\n----- {log.parent.name}\n{log.read_text()[-6000:]}")
