"""The only relay of two sites declines before the first round."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from p2pftl.cli.hospital.node import run_node
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.node import sum_waiting
from p2pftl.hospital.node.driver import RunClock
from p2pftl.hospital.node.node import Node
from p2pftl.hospital.privacy.budget import describe_budget
from tests.support.hospital.federations import join_and_seal, make_private
from tests.support.hospital.nodes import federate, init_sites, read_fingerprint, write_pictures
from tests.support.hospital.table_sites import command

pytestmark = pytest.mark.slow

NAMES = "north", "south", "west"


def decline_at_relay(folder: Path, **changes: Any) -> None:
    made = federate(folder, **changes)
    for name in NAMES:
        join_and_seal(folder / name, folder / "lung.federation", read_fingerprint(made))
    command(folder / "north", "site", "decline", "--yes")


def run_sites(folder: Path, *names: str) -> list[int]:
    """Run the sites' nodes at the same time, and return their exit codes."""

    def run_site(name: str) -> int:
        site = folder / name / "site"
        return run_node(folder / "lung.federation", site, None, "local", True, None, False)

    with ThreadPoolExecutor(len(names)) as pool:
        return [*pool.map(run_site, names)]


def run_without_relay(folder: Path) -> list[int]:
    """Run south, while north's node is in another experiment, as after declining a proposal."""
    made = federate(folder, name="other")
    site = open_site(folder / "north/site")
    file = folder / "other.federation"
    other = validate_and_ask_consent(site, file, lambda rows: read_fingerprint(made))
    outline = other.file.terms.outline
    node = Node(other.site, outline, other.members, other.folder, {}, RunClock(), print)
    return asyncio.run(node.run(lambda _: asyncio.to_thread(run_sites, folder, "south")))


@pytest.fixture(autouse=True)
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sum_waiting, "MIN_RESTART_SECONDS", 0)
    init_sites(tmp_path, named=True)


def test_others_go_on_when_their_declined_relay_returns(tmp_path: Path) -> None:
    decline_at_relay(tmp_path, pace={"use": "synchronous", "deadline": 5})
    assert run_without_relay(tmp_path) == [3]
    assert run_sites(tmp_path, *NAMES) == [0, 0, 0]
    models = tmp_path.glob("*/site/lung-*/models/*.safetensors")
    assert {file.name[:5] for file in models} == {"ct-02", "ct-03"}


@pytest.mark.parametrize("method", ["private statistics", "private sum"])
def test_site_without_its_declined_relay_ends_at_no_cost(tmp_path: Path, method: str) -> None:
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    changes = make_private(tmp_path) | {"pace": {"use": "synchronous", "deadline": 1}}
    changes["secure_aggregation"] = {} if method == "private sum" else None
    decline_at_relay(tmp_path, **changes)
    site = open_site(tmp_path / "south/site")
    budget = describe_budget(site)
    assert run_without_relay(tmp_path) == [3]
    assert describe_budget(site) == budget
    assert not [*site.folder.glob("lung-*/models/*.safetensors")]
