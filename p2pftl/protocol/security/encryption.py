"""Sealing: encrypts a frame so that only its receiver can read it (ChaCha20-Poly1305, RFC 8439).

sealed head:    b"P2PS" | nonce | encrypted(payload key | length u16 | signature | head)
sealed payload: encrypted(payload)

A payload is encrypted once for all its receivers, with a random key that is used for nothing else.
That key and the head are encrypted for each receiver with a pairwise key and a random nonce. No
nonce depends on a counter, so none repeats after a revival or when a run is resumed.
"""

from __future__ import annotations

import os
import struct
import weakref

import numpy as np
import numpy.typing as npt
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from p2pftl import codes
from p2pftl.errors import FrameError
from p2pftl.protocol.security.keys import KEY_BYTES, ParticipantKeys
from p2pftl.protocol.transport.buffer_pool import BufferPool
from p2pftl.protocol.transport.messages import Frame

Payload = npt.NDArray[np.uint8]

SEALED_MAGIC = b"P2PS"
NONCE_BYTES = 12
TAG_BYTES = 16
_PAYLOAD_NONCE = bytes(NONCE_BYTES)  # each payload has a key of its own
_SEALED_PREFIX = struct.Struct(f">{KEY_BYTES}sH")
_BUFFERS = BufferPool(capacity=8)  # one for all twins of a process, which take turns


class FrameSealer:
    """Seals and opens the frames of one participant.

    Args:
        keys: keys of the participant
    """

    def __init__(self, keys: ParticipantKeys) -> None:
        self._keys = keys
        self._ciphers: dict[tuple[str, str], ChaCha20Poly1305] = {}
        # The last payload, its key and its ciphertext. Weak, so that they do not outlive frames.
        self._last: tuple[weakref.ref[Payload], bytes, weakref.ref[Payload]] | None = None

    def seal(self, frame: Frame, receiver: str) -> Frame:
        """Return a signed frame encrypted for `receiver`; its payload must not change later."""
        key, payload = self._encrypt_payload(frame.payload)
        content = _SEALED_PREFIX.pack(key, len(frame.signature)) + frame.signature + frame.head
        nonce = os.urandom(NONCE_BYTES)
        head = self._get_cipher(receiver, self._keys.name).encrypt(nonce, content, None)
        return Frame(SEALED_MAGIC + nonce + head, payload)

    def open(self, frame: Frame, sender: str) -> Frame:
        """Return the content of a frame from `sender`; one that is not sealed stays as it is.

        Raises:
            FrameError: E411 if it was altered, or sealed by or for somebody else or in another run
        """
        if not frame.head.startswith(SEALED_MAGIC):
            return frame
        rest = frame.head.removeprefix(SEALED_MAGIC)
        try:
            cipher = self._get_cipher(sender, sender)
            content = cipher.decrypt(rest[:NONCE_BYTES], rest[NONCE_BYTES:], None)
            key, length = _SEALED_PREFIX.unpack_from(content)
            payload = _BUFFERS.allocate(frame.payload.nbytes - TAG_BYTES)
            ChaCha20Poly1305(key).decrypt_into(
                _PAYLOAD_NONCE, frame.payload.data, None, payload.data
            )
        except (InvalidTag, ValueError, struct.error):
            raise FrameError(codes.DECRYPTION_FAILED, "its seal is broken") from None
        signed = content[_SEALED_PREFIX.size :]
        payload.flags.writeable = False
        return Frame(signed[length:], payload, signed[:length])

    def _encrypt_payload(self, payload: Payload) -> tuple[bytes, Payload]:
        if self._last and self._last[0]() is payload and (known := self._last[2]()) is not None:
            return self._last[1], known
        key = os.urandom(KEY_BYTES)
        sealed = _BUFFERS.allocate(payload.nbytes + TAG_BYTES)
        ChaCha20Poly1305(key).encrypt_into(_PAYLOAD_NONCE, payload.data, None, sealed.data)
        sealed.flags.writeable = False
        self._last = weakref.ref(payload), key, weakref.ref(sealed)
        return key, sealed

    def _get_cipher(self, peer: str, sender: str) -> ChaCha20Poly1305:
        """Return the cipher of the link to `peer`, in the direction in which `sender` sends."""
        if (peer, sender) not in self._ciphers:
            key = self._keys.derive_pairwise_key(peer, f"frames of {sender}".encode())
            self._ciphers[peer, sender] = ChaCha20Poly1305(key)
        return self._ciphers[peer, sender]
