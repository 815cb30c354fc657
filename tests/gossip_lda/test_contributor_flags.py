"""Attack the signed flags that show whose patients are in a secure sum."""

from dataclasses import replace

import numpy as np
import pytest

from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH, read_signed_flags, sign_flag
from p2pftl.twin.secure_aggregation.contributor import Total
from p2pftl.twin.secure_aggregation.masking import Roster, Values
from p2pftl.twin.security.keys import KeyRing, KeyStore, PrivateKeys

NAMES = ("a", "b", "c", "d")
KEYS = KeyStore.generate(NAMES)
ROSTER = Roster((("a", 0), ("b", 0), ("c", 0)))
FLAGS = {"a": True, "b": True, "c": False}


def sign(name: str, flag: bool, keys: KeyStore = KEYS, roster: Roster = ROSTER) -> Values:
    return sign_flag(flag, roster, "statistics", NAMES, keys.get_keys(name))


def sum_flags(flags: dict[str, bool], keys: KeyStore = KEYS, roster: Roster = ROSTER) -> Values:
    return np.asarray(sum(sign(name, flag, keys, roster) for name, flag in flags.items()))


def read(
    values: Values, ring: KeyRing = KEYS.ring, roster: Roster = ROSTER, purpose: str = "statistics"
) -> tuple[str, ...] | None:
    return read_signed_flags(Total(roster, values.astype(np.float32)), purpose, NAMES, ring)


def replace_keys(names: str) -> KeyStore:
    private = KEYS.private | {name: PrivateKeys() for name in names}
    public = {name: own.derive_public_keys() for name, own in private.items()}
    return KeyStore(replace(KEYS.ring, public=public), private)


def test_honest_flags_name_the_members_with_patients() -> None:
    assert read(sum_flags(FLAGS)) == ("a", "b")


@pytest.mark.parametrize("change", [-1e12, -1, -0.5, 1, 65536, 1e12])
def test_no_changed_value_gives_another_list(change: float) -> None:
    changes = change * np.eye(len(NAMES) * SLOT_LENGTH)
    assert {read(values) for values in sum_flags(FLAGS) + changes} == {("a", "b"), None}


@pytest.mark.parametrize("victims", ["b", "bc", "abc"])
def test_forger_cannot_sign_for_others_with_keys_of_its_own(victims: str) -> None:
    forged = replace_keys(victims)
    flags = FLAGS | {"b": False}
    kept = {name: flag for name, flag in flags.items() if name not in ("a", *victims)}
    signed = {name: flag for name, flag in flags.items() if name not in kept}
    assert read(sum_flags(signed, forged) + sum_flags(kept)) is None


def test_site_with_several_twins_does_not_outvote_another() -> None:
    ring = replace(KEYS.ring, sites={"a": "north", "b": "north"})
    assert read(sum_flags(FLAGS | {"c": True}, replace_keys("c")), ring) is None


def test_flags_fit_no_other_roster_purpose_or_federation() -> None:
    values = sum_flags(FLAGS)
    assert read(values, roster=Roster(ROSTER.members[1:])) is None
    assert read(values, roster=Roster((*ROSTER.members, ("d", 0)))) is None
    assert read(values, roster=Roster(tuple((name, 1) for name in FLAGS))) is None
    assert read(values, purpose="test scores") is None
    assert read(values, KeyRing(KEYS.ring.public)) is None


def test_flags_can_be_checked_after_a_member_has_left_or_renewed_its_keys() -> None:
    values = sum_flags(FLAGS)
    remaining = {name: KEYS.ring.public[name] for name in "acd"}
    assert read(values, replace(KEYS.ring, public=remaining)) == ("a", "b")
    assert read(values, replace_keys("b").ring) == ("a", "b")
