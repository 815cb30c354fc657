"""Signatures of messages (Ed25519, RFC 8032).

signature of a message: round u64 | Ed25519 signature | witnesses (see `pack_round_proofs`)

The signature covers the run's nonce, the round, and a hash of the header and the witnesses. The
header states the sender, receiver, kind, round and incarnation, and the hash of the payload.
"""

import hashlib
import struct

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.twin.security.keys import SIGNATURE_BYTES, ParticipantKeys
from p2pftl.twin.transport.round_proofs import RoundProof
from p2pftl.twin.transport.wire_format import Message

_SIGNATURE = struct.Struct(f">Q{SIGNATURE_BYTES}s")


def sign_message(
    keys: ParticipantKeys, head: bytes, payload: npt.NDArray[np.uint8], round: int, witnesses: bytes
) -> Message:
    """Sign a serialised header, even if it names another sender, and return the whole message.

    Args:
        witnesses: packed proofs of the rounds of other twins
    """
    proof = RoundProof(keys.name, round, _hash_head(head, witnesses))
    return Message(head, payload, _SIGNATURE.pack(round, keys.sign(proof.signed_bytes)) + witnesses)


def verify_message(
    keys: ParticipantKeys, message: Message, sender: str
) -> tuple[RoundProof, bytes]:
    """Verify a decrypted message, and return the proof of its round and the packed witnesses.

    Raises:
        MessageError: E419 if the signature is missing, invalid or from another run
    """
    if len(message.signature) < _SIGNATURE.size:
        raise MessageError(codes.INVALID_SIGNATURE, "the message is not signed")
    round, signature = _SIGNATURE.unpack_from(message.signature)
    witnesses = message.signature[_SIGNATURE.size :]
    proof = RoundProof(sender, round, _hash_head(message.head, witnesses), signature)
    if not is_valid_proof(keys, proof):
        raise MessageError(
            codes.INVALID_SIGNATURE,
            "the message's signature is not valid for its sender in this run",
        )
    return proof, witnesses


def is_valid_proof(keys: ParticipantKeys, proof: RoundProof) -> bool:
    """Return whether the proof's signer, whose keys must be known, has signed it in this run."""
    return keys.is_signed_by(proof.signer, proof.signed_bytes, proof.signature)


def _hash_head(head: bytes, witnesses: bytes) -> bytes:
    # The length prefix prevents moving bytes between the header and the witnesses.
    return hashlib.sha256(len(head).to_bytes(8, "big") + head + witnesses).digest()
