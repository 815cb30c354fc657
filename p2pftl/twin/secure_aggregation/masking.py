"""Fixed point and pairwise masks (Bonawitz et al. 2017, section 4).

Each pair of members derives one random stream from its X25519 keys. One adds it and the other
subtracts it, modulo 2^64. The streams depend on the whole roster, so they cancel only if every
member answers that very roster. docs/concepts/secure-sum.md has the protocol.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import msgpack
import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

from p2pftl.twin.security.keys import KeyRing, ParticipantKeys

Words = npt.NDArray[np.uint64]
"""Values in fixed point, followed by a check word that is 0 once all masks have cancelled."""
Values = npt.NDArray[np.float64]
RosterKey = tuple[int, bytes]
"""The round of a roster, and the start of its digest."""

FRACTION_BITS = 24
MAX_TOTAL = 2.0 ** (62 - FRACTION_BITS)
STREAM_CHUNK = 16_384  # words: zeros, stream and values fit into the cache of a core


@dataclass(frozen=True, order=True)
class Roster:
    """The members of one sum, sorted by name, each with the round in which it offered its value."""

    members: tuple[tuple[str, int], ...]

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(name for name, _ in self.members)

    @property
    def round(self) -> int:
        """The latest round of a member."""
        return max(number for _, number in self.members)

    @property
    def key(self) -> RosterKey:
        return self.round, self.digest[:8]

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(msgpack.packb(self.members)).digest()


def count_colluders(sites: int) -> int:
    """Return how many sites may collude: a third of all `sites` of a federation, at least one.

    It does not depend on a roster, since a colluding root could choose a small one.
    """
    return max(1, sites // 3)


def count_possible_sites(everyone: Sequence[str], ring: KeyRing) -> int:
    """Return the sites of a federation, with each twin that has no keys as a site of its own.

    The organiser removes members without consent, so a removal must not lower the noise.
    """
    return ring.count_sites(everyone) + sum(name not in ring.public for name in everyone)


def compute_noise_share(roster: Roster, name: str, ring: KeyRing, colluders: int) -> float:
    """Return the share of the noise's variance that the member `name` adds.

    The shares of the sites that are left without the colluders add up to at least 1.
    """
    honest = max(1, ring.count_sites(roster.names) - colluders)
    siblings = sum(ring.get_site(other) == ring.get_site(name) for other in roster.names)
    return 1 / (honest * siblings)


def fits_fixed_point(values: Values, members: int) -> bool:
    """Return whether all values are finite, and `members` such values cannot overflow a sum."""
    return bool(np.abs(values).max(initial=0.0) <= MAX_TOTAL / members)


def mask_values(values: Values, roster: Roster, keys: ParticipantKeys, colluders: int) -> Words:
    """Return a member's values [n] in fixed point, hidden by one mask for each other member.

    Args:
        colluders: see `count_colluders`; members who assume different numbers get no sum

    Returns:
        n + 1 words, each uniformly distributed for whoever lacks one of the pairwise keys.
    """
    words = np.zeros(len(values) + 1, np.int64)
    words[:-1] = np.rint(values * 2.0**FRACTION_BITS)
    masked = words.view(np.uint64)
    context = b"mask" + roster.digest + colluders.to_bytes(4, "big")
    for peer in roster.names:
        if peer != keys.name:
            key = keys.derive_pairwise_key(peer, context)
            _apply_stream(masked, key, np.add if keys.name < peer else np.subtract)
    return masked


def decode_total(total: Words) -> Values | None:
    """Return the sum of the members' values, to 2^-25 for each; None if masks are left in it."""
    if total[-1]:
        return None
    return np.multiply(total[:-1].view(np.int64), 2.0**-FRACTION_BITS, dtype=np.float64)


def _apply_stream(words: Words, key: bytes, operation: np.ufunc) -> None:
    # The nonce may be 0, because each key makes one stream only.
    encryptor = Cipher(ChaCha20(key, bytes(16)), mode=None).encryptor()
    zeros = memoryview(bytes(8 * min(len(words), STREAM_CHUNK)))
    for start in range(0, len(words), STREAM_CHUNK):
        part = words[start : start + STREAM_CHUNK]
        operation(part, np.frombuffer(encryptor.update(zeros[: part.nbytes]), "<u8"), out=part)
