"""Test which members a site reports as told of its decline."""

import asyncio
from pathlib import Path

from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.consortium.roster import decline_experiment
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.node.driver import RunClock
from p2pftl.hospital.node.node import Node
from tests.support.hospital.nodes import federate, init_sites, read_fingerprint


def test_first_decline_notice_is_confirmed_only_by_a_running_node(tmp_path: Path) -> None:
    init_sites(tmp_path)
    fingerprint = read_fingerprint(federate(tmp_path))
    north, south, west = (
        validate_and_ask_consent(
            open_site(tmp_path / name / "site"), tmp_path / "lung.federation", lambda _: fingerprint
        )
        for name in ("north", "south", "west")
    )
    assert decline_experiment(find_experiment(west.site, None)) == []

    outline = north.file.terms.outline
    node = Node(north.site, outline, north.members, north.folder, {}, RunClock(), print)
    experiment = find_experiment(south.site, None)
    told = asyncio.run(node.run(lambda _: asyncio.to_thread(decline_experiment, experiment)))
    assert list(node.board.declines) == ["south"]
    assert told == ["north"]
