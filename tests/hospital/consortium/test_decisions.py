"""Test who can prolong an experiment, decline it, or close its roster."""

import asyncio
import shutil
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest
from typer.testing import Result

from p2pftl.cli.hospital import prompts
from p2pftl.core import codes
from p2pftl.hospital.admission import find_run_folder
from p2pftl.hospital.consortium.experiments import select_experiment
from p2pftl.hospital.membership.consent import find_current_federation_file
from p2pftl.hospital.membership.decisions import DecisionStore, DeclinedExperiment, read_end_date
from p2pftl.hospital.membership.federation_file import read_federation
from p2pftl.hospital.membership.records import Signed, format_fingerprint
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.status import DeclineNotice, StatisticsSharingStatus, Swap, TwinStatus
from p2pftl.hospital.node.sum_waiting import SecureSumWaitStatus
from p2pftl.hospital.node.view import VIEW_FILE, NetworkView, SiteView
from p2pftl.hospital.organiser import get_today
from tests.support.cases import slow
from tests.support.hospital.consent_steps import agree, make
from tests.support.hospital.nodes import FINGERPRINT, Sites, p2pftl, read_error, read_fingerprint
from tests.support.hospital.proposals import answer, get_present, get_site, get_store, propose
from tests.support.hospital.single_site import edit
from tests.support.hospital.site_link import add_series


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prompts, "has_terminal", lambda: True)


def write_view(folder: Path, site: str, **fields: Any) -> None:
    """Save a network view as if this process were the site's running node."""
    process = psutil.Process()
    fields = {"waiting": "", "sites": {}, "pending": (), "links": {}} | fields
    view = NetworkView(
        taken_at=datetime.now(UTC), process=(process.pid, process.create_time()), **fields
    )
    run = find_run_folder(get_site(folder, site), get_present(folder, site).terms)
    run.mkdir(exist_ok=True)
    (run / VIEW_FILE).write_text(view.model_dump_json())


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


def test_experiment_extension_applies_only_after_site_operator_approves(joined: Path) -> None:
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
def test_extending_superseded_experiment_resumes_it_without_removed_site(joined: Path) -> None:
    approve_everywhere(joined, propose(joined))
    p2pftl(joined, "federate", "--update=lung.federation", "--remove=west", "--site=north/site")
    for name in ("lung", "next", "lung"):
        approve_everywhere(joined, read_fingerprint(prolong(joined, 180, name)))
        first = read_federation(joined / "lung.federation")
        present = get_present(joined, "south")
        assert find_current_federation_file(get_site(joined, "south"), first).terms == present.terms
        assert present.terms.name == name
        assert set(present.load_members().cards) == {"north", "south"}


@pytest.mark.slow
def test_declined_experiment_proposal_cannot_be_approved_but_the_next_one_can(joined: Path) -> None:
    fingerprint = propose(joined)
    deliver_proposal(joined)
    assert p2pftl(joined / "south", "site", "decline", "--experiment=next").exit_code == 0
    assert read_error(answer(joined, "--accept", fingerprint)).startswith(codes.NO_PROPOSAL)
    approve_everywhere(joined, propose(joined))


def test_site_that_declined_experiment_does_not_start_its_twin(joined: Path) -> None:
    assert p2pftl(joined / "south", "site", "decline", "--yes").exit_code == 0
    options = "--executor=local", "--time-limit=20s"
    assert p2pftl(joined / "south", "run", "../lung.federation", *options).exit_code == 0
    assert not list(joined.glob("south/site/lung-*/outbox"))


def test_site_cannot_forge_another_sites_opt_out_or_exclude_it_from_aggregation(
    tmp_path: Path,
) -> None:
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


def test_declining_experiment_from_script_requires_yes_flag_or_experiment_name(
    joined: Path,
) -> None:
    result = p2pftl(joined / "south", "site", "decline", typed="yes")
    assert read_error(result).startswith(codes.NO_CONSENT)
    assert not get_present(joined, "south").decisions.is_declined


@pytest.mark.usefixtures("terminal")
def test_declining_experiment_on_terminal_asks_for_confirmation_even_if_named(joined: Path) -> None:
    for typed in ("no", "yes"):
        result = p2pftl(joined / "south", "site", "decline", "--experiment=lung", typed=typed)
        assert "experiment lung" in result.stderr
        assert get_present(joined, "south").decisions.is_declined == (typed == "yes")


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--experiment=lung", slow("--yes")])
def test_declining_proposed_extension_keeps_site_in_current_experiment(
    joined: Path, option: str
) -> None:
    south = joined / "south"
    agreed = read_end_at_south(joined)
    prolong(joined, 180)
    deliver_proposal(joined)
    write_view(joined, "south")
    assert "a prolongation" in p2pftl(south, "site", "status").output
    assert "only the prolongation" in p2pftl(south, "site", "decline", option).output
    assert not get_present(joined, "south").decisions.is_declined
    assert read_end_at_south(joined) == agreed
    assert read_error(answer(joined)).startswith(codes.NO_PROPOSAL)
    approve_everywhere(joined, read_fingerprint(prolong(joined, 181)))


def test_proposing_same_experiment_end_date_twice_is_refused(joined: Path) -> None:
    fingerprint = read_fingerprint(prolong(joined, 180))
    assert read_error(prolong(joined, 180)).startswith(codes.INVALID_OPTIONS)
    approve_everywhere(joined, fingerprint)
    assert read_error(prolong(joined, 180)).startswith(codes.INVALID_OPTIONS)
    assert not get_store(joined, "north").is_pending()


@pytest.mark.slow
def test_error_message_describes_declined_experiment_as_declined_not_proposed(joined: Path) -> None:
    propose(joined)
    deliver_proposal(joined)
    p2pftl(joined / "south", "site", "decline", "--experiment=next")
    for name in ("next", "unknown"):
        error = read_error(p2pftl(joined / "south", "site", "seal", "--experiment", name))
        assert "declined" in error
        assert "proposed" not in error


@pytest.mark.slow
def test_site_is_not_told_to_approve_experiment_that_it_declined(joined: Path) -> None:
    sites = Sites.create(joined / "nodes", ["a", "b"])

    async def read_refusal() -> str:
        identity = sites.by_name["b"].identity_file
        proposals = get_store(joined, "south")
        async with sites.serve("a"):
            remote = SiteHttpClient(sites.get_card("a"), identity, b"x" * 32, None, proposals)
            with pytest.raises(RequestFailed) as failure:
                await remote.send_request("POST", "/status", 10, 1000)
            await remote.close()
        return str(failure.value)

    assert "approve" in asyncio.run(read_refusal())
    decisions = DecisionStore(joined / "south/site", format_fingerprint(FINGERPRINT))
    decisions.record_decline(DeclinedExperiment(fingerprint=FINGERPRINT, cards=()))
    assert "declined" in asyncio.run(read_refusal())


@pytest.mark.usefixtures("terminal")
def test_organiser_excludes_absent_sites_from_aggregation_only_as_confirmed(
    joined: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def try_closing(typed: str) -> tuple[str, ...]:
        write_view(joined, "north", sum_wait=SecureSumWaitStatus(awaited={"west": "sealed"}))
        command = "federate", "--update=../lung.federation", "--close-roster"
        assert (
            "west (absent, but has sealed" in p2pftl(joined / "north", *command, typed=typed).output
        )
        return get_present(joined, "north").load_members().listed.excused

    def change_awaited_site(*_: str) -> None:
        write_view(joined, "north", sum_wait=SecureSumWaitStatus(awaited={"south": "absent"}))

    assert try_closing("no") == ()
    with monkeypatch.context() as patch:
        patch.setattr(prompts, "require_confirmation", change_awaited_site)
        assert try_closing("yes") == ()
    assert try_closing("yes") == ("west",)


@pytest.mark.slow
def test_approving_new_experiment_warns_only_if_ongoing_aggregation_needs_the_site(
    sites_folder: Path,
) -> None:
    make(sites_folder, live={"new_studies": 20})
    agree(sites_folder, "north")
    propose(sites_folder)
    for roster in (("ct-01", "ct-02"), ("ct-02", "ct-03")):
        twin = TwinStatus(release=StatisticsSharingStatus(cohort="empty", open_sum=roster, sums=1))
        south = SiteView(present=True, age=1.0, problem="", twins={"ct-02": twin})
        write_view(sites_folder, "north", sites={"south": south}, completed_sums=(("south",),))
        shown = answer(sites_folder, site="north").output
        assert "first sum is complete" in shown
        assert "unfinished" not in shown
        assert ("open sum" in shown) == ("ct-01" in roster)


@pytest.mark.slow
def test_approving_new_experiment_reports_scans_still_awaiting_a_prediction(
    sites_folder: Path,
) -> None:
    pacs = {"callers": ["PACS"], "answers": {"to": "PACS@127.0.0.1:104"}}
    edit(sites_folder, twins={"ct-01": {"scanner": {"station": "CT01"}}}, pacs=pacs)
    p2pftl(sites_folder / "north", "site", "renew", "--keep-keys")
    changes = {
        "data": {"use": "dicom", "classes": ["a", "b"], "size": 16},
        "live": {"new_studies": 20},
    }
    make(sites_folder, **changes)
    agree(sites_folder, "north")
    propose(sites_folder, **changes)
    with closing(select_experiment(get_site(sites_folder, "north")).open_store()) as store:
        add_series(store, 1, 2)
    assert "unanswered: 2" in answer(sites_folder, site="north").output
