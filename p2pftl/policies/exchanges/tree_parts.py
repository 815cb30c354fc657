"""Message format, partial means and root ranking for the protocol in `tree_sweep.py`."""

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
from p2pftl.twin.spanning_tree import LAST_ATTEMPT
from p2pftl.twin.transport.mailbox import ReceivedUpdate

# Message kinds.
WAVE = "wave"  # the sender's status
SUM = "sum"  # the partial mean of the sender's subtree
MEAN = "mean"  # the final mean
OVER = "over"  # the sender has left the round
KINDS = (WAVE, SUM, MEAN, OVER)
NO_ROOT = -1

# Bits of `TreeStatus.flags`.
IS_CHILD = 1  # the sender is a child of the receiver
ASKS = 2  # the sender requests the receiver's final mean
IS_LATE = 4  # the sender has skipped rounds, so its model is outdated
HAS_SENT = 8  # the sender has already sent its partial mean

Wave = tuple[int, int]
"""Identifier of a tree: the zero-based attempt, and the root's index among all twins."""
NO_WAVE: Wave = (0, NO_ROOT)

_PREFIX = struct.Struct(">BiBH")  # attempt, root, flags, bytes of the members


@dataclass(frozen=True)
class PartialMean:
    """The weighted mean of the models of a subset of the twins.

    Attributes:
        members: little-endian bit set without trailing zero bytes. Bit i marks twin i.
        values: mean of the members' shared parameters, float32 [P]. Empty without members.
    """

    members: bytes = b""
    samples: int = 0
    values: Vector = field(default_factory=lambda: np.empty(0, np.float32))

    @property
    def member_bitmask(self) -> int:
        """The twins included in the mean, as an integer bit mask."""
        return int.from_bytes(self.members, "little")


@dataclass(frozen=True)
class TreeStatus:
    """A twin's state in the spanning-tree protocol, as reported in one of its messages.

    Attributes:
        order: the sender's incarnation and the message's sequence number
        size: number of twins in the mean that the message carries, or that an `OVER` offers
    """

    round: int
    wave: Wave
    flags: int
    order: tuple[int, int]
    size: int


OutgoingMessage = tuple[str, int, Wave, int, PartialMean]
"""Kind, round, wave, flags and values of a message that is to be sent."""


def pack_member_bitmask(mask: int) -> bytes:
    """Convert an integer bit mask of twins to the bytes of `PartialMean.members`."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def combine_partial_means(
    partial_means: Sequence[PartialMean], is_sum: npt.NDArray[np.bool_]
) -> PartialMean:
    """Combine the means of disjoint sets of twins, adding in float64 in the given order.

    Args:
        is_sum: mask [P] of the elements for which all twins have equal weight, as at the cloud. All
            other elements are weighted by sample count.
    """
    partial_means = [partial_mean for partial_mean in partial_means if partial_mean.members]
    if len(partial_means) < 2:
        return partial_means[0] if partial_means else PartialMean()
    mask = sum(partial_mean.member_bitmask for partial_mean in partial_means)
    samples = sum(partial_mean.samples for partial_mean in partial_means)
    total = np.zeros(len(is_sum), np.float64)
    for partial_mean in partial_means:
        equal_share = partial_mean.member_bitmask.bit_count() / mask.bit_count()
        total += np.where(is_sum, equal_share, partial_mean.samples / samples) * partial_mean.values
    return PartialMean(pack_member_bitmask(mask), samples, total.astype(np.float32))


def measure_hops_from_centre(graph: Graph) -> dict[str, int]:
    """Return each twin's distance in hops from the centre of its connected component.

    The centre is approximated by the midpoint of a long shortest path. This takes a few
    breadth-first searches instead of one per twin.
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
def rank_root_candidates(graph: Graph) -> dict[str, int]:
    """Rank the twins as candidates for the tree's root, with 0 for the most central.

    With this ranking only one twin starts a wave unless there are faults, and the tree is shallow.
    """
    depths = measure_hops_from_centre(graph)
    return {name: i for i, name in enumerate(sorted(depths, key=lambda one: (depths[one], one)))}


def pack_payload(wave: Wave, flags: int, partial_mean: PartialMean) -> Bytes:
    """Serialise a spanning-tree message. The sample count travels in the header instead."""
    prefix = _PREFIX.pack(*wave, flags, len(partial_mean.members)) + partial_mean.members
    prefix += bytes(-len(prefix) % 4)  # so that the values are aligned
    return np.concatenate([np.frombuffer(prefix, np.uint8), Dense().encode(partial_mean.values)])


@dataclass(frozen=True)
class TreeCodec(Codec):
    """Codec that splits a spanning-tree payload into its status prefix and model values."""

    def encode(self, vector: Vector) -> Bytes:
        return pack_payload(NO_WAVE, 0, PartialMean(values=vector))

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        members = _PREFIX.unpack_from(payload)[-1] if payload.nbytes >= _PREFIX.size else 0
        end = _PREFIX.size + members + -members % 4
        if payload.nbytes not in (end, end + 4 * size):
            raise MessageError(
                codes.INVALID_PAYLOAD, "the spanning-tree message has the wrong length"
            )
        values = Dense().decode(payload[end:], size if payload.nbytes > end else 0).values
        return DecodedPayload(
            values, raw=np.frombuffer(payload[: _PREFIX.size + members], np.uint8)
        )


def read_message(
    update: ReceivedUpdate, settings: ProtocolSettings
) -> tuple[TreeStatus, PartialMean]:
    """Parse and validate a spanning-tree message, and return its status and partial mean.

    Raises:
        MessageError: E414 if the message is malformed, E417 if its sample count is impossible, E421
            if its kind does not belong to this protocol
    """
    header = update.header
    raw = update.payload.raw.tobytes()
    twins = len(settings.everyone)
    if header.kind not in KINDS or header.withheld:
        raise MessageError(
            codes.FORBIDDEN_MESSAGE_KIND, "the message is not part of the spanning-tree protocol"
        )
    attempt, root, flags, _ = _PREFIX.unpack_from(raw)
    partial_mean = PartialMean(raw[_PREFIX.size :], header.samples, update.payload.values)
    mask = partial_mean.member_bitmask
    has_mean = header.kind in (SUM, MEAN)
    if (
        attempt > LAST_ATTEMPT
        or not (0 <= root < twins or ((attempt, root) == NO_WAVE and header.kind != SUM))
        or flags > IS_CHILD | ASKS | IS_LATE | HAS_SENT
        or mask >> twins
        or partial_mean.members != pack_member_bitmask(mask)
        or bool(len(partial_mean.values)) != bool(has_mean and mask)
    ):
        raise MessageError(
            codes.INVALID_PAYLOAD,
            "the spanning-tree message has an invalid root, attempt, flag or list of twins",
        )
    if has_mean and mask and not _can_have_samples(partial_mean, settings):
        raise MessageError(
            codes.INVALID_SAMPLE_COUNT,
            "the received model average claims a number of training samples that its "
            "contributing twins cannot have",
        )
    order = header.incarnation, header.seq
    return TreeStatus(header.round, (attempt, root), flags, order, mask.bit_count()), partial_mean


def _can_have_samples(partial_mean: PartialMean, settings: ProtocolSettings) -> bool:
    bits = np.unpackbits(np.frombuffer(partial_mean.members, np.uint8), bitorder="little")
    names = [settings.everyone[index] for index in np.flatnonzero(bits).tolist()]
    max_total = sum(max(1, settings.max_samples.get(name, partial_mean.samples)) for name in names)
    return len(names) <= partial_mean.samples <= max_total
