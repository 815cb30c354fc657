"""Test keys, signatures and encryption of single messages."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from p2pftl.core.errors import MessageError
from p2pftl.policies.codecs import Dense
from p2pftl.topology.topologies import Complete
from p2pftl.twin import io
from p2pftl.twin.endpoint import Endpoint
from p2pftl.twin.sealing import Sealer
from p2pftl.twin.security.keys import KeyRing, KeyStore, ParticipantKeys
from p2pftl.twin.security.signing import sign_message
from p2pftl.twin.transport.messages import PlainMessage
from p2pftl.twin.transport.round_proofs import RoundProof, pack_round_proofs
from p2pftl.twin.transport.wire_format import Message
from tests.support.toys import toy
from tests.support.twin.mail import EXPECTED, PART, header, mailbox, pack_head

TWINS = frozenset({"ct-01", "ct-02", "ct-03"})
KEYS = KeyStore.generate([*TWINS, "cloud"])
NEXT_RUN = replace(KEYS, ring=KeyRing(KEYS.ring.public))
PAYLOAD = Dense().encode(PART)


SETTINGS = toy(Complete(twins=3).build(1)).settings


def sealer(name: str, keys: KeyStore = KEYS) -> Sealer:
    return Sealer(keys.get_keys(name), SETTINGS, EXPECTED)


def sign(name: str, keys: KeyStore = KEYS, **changes) -> Message:
    return sealer(name, keys).seal(PlainMessage(header(**changes), PAYLOAD, 0), "ct-01")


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
    message = sign("ct-02")
    opened = sealer("ct-01").open(message, "ct-02")
    assert (opened.header, opened.proof.round) == (header(), header().round)
    changes = [{"receiver": "ct-03"}, {"kind": "upload"}, {"round": 4}, {"incarnation": 2}]
    for false in (
        sign("ct-03"),
        sign("ct-02", NEXT_RUN),
        replace(message, signature=b""),
        *(replace(message, head=sign("ct-02", **change).head) for change in changes),
    ):
        assert sealer("ct-01").open(false, "ct-02").code == "E419"


def test_each_payload_is_checked_against_its_own_hash() -> None:
    sender = sealer("ct-02")
    first, second = (
        sender.seal(PlainMessage(header(), payload, 0), "ct-01")
        for payload in (PAYLOAD, Dense().encode(-PART))
    )
    assert isinstance(sealer("ct-01").open(second, "ct-02"), PlainMessage)
    assert sealer("ct-01").open(replace(first, payload=second.payload), "ct-02").code == "E406"


def test_claimed_round_is_confirmed_only_by_valid_signature_of_another_twin() -> None:
    def confirm(witness: bytes, signed_round: int = 9) -> int | str:
        head = pack_head(header(round=9), PAYLOAD)
        message = sign_message(KEYS.get_keys("ct-02"), head, PAYLOAD, signed_round, witness)
        endpoint = Endpoint("ct-01", SETTINGS, Complete(twins=3).build(1))
        received = io.Received("ct-02", sealer("ct-01").open(message, "ct-02"), 4.0)
        event, update = endpoint.receive(mailbox(), received, 5.0, lambda _: None, 0)
        return endpoint.proofs.highest_confirmed_round if update else event.code

    def prove(name: str) -> RoundProof:
        proof = RoundProof(name, 8, bytes(32))
        return replace(proof, signature=KEYS.get_keys(name).sign(proof.signed_bytes))

    true = pack_round_proofs([prove("ct-03")])
    assert confirm(true) == 8
    assert confirm(true, signed_round=8) == "E423"
    assert confirm(pack_round_proofs([prove("ct-02")])) == confirm(b"") == -1
    lies = (prove("cloud"), replace(prove("ct-03"), round=9), RoundProof("ct-03", 8))
    for false in (*(pack_round_proofs([lie]) for lie in lies), true[:-1], true + true, b"\0\0"):
        assert confirm(false) == "E423"


def test_only_intended_receiver_can_decrypt_message() -> None:
    message = sign("ct-02")
    encrypted = sealer("ct-02").cipher.encrypt(message, "ct-01")
    wire = encrypted.head + encrypted.payload.tobytes() + encrypted.signature
    assert not any(part in wire for part in (b"samples", PAYLOAD[:8].tobytes(), message.signature))
    opened = sealer("ct-01").cipher.decrypt(encrypted, "ct-02")
    assert (opened.head, opened.signature) == (message.head, message.signature)
    assert (opened.payload == PAYLOAD).all()
    for reader, sender in (
        (sealer("ct-03"), "ct-02"),
        (sealer("ct-02"), "ct-01"),  # sent back to its sender
        (sealer("ct-01", NEXT_RUN), "ct-02"),
    ):
        with pytest.raises(MessageError, match="E411"):
            reader.cipher.decrypt(encrypted, sender)
    for length in (0, 15, 16, encrypted.payload.size - 1):
        with pytest.raises(MessageError, match="E411"):
            sealer("ct-01").cipher.decrypt(
                replace(encrypted, payload=encrypted.payload[:length]), "ct-02"
            )


def test_broadcast_payload_is_encrypted_once_and_restart_does_not_reuse_keystream() -> None:
    message, cipher = Message(b"head", PAYLOAD), sealer("ct-02").cipher
    first, second = cipher.encrypt(message, "ct-01"), cipher.encrypt(message, "ct-03")
    assert first.payload is second.payload
    for later in (
        sealer("ct-02").cipher.encrypt(message, "ct-01"),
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
