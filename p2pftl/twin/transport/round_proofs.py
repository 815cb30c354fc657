"""Signed proofs of a twin's round, so that a few attackers cannot make others skip rounds.

In lockstep a twin that fell behind joins the round of its peers. A header alone cannot justify
that, because its sender may be an attacker. So each message brings the signatures of other twins,
its witnesses.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pftl.core import codes
from p2pftl.core.errors import MessageError

_PROOF = struct.Struct(">Q32s64s")
_LENGTH_BYTES = 2


@dataclass(frozen=True)
class RoundProof:
    """The signature of a message, in a form that others can check without seeing the message.

    Attributes:
        digest: SHA-256 of the message's header and witnesses
        signature: Ed25519 signature of `content`
    """

    signer: str
    round: int
    digest: bytes
    signature: bytes = b""

    @property
    def content(self) -> bytes:
        """The bytes that are signed."""
        return b"p2pftl message" + self.round.to_bytes(8, "big") + self.digest

    def to_bytes(self) -> bytes:
        """Return the proof as it is sent and saved."""
        return _PROOF.pack(self.round, self.digest, self.signature) + self.signer.encode()

    @classmethod
    def from_bytes(cls, packed: bytes) -> RoundProof:
        """Return the proof that `to_bytes` packed; its signature is not checked.

        Raises:
            MessageError: E423 if it is too short
        """
        if len(packed) <= _PROOF.size:
            raise MessageError(codes.INVALID_ROUND, "the proof of its round is malformed")
        return cls(packed[_PROOF.size :].decode(errors="replace"), *_PROOF.unpack_from(packed))


def pack_proofs(proofs: Iterable[RoundProof]) -> bytes:
    """Return proofs as a message carries them: each after its length."""
    parts = (proof.to_bytes() for proof in proofs)
    return b"".join(len(part).to_bytes(_LENGTH_BYTES, "big") + part for part in parts)


def unpack_proofs(packed: bytes, most: int) -> list[RoundProof]:
    """Return the proofs that `pack_proofs` packed; their signatures are not checked.

    Raises:
        MessageError: E423 if they are malformed, or more than `most`
    """
    proofs: list[RoundProof] = []
    while packed:
        end = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES], "big")
        if end > len(packed) or len(proofs) == most:
            raise MessageError(codes.INVALID_ROUND, "the proof of its round is malformed")
        proofs.append(RoundProof.from_bytes(packed[_LENGTH_BYTES:end]))
        packed = packed[end:]
    return proofs


@dataclass
class RoundProofs:
    """The checked proofs of the twins that are furthest ahead, as far as one participant knows.

    Attributes:
        witnesses: number of other twins that must confirm the round that one claims
        leaders: at most `witnesses` + 1 proofs by different twins, the latest round first
    """

    witnesses: int = 1
    leaders: list[RoundProof] = field(default_factory=list)

    @property
    def highest(self) -> int:
        """Latest round that any twin claims, -1 if there is none."""
        return self.leaders[0].round if self.leaders else -1

    @property
    def confirmed(self) -> int:
        """Latest round that one twin and its witnesses have reached, -1 if there is none."""
        return self.leaders[-1].round if len(self.leaders) > self.witnesses else -1

    def is_new(self, proof: RoundProof) -> bool:
        """Return whether `proof` shows more than the known ones."""
        return proof.round > self.confirmed and not any(
            known.signer == proof.signer and known.round >= proof.round for known in self.leaders
        )

    def add(self, proof: RoundProof) -> None:
        """Remember a checked proof if it is new."""
        if self.is_new(proof):
            others = [known for known in self.leaders if known.signer != proof.signer]
            ranked = sorted([*others, proof], key=lambda known: -known.round)
            self.leaders = ranked[: self.witnesses + 1]

    def find_witnesses(self, name: str) -> list[RoundProof]:
        """Return the proofs of the twins besides `name` that are furthest ahead."""
        return [known for known in self.leaders if known.signer != name][: self.witnesses]

    def save_state(self) -> list[bytes]:
        """Return what `restore_state` needs."""
        return [proof.to_bytes() for proof in self.leaders]

    def restore_state(self, saved: list[bytes]) -> None:
        """Continue with saved proofs."""
        self.leaders = [RoundProof.from_bytes(packed) for packed in saved]
