"""Seal and open messages where they cross a boundary of trust.

Twins and the cloud handle only plain messages. The live node seals each one: it serialises, hashes,
signs and encrypts it. A simulation does so only if `ProtocolSettings.seals_messages` says so.
"""

import weakref

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.twin.security.encryption import ENCRYPTED_MAGIC, MessageCipher, Payload
from p2pftl.twin.security.keys import ParticipantKeys
from p2pftl.twin.security.signing import is_valid_proof, sign_message, verify_message
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.messages import MessageConstraints, PlainMessage
from p2pftl.twin.transport.round_proofs import RoundProof, pack_round_proofs, unpack_round_proofs
from p2pftl.twin.transport.wire_format import (
    Message,
    hash_payload,
    measure_header,
    pack_message_header,
    read_message_header,
)


class Sealer:
    """Seals the messages of one participant, and opens those that it receives."""

    def __init__(
        self, keys: ParticipantKeys, settings: ProtocolSettings, expectation: MessageConstraints
    ) -> None:
        self.keys = keys
        self.cipher = MessageCipher(keys)
        self._settings = settings
        self._expectation = expectation
        self._last_hash: tuple[weakref.ref[Payload], bytes] | None = None

    def seal(self, plain: PlainMessage, receiver: str) -> Message:
        """Return a message with this participant's signature, encrypted if the run says so."""
        payload = plain.payload
        if self._last_hash is None or self._last_hash[0]() is not payload:
            self._last_hash = weakref.ref(payload), hash_payload(payload)  # once for all receivers
        head = pack_message_header(plain.header, payload.nbytes, self._last_hash[1])
        round = max(plain.header.round, 0)  # a simulated attacker may write anything
        witnesses = pack_round_proofs(one for one in plain.witnesses if one.signature)
        message = sign_message(self.keys, head, payload, round, witnesses)
        return self.cipher.encrypt(message, receiver) if self._settings.encrypt else message

    def open(self, message: Message, sender: str) -> PlainMessage | MessageError:
        """Return the content of a message, or the reason why it cannot be from `sender`."""
        try:
            return self._open(message, sender)
        except MessageError as error:
            return error.with_traceback(None)  # its frames would keep the payload in memory

    def _open(self, message: Message, sender: str) -> PlainMessage:
        keys = self.keys
        settings = self._settings
        if sender == keys.name or sender not in settings.peers or not keys.has_public_keys(sender):
            raise MessageError(codes.UNKNOWN_SENDER, "the sender is not a peer in this run")
        if settings.encrypt and not message.head.startswith(ENCRYPTED_MAGIC):
            raise MessageError(codes.DECRYPTION_FAILED, "the message is not encrypted, but must be")
        message = self.cipher.decrypt(message, sender)
        proof, packed = verify_message(keys, message, sender)
        header = read_message_header(message.head, message.payload.data, self._expectation)
        if max(header.round, 0) != proof.round:
            raise MessageError(
                codes.INVALID_ROUND, "the message's signature and header state different rounds"
            )
        true: list[RoundProof] = []
        false: list[RoundProof] = []
        for witness in unpack_round_proofs(packed, settings.required_round_confirmations):
            if witness.signer not in settings.twins:
                false.append(witness)
            # The sender may know a member that this site has not confirmed yet.
            elif keys.has_public_keys(witness.signer):
                (true if is_valid_proof(keys, witness) else false).append(witness)
        size = measure_header(header) + message.payload.nbytes
        return PlainMessage(header, message.payload, size, (*true,), proof, (*false,))
