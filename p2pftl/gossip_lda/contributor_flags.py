"""Let each member of a secure sum state whether it added patients, so that nobody can forge that.

The roster cannot show this, because a twin that has declined adds only noise. A sum therefore ends
with one *slot* for each twin, which that twin fills and the others leave at zero:

    flag | the twin's public key | its signature

A slot is masked like the statistics, so it becomes readable only with the total. Any member, and
any twin that forwards the total, can change a slot. It cannot make the signature fit.

The signature covers the flag, the roster, the purpose of the sum, and the public keys of all
members. The members thus vouch for each other's keys, and a total can be checked even if a member
has since left or renewed its keys. A forger would have to replace the keys of all honest members,
so most sites of the roster, and at least two, must still have the keys in their slots.
"""

from collections.abc import Sequence

import msgpack
import numpy as np

from p2pftl.twin.secure_aggregation.contributor import Total
from p2pftl.twin.secure_aggregation.masking import Roster, Values, count_possible_sites
from p2pftl.twin.security.keys import (
    KEY_BYTES,
    SIGNATURE_BYTES,
    KeyRing,
    ParticipantKeys,
    is_valid_signature,
)

_WORD = np.dtype("<u2")  # exact in fixed point and in float32
_SLOT = np.dtype([("flag", _WORD), ("key", f"V{KEY_BYTES}"), ("signature", f"V{SIGNATURE_BYTES}")])
SLOT_LENGTH = _SLOT.itemsize // _WORD.itemsize


def sign_flag(
    flag: bool, roster: Roster, purpose: str, everyone: Sequence[str], keys: ParticipantKeys
) -> Values:
    """Return the slots [twins * SLOT_LENGTH] that the owner of `keys` adds to a sum."""
    public = {name: keys.ring.public[name].signing for name in roster.names}
    signature = keys.sign(_pack_statement(flag, roster, purpose, public))
    slots = np.zeros(len(everyone), _SLOT)
    slots[everyone.index(keys.name)] = flag, public[keys.name], signature
    return slots.view(_WORD).astype(np.float64)


def read_signed_flags(
    total: Total, purpose: str, everyone: Sequence[str], ring: KeyRing
) -> tuple[str, ...] | None:
    """Return the members of a total that have set their flag, or None if a flag may be forged."""
    roster = total.roster
    words = total.values[-len(everyone) * SLOT_LENGTH :].clip(0, np.iinfo(_WORD).max)
    slots = dict(zip(everyone, words.astype(_WORD).view(_SLOT).tolist(), strict=True))
    public = {name: slots[name][1] for name in roster.names}
    known = [name for name, own in ring.public.items() if own.signing == public.get(name)]
    if 2 * ring.count_sites(known) <= max(2, count_possible_sites(roster.names, ring)):
        return None
    statements = [_pack_statement(flag, roster, purpose, public) for flag in (False, True)]
    for flag, key, signature in map(slots.__getitem__, roster.names):
        if not is_valid_signature(key, ring.run_nonce + statements[bool(flag)], signature):
            return None
    return tuple(name for name in roster.names if slots[name][0])


def _pack_statement(flag: bool, roster: Roster, purpose: str, public: dict[str, bytes]) -> bytes:
    return bytes(b"contributor flag" + msgpack.packb((flag, roster.digest, purpose, public)))
