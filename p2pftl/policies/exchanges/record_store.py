"""A replicated store of signed, versioned records: a state-based CRDT (Shapiro et al. 2011).

For each origin and part it keeps the newest version. That is a maximum, so order, duplicates and
loss cannot change what all stores end with.

    record     origin u32 | part u32 | version u64 | SHA-256 of the values | signature | values f32
    conflict   the heads (all but the values) of two records of one version
    inventory  a stamp for each origin and part: version u64 | 16 bytes of the hash
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.twin.interfaces import Bytes
from p2pftl.twin.security.keys import SIGNATURE_BYTES, ParticipantKeys

Key = tuple[str, int]
"""Origin and part of a record."""
Stamp = tuple[int, bytes]
"""Version of a record, and the start of its hash."""

_SIGNED = struct.Struct(">IIQ32s")
_STAMP = struct.Struct(">Q16s")
HEAD_BYTES = _SIGNED.size + SIGNATURE_BYTES
NO_STAMP: Stamp = 0, bytes(16)
_CONFLICT_STAMP: Stamp = 1, bytes(16)  # any proof is as good as another
_WANTED: Stamp = 1, bytes(16)  # in a request


@dataclass(frozen=True)
class StatisticsRecord:
    """A record as it is sent.

    Attributes:
        signer: public key of its origin when it was verified
    """

    key: Key
    stamp: Stamp
    packed: Bytes
    signer: bytes

    @property
    def values(self) -> Vector:
        """Its values, [size of its part], or [0] if its origin publishes nothing."""
        return self.packed[HEAD_BYTES:].view("<f4")


class RecordStore:
    """The newest record of each origin and part, as one twin knows them.

    Args:
        origins: names of all twins, sorted
        context: what the values mean; it is signed with them

    Attributes:
        conflict: number of the part that proves that an origin signed two records of one version
    """

    def __init__(
        self, keys: ParticipantKeys, origins: Sequence[str], sizes: Sequence[int], context: str
    ) -> None:
        self._keys = keys
        self._origins = origins
        self._sizes = sizes
        self._context = b"p2pftl record" + context.encode()
        self.conflict = len(sizes)
        self.records: dict[Key, StatisticsRecord] = {}

    def publish(self, part: int, values: Vector, least_version: int) -> bool:
        """Sign a new version of an own record unless it has these values; return whether it did."""
        body = values.astype("<f4", copy=False).tobytes()
        name = self._keys.name
        digest = hashlib.sha256(body).digest()
        (version, known) = self.get_stamp((name, part))
        if version and digest.startswith(known):
            return False
        version = max(version + 1, least_version)
        signed = _SIGNED.pack(self._origins.index(name), part, version, digest)
        packed = signed + self._keys.sign(self._context + signed) + body
        return self.add(self.read(np.frombuffer(packed, np.uint8)))

    def read(self, packed: Bytes) -> StatisticsRecord:
        """Return the verified record or proof of a conflict in a payload.

        Raises:
            MessageError: E405 if its origin is no member, E414 if it is malformed or forged
        """
        key, version, digest = self._read_head(packed)
        body = packed[HEAD_BYTES:]
        signer = self._keys.ring.public[key[0]].signing
        if hashlib.sha256(body.data).digest() == digest:
            if body.nbytes not in (0, 4 * self._sizes[key[1]]):
                raise MessageError(codes.INVALID_PAYLOAD, "a record of another size")
            return StatisticsRecord(key, (version, digest[:16]), packed, signer)
        *same, other_digest = self._read_head(body)
        if body.nbytes != HEAD_BYTES or same != [key, version] or other_digest == digest:
            raise MessageError(codes.INVALID_PAYLOAD, "neither a record nor two in conflict")
        return StatisticsRecord((key[0], self.conflict), _CONFLICT_STAMP, packed, signer)

    def _read_head(self, packed: Bytes) -> tuple[Key, int, bytes]:
        head = packed[:HEAD_BYTES].tobytes()
        if len(head) < HEAD_BYTES:
            raise MessageError(codes.INVALID_PAYLOAD, "a record that is cut off")
        index, part, version, digest = _SIGNED.unpack_from(head)
        if index >= len(self._origins) or part >= self.conflict or not 0 < version < 2**63:
            raise MessageError(codes.INVALID_PAYLOAD, "a record with an impossible head")
        origin = self._origins[index]
        signed = self._context + head[: _SIGNED.size]
        if not self._keys.knows(origin):  # not yet, or no longer, in live mode
            raise MessageError(codes.UNKNOWN_SENDER, "a record of a twin that is not a member")
        if not self._keys.is_signed_by(origin, signed, head[_SIGNED.size :]):
            # No fault of the sender if the seat has a new owner, of whom it has not heard yet.
            raise MessageError(codes.INVALID_SIGNATURE, "a record that its origin did not sign")
        return (origin, part), version, digest

    def add(self, record: StatisticsRecord) -> bool:
        """Keep a verified record if it is new, and return whether the store has changed."""
        if not self.lacks(record.key, record.stamp):
            return False
        held = self.records.get(record.key)
        if held and held.stamp[0] == record.stamp[0]:
            record = self.read(np.concatenate([r.packed[:HEAD_BYTES] for r in (held, record)]))
        self.records[record.key] = record
        return True

    def lacks(self, key: Key, stamp: Stamp) -> bool:
        """Return whether a record is newer than the one held, or in conflict with it."""
        if not self._keys.knows(key[0]) or (key[0], self.conflict) in self.records:
            return False
        held = self.get_stamp(key)
        return stamp[0] >= max(held[0], 1) and stamp != held

    def get_stamp(self, key: Key) -> Stamp:
        """Return the stamp of the record held, NO_STAMP if there is none."""
        return self.records[key].stamp if key in self.records else NO_STAMP

    def select(self, part: int) -> dict[str, StatisticsRecord]:
        """Return the records of one part by origin, sorted; an origin in conflict has no other."""
        return {
            origin: self.records[origin, part]
            for origin in self._origins
            if (origin, part) in self.records
            and (part == self.conflict or (origin, self.conflict) not in self.records)
        }

    def drop_former_members(self) -> None:
        """Forget the records of origins that were removed, or whose seat has a new owner."""
        public = self._keys.ring.public
        self.records = {
            key: record
            for key, record in self.records.items()
            if key[0] in public and public[key[0]].signing == record.signer
        }

    def pack_inventory(self, keys: Sequence[Key] | None = None) -> Bytes:
        """Return the stamps of all records held; with `keys`, mark only these, as a request."""
        marked = None if keys is None else dict.fromkeys(keys, _WANTED)
        stamps = (
            self.get_stamp(key) if marked is None else marked.get(key, NO_STAMP)
            for key in self._iterate_keys()
        )
        return np.frombuffer(b"".join(_STAMP.pack(*stamp) for stamp in stamps), np.uint8)

    def read_inventory(self, packed: Bytes) -> dict[Key, Stamp]:
        """Return the stamps in an inventory or a request.

        Raises:
            MessageError: E414 if it has another size
        """
        if packed.nbytes != _STAMP.size * len(self._origins) * (self.conflict + 1):
            raise MessageError(codes.INVALID_PAYLOAD, "an inventory of another size")
        stamps = zip(self._iterate_keys(), _STAMP.iter_unpack(packed.data), strict=True)
        return {key: stamp for key, stamp in stamps if stamp[0]}

    def _iterate_keys(self) -> Iterator[Key]:
        return ((origin, part) for origin in self._origins for part in range(self.conflict + 1))
