"""Signed proofs of a twin's round, so that a few attackers cannot make others skip rounds.

In synchronous mode, a twin that has fallen behind skips to its peers' round. One header cannot
justify that, because its sender may be an attacker. Each message therefore also carries signatures
of other twins, its *witnesses*. A round is *confirmed* once `witnesses` + 1 different twins have
signed that round or a later one.

For example, with one witness, A is in round 2 and holds B's signature for round 5 and C's for round
900. The confirmed round is 5. As long as there are at most `witnesses` attackers, an honest twin
has reached the confirmed round.

A simulation that does not seal its messages has nobody who could forge a proof, and so passes them
on without signatures.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pftl.core import codes
from p2pftl.core.errors import MessageError

_PROOF = struct.Struct(">Q32s64s")
_LENGTH_BYTES = 2


@dataclass(frozen=True)
class RoundProof:
    """A twin's signed claim to have reached a round, which any participant can verify.

    Attributes:
        digest: SHA-256 of the message's header and witnesses
        signature: Ed25519 signature of `signed_bytes`; empty if the message was not sealed
    """

    signer: str
    round: int
    digest: bytes = b""
    signature: bytes = b""

    @property
    def signed_bytes(self) -> bytes:
        """The bytes that are signed."""
        return b"p2pftl message" + self.round.to_bytes(8, "big") + self.digest

    def to_bytes(self) -> bytes:
        """Serialise the signed round number for sending."""
        return _PROOF.pack(self.round, self.digest, self.signature) + self.signer.encode()

    @classmethod
    def from_bytes(cls, packed: bytes) -> RoundProof:
        """Deserialise a signed round number without verifying its signature.

        Raises:
            MessageError: E423 if it is too short
        """
        if len(packed) <= _PROOF.size:
            raise MessageError(
                codes.INVALID_ROUND, "the signature that confirms the sender's round is malformed"
            )
        return cls(packed[_PROOF.size :].decode(errors="replace"), *_PROOF.unpack_from(packed))


def pack_round_proofs(proofs: Iterable[RoundProof]) -> bytes:
    """Serialise several signed round numbers, each prefixed with its length."""
    parts = (proof.to_bytes() for proof in proofs)
    return b"".join(len(part).to_bytes(_LENGTH_BYTES, "big") + part for part in parts)


def unpack_round_proofs(packed: bytes, max_proofs: int) -> list[RoundProof]:
    """Deserialise the output of `pack_round_proofs` without verifying the signatures.

    Raises:
        MessageError: E423 if the proofs are malformed or there are more than `max_proofs`
    """
    proofs: list[RoundProof] = []
    while packed:
        end = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES], "big")
        if end > len(packed) or len(proofs) == max_proofs:
            raise MessageError(
                codes.INVALID_ROUND, "the signature that confirms the sender's round is malformed"
            )
        proofs.append(RoundProof.from_bytes(packed[_LENGTH_BYTES:end]))
        packed = packed[end:]
    return proofs


@dataclass
class RoundProofs:
    """The verified signatures that show which rounds the most advanced twins have reached.

    Attributes:
        witnesses: number of other twins that must confirm the round that a twin claims
        leaders: at most `witnesses` + 1 proofs by different twins, the latest round first
    """

    witnesses: int = 1
    leaders: list[RoundProof] = field(default_factory=list)

    @property
    def highest_claimed_round(self) -> int:
        """Latest round that any twin claims, -1 if there is none."""
        return self.leaders[0].round if self.leaders else -1

    @property
    def highest_confirmed_round(self) -> int:
        """The latest round that enough twins (`witnesses` + 1) have signed for, or -1."""
        return self.leaders[-1].round if len(self.leaders) > self.witnesses else -1

    def is_new(self, proof: RoundProof) -> bool:
        """Return whether a twin's signed round number shows progress that is not yet known."""
        return proof.round > self.highest_confirmed_round and not any(
            known.signer == proof.signer and known.round >= proof.round for known in self.leaders
        )

    def add_if_new(self, proof: RoundProof) -> None:
        """Store a twin's verified, signed round number if it is new."""
        if self.is_new(proof):
            others = [known for known in self.leaders if known.signer != proof.signer]
            ranked = sorted([*others, proof], key=lambda known: -known.round)
            self.leaders = ranked[: self.witnesses + 1]

    def find_supporting_proofs(self, name: str) -> tuple[RoundProof, ...]:
        """Return the highest signed round numbers from twins other than `name`."""
        return tuple(known for known in self.leaders if known.signer != name)[: self.witnesses]
