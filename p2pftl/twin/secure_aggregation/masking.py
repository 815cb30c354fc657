"""Fixed-point encoding and pairwise masks for secure aggregation.

The members of a sum, listed in its *roster*, must hide their values but reveal the total. Each pair
of members derives a random stream, the *mask*, from their X25519 keys. The member whose name sorts
first adds the mask and the other subtracts it, modulo 2^64. Values are encoded as fixed-point
integers, so the masks cancel exactly.

Example, modulo 100, with the masks AB = 40, AC = 70 and BC = 25:

    A holds 3 and sends 3 + 40 + 70 = 13
    B holds 5 and sends 5 - 40 + 25 = 90
    C holds 9 and sends 9 - 70 - 25 = 14
    the total is       13 + 90 + 14 = 17 = 3 + 5 + 9

The masks depend on the whole roster, so they cancel only if every member contributes for exactly
the same roster. A masked zero, the *check word*, is appended to detect failure. Unlike in the
paper, the masks of a member that drops out are never recovered. See docs/concepts/secure-sum.md.

Reference: Bonawitz et al. 2017, section 4, https://doi.org/10.1145/3133956.3133982
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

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
    """The twins in one secure sum, sorted by name, each with the round of its input."""

    members: tuple[tuple[str, int], ...]

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(name for name, _ in self.members)

    @cached_property
    def round(self) -> int:
        """The latest round in which any member offered its input."""
        return max(number for _, number in self.members)

    @cached_property
    def key(self) -> RosterKey:
        return self.round, self.digest[:8]

    @cached_property
    def digest(self) -> bytes:
        return hashlib.sha256(msgpack.packb(self.members)).digest()


def count_colluders(sites: int) -> int:
    """Return the assumed maximum number of colluding sites: a third, but at least one.

    The number is based on the whole federation, because a colluding root could choose a small
    roster.
    """
    return max(1, sites // 3)


def count_possible_sites(everyone: Sequence[str], ring: KeyRing) -> int:
    """Count the federation's sites, treating each twin without keys as a separate site.

    The organiser removes members without consent, so a removal must not lower the noise.
    """
    return ring.count_sites(everyone) + sum(name not in ring.public for name in everyone)


def compute_noise_share(roster: Roster, name: str, ring: KeyRing, colluders: int) -> float:
    """Return the fraction of the privacy noise's variance that the twin `name` must add.

    The fractions of the sites that do not collude add up to at least 1.
    """
    honest = max(1, ring.count_sites(roster.names) - colluders)
    siblings = sum(ring.get_site(other) == ring.get_site(name) for other in roster.names)
    return 1 / (honest * siblings)


def list_possible_noise_totals(
    roster: Roster, everyone: Sequence[str], ring: KeyRing
) -> set[float]:
    """Return the possible totals of the noise fractions that a secure sum's members have added.

    There can be several, because members may have joined or left since the sum. The site of a twin
    without keys is unknown.
    """
    most_sites = count_possible_sites(roster.names, ring)
    fewest_colluders = count_colluders(ring.count_sites(everyone))
    return {
        sites / max(1, sites - colluders)
        for sites in range(max(1, ring.count_sites(roster.names)), most_sites + 1)
        for colluders in range(fewest_colluders, count_colluders(len(everyone)) + 1)
    }


def fits_fixed_point(values: Values, members: int) -> bool:
    """Return whether values are finite and small enough not to overflow the secure sum."""
    return bool(np.abs(values).max(initial=0.0) <= MAX_TOTAL / members)


def mask_values(
    values: Values, roster: Roster, keys: ParticipantKeys, colluders: int, subject: bytes = b""
) -> Words:
    """Return a member's values [n] in fixed point, hidden by one mask for each other member.

    Args:
        colluders: see `count_colluders`; members who assume different numbers get no sum
        subject: identifies what is summed. Members with different subjects get no sum either.

    Returns:
        n + 1 words, each uniformly distributed for whoever lacks one of the pairwise keys.
    """
    words = np.zeros(len(values) + 1, np.int64)
    words[:-1] = np.rint(values * 2.0**FRACTION_BITS)
    masked = words.view(np.uint64)
    context = b"mask" + roster.digest + colluders.to_bytes(4, "big") + subject
    for peer in roster.names:
        if peer != keys.name:
            key = keys.derive_pairwise_key(peer, context)
            _apply_stream(masked, key, np.add if keys.name < peer else np.subtract)
    return masked


def decode_total(total: Words) -> Values | None:
    """Decode a fixed-point sum, or return None if the masks did not cancel.

    The rounding error is at most 2^-25 per member.
    """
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
