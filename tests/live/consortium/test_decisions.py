"""Test who can prolong an experiment, decline it, or close its roster."""

from __future__ import annotations

import shutil
from datetime import date, timedelta
from pathlib import Path

import pytest
from typer.testing import Result

from p2pftl.core import codes
from p2pftl.live.membership.consent import find_current_federation_file
from p2pftl.live.membership.decisions import read_end_date
from p2pftl.live.membership.federation_file import read_federation
from p2pftl.live.membership.records import Signed
from p2pftl.live.network.status import DeclineNotice, Swap
from p2pftl.live.organiser import get_today
from tests.support.live.consent_steps import agree, make
from tests.support.live.nodes import FINGERPRINT, Sites, p2pftl, read_error, read_fingerprint
from tests.support.live.proposals import answer, get_present, get_site, get_store, propose


@pytest.fixture
def joined(sites_folder: Path) -> Path:
    make(sites_folder)
    assert agree(sites_folder).exit_code == agree(sites_folder, "north").exit_code == 0
    return sites_folder


def prolong(folder: Path, days: int, name: str = "lung", site: str = "north") -> Result:
    options = f"--prolong={name}.federation", f"--days={days}", f"--site={site}/site"
    return p2pftl(folder, "federate", *options)


def deliver_proposal(folder: Path) -> None:
    target = get_store(folder, "south").file
    target.parent.mkdir(exist_ok=True)
    shutil.copy(get_store(folder, "north").file, target)


def approve_everywhere(folder: Path, fingerprint: str) -> None:
    deliver_proposal(folder)
    for site in ("north", "south"):
        result = answer(folder, "--accept", fingerprint, site=site)
        assert result.exit_code == 0, result.output
        assert not get_store(folder, site).is_pending()


def read_end_at_south(folder: Path) -> date:
    return read_end_date(folder / "south/site", get_present(folder, "south").terms)


def test_later_end_date_applies_only_after_operator_approves(joined: Path) -> None:
    terms = get_present(joined, "south").terms
    assert read_error(prolong(joined, 200, site="south")).startswith(codes.NOT_A_MEMBER)
    assert read_error(prolong(joined, 10)).startswith(codes.INVALID_OPTIONS)
    for days in (180, 270):
        agreed = read_end_at_south(joined)
        assert read_fingerprint(prolong(joined, days)) == terms.experiment_key
        deliver_proposal(joined)
        assert agree(joined).exit_code == 0  # the site starts the file that has the later date
        assert read_error(answer(joined)).startswith(codes.NO_CONSENT)
        assert read_end_at_south(joined) == agreed
        approve_everywhere(joined, terms.experiment_key)
        assert read_end_at_south(joined) == get_today() + timedelta(days)


@pytest.mark.slow
def test_prolonging_resumes_replaced_experiment_without_removed_member(joined: Path) -> None:
    approve_everywhere(joined, propose(joined))
    p2pftl(joined, "federate", "--update=lung.federation", "--remove=west", "--site=north/site")
    for name in ("lung", "next", "lung"):
        approve_everywhere(joined, read_fingerprint(prolong(joined, 180, name)))
        first = read_federation(joined / "lung.federation")
        present = get_present(joined, "south")
        assert find_current_federation_file(get_site(joined, "south"), first).terms == present.terms
        assert present.terms.name == name
        assert set(present.load_members().cards) == {"north", "south"}


def test_declined_proposal_cannot_be_approved_but_the_next_one_can(joined: Path) -> None:
    fingerprint = propose(joined)
    deliver_proposal(joined)
    assert p2pftl(joined / "south", "site", "decline", "--experiment=next").exit_code == 0
    assert read_error(answer(joined, "--accept", fingerprint)).startswith(codes.NO_PROPOSAL)
    approve_everywhere(joined, propose(joined))


def test_site_that_declined_model_exchange_starts_no_twin(joined: Path) -> None:
    assert p2pftl(joined / "south", "site", "decline", "--yes").exit_code == 0
    options = "--executor=local", "--time-limit=20s"
    assert p2pftl(joined / "south", "run", "../lung.federation", *options).exit_code == 0
    assert not list(joined.glob("south/site/lung-*/outbox"))


def test_member_cannot_decline_for_another_site_or_close_roster(tmp_path: Path) -> None:
    sites = Sites.create(tmp_path, ["north", "south", "west"])
    board = sites.make_transport("north").board

    def is_accepted(signer: str, fingerprint: bytes) -> bool:
        key = sites.by_name[signer].keys.signing
        notice = Signed.sign(DeclineNotice(site="west"), key, fingerprint)
        closed = board.members.listed.model_copy(update={"version": 2, "excused": ("west",)})
        members = Signed.sign(closed, key, fingerprint)
        swap = Swap(statuses={}, members_version=2, members=members, declines={"west": notice})
        board.merge_status_exchange(swap)
        assert not board.members.listed.excused
        return "west" in board.build_status_exchange(1).declines

    assert not is_accepted("south", FINGERPRINT)
    assert not is_accepted("west", bytes(32))  # replayed from another experiment
    assert is_accepted("west", FINGERPRINT)
