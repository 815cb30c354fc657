"""Secure aggregation by pairwise pads: a receiver learns only its neighbours' weighted sum.

Each pair of senders derives one random stream from its X25519 keys. One adds it and the other
subtracts it, modulo 2^64, so all streams cancel in the sum (Bonawitz et al. 2017, section 4). The
streams depend on the whole *view*: who is in the sum, with which values and weights. They cancel
only if every member answers that very view, and no key or seed is ever revealed.
"""

from __future__ import annotations

import hashlib
import math
import struct
from collections.abc import Collection, Iterator, Sequence
from dataclasses import astuple, dataclass
from typing import Annotated, Any

import msgpack
import numpy as np
import numpy.typing as npt
from annotated_types import Interval
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Ranges, Vector
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Component, Conflict
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.twin.security.keys import ParticipantKeys

Words = npt.NDArray[np.uint64]

FRACTION_BITS = 32
MAX_MAGNITUDE = 2.0**30
"""Largest value that can be sent: weights add up to at most 1, so no sum leaves 63 bits."""
MAX_MEMBERS = 128
"""Largest number of senders in one sum: their view fits into the messages of any model."""
NONCE_BYTES = 16
MEMBER_FORMAT = struct.Struct(f">I{NONCE_BYTES}sd")  # place among all twins, nonce, weight
STREAM_CHUNK = 16_384  # words: zeros, stream and values fit into the cache of a core


@dataclass(frozen=True)
class SecureAggregation(Component):
    """Secure aggregation: a twin receives only the weighted sum of its neighbours' models.

    Attributes:
        k: least number of neighbours in a sum; with fewer the twin keeps its own model
        weight_ratio: a neighbour counts towards k only if the largest weight in the sum is at most
            this many times its own; else the sum would be nearly a single model
    """

    k: Annotated[int, Interval(ge=2, le=MAX_MEMBERS)] = 3
    weight_ratio: Annotated[float, Interval(ge=1, le=1000)] = 10.0

    def find_problem(self, weights: Collection[float]) -> str:
        """Return why a sum with these weights would not hide its members, or ""."""
        if len(weights) < self.k:
            return "too few neighbours"
        ordered = sorted(weights, reverse=True)
        return "unequal weights" if ordered[0] > self.weight_ratio * ordered[self.k - 1] else ""

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the settings that need or give away single models."""

        def refuse(key: str, instead: str, problem: str) -> Conflict:
            return Conflict(key, problem, f"use {key}: {instead}, or leave secure_aggregation out")

        if scenario.cloud is not None and not scenario.pooled:
            yield refuse("cloud", "null", "the cloud would get every single model")
        if scenario.pooled or not scenario.gossips:
            return
        hidden = "each neighbour's model, but only their sum is revealed"
        if not vars(type(scenario.aggregator)).get("linear"):
            name = get_policy_name(scenario.aggregator)
            yield refuse("aggregator", "weighted_mean", f"{name} needs {hidden}")
        if scenario.knowledge is not None and not has_extra_parameters(scenario.knowledge):
            problem = f"distillation learns from {hidden}"
            yield refuse("knowledge", "null", problem)
        if not scenario.codec.exact:
            problem = "secure aggregation needs every value in 64 bits"
            yield refuse("codec", "dense", f"{problem}, so this codec would have no effect")
        if not scenario.pace.lockstep:
            problem = "a secure sum needs neighbours that answer in one round"
            yield refuse("pace", "synchronous", f"{problem}, but this pace never waits")
        if scenario.attacks:
            yield refuse("attacks", "[]", "scripted attackers do not use secure aggregation")


@dataclass(frozen=True)
class ViewMember:
    """One sender in a sum.

    Attributes:
        nonce: random bytes that it drew for its values; other values have another nonce
    """

    name: str
    nonce: bytes
    weight: float


@dataclass(frozen=True)
class View:
    """Members, nonces and weights of one secure sum, on which all members must agree.

    Attributes:
        receiver: name of the twin that gets the sum
        round: round of the receiver
        ranges: elements of the model that are summed
        members: the senders, sorted by name
    """

    receiver: str
    round: int
    ranges: Ranges
    members: tuple[ViewMember, ...]

    @property
    def digest(self) -> bytes:
        """SHA-256 of the whole view."""
        return hashlib.sha256(msgpack.packb(astuple(self))).digest()


def pack_members(members: Sequence[ViewMember], everyone: Sequence[str]) -> bytes:
    """Return the members of a view as the payload of a message; `everyone` names all twins."""
    return b"".join(
        MEMBER_FORMAT.pack(everyone.index(member.name), member.nonce, member.weight)
        for member in members
    )


def unpack_members(payload: bytes, everyone: Sequence[str]) -> tuple[ViewMember, ...]:
    """Return the members that `pack_members` encoded.

    Raises:
        MessageError: E430 unless they are distinct twins, whose positive weights add up to at most
            1
    """
    count, rest = divmod(len(payload), MEMBER_FORMAT.size)
    if rest or not 0 < count <= MAX_MEMBERS:
        raise MessageError(codes.INVALID_SECURE_VIEW, "a view of an impossible length")
    places, nonces, weights = zip(*MEMBER_FORMAT.iter_unpack(payload), strict=True)
    if list(places) != sorted(set(places)) or places[-1] >= len(everyone):
        raise MessageError(codes.INVALID_SECURE_VIEW, "a view with unknown or repeated twins")
    if not all(0 < weight <= 1 for weight in weights) or math.fsum(weights) > 1 + 1e-9:
        raise MessageError(codes.INVALID_SECURE_VIEW, "a view with impossible weights")
    return tuple(map(ViewMember, (everyone[place] for place in places), nonces, weights))


def fits_fixed_point(vector: Vector) -> bool:
    """Return whether all values are finite and small enough for `encode_fixed_point`."""
    return bool(np.abs(vector).max(initial=0.0) <= MAX_MAGNITUDE)


def encode_fixed_point(vector: Vector, weight: float) -> Words:
    """Return round(2^32 weight vector) modulo 2^64, followed by a check word of 0."""
    words = np.zeros(len(vector) + 1, np.int64)
    scaled = np.multiply(vector, weight * 2.0**FRACTION_BITS, dtype=np.float64)
    words[:-1] = np.rint(scaled, out=scaled)
    return words.view(np.uint64)


def pad_values(vector: Vector, view: View, keys: ParticipantKeys) -> Words:
    """Return a member's weighted values in fixed point, hidden by one pad per other member.

    Args:
        vector: its values, float32 [n], for which `fits_fixed_point` holds
        view: the sum that they go into

    Returns:
        n + 1 words, each uniformly distributed for whoever lacks one of the pairwise keys.
    """
    weights = {member.name: member.weight for member in view.members}
    words = encode_fixed_point(vector, weights.pop(keys.name))
    context = b"mask" + view.digest
    for peer in weights:
        key = keys.derive_pairwise_key(peer, context)
        _apply_stream(words, key, np.add if keys.name < peer else np.subtract)
    return words


def decode_sum(total: Words) -> npt.NDArray[np.float64] | None:
    """Return the weighted sum from the sum of all members' words; None if pads are left in it.

    Each element is within 2^-33 per member of the exact sum.
    """
    if total[-1]:
        return None
    return total[:-1].view(np.int64).astype(np.float64) * 2.0**-FRACTION_BITS


def _apply_stream(words: Words, key: bytes, operation: np.ufunc) -> None:
    # The nonce may be 0, because each key makes one stream only.
    encryptor = Cipher(ChaCha20(key, bytes(16)), mode=None).encryptor()
    zeros = memoryview(bytes(8 * min(len(words), STREAM_CHUNK)))
    for start in range(0, len(words), STREAM_CHUNK):
        part = words[start : start + STREAM_CHUNK]
        operation(part, np.frombuffer(encryptor.update(zeros[: part.nbytes]), "<u8"), out=part)
