"""Signatures of messages (Ed25519, RFC 8032).

signature of a message: round u64 | Ed25519 signature | witnesses (see `pack_round_proofs`)

The signature covers the run's nonce, the round, and a hash of the header and the witnesses. The
header states the sender, receiver, kind, round and incarnation, and the hash of the payload.
"""

import hashlib
import struct
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.twin.security.encryption import MessageCipher
from p2pftl.twin.security.keys import SIGNATURE_BYTES, ParticipantKeys
from p2pftl.twin.transport.messages import Message, MessageHeader, pack_message_header
from p2pftl.twin.transport.round_proofs import (
    RoundProof,
    RoundProofs,
    pack_round_proofs,
    unpack_round_proofs,
)

_SIGNATURE = struct.Struct(f">Q{SIGNATURE_BYTES}s")


class MessageSigner:
    """Signs the messages of one participant, and verifies those of others.

    Args:
        twins: names of all twins; only their rounds count, the cloud has none of its own
        witnesses: number of other twins that must confirm the round that a twin claims

    Attributes:
        proofs: signed evidence of the rounds that twins have reached
    """

    def __init__(self, keys: ParticipantKeys, twins: frozenset[str], witnesses: int = 1) -> None:
        self.keys = keys
        self.twins = twins
        self.cipher = MessageCipher(keys)
        self.proofs = RoundProofs(witnesses)

    def sign(self, header: MessageHeader, payload: npt.NDArray[np.uint8]) -> Message:
        """Sign a message with this participant's key, even if the header names another sender."""
        witnesses = pack_round_proofs(self.proofs.find_supporting_proofs(self.keys.name))
        round = max(header.round, 0)  # a simulated attacker may write anything
        return self.sign_packed_header(
            pack_message_header(header, payload), payload, round, witnesses
        )

    def sign_packed_header(
        self, head: bytes, payload: npt.NDArray[np.uint8], round: int, witnesses: bytes
    ) -> Message:
        """Sign an already serialised header, and return the complete message.

        Args:
            witnesses: packed proofs of the rounds of other twins
        """
        proof = RoundProof(self.keys.name, round, _hash_head(head, witnesses))
        signature = self.keys.sign(proof.signed_bytes)
        self._add_proof(replace(proof, signature=signature))
        return Message(head, payload, _SIGNATURE.pack(round, signature) + witnesses)

    def verify(self, message: Message, sender: str) -> int:
        """Verify the sender's signature on a decrypted message, and return the signed round.

        Raises:
            MessageError: E419 if the signature is missing, invalid or from another run
        """
        if len(message.signature) < _SIGNATURE.size:
            raise MessageError(codes.INVALID_SIGNATURE, "the message is not signed")
        round, signature = _SIGNATURE.unpack_from(message.signature)
        digest = _hash_head(message.head, message.signature[_SIGNATURE.size :])
        proof = RoundProof(sender, round, digest, signature)
        if not self.keys.is_signed_by(sender, proof.signed_bytes, signature):
            raise MessageError(
                codes.INVALID_SIGNATURE,
                "the message's signature is not valid for its sender in this run",
            )
        self._add_proof(proof)
        return proof.round

    def verify_round_proofs(self, message: Message) -> None:
        """Verify and store the signatures in a message that show which rounds others reached.

        Raises:
            MessageError: E423 if a proof is forged or malformed
        """
        for proof in unpack_round_proofs(
            message.signature[_SIGNATURE.size :], self.proofs.witnesses
        ):
            # The sender may know a member that this site has not confirmed yet.
            is_unconfirmed = proof.signer in self.twins and not self.keys.has_public_keys(
                proof.signer
            )
            if is_unconfirmed or not self.proofs.is_new(proof):
                continue
            if proof.signer not in self.twins or not self.keys.is_signed_by(
                proof.signer, proof.signed_bytes, proof.signature
            ):
                raise MessageError(
                    codes.INVALID_ROUND, "the signature that confirms the sender's round is forged"
                )
            self.proofs.add_if_new(proof)

    def _add_proof(self, proof: RoundProof) -> None:
        if proof.signer in self.twins:
            self.proofs.add_if_new(proof)


def _hash_head(head: bytes, witnesses: bytes) -> bytes:
    # The length prefix prevents moving bytes between the header and the witnesses.
    return hashlib.sha256(len(head).to_bytes(8, "big") + head + witnesses).digest()
