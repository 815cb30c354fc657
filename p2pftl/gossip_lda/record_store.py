"""A replicated store of signed, versioned records.

Twins receive records in any order and more than once, yet their stores must converge. A record is
identified by its *origin*, the twin that signed it, and its *part*, such as statistics or
calibration. The store keeps the highest version of each. A maximum does not depend on order or
repetition, which makes the store a state-based conflict-free replicated data type (CRDT).

For example, if B holds version 1 of A's record and C holds version 2, both end with version 2. If A
gave them different values under the same version, the two signed headers prove the *conflict*. The
proof spreads like a record, and every store that holds it ignores A's records.

Wire formats:

    record     origin u32 | part u32 | version u64 | size u64 | SHA-256 of body | signature | body
    bundle     one or more records
    conflict   the headers (everything except the body) of two records with the same version
    inventory  for each listed record: origin u32 | part u8 | version u64 | 16 bytes of the hash

Reference: Shapiro et al. 2011, https://doi.org/10.1007/978-3-642-24550-3_29
"""

import hashlib
import struct
from collections.abc import Callable, Container, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, cast
from weakref import WeakValueDictionary

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.twin.interfaces import Bytes
from p2pftl.twin.security.keys import SIGNATURE_BYTES, KeyRing, ParticipantKeys

Key = tuple[str, int]
"""Origin and part of a record."""


@dataclass(frozen=True, slots=True)
class Stamp:
    """The version of a record, and the first 16 bytes of its hash."""

    version: int
    digest: bytes = bytes(16)

    def is_news_after(self, known: Stamp) -> bool:
        """Return whether this stamp is newer than `known`, or conflicts with it."""
        return self.version >= max(known.version, 1) and self != known


_SIGNED = struct.Struct(">IIQQ32s")
_IDENTITY_BYTES = 16  # origin, part and version
_ENTRY = struct.Struct(">IBQ16s")
HEAD_BYTES = _SIGNED.size + SIGNATURE_BYTES
NO_STAMP = Stamp(0)
_CONFLICT_STAMP = Stamp(1)  # any proof is as good as another
ENTRY_BYTES = _ENTRY.size
_verified_records: WeakValueDictionary[tuple[object, ...], SignedRecord] = WeakValueDictionary()
"""Records by header and all else that their validity depends on, for the twins of a process."""


@dataclass(frozen=True)
class SignedRecord:
    """A signed, versioned array in its wire format.

    Attributes:
        signer: the origin's public key at the time of verification
    """

    key: Key
    stamp: Stamp
    packed: Bytes
    signer: bytes

    @property
    def body(self) -> Bytes:
        """The record's contents, which are empty if its twin publishes nothing."""
        return self.packed[HEAD_BYTES:]

    @property
    def values(self) -> Vector:
        """The contents of a record that consists of float32 values."""
        return self.body.view("<f4")


class RecordStore:
    """One twin's copy of the latest records that all twins have published.

    Args:
        origins: names of all twins, sorted
        sizes: for each part, the numbers of bytes that a body may have unless it is empty
        context: identifier of the values' layout, which is included in every signature

    Attributes:
        conflict: the part number under which proofs of conflicting records are stored
        records: the records in the order in which they were stored
    """

    def __init__(
        self,
        keys: ParticipantKeys,
        origins: Sequence[str],
        sizes: Sequence[Container[int]],
        context: str,
    ) -> None:
        self._keys = keys
        self._origins = origins
        self._numbers = _number_origins(tuple(origins))
        self._sizes = sizes
        self._context = b"p2pftl record" + context.encode()
        self._checked_ring: KeyRing | None = None
        self.conflict = len(sizes)
        self.records: dict[Key, SignedRecord] = {}
        self._results: dict[tuple[tuple[int, ...], Hashable], Any] = {}

    def memoize[T](self, parts: tuple[int, ...], key: Hashable, compute: Callable[[], T]) -> T:
        """Return `compute()`, which is kept under `key` until a record of one of `parts` changes.

        A twin examines its records after every message, but most messages change only one part.
        """
        entry = (*parts, self.conflict), key  # a conflict hides all records of its origin
        if entry not in self._results:
            self._results[entry] = compute()
        return cast(T, self._results[entry])

    def restore(self, records: dict[Key, SignedRecord]) -> None:
        """Replace the store's records by those of a checkpoint."""
        self.records = records
        self._checked_ring = None
        self._results.clear()

    def sign_and_store(self, part: int, values: Vector | Bytes, least_version: int) -> bool:
        """Sign and store a new record if the values changed, and return whether it was stored."""
        body = values.astype(values.dtype.newbyteorder("<"), copy=False).tobytes()
        name = self._keys.name
        digest = hashlib.sha256(body).digest()
        held = self.get_version_stamp((name, part))
        if held.version and digest.startswith(held.digest):
            return False
        version = max(held.version + 1, least_version)
        signed = _SIGNED.pack(self._numbers[name], part, version, len(body), digest)
        packed = signed + self._keys.sign(self._context + signed) + body
        return self.add(self.parse_and_verify(np.frombuffer(packed, np.uint8)))

    def parse_bundle(self, bundle: Bytes) -> list[SignedRecord]:
        """Parse and verify the records of a message, or its proof of a conflict.

        Raises:
            MessageError: see `parse_and_verify`
        """
        second = bundle[HEAD_BYTES:]
        is_same_version = np.array_equal(bundle[:_IDENTITY_BYTES], second[:_IDENTITY_BYTES])
        if len(bundle) <= 2 * HEAD_BYTES and is_same_version:
            return [self.parse_and_verify(bundle)]
        records = []
        while len(bundle):
            _, _, size, _ = self._read_head(bundle)
            records.append(self.parse_and_verify(bundle[: HEAD_BYTES + size]))
            bundle = bundle[HEAD_BYTES + size :]
        return records

    def parse_and_verify(self, packed: Bytes) -> SignedRecord:
        """Parse and verify a record, or evidence that a twin signed conflicting ones.

        Raises:
            MessageError: E405 if the origin is not a member, E414 if the payload is malformed, E419
                if a signature is invalid
        """
        key, version, size, digest = self._read_head(packed)
        body = packed[HEAD_BYTES:]
        ring = self._keys.ring
        signer = ring.public[key[0]].signing
        identity = ring.run_nonce, self._context, signer, key, packed[:HEAD_BYTES].tobytes()
        known = _verified_records.get(identity)
        if known and np.array_equal(known.packed, packed):
            return known
        self._verify_signature(key[0], packed)
        if body.nbytes == size and hashlib.sha256(body.data).digest() == digest:
            # A view would keep the whole bundle in memory.
            record = SignedRecord(key, Stamp(version, digest[:16]), packed.copy(), signer)
            return _verified_records.setdefault(identity, record)
        # The body does not match the hash, so it must be the second header of a conflict proof.
        *same, _, other_digest = self._read_head(body)
        if body.nbytes != HEAD_BYTES or same != [key, version] or other_digest == digest:
            raise MessageError(
                codes.INVALID_PAYLOAD,
                "the payload is neither a record nor two conflicting signed headers "
                "(evidence that a twin published two different records)",
            )
        self._verify_signature(key[0], body)
        return SignedRecord((key[0], self.conflict), _CONFLICT_STAMP, packed, signer)

    def _read_head(self, packed: Bytes) -> tuple[Key, int, int, bytes]:
        if len(packed) < HEAD_BYTES:
            raise MessageError(codes.INVALID_PAYLOAD, "the record is truncated")
        index, part, version, size, digest = _SIGNED.unpack_from(packed.data)
        if index >= len(self._origins) or part >= self.conflict or not 0 < version < 2**63:
            raise MessageError(codes.INVALID_PAYLOAD, "the record has an invalid header")
        if size and size not in self._sizes[part]:
            raise MessageError(codes.INVALID_PAYLOAD, "the record has the wrong size")
        origin = self._origins[index]
        if not self._keys.has_public_keys(origin):  # not yet, or no longer, in live mode
            raise MessageError(
                codes.UNKNOWN_SENDER,
                "the record comes from a twin that is not a member of the federation",
            )
        return (origin, part), version, size, digest

    def _verify_signature(self, origin: str, packed: Bytes) -> None:
        head = packed[:HEAD_BYTES].tobytes()
        signed = self._context + head[: _SIGNED.size]
        if not self._keys.is_signed_by(origin, signed, head[_SIGNED.size :]):
            # The sender may be honest: it may not know yet that the origin's name has a new owner.
            raise MessageError(codes.INVALID_SIGNATURE, "the record has an invalid signature")

    def add(self, record: SignedRecord) -> bool:
        """Keep a verified record if it is new, and return whether the store has changed."""
        if not self.is_new_or_conflicting(record.key, record.stamp):
            return False
        held = self.records.get(record.key)
        # Two different records have the same version: store the proof of the conflict instead.
        if held and held.stamp.version == record.stamp.version:
            record = self.parse_and_verify(
                np.concatenate([r.packed[:HEAD_BYTES] for r in (held, record)])
            )
        self.records.pop(record.key, None)
        self.records[record.key] = record
        _, part = record.key
        self._results = {
            (parts, key): result
            for (parts, key), result in self._results.items()
            if part not in parts
        }
        return True

    def is_new_or_conflicting(self, key: Key, stamp: Stamp) -> bool:
        """Return whether a record is newer than the stored version, or conflicts with it."""
        if not self._keys.has_public_keys(key[0]) or (key[0], self.conflict) in self.records:
            return False
        return stamp.is_news_after(self.get_version_stamp(key))

    def get_version_stamp(self, key: Key) -> Stamp:
        """Return the version and hash of a stored record, or `NO_STAMP` if there is none."""
        return self.records[key].stamp if key in self.records else NO_STAMP

    def select_by_type(self, part: int) -> Mapping[str, SignedRecord]:
        """Return the stored records of one type, such as calibration, sorted by twin name.

        For a twin that signed conflicting records, only the proof of the conflict is available.
        """
        return self.memoize((part,), "records", lambda: self._select(part))

    def _select(self, part: int) -> dict[str, SignedRecord]:
        return {
            origin: self.records[origin, part]
            for origin in self._origins
            if (origin, part) in self.records
            and (part == self.conflict or (origin, self.conflict) not in self.records)
        }

    def list_missing(self, part: int) -> list[str]:
        """Return the current members from which the store has neither `part` nor a conflict."""
        if len(self.select_by_type(part)) == len(self._origins):
            return []
        held = self.select_by_type(part).keys() | self.select_by_type(self.conflict).keys()
        members = filter(self._keys.has_public_keys, self._origins)
        return [name for name in members if name not in held]

    def drop_former_members(self) -> None:
        """Delete the records of twins that were removed or whose signing key has changed."""
        if self._keys.ring is self._checked_ring:
            return
        self._checked_ring = self._keys.ring
        self._results.clear()
        public = self._keys.ring.public
        self.records = {
            key: record
            for key, record in self.records.items()
            if key[0] in public and public[key[0]].signing == record.signer
        }

    def pack_inventory(self, keys: Iterable[Key] | None = None) -> Bytes:
        """Encode the stamps of all stored records, or those of `keys`, as an offer or a request."""
        entries = []
        if keys is None:
            keys = self.records
        for origin, part in keys:
            stamp = self.get_version_stamp((origin, part))
            entries.append(_ENTRY.pack(self._numbers[origin], part, stamp.version, stamp.digest))
        return np.frombuffer(b"".join(entries), np.uint8)

    def read_inventory(self, packed: Bytes) -> dict[Key, Stamp]:
        """Parse a peer's list of offered or requested records into their versions and hashes.

        Raises:
            MessageError: E414 if the payload has the wrong size or lists an unknown record
        """
        count, remainder = divmod(packed.nbytes, ENTRY_BYTES)
        if remainder or count > len(self._origins) * (self.conflict + 1):
            raise MessageError(
                codes.INVALID_PAYLOAD,
                "the peer's list of the records it holds has the wrong size",
            )
        stamps = {}
        for number, part, version, digest in _ENTRY.iter_unpack(packed.data):
            if number >= len(self._origins) or part > self.conflict:
                raise MessageError(codes.INVALID_PAYLOAD, "the peer lists an unknown record")
            stamps[self._origins[number], part] = Stamp(version, digest)
        return stamps


@lru_cache(maxsize=1)
def _number_origins(origins: tuple[str, ...]) -> Mapping[str, int]:
    return {name: number for number, name in enumerate(origins)}
