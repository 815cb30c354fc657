"""Four private sites with folders, of which one is off for a long time, is late or declines."""

import json
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from examples.hospital.sites import Federation
from p2pftl.core import codes, events
from p2pftl.hospital.ledger.ledger_file import make_ledger_backup_folder
from p2pftl.hospital.membership.site import open_site
from p2pftl.learning.networks.model_file import read_model_file
from tests.support.hospital.federations import join_and_seal, make_private
from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    name_patients,
    p2pftl,
    read_error,
    read_fingerprint,
    write_pictures,
)
from tests.support.hospital.privacy_sites import PrivateSite, get_shared_heads
from tests.support.hospital.releases import check_releases
from tests.support.hospital.watched import KILL_FILE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("watched_nodes")]

NAMES = "north", "south", "east", "west"
DEADLINE = 4
WEEKEND = 4 * DEADLINE  # longer than the deadlines of all rounds together
CLOSE_ROSTER = "federate", "--update=../lung.federation", "--close-roster"


@pytest.fixture
def four_sites(tmp_path: Path) -> Iterator[list[PrivateSite]]:
    sites = [PrivateSite(tmp_path / name, f"ct-0{k}", "") for k, name in enumerate(NAMES, 1)]
    with ExitStack() as stack:
        for number, site in enumerate(sites, 1):
            stack.callback(site.running.close)
            write_pictures(site.home / "ct", number, learnable=True, count=20)
            name_patients(site.home / "ct")
            place = "--via=north" if number > 1 else f"--url=https://127.0.0.1:{find_free_port()}"
            options = f"--twin={site.twin}=ct", place
            site.run("site", "init", site.home.name, *options)
        yield sites


@pytest.fixture
def federation(four_sites: list[PrivateSite], tmp_path: Path) -> Federation:
    return create_federation(tmp_path)


def read_public_card(site: PrivateSite) -> Any:
    return read_model_file(next(site.folder.glob("lung-*/models/public/*.safetensors")))[0]


def create_federation(
    tmp_path: Path, sites: Sequence[str] = NAMES, twins: int = 0, **privacy: object
) -> Federation:
    private = make_private(tmp_path)
    private["privacy"] |= privacy
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    made = federate(
        tmp_path,
        sites=" ".join(sites),
        rounds=3,
        secure_aggregation={},
        topology={"use": "complete", "twins": twins or len(sites)},
        pace={"use": "synchronous", "deadline": DEADLINE},
        **private,
    )
    return Federation(tmp_path / "lung.federation", read_fingerprint(made))


def seal_and_start(sites: Sequence[PrivateSite], federation: Federation) -> None:
    for site in sites:
        join_and_seal(site.home, federation.file, federation.fingerprint)
    for site in sites:
        site.start(federation)


def cut_power(site: PrivateSite, federation: Federation, moment: str) -> None:
    """Run a site's node until a moment of the sum, and leave it off for a weekend."""
    (site.home / KILL_FILE).write_text(json.dumps([moment, 0]))
    site.start(federation)
    assert site.wait_for_exit() == -signal.SIGKILL
    (site.home / KILL_FILE).unlink()
    time.sleep(WEEKEND)


def check_one_sum(sites: Sequence[PrivateSite], payers: Sequence[PrivateSite]) -> None:
    """Assert that all end with one total, which has each training patient of the `payers` once."""
    assert [site.wait_for_exit() for site in sites] == [0] * len(sites)
    released = check_releases(sites)
    assert len(released.totals) == len(get_shared_heads(sites)) == 1
    for site in sites:
        patients = site.list_events(events.TwinReady)[0].train if site in payers else 0
        assert released.count_images(site.twin).total() == site.count_booked() == patients


def test_secure_aggregation_includes_all_sites_despite_long_outage_at_each_stage(
    four_sites: list[PrivateSite], federation: Federation
) -> None:
    *others, west = four_sites
    north = others[0]
    join_and_seal(west.home, federation.file, federation.fingerprint)
    seal_and_start(others, federation)
    for moment in ("embedded", "roll call"):
        cut_power(west, federation, moment)
        north.wait_for_status("west (absent", "--close-roster")
        assert [site.count_booked() for site in four_sites] == [0] * 4
    for moment in ("masked", "booked", "answered"):
        cut_power(west, federation, moment)
        north.wait_for_status("open sum", "west (absent)")
        assert read_error(p2pftl(north.home, *CLOSE_ROSTER)).startswith(codes.INVALID_OPTIONS)
    cut_power(west, federation, "total")
    west.start(federation)
    check_one_sum(four_sites, payers=four_sites)
    assert [len(site.list_events(events.SecureSumCompleted)) for site in four_sites] == [1] * 4
    assert {site.list_events(events.RecordsMerged)[-1].used for site in four_sites} == {4}


def test_secure_aggregation_of_test_scores_waits_for_site_offline_at_each_stage(
    four_sites: list[PrivateSite], tmp_path: Path
) -> None:
    federation = create_federation(tmp_path, evaluate=True)
    for site in four_sites:
        file = site.folder / "site.yaml"
        file.write_text(file.read_text().replace("share_scores: false", "share_scores: true"))
    *others, west = four_sites
    join_and_seal(west.home, federation.file, federation.fingerprint)
    seal_and_start(others, federation)
    public_model = "lung-*/models/public/consortium.safetensors"
    for moment in ("total", "masked", "booked", "total"):  # the first total is of the statistics
        cut_power(west, federation, moment)
        assert list(others[0].folder.glob(public_model))
    west.start(federation)

    assert [site.wait_for_exit() for site in four_sites] == [0] * 4
    released = check_releases(four_sites)
    assert [len(roster.names) for roster in released.totals] == [4, 4]
    for site in four_sites:
        ready = site.list_events(events.TwinReady)[0]
        patients = ready.train + ready.test
        assert released.count_images(site.twin).total() == site.count_booked() == patients
        assert len(site.list_events(events.ScoresSummed)[-1].members) == 4
    assert len({next(site.folder.glob(public_model)).read_bytes() for site in four_sites}) == 1


@pytest.mark.sweep
def test_site_opting_out_during_secure_aggregation_wastes_no_privacy_budget(
    four_sites: list[PrivateSite], federation: Federation
) -> None:
    *others, west = four_sites
    join_and_seal(west.home, federation.file, federation.fingerprint)
    seal_and_start(others, federation)
    cut_power(west, federation, "masked")
    west.run("site", "decline", "--yes")
    west.start(federation)
    check_one_sum(four_sites, payers=others)
    assert [*read_public_card(others[0])["privacy"]["members"].values()] == [*NAMES[:3]]
    assert "complete, with north, south, east" in others[0].run("site", "status")


def test_runs_end_without_declined_member_and_complete_the_sum_after_its_return(
    four_sites: list[PrivateSite], tmp_path: Path
) -> None:
    federation = create_federation(tmp_path, sites=NAMES[:3])
    *others, east = sites = four_sites[:3]
    join_and_seal(east.home, federation.file, federation.fingerprint)
    seal_and_start(others, federation)
    cut_power(east, federation, "masked")
    east.run("site", "decline", "--yes")
    assert [site.wait_for_exit() for site in others] == [3, 3]
    assert not any(site.list_events(events.SecureSumCompleted) for site in sites)
    assert not list(tmp_path.glob("*/site/lung-*/models/public/*"))
    for site in sites:
        site.start(federation)
    check_one_sum(sites, payers=others)
    assert [*read_public_card(others[0])["privacy"]["members"].values()] == [*NAMES[:2]]


@pytest.mark.parametrize("stays", [True, False], ids=["too few", "only relay leaves"])
@pytest.mark.sweep
def test_decline_before_any_roster_ends_the_runs_at_no_cost(
    stays: bool, four_sites: list[PrivateSite], tmp_path: Path
) -> None:
    federation = create_federation(tmp_path, sites=NAMES[:3], twins=4)
    north, *others = sites = four_sites[:3]
    north.start(federation)
    seal_and_start(others, federation)
    for site in others:
        site.wait_for_status("north (has not sealed")
    north.run("site", "decline", "--yes")
    for site in others:
        site.wait_for_status("north has declined")
    if not stays:
        north.running.close()
    assert [site.wait_for_exit() for site in others] == [3, 3]
    assert [site.count_booked() for site in sites] == [0] * 3
    if stays:  # the experiment goes on with a further site
        assert north.wait_for_exit() == 3
        west = four_sites[3]
        north.run("federate", "--update=../lung.federation", "--add=../west/west.card")
        card = open_site(west.folder).make_card().fingerprint
        for site in others:
            join_and_seal(site.home, federation.file, federation.fingerprint)
            site.run("site", "confirm", "west", "--accept", card)
        seal_and_start([west], federation)
        for site in sites:
            site.start(federation)
        check_one_sum(four_sites, payers=four_sites[1:])


@pytest.mark.parametrize("returns", [True, False], ids=["node returns", "node stays off"])
@pytest.mark.sweep
def test_decline_between_the_sums_of_three_sites_does_not_block_the_end(
    returns: bool, four_sites: list[PrivateSite], tmp_path: Path
) -> None:
    federation = create_federation(tmp_path, sites=NAMES[:3], evaluate=True)
    north, south, east, _ = four_sites
    join_and_seal(east.home, federation.file, federation.fingerprint)
    seal_and_start([north, south], federation)
    cut_power(east, federation, "total")
    paid = east.count_booked()
    east.run("site", "decline", "--yes")
    if returns:
        east.start(federation)
    assert [north.wait_for_exit(), south.wait_for_exit()] == [0, 0]
    assert bool(north.list_events(events.ScoresSummed)) == returns
    assert len(read_public_card(north)["privacy"]["members"]) == 3
    assert east.count_booked() == paid


@pytest.mark.sweep
def test_secure_aggregation_waits_for_unready_site_until_organiser_excludes_it(
    four_sites: list[PrivateSite], federation: Federation
) -> None:
    north, south, east, west = four_sites
    seal_and_start([north, south], federation)
    east.start(federation)
    west.start(federation)
    north.wait_for_status("east (has not sealed", "west (has not sealed")
    west.wait_for_status("p2pftl site seal")
    assert read_error(p2pftl(north.home, *CLOSE_ROSTER)).startswith(codes.INVALID_OPTIONS)
    east.run("site", "seal", "--yes")
    time.sleep(WEEKEND)
    north.wait_for_status("waits for west")
    assert [site.count_booked() for site in four_sites] == [0] * 4
    assert read_error(p2pftl(south.home, *CLOSE_ROSTER)).startswith(codes.NOT_A_MEMBER)
    north.run(*CLOSE_ROSTER)
    check_one_sum(four_sites, payers=[north, south, east])


@pytest.mark.sweep
def test_removing_site_during_secure_aggregation_aborts_without_resending_data(
    four_sites: list[PrivateSite], federation: Federation
) -> None:
    *others, west = four_sites
    join_and_seal(west.home, federation.file, federation.fingerprint)
    seal_and_start(others, federation)
    cut_power(west, federation, "masked")
    others[0].run("federate", "--update", federation.file, "--remove=west")
    assert [site.wait_for_exit() for site in others] == [3] * 3
    assert [len(list(site.list_seen("masked"))) for site in others] == [1] * 3


@pytest.mark.parametrize("knows_release", [True, False], ids=["lacks total", "lacks release"])
@pytest.mark.slow_cases(1)
def test_machine_lost_between_the_sums_of_three_sites_does_not_block_the_end(
    knows_release: bool, four_sites: list[PrivateSite], tmp_path: Path
) -> None:
    federation = create_federation(tmp_path, sites=NAMES[:3], evaluate=True)
    north, south, east, _ = four_sites
    join_and_seal(east.home, federation.file, federation.fingerprint)
    seal_and_start([north, south], federation)
    if knows_release:
        cut_power(east, federation, "booked")
    east.run("site", "backup", "backup")
    cut_power(east, federation, "total")
    if knows_release:
        cut_power(east, federation, "roll call")  # its status now shows the total
    paid = east.count_booked()
    shutil.rmtree(make_ledger_backup_folder(open_site(east.folder)))
    shutil.rmtree(east.folder)
    (east.home / "backup").rename(east.folder)
    east.run("site", "confirm-restore", "--yes", *([] if knows_release else ["--released=lung"]))
    east.start(federation)
    assert [site.wait_for_exit() for site in (north, south, east)] == [0, 0, 0]
    assert bool(north.list_events(events.ScoresSummed)) == knows_release
    assert len(get_shared_heads([north, south, east])) == 1
    assert east.count_booked() == paid
