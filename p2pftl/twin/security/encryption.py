"""Authenticated encryption of messages (ChaCha20-Poly1305, RFC 8439).

encrypted head:    b"P2PS" | nonce | encrypted(payload key | length u16 | signature | head)
encrypted payload: encrypted(payload)

A payload is encrypted once for all its receivers, with a random key that is used for nothing else.
That key and the head are encrypted for each receiver with a pairwise key and a random nonce. No
nonce depends on a counter, so none repeats after a restart or when a run is resumed.
"""

import os
import struct
import weakref

import numpy as np
import numpy.typing as npt
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.twin.security.keys import KEY_BYTES, ParticipantKeys, PublicKeys
from p2pftl.twin.transport.buffer_pool import BufferPool
from p2pftl.twin.transport.wire_format import Message

Payload = npt.NDArray[np.uint8]

ENCRYPTED_MAGIC = b"P2PS"
NONCE_BYTES = 12
TAG_BYTES = 16
_PAYLOAD_NONCE = bytes(NONCE_BYTES)  # each payload has a key of its own
_ENCRYPTED_PREFIX = struct.Struct(f">{KEY_BYTES}sH")
_BUFFERS = BufferPool(capacity=8)  # one for all twins of a process, which take turns


class MessageCipher:
    """Encrypt and decrypt the messages of one participant."""

    def __init__(self, keys: ParticipantKeys) -> None:
        self._keys = keys
        self._ciphers: dict[tuple[PublicKeys, str], ChaCha20Poly1305] = {}
        # The last payload, its key and its ciphertext. Weak, so that they do not outlive messages.
        self._last: tuple[weakref.ref[Payload], bytes, weakref.ref[Payload]] | None = None

    def encrypt(self, message: Message, receiver: str) -> Message:
        """Return a signed message encrypted for `receiver`; its payload must not change later."""
        key, payload = self._encrypt_payload(message.payload)
        content = (
            _ENCRYPTED_PREFIX.pack(key, len(message.signature)) + message.signature + message.head
        )
        nonce = os.urandom(NONCE_BYTES)
        head = self._get_cipher(receiver, self._keys.name).encrypt(nonce, content, None)
        return Message(ENCRYPTED_MAGIC + nonce + head, payload)

    def decrypt(self, message: Message, sender: str) -> Message:
        """Decrypt a message from `sender`. An unencrypted message is returned unchanged.

        Raises:
            MessageError: E411 if it was altered, or encrypted by or for somebody else or in another
                run
        """
        if not message.head.startswith(ENCRYPTED_MAGIC):
            return message
        rest = message.head.removeprefix(ENCRYPTED_MAGIC)
        try:
            cipher = self._get_cipher(sender, sender)
            content = cipher.decrypt(rest[:NONCE_BYTES], rest[NONCE_BYTES:], None)
            key, length = _ENCRYPTED_PREFIX.unpack_from(content)
            payload = _BUFFERS.allocate(message.payload.nbytes - TAG_BYTES)
            ChaCha20Poly1305(key).decrypt_into(
                _PAYLOAD_NONCE, message.payload.data, None, payload.data
            )
        except InvalidTag, ValueError, struct.error:
            raise MessageError(codes.DECRYPTION_FAILED, "the message cannot be decrypted") from None
        signed = content[_ENCRYPTED_PREFIX.size :]
        payload.flags.writeable = False
        return Message(signed[length:], payload, signed[:length])

    def _encrypt_payload(self, payload: Payload) -> tuple[bytes, Payload]:
        if self._last and self._last[0]() is payload and (known := self._last[2]()) is not None:
            return self._last[1], known
        key = os.urandom(KEY_BYTES)
        encrypted = _BUFFERS.allocate(payload.nbytes + TAG_BYTES)
        ChaCha20Poly1305(key).encrypt_into(_PAYLOAD_NONCE, payload.data, None, encrypted.data)
        encrypted.flags.writeable = False
        self._last = weakref.ref(payload), key, weakref.ref(encrypted)
        return key, encrypted

    def _get_cipher(self, peer: str, sender: str) -> ChaCha20Poly1305:
        """Return the cipher for the messages that `sender` sends on the link with `peer`."""
        link = self._keys.ring.public[peer], sender
        if link not in self._ciphers:
            key = self._keys.derive_pairwise_key(peer, f"messages of {sender}".encode())
            self._ciphers[link] = ChaCha20Poly1305(key)
        return self._ciphers[link]
