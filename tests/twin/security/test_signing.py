"""Test keys, signatures and encryption of single messages."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from p2pftl.core.errors import MessageError
from p2pftl.policies.codecs import Dense
from p2pftl.twin.security.keys import KeyRing, KeyStore, ParticipantKeys
from p2pftl.twin.security.signing import MessageSigner
from p2pftl.twin.transport.messages import Message
from p2pftl.twin.transport.round_proofs import RoundProof, pack_round_proofs
from tests.support.twin.mail import PART, header

TWINS = frozenset({"ct-01", "ct-02", "ct-03"})
KEYS = KeyStore.generate([*TWINS, "cloud"])
NEXT_RUN = replace(KEYS, ring=KeyRing(KEYS.ring.public))
PAYLOAD = Dense().encode(PART)


def signer(name: str, keys: KeyStore = KEYS) -> MessageSigner:
    return MessageSigner(keys.get_keys(name), TWINS)


def test_pairwise_key_is_symmetric_and_unique_per_pair_context_and_run() -> None:
    def derive(me: str, peer: str, context: bytes = b"a", keys: KeyStore = KEYS) -> bytes:
        return keys.get_keys(me).derive_pairwise_key(peer, context)

    key = derive("ct-01", "ct-02")
    assert key == derive("ct-02", "ct-01")
    assert key not in {
        derive("ct-03", "ct-02"),
        derive("ct-01", "ct-02", b"b"),
        derive("ct-01", "ct-02", keys=NEXT_RUN),
    }
    assert repr(KEYS.private["ct-01"].signing) not in repr(KEYS)


def test_message_signature_is_bound_to_signer_header_and_run() -> None:
    message = signer("ct-02").sign(header(), PAYLOAD)
    assert signer("ct-01").verify(message, "ct-02") == header().round
    changes = [{"receiver": "ct-03"}, {"kind": "upload"}, {"round": 4}, {"incarnation": 2}]
    others = [signer("ct-02").sign(header(**change), PAYLOAD) for change in changes]  # type: ignore[arg-type]
    for false in (
        signer("ct-03").sign(header(), PAYLOAD),
        signer("ct-02", NEXT_RUN).sign(header(), PAYLOAD),
        replace(message, signature=b""),
        *(replace(message, head=other.head) for other in others),
    ):
        with pytest.raises(MessageError, match="E419"):
            signer("ct-01").verify(false, "ct-02")


def test_claimed_round_is_confirmed_only_by_valid_signature_of_another_twin() -> None:
    def confirm(witness: bytes) -> int:
        message, receiver = (
            signer("ct-02").sign_packed_header(b"head", PAYLOAD, 9, witness),
            signer("ct-01"),
        )
        receiver.verify(message, "ct-02")
        receiver.verify_round_proofs(message)
        return receiver.proofs.highest_confirmed_round

    def prove(name: str) -> RoundProof:
        proof = RoundProof(name, 8, bytes(32))
        return replace(proof, signature=KEYS.get_keys(name).sign(proof.signed_bytes))

    true = pack_round_proofs([prove("ct-03")])
    assert confirm(true) == 8
    assert confirm(pack_round_proofs([prove("ct-02")])) == confirm(b"") == -1
    forged = (
        pack_round_proofs([proof]) for proof in (prove("cloud"), replace(prove("ct-03"), round=9))
    )
    for false in (*forged, true[:-1], true + true, b"\0\0"):
        with pytest.raises(MessageError, match="E423"):
            confirm(false)


def test_only_intended_receiver_can_decrypt_message() -> None:
    message = signer("ct-02").sign(header(), PAYLOAD)
    encrypted = signer("ct-02").cipher.encrypt(message, "ct-01")
    wire = encrypted.head + encrypted.payload.tobytes() + encrypted.signature
    assert not any(part in wire for part in (b"samples", PAYLOAD[:8].tobytes(), message.signature))
    opened = signer("ct-01").cipher.decrypt(encrypted, "ct-02")
    assert (opened.head, opened.signature) == (message.head, message.signature)
    assert (opened.payload == PAYLOAD).all()
    for reader, sender in (
        (signer("ct-03"), "ct-02"),
        (signer("ct-02"), "ct-01"),  # sent back to its sender
        (signer("ct-01", NEXT_RUN), "ct-02"),
    ):
        with pytest.raises(MessageError, match="E411"):
            reader.cipher.decrypt(encrypted, sender)
    for length in (0, 15, 16, encrypted.payload.size - 1):
        with pytest.raises(MessageError, match="E411"):
            signer("ct-01").cipher.decrypt(
                replace(encrypted, payload=encrypted.payload[:length]), "ct-02"
            )


def test_broadcast_payload_is_encrypted_once_and_restart_does_not_reuse_keystream() -> None:
    message, cipher = Message(b"head", PAYLOAD), signer("ct-02").cipher
    first, second = cipher.encrypt(message, "ct-01"), cipher.encrypt(message, "ct-03")
    assert first.payload is second.payload
    for later in (
        signer("ct-02").cipher.encrypt(message, "ct-01"),
        cipher.encrypt(replace(message, payload=PAYLOAD.copy()), "ct-01"),
    ):
        assert later.head[4:16] != first.head[4:16]
        assert later.payload[:16].tobytes() != first.payload[:16].tobytes()


def test_signature_made_in_this_process_vouches_for_nothing_else() -> None:
    victim = KEYS.get_keys("ct-02")
    receiver = KEYS.get_keys("ct-01")
    signature = victim.sign(b"true")
    assert receiver.is_signed_by("ct-02", b"true", signature)
    # The attacker takes the victim's name, and claims the victim's public key as its own.
    impostor = ParticipantKeys("ct-02", KEYS.private["ct-03"], KEYS.ring)
    forgeries = [
        ("ct-02", b"false", signature),
        ("ct-02", b"false", impostor.sign(b"false")),
        ("ct-02", b"true", impostor.sign(b"true")),
        ("ct-02", b"true", bytes([signature[0] ^ 1]) + signature[1:]),
        ("ct-02", b"tru", b"e" + signature),
        ("ct-03", b"true", signature),
    ]
    assert not any(receiver.is_signed_by(*forgery) for forgery in forgeries)
    assert not NEXT_RUN.get_keys("ct-01").is_signed_by("ct-02", b"true", signature)


def test_signature_made_elsewhere_is_verified() -> None:
    key = Ed25519PrivateKey.from_private_bytes(KEYS.private["ct-02"].signing)
    signature = key.sign(KEYS.ring.run_nonce + b"remote")
    assert KEYS.get_keys("ct-01").is_signed_by("ct-02", b"remote", signature)
