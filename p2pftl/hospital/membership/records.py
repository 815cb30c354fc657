"""Strictly validated JSON records that sites exchange, and their signatures (Ed25519)."""

from typing import Annotated

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from pydantic import BaseModel, ConfigDict, Field

from p2pftl.scenario.schema import NAME_PATTERN

PROTOCOL_VERSION = 3
"""Version of the messages, records, terms and saved state that an experiment depends on."""
FEATURES_VERSION = 1
"""Version of the computation from an image file to its features and released statistics."""
FORMAT_VERSION = f"{PROTOCOL_VERSION}.{FEATURES_VERSION}"
"""The version that all members of a federation must share. Their packages may differ."""

Name = Annotated[str, Field(pattern=f"^{NAME_PATTERN.pattern}$")]
Key = Annotated[bytes, Field(min_length=32, max_length=32)]
Count = Annotated[int, Field(ge=0, lt=2**53)]
Amount = Annotated[float, Field(ge=0, le=1e15)]


class StrictModel(BaseModel):
    """Immutable record that rejects unknown keys. Invalid content raises a ValueError."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        allow_inf_nan=False,
        ser_json_bytes="base64",
        val_json_bytes="base64",
    )


class Signed(StrictModel):
    """A record as JSON text, with a signature that also covers its type and its federation."""

    content: str
    signature: bytes

    @classmethod
    def sign(cls, record: StrictModel, private_key: bytes, fingerprint: bytes) -> Signed:
        """Sign a record for the federation with this fingerprint."""
        content = record.model_dump_json()
        key = Ed25519PrivateKey.from_private_bytes(private_key)
        return cls(content=content, signature=key.sign(_join(type(record), fingerprint, content)))

    def verify_and_parse[R: StrictModel](
        self, kind: type[R], public_key: bytes, fingerprint: bytes
    ) -> R:
        """Return the record after checking its signature.

        Raises:
            ValueError: if the signature or the content is invalid
        """
        key = Ed25519PublicKey.from_public_bytes(public_key)
        try:
            key.verify(self.signature, _join(kind, fingerprint, self.content))
        except InvalidSignature:
            raise ValueError("the record has an invalid signature") from None
        return kind.model_validate_json(self.content)


def format_fingerprint(digest: bytes) -> str:
    """Return the first 128 bits of a hash in groups that can be read out on the telephone."""
    return digest[:16].hex("-", 2)


def _join(kind: type[StrictModel], fingerprint: bytes, content: str) -> bytes:
    return f"p2pftl {kind.__name__} ".encode() + fingerprint + content.encode()
