import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.hospital import sites as hospital
from tests.support.hospital import watched
from tests.support.hospital.privacy_sites import PrivateSite
from tests.support.hosts.namespaces import ROOT


@pytest.fixture
def watched_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run the nodes as `watched`. A test that fails shows their logs."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(hospital, "P2PFTL", (sys.executable, "-m", watched.__name__))
    yield
    for log in sorted(tmp_path.glob("*/node.log")):
        print(f"\n----- {log.parent.name}\n{log.read_text()[-6000:]}")


@pytest.fixture
def sites(tmp_path: Path, watched_nodes: None) -> Iterator[list[PrivateSite]]:
    """Three sites that are not created yet."""
    names = enumerate(("north", "south", "west"), 1)
    made = [PrivateSite(tmp_path / name, f"ct-0{k}", f"CT0{k}") for k, name in names]
    with ExitStack() as stack:
        for site in made:
            stack.callback(site.running.close)
        yield made
