"""A proposal reaches every member, and changes nothing at a site until its operator approves."""

import asyncio
import hashlib
import io
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.core import codes
from p2pftl.hospital.membership.consent import find_current_federation_file
from p2pftl.hospital.membership.federation_file import Terms, read_federation
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.records import format_fingerprint
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.network.peer_server import PeerServer
from p2pftl.hospital.network.proposal_exchange import exchange_proposal
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.organiser import load_scenario_without_data, propose_experiment
from tests.support.hospital.consent_steps import agree
from tests.support.hospital.copies import copy_sites
from tests.support.hospital.members import add_site, list_members, update
from tests.support.hospital.nodes import Sites, approve, p2pftl, read_error
from tests.support.hospital.proposals import CODE, answer, get_present, get_site, get_store, propose
from tests.support.hospital.renewal import renew, replace_card


def carry(sites_folder: Path) -> None:
    """Put north's proposal on south's disk, past the checks of the network."""
    shutil.copytree(
        sites_folder / "north/site/proposals",
        sites_folder / "south/site/proposals",
        dirs_exist_ok=True,
    )


def find_running(sites_folder: Path) -> Terms:
    """Return the terms that `p2pftl run lung.federation` runs at south."""
    file = read_federation(sites_folder / "lung.federation")
    return find_current_federation_file(get_site(sites_folder, "south"), file).terms


@asynccontextmanager
async def connect(sites_folder: Path) -> AsyncIterator[SiteHttpClient]:
    """Let south dial north, each in the federation that it has agreed to last."""
    north, members = (
        get_site(sites_folder, "north"),
        get_present(sites_folder, "north").load_members(),
    )
    transport = Sites({"north": north}).make_transport("north", members)
    server = PeerServer(replace(transport, proposals=get_store(sites_folder, "north")))
    await server.start(*north.config.bind_address)
    fingerprint = get_present(sites_folder, "south").terms.fingerprint
    remote = SiteHttpClient(
        north.make_card(), get_site(sites_folder, "south").identity_file, fingerprint, None
    )
    try:
        yield remote
    finally:
        await remote.close()
        await server.stop()


def exchange(sites_folder: Path) -> None:
    async def dial() -> None:
        async with connect(sites_folder) as remote:
            await exchange_proposal(get_store(sites_folder, "south"), remote)

    asyncio.run(dial())


@pytest.mark.slow
def test_experiment_proposal_shows_diff_and_needs_matching_fingerprint(joined: Path) -> None:
    assert read_error(answer(joined)).startswith(codes.NO_PROPOSAL)
    seen = propose(joined, rounds=5, training={"steps": 3, "batch": 4})
    exchange(joined)
    shown = answer(joined)
    assert read_error(shown).startswith(codes.NO_CONSENT)
    text = " ".join(shown.stderr.split())
    assert all(part in text for part in (seen, "rounds: 2 -> 5", "training.steps: 1 -> 3", "ENDS"))
    assert "unchanged members, task, reads, network" in text
    assert "training.batch" not in text
    other = propose(joined, rounds=50)  # while the operator reads
    exchange(joined)
    assert read_error(answer(joined, "--accept", seen)).startswith(codes.NO_CONSENT)
    assert find_running(joined).name == "lung"
    assert answer(joined, "--accept", other).exit_code == 0
    assert find_running(joined).outline.rounds == 50
    assert list_members(joined, "south") == {"north", "south", "west"}
    assert read_error(answer(joined)).startswith(codes.NO_PROPOSAL)


@pytest.mark.slow
def test_lagging_site_fetches_experiment_proposal_after_organiser_key_renewal(
    joined: Path,
) -> None:
    card = renew(joined, "north")
    replace_card(joined, "north")
    confirm = "site", "confirm", "north", "--site=south/site", "--federation=lung.federation"
    assert p2pftl(joined, *confirm, "--accept", card).exit_code == 0
    for _ in range(2):
        fingerprint = propose(joined)
        assert answer(joined, "--accept", fingerprint, site="north").exit_code == 0
    exchange(joined)
    assert answer(joined, "--accept", fingerprint).exit_code == 0
    assert find_running(joined).organiser == get_site(joined, "north").make_card().key


def test_outbound_only_site_uploads_experiment_proposal_to_peer(joined: Path) -> None:
    propose(joined)
    carry(joined)
    get_store(joined, "north").file.unlink()
    exchange(joined)
    assert get_store(joined, "north").is_pending()


def test_proposed_experiment_code_needs_allowlisting_and_operator_approval(joined: Path) -> None:
    mark, code = joined / "imported", joined / "proposed_rule.py"
    code.write_text(CODE.format(mark=str(mark)))
    fingerprint = propose(joined, aggregator="proposed_rule:Rule")
    mark.unlink()  # by the organiser
    exchange(joined)
    assert read_error(answer(joined, "--accept", fingerprint)).startswith(codes.SITE_LIMIT)
    approve(joined / "south/site", hashlib.sha256(code.read_bytes()).hexdigest())
    shown = answer(joined)
    assert read_error(shown).startswith(codes.NO_CONSENT)
    assert "proposed_rule.py" in shown.stderr
    assert find_running(joined).name == "lung"
    assert not [*joined.glob("south/site/**/*.py"), *joined.glob("south/site/next-*")]
    assert not mark.exists()
    assert answer(joined, "--accept", fingerprint).exit_code == 0
    assert find_running(joined).name == "next"


def test_experiment_proposal_cannot_override_site_privacy_limits(joined: Path) -> None:
    fingerprint, file = propose(joined), joined / "south/site/site.yaml"
    carry(joined)
    file.write_text(file.read_text().replace("non_private: true", "non_private: false"))
    assert read_error(answer(joined, "--accept", fingerprint)).startswith(codes.SITE_LIMIT)
    assert find_running(joined).name == "lung"


def test_approving_experiment_proposal_does_not_trust_replaced_member_keys(joined: Path) -> None:
    add_site(joined, "west", "ct-03", "false-west")
    fingerprint = propose(joined)
    carry(joined)
    result = answer(joined, "--accept", fingerprint)
    assert "site confirm west" in result.stdout
    assert agree(joined).exit_code == 0  # nor does the start of the node
    assert list_members(joined, "south") == {"north", "south"}


@pytest.mark.slow
def test_approving_experiment_proposal_does_not_restore_removed_member(joined: Path) -> None:
    fingerprint = propose(joined)
    carry(joined)
    update(joined, "--remove=west")
    assert agree(joined).exit_code == 0
    assert answer(joined, "--accept", fingerprint).exit_code == 0
    assert list_members(joined, "south") == {"north", "south"}


def test_forged_altered_or_replayed_experiment_proposal_is_rejected(joined: Path) -> None:
    north, south = get_store(joined, "north"), get_store(joined, "south")
    propose(joined)
    old = north.file.read_bytes()
    fingerprint = propose(joined)
    held, content = north.file.read_bytes(), (joined / "next.federation").read_bytes()
    north.publish(3, content, [get_site(joined, "north").keys.signing])
    newer = north.file.read_bytes()
    north.file.write_bytes(held)
    elsewhere = ProposalStore(joined, north.terms.model_copy(update={"salt": bytes(32)}))
    elsewhere.publish(9, content, [get_site(joined, "north").keys.signing])
    south.publish(9, content, [get_site(joined, "south").keys.signing])
    attacks = [
        south.file.read_bytes(), elsewhere.file.read_bytes(), old, newer[:-1] + b"x", newer[:-1],
        newer + b"x", held.replace(b'number\\":2', b'number\\":4'), b"", b"x" * 100_000,
    ]  # fmt: skip

    async def attack() -> None:
        async with connect(joined) as remote:
            for body in attacks:
                with pytest.raises(RequestFailed, match="400"):
                    await remote.send_request("PUT", "/proposal/file", 10, 0, data=io.BytesIO(body))

    asyncio.run(attack())
    assert [file.read_bytes() for file in north.file.parent.iterdir()] == [held]
    assert read_error(answer(joined, "--accept", fingerprint)).startswith(codes.NO_PROPOSAL)
    south.file.write_bytes(newer)  # signed, but the file of proposal 2
    assert read_error(answer(joined, "--accept", fingerprint)).startswith(codes.INVALID_FEDERATION)
    by_member = "federate", "next.yaml", "--after=lung.federation", "--site=south/site", "--force"
    assert read_error(p2pftl(joined, *by_member)).startswith(codes.NOT_A_MEMBER)


def test_experiment_proposal_signed_with_retired_organiser_key_is_rejected(joined: Path) -> None:
    thief = open_site(copy_sites(joined / "north/site", joined / "thief"))
    stolen = read_federation(joined / "lung.federation")
    card = renew(joined, "north")
    replace_card(joined, "north")
    confirm = "site", "confirm", "north", "--site=south/site", "--federation=lung.federation"
    assert p2pftl(joined, *confirm, "--accept", card).exit_code == 0
    path, out = joined / "lung.yaml", joined / "false.federation"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(joined / "machine of the thief"))
        file, _ = propose_experiment(
            load_scenario_without_data(path, ()), path, stolen, thief, out, 1
        )
    shutil.copytree(thief.folder / "proposals", joined / "south/site/proposals")
    error = read_error(answer(joined, "--accept", format_fingerprint(file.terms.fingerprint)))
    assert error.startswith(codes.INVALID_FEDERATION)
    assert find_running(joined) == stolen.terms
