"""Sites in processes of their own run one experiment after another."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pftl.core import codes
from tests.support.hospital.copies import read_split
from tests.support.hospital.nodes import (
    SCENARIO,
    federate,
    init_sites,
    p2pftl,
    read_error,
    read_fingerprint,
)
from tests.support.hospital.proposals import CODE, answer, get_store, propose, reuse_data
from tests.support.hospital.renewal import renew, replace_card
from tests.support.hospital.running_sites import SITES, stay, wait_for, wait_for_status
from tests.support.hospital.single_site import ALONE, PRIVATE, init
from tests.support.waiting import PATIENCE


@pytest.mark.slow
def test_three_sites_run_consecutive_experiments_with_key_renewal_between(tmp_path: Path) -> None:
    sites_folder = tmp_path
    init_sites(sites_folder, "--share-scores")
    first = read_fingerprint(federate(sites_folder))
    with ExitStack() as stack:
        nodes = {site: stack.enter_context(stay(sites_folder, site, first)) for site in SITES}
        for site in SITES:
            wait_for_status(sites_folder, site, "standing by")
        split = read_split(sites_folder / "south/site")

        assert read_error(p2pftl(sites_folder / "south", "site", "renew")).startswith(
            codes.FOLDER_LOCKED
        )
        nodes["south"].terminate()
        assert nodes["south"].wait(PATIENCE) == 143
        card = renew(sites_folder, "south")
        replace_card(sites_folder, "south")
        nodes["south"] = stack.enter_context(stay(sites_folder, "south", first))
        wait_for_status(sites_folder, "west", "site confirm south")
        wait_for(
            sites_folder,
            lambda: "site confirm south" in (sites_folder / "west/site/p2pftl.log").read_text(),
        )
        assert (
            p2pftl(sites_folder / "west", "site", "confirm", "south", "--accept", card).exit_code
            == 0
        )

        mark = sites_folder / "imported"
        (sites_folder / "unwanted_rule.py").write_text(CODE.format(mark=str(mark)))
        propose(sites_folder, aggregator="unwanted_rule:Rule")
        mark.unlink()
        for site in SITES:
            wait_for_status(sites_folder, site, "site approve")
        second = propose(sites_folder, rounds=3, method="gossip_exact", secure_aggregation={})
        for site in SITES:  # the relay goes on before the others have the proposal
            wait_for(
                sites_folder,
                lambda site=site: get_store(sites_folder, site).read_proposal_number() == 2,
            )
            reuse_data(sites_folder, second, site)
            assert answer(sites_folder, "--accept", second, site=site).exit_code == 0
        for site in SITES:
            wait_for_status(sites_folder, site, second, "standing by")
        assert [node.poll() for node in nodes.values()] == [None] * 3
    assert not mark.exists()
    assert read_split(sites_folder / "south/site") == split
    for name, rounds in (("lung", 2), ("next", 3)):
        summaries = [
            json.loads(f.read_text()) for f in sites_folder.glob(f"*/site/{name}-*/summary.json")
        ]
        assert [summary["status"] for summary in summaries] == ["done"] * 3
        assert {twin["rounds"] for s in summaries for twin in s["twins"].values()} == {rounds}


@pytest.mark.slow
def test_site_runs_next_experiment_after_approving_one_over_privacy_budget(
    tmp_path: Path,
) -> None:
    sites_folder = tmp_path
    init(sites_folder, named=True)
    slow = {"rounds": 50, "live": {"round_seconds": 60}}
    first = read_fingerprint(
        federate(sites_folder, sites="north", topology=ALONE, **PRIVATE, **slow)
    )
    with stay(sites_folder, "north", first):
        wait_for_status(sites_folder, "north", "1/50")
        greedy = propose(sites_folder, topology=ALONE, transfer="head", privacy={"epsilon": 8})
        reuse_data(sites_folder, greedy, "north")
        assert answer(sites_folder, "--accept", greedy, site="north").exit_code == 0
        wait_for_status(sites_folder, "north", greedy, codes.SITE_LIMIT, "standing by")
        modest = propose(sites_folder, topology=ALONE, transfer="head", privacy={"epsilon": 1})
        reuse_data(sites_folder, modest, "north")
        assert answer(sites_folder, "--accept", modest, site="north").exit_code == 0
        wait_for_status(sites_folder, "north", modest, f"{SCENARIO['rounds']}/2", "standing by")
