"""Test that accepting a federation's fingerprint trusts only its founding members."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.hospital.ledger import ledger_file
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.federation_file import read_federation
from p2pftl.hospital.membership.site import open_site
from tests.support.hospital.consent_steps import agree, make, read_consent
from tests.support.hospital.members import add_site, list_members, update
from tests.support.hospital.nodes import p2pftl, read_error

FOUR_TWINS = {"use": "complete", "twins": 4}


def test_accepting_federation_does_not_trust_members_added_after_creation(
    sites_folder: Path,
) -> None:
    make(sites_folder, topology=FOUR_TWINS)
    add_site(sites_folder, "west", "ct-03", "false-west")
    add_site(sites_folder, "broker", "ct-04", "broker")
    shown = read_consent(sites_folder)["members"]
    assert "site confirm west" in shown
    assert "site confirm broker" in shown
    assert list_members(sites_folder, "south") == {"north", "south"}
    assert agree(sites_folder).exit_code == 0  # nor does a second start
    assert list_members(sites_folder, "south") == {"north", "south"}


def test_federation_fingerprint_depends_on_founding_members(sites_folder: Path) -> None:
    make(sites_folder)
    terms = read_federation(sites_folder / "lung.federation").terms
    assert len(terms.cards) == 3
    assert terms.model_copy(update={"cards": terms.cards[1:]}).fingerprint != terms.fingerprint


@pytest.mark.slow
def test_late_joiner_trusts_founding_members_and_must_confirm_later_ones(
    sites_folder: Path,
) -> None:
    make(sites_folder, topology=FOUR_TWINS, sites="north south")
    card = add_site(sites_folder, "east", "ct-04", "east")
    update(sites_folder, "--add=west/west.card")
    assert "site confirm east" in agree(sites_folder, "west", "check").stdout
    assert list_members(sites_folder, "west") == {"north", "south", "west"}
    confirm = "site", "confirm", "east", "--site=west/site", "--accept"
    assert read_error(p2pftl(sites_folder, *confirm, "0")).startswith(codes.NO_CONSENT)
    assert p2pftl(sites_folder, *confirm, card).exit_code == 0
    assert agree(sites_folder, "north").exit_code == 0  # the organiser has agreed by adding them
    assert list_members(sites_folder, "west") == list_members(sites_folder, "north")
    assert len(list_members(sites_folder, "north")) == 4


def test_member_removed_before_consent_is_not_trusted_when_re_added(sites_folder: Path) -> None:
    make(sites_folder)
    update(sites_folder, "--remove=west")
    assert "west" not in read_consent(sites_folder)["members"]
    update(sites_folder, "--add=west/west.card")
    assert agree(sites_folder).exit_code == 0
    assert list_members(sites_folder, "south") == {"north", "south"}


def test_node_that_polls_during_a_removal_never_sees_the_site_as_unconfirmed(
    sites_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(sites_folder)
    assert agree(sites_folder, "north").exit_code == 0
    (consent,) = list_consents(open_site(sites_folder / "north" / "site"))
    members = consent.load_members()
    unconfirmed: set[str] = set()
    open_transaction = ledger_file.open_transaction

    @contextmanager
    def poll_afterwards(*arguments: Any, **options: Any) -> Iterator[ledger_file.Transaction]:
        with open_transaction(*arguments, **options) as transaction:
            yield transaction
        with monkeypatch.context() as patch:
            patch.setattr(ledger_file, "open_transaction", open_transaction)
            consent.reload_members(members)
        unconfirmed.update(members.pending)

    monkeypatch.setattr(ledger_file, "open_transaction", poll_afterwards)
    update(sites_folder, "--remove=west")
    assert members.cards.keys() == {"north", "south"}
    assert not unconfirmed
