"""Test that accepting a federation's fingerprint trusts only its founding members."""

from __future__ import annotations

from pathlib import Path

from p2pftl.core import codes
from p2pftl.live.membership.federation_file import read_federation
from tests.support.live.consent_steps import agree, make, read_consent
from tests.support.live.members import add_site, list_members, update
from tests.support.live.nodes import p2pftl, read_error

FOUR_TWINS = {"use": "complete", "twins": 4}


def test_accepting_federation_does_not_trust_members_added_after_creation(desk: Path) -> None:
    make(desk, topology=FOUR_TWINS)
    add_site(desk, "west", "ct-03", "false-west")
    add_site(desk, "broker", "ct-04", "broker")
    shown = read_consent(desk)["members"]
    assert "site confirm west" in shown
    assert "site confirm broker" in shown
    assert list_members(desk, "south") == {"north", "south"}
    assert agree(desk).exit_code == 0  # nor does a second start
    assert list_members(desk, "south") == {"north", "south"}


def test_federation_fingerprint_depends_on_founding_members(desk: Path) -> None:
    make(desk)
    terms = read_federation(desk / "lung.federation").terms
    assert len(terms.cards) == 3
    assert terms.model_copy(update={"cards": terms.cards[1:]}).fingerprint != terms.fingerprint


def test_late_joiner_trusts_founding_members_and_must_confirm_later_ones(desk: Path) -> None:
    make(desk, topology=FOUR_TWINS, sites="north south")
    card = add_site(desk, "east", "ct-04", "east")
    update(desk, "--add=west/west.card")
    assert "site confirm east" in agree(desk, "west", "check").stdout
    assert list_members(desk, "west") == {"north", "south", "west"}
    confirm = "site", "confirm", "east", "--site=west/site", "--accept"
    assert read_error(p2pftl(desk, *confirm, "0")).startswith(codes.NO_CONSENT)
    assert p2pftl(desk, *confirm, card).exit_code == 0
    assert agree(desk, "north").exit_code == 0  # the organiser has agreed by adding them
    assert list_members(desk, "west") == list_members(desk, "north")
    assert len(list_members(desk, "north")) == 4


def test_member_removed_before_consent_is_not_trusted_when_re_added(desk: Path) -> None:
    make(desk)
    update(desk, "--remove=west")
    assert "west" not in read_consent(desk)["members"]
    update(desk, "--add=west/west.card")
    assert agree(desk).exit_code == 0
    assert list_members(desk, "south") == {"north", "south"}
