"""Messages, arithmetic and order of roots of a spanning tree; see `tree.py` for the method."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache

import networkx as nx
import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.policies.codecs import Dense
from p2pftl.topology.graph import Graph
from p2pftl.twin.interfaces import Bytes, Codec, DecodedPayload
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate

WAVE, SUM, MEAN, OVER = KINDS = ("wave", "sum", "mean", "over")
"""Kinds of message: a twin's state, the mean of its subtree, the result, and "I have left"."""
LAST_ATTEMPT = 3
NO_ROOT = -1
IS_CHILD = 1
ASKS = 2
IS_LATE = 4
HAS_SENT = 8
"""Flags: the sender is a child of the receiver, wants its mean, has an old model, sent its sum."""

Wave = tuple[int, int]
"""Attempt, from 0, and root, as an index into the names of all twins."""
NO_WAVE: Wave = (0, NO_ROOT)

_PREFIX = struct.Struct(">BiBH")  # attempt, root, flags, bytes of the members


@dataclass(frozen=True)
class PartialMean:
    """The mean over some twins.

    Attributes:
        members: bit i is set if twin i is in it; little-endian, without zeros at the end
        values: mean of their shared elements, float32 [P]; empty without members
    """

    members: bytes = b""
    samples: int = 0
    values: Vector = field(default_factory=lambda: np.empty(0, np.float32))

    @property
    def mask(self) -> int:
        """The members as the bits of a number."""
        return int.from_bytes(self.members, "little")


@dataclass(frozen=True)
class TreeStatus:
    """What a message says besides its values.

    Attributes:
        order: incarnation of the sender, and number of the message
        size: number of twins in the mean that it carries, or that an `OVER` offers
    """

    round: int
    wave: Wave
    flags: int
    order: tuple[int, int]
    size: int


OutgoingMessage = tuple[str, int, Wave, int, PartialMean]
"""Kind, round, wave, flags and values of a message that is to be sent."""


def pack_members(mask: int) -> bytes:
    """Return the bits of a number as `PartialMean.members`."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def combine_parts(parts: Sequence[PartialMean], is_sum: npt.NDArray[np.bool_]) -> PartialMean:
    """Return the mean over the twins of disjoint parts, added in float64 in the given order.

    Args:
        is_sum: elements in which all twins count alike, as at the cloud, [P]; the others are
            weighted by samples
    """
    parts = [part for part in parts if part.members]
    if len(parts) < 2:
        return parts[0] if parts else PartialMean()
    mask = sum(part.mask for part in parts)
    samples = sum(part.samples for part in parts)
    total = np.zeros(len(is_sum), np.float64)
    for part in parts:
        equal_share = part.mask.bit_count() / mask.bit_count()
        total += np.where(is_sum, equal_share, part.samples / samples) * part.values
    return PartialMean(pack_members(mask), samples, total.astype(np.float32))


def measure_depths(graph: Graph) -> dict[str, int]:
    """Return the hops from the middle of its connected part to each twin.

    The middle is that of a long shortest path, which takes three searches instead of one per twin.
    """

    def find_farthest(start: str) -> str:
        hops: dict[str, int] = nx.single_source_shortest_path_length(graph, start)
        return max(hops, key=lambda name: (hops[name], name))

    depths: dict[str, int] = {}
    for names in nx.connected_components(graph):
        end = find_farthest(min(names))
        hops = nx.single_source_shortest_path_length(graph, end)
        middle = find_farthest(end)
        for _ in range(hops[middle] // 2):
            middle = min(graph[middle], key=lambda name: (hops[name], name))
        depths |= nx.single_source_shortest_path_length(graph, middle)
    return depths


@lru_cache(maxsize=4)  # the twins of a process share it
def rank_twins(graph: Graph) -> dict[str, int]:
    """Return the place of each twin in the order of roots, the most central first.

    So without faults one twin alone starts a wave, and the tree is shallow.
    """
    depths = measure_depths(graph)
    return {name: i for i, name in enumerate(sorted(depths, key=lambda one: (depths[one], one)))}


def pack_payload(wave: Wave, flags: int, part: PartialMean) -> Bytes:
    """Return the payload of a message; the samples of `part` go into its header."""
    prefix = _PREFIX.pack(*wave, flags, len(part.members)) + part.members
    prefix += bytes(-len(prefix) % 4)  # so that the values are aligned
    return np.concatenate([np.frombuffer(prefix, np.uint8), Dense().encode(part.values)])


@dataclass(frozen=True)
class TreeCodec(Codec):
    """Splits a payload of `pack_payload` into its prefix and its values, if it has any."""

    def encode(self, vector: Vector) -> Bytes:
        return pack_payload(NO_WAVE, 0, PartialMean(values=vector))

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        members = _PREFIX.unpack_from(payload)[-1] if payload.nbytes >= _PREFIX.size else 0
        end = _PREFIX.size + members + -members % 4
        if payload.nbytes not in (end, end + 4 * size):
            raise MessageError(codes.INVALID_PAYLOAD, "its length fits no message of a tree")
        values = Dense().decode(payload[end:], size if payload.nbytes > end else 0).values
        return DecodedPayload(
            values, raw=np.frombuffer(payload[: _PREFIX.size + members], np.uint8)
        )


def read_message(
    update: ReceivedUpdate, settings: ProtocolSettings
) -> tuple[TreeStatus, PartialMean]:
    """Return the content of a message of a tree.

    Raises:
        MessageError: E414 if it is malformed, E417 if its twins cannot have so many samples, E421
            if it is of another kind
    """
    header = update.header
    raw = update.payload.raw.tobytes()
    twins = len(settings.everyone)
    if header.kind not in KINDS or header.withheld:
        raise MessageError(codes.FORBIDDEN_MESSAGE_KIND, "it is no message of a tree")
    attempt, root, flags, _ = _PREFIX.unpack_from(raw)
    part = PartialMean(raw[_PREFIX.size :], header.samples, update.payload.values)
    mask = part.mask
    has_mean = header.kind in (SUM, MEAN)
    if (
        attempt > LAST_ATTEMPT
        or not (0 <= root < twins or ((attempt, root) == NO_WAVE and header.kind != SUM))
        or flags > IS_CHILD | ASKS | IS_LATE | HAS_SENT
        or mask >> twins
        or part.members != pack_members(mask)
        or bool(len(part.values)) != bool(has_mean and mask)
    ):
        raise MessageError(codes.INVALID_PAYLOAD, "an impossible root, attempt or list of twins")
    if has_mean and mask and not _can_have_samples(part, settings):
        raise MessageError(codes.INVALID_SAMPLE_COUNT, "its twins cannot have so many samples")
    order = header.incarnation, header.seq
    return TreeStatus(header.round, (attempt, root), flags, order, mask.bit_count()), part


def _can_have_samples(part: PartialMean, settings: ProtocolSettings) -> bool:
    bits = np.unpackbits(np.frombuffer(part.members, np.uint8), bitorder="little")
    names = [settings.everyone[index] for index in np.flatnonzero(bits).tolist()]
    most = sum(max(1, settings.max_samples.get(name, part.samples)) for name in names)
    return len(names) <= part.samples <= most
