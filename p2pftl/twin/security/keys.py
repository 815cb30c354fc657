"""The keys of the participants: Ed25519 to sign messages, X25519 to agree on pairwise keys.

All keys come from the operating system's random numbers, never from the seed of a scenario. They
appear in no event, report or digest.
"""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

KEY_BYTES = 32
SIGNATURE_BYTES = 64
RUN_NONCE_BYTES = 16


@dataclass(frozen=True)
class PublicKeys:
    """The public keys of one participant, 32 raw bytes each.

    Attributes:
        signing: Ed25519 key
        exchange: X25519 key
    """

    signing: bytes
    exchange: bytes


@dataclass(frozen=True, repr=False)
class PrivateKeys:
    """The private keys of one participant, 32 raw bytes each; by default new random ones.

    Attributes:
        signing: Ed25519 key
        exchange: X25519 key
    """

    signing: bytes = field(default_factory=lambda: os.urandom(KEY_BYTES))
    exchange: bytes = field(default_factory=lambda: os.urandom(KEY_BYTES))

    def derive_public_keys(self) -> PublicKeys:
        """Derive the public keys from these private keys."""
        return PublicKeys(
            Ed25519PrivateKey.from_private_bytes(self.signing).public_key().public_bytes_raw(),
            X25519PrivateKey.from_private_bytes(self.exchange).public_key().public_bytes_raw(),
        )


@dataclass(frozen=True)
class KeyRing:
    """Public key material that all participants of a run share.

    Attributes:
        run_nonce: random bytes that identify this run. Every signature and pairwise key includes
            them, so messages from another run are rejected even if scenario and keys are the same.
        sites: the site of each participant; one that is not listed is a site of its own
    """

    public: Mapping[str, PublicKeys]
    run_nonce: bytes = field(default_factory=lambda: os.urandom(RUN_NONCE_BYTES))
    sites: Mapping[str, str] = field(default_factory=dict)

    def get_site(self, name: str) -> str:
        """Return the site that holds a participant's keys."""
        return self.sites.get(name, name)

    def count_sites(self, names: Iterable[str]) -> int:
        """Count the distinct sites of the participants `names`, ignoring any without keys."""
        return len({self.get_site(name) for name in names if name in self.public})


@lru_cache(maxsize=8192)  # all twins of a process check the same records
def is_valid_signature(key: bytes, content: bytes, signature: bytes) -> bool:
    """Return whether the owner of a public Ed25519 key made `signature` for `content`."""
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, content)
    except InvalidSignature:
        return False
    return True


class ParticipantKeys:
    """One participant's private keys, together with every participant's public keys."""

    def __init__(self, name: str, private: PrivateKeys, ring: KeyRing) -> None:
        self.name = name
        self.ring = ring
        self._signing = Ed25519PrivateKey.from_private_bytes(private.signing)
        self._exchange = X25519PrivateKey.from_private_bytes(private.exchange)
        self._shared_secrets: dict[PublicKeys, bytes] = {}

    def has_public_keys(self, peer: str) -> bool:
        """Return whether `peer` is a current member, meaning that its public keys are known."""
        return peer in self.ring.public

    def sign(self, content: bytes) -> bytes:
        """Return this participant's signature of `content` in this run, 64 bytes."""
        return self._signing.sign(self.ring.run_nonce + content)

    def is_signed_by(self, peer: str, content: bytes, signature: bytes) -> bool:
        """Return whether `peer` made `signature` for `content` in this run."""
        key = self.ring.public[peer].signing
        return is_valid_signature(key, self.ring.run_nonce + content, signature)

    def derive_pairwise_key(self, peer: str, context: bytes) -> bytes:
        """Derive 32 bytes that only this participant and `peer` know, the same at both ends.

        X25519 (RFC 7748), then HKDF-SHA256 (RFC 5869) with the run's nonce as salt.

        Args:
            context: the purpose of the key. Different contexts give independent keys.
        """
        keys = self.ring.public[peer]
        if keys not in self._shared_secrets:
            public = X25519PublicKey.from_public_bytes(keys.exchange)
            self._shared_secrets[keys] = self._exchange.exchange(public)
        info = b"\0".join([*(name.encode() for name in sorted((self.name, peer))), context])
        hkdf = HKDF(SHA256(), KEY_BYTES, salt=self.ring.run_nonce, info=info)
        return hkdf.derive(self._shared_secrets[keys])


@dataclass(frozen=True)
class KeyStore:
    """The keys that one process holds.

    Attributes:
        private: private keys by name; a Ray actor gets only those of its own participants
    """

    ring: KeyRing
    private: dict[str, PrivateKeys] = field(default_factory=dict)

    @classmethod
    def generate(cls, names: Iterable[str]) -> KeyStore:
        """Return new random keys for the participants `names`."""
        private = {name: PrivateKeys() for name in names}
        public = {name: keys.derive_public_keys() for name, keys in private.items()}
        return cls(KeyRing(public), private)

    def get_keys(self, name: str) -> ParticipantKeys:
        """Return the private keys of participant `name`, together with all public keys."""
        return ParticipantKeys(name, self.private[name], self.ring)
