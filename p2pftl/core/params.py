"""Flatten a model's tensors into one vector, so that aggregation takes few operations."""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float32]
Ranges = tuple[tuple[int, int], ...]
TensorKind = Literal["weight", "norm", "statistic", "sum"]

MEMBER_COUNT = "lda.members"
"""The shared tensor [1] in which a server or tree states how many twins' statistics it averaged."""


@dataclass(frozen=True)
class ParameterLayout:
    """Position of each tensor of a model in its flat vector, from input to head.

    Attributes:
        names: keys of the state dict
        kinds: "weight", "norm" (weight or bias of a normalisation module), "statistic" (its
            running mean or variance) or "sum" (a sum over a twin's images, which adds up over
            twins, so none of them gets a larger weight for having more images)
        groups: layer group of each tensor: 0 at the input, the largest number at the head
        channels_last: whether a convolution's weight [O, I, H, W] is stored as O, H, W, I, and
            [O, I, D, H, W] as O, D, H, W, I, the order that the kernels for channels-last images
            use
        frozen: number of the model's elements that no twin trains, and that are not in the vector
        extra: number of tensors at the end that belong to a knowledge policy, not to the model
        linear_maps: name of the weight of each linear or convolutional layer, and the number of
            groups that its channels are divided into
        integer_buffers: name and data type of each "statistic" that holds integers or booleans in
            the network, such as a step counter
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    kinds: tuple[TensorKind, ...]
    groups: tuple[int, ...]
    channels_last: bool = False
    frozen: int = 0
    extra: int = 0
    linear_maps: tuple[tuple[str, int], ...] = field(default=(), compare=False)
    integer_buffers: tuple[tuple[str, str], ...] = field(default=(), compare=False)

    @property
    def extra_names(self) -> tuple[str, ...]:
        """Names of the tensors of a knowledge policy."""
        return self.names[len(self.names) - self.extra :]

    @cached_property
    def spans(self) -> tuple[tuple[int, int], ...]:
        """Start and end [start, stop) of each tensor in the flat vector."""
        spans = []
        start = 0
        for shape in self.shapes:
            stop = start + math.prod(shape)
            spans.append((start, stop))
            start = stop
        return tuple(spans)

    @property
    def size(self) -> int:
        """Number of float32 elements."""
        return self.spans[-1][1] if self.spans else 0

    @property
    def depth(self) -> int:
        """Number of layer groups."""
        return max(self.groups) + 1

    @cached_property
    def digest(self) -> str:
        """Hash of names, shapes and element order; only models with equal hashes can be merged."""
        text = ";".join(
            f"{n}:{','.join(map(str, s))}" for n, s in zip(self.names, self.shapes, strict=True)
        )
        text += ";channels last" if self.channels_last else ""
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def ranges(self, names: Iterable[str]) -> Ranges:
        """Return the element ranges of the tensors `names`, sorted and joined."""
        wanted = frozenset(names)
        joined: list[tuple[int, int]] = []
        for name, (start, stop) in zip(self.names, self.spans, strict=True):
            if name not in wanted or start == stop:
                continue
            if joined and joined[-1][1] == start:
                joined[-1] = (joined[-1][0], stop)
            else:
                joined.append((start, stop))
        return tuple(joined)

    def keep(self, names: Iterable[str]) -> ParameterLayout:
        """Return a parameter layout with only the named tensors, treating the rest as frozen."""
        wanted = frozenset(names)
        entries = zip(self.names, self.shapes, self.kinds, self.groups, strict=True)
        names, shapes, kinds, groups = zip(*(e for e in entries if e[0] in wanted), strict=True)
        kept = ParameterLayout(names, shapes, kinds, groups, self.channels_last)
        maps = tuple(entry for entry in self.linear_maps if entry[0] in wanted)
        integers = tuple(entry for entry in self.integer_buffers if entry[0] in wanted)
        frozen = self.frozen + self.size - kept.size
        return replace(kept, frozen=frozen, linear_maps=maps, integer_buffers=integers)

    def drop_integer_buffers(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return `names` without the integer buffers, which have no meaningful mean."""
        integers = dict(self.integer_buffers)
        return tuple(name for name in names if name not in integers)

    def names_in_groups(self, first: int, last: int | None = None) -> tuple[str, ...]:
        """Return the tensor names in layer groups `first` to `last` (default: head), inclusive."""
        stop = self.depth - 1 if last is None else last
        return tuple(n for n, g in zip(self.names, self.groups, strict=True) if first <= g <= stop)

    def axes(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the axes of a tensor of this shape in storage order, slowest first."""
        order = tuple(range(len(shape)))
        return (0, *order[2:], 1) if self.channels_last and len(shape) in (4, 5) else order

    def unflatten(self, vector: Vector) -> dict[str, Vector]:
        """Return the tensors in `vector` by name, with their usual shapes and element order."""
        named = {}
        for name, shape, (start, stop) in zip(self.names, self.shapes, self.spans, strict=True):
            axes = self.axes(shape)
            stored = vector[start:stop].reshape([shape[axis] for axis in axes])
            named[name] = np.ascontiguousarray(stored.transpose(np.argsort(axes).tolist()))
        return named

    def flatten(self, tensors: Mapping[str, Vector]) -> Vector:
        """Return `tensors` as one vector (the inverse of `unflatten`)."""
        vector = np.empty(self.size, np.float32)
        for name, shape, (start, stop) in zip(self.names, self.shapes, self.spans, strict=True):
            vector[start:stop] = tensors[name].reshape(shape).transpose(self.axes(shape)).ravel()
        return vector


def are_bitwise_equal(a: Vector, b: Vector) -> bool:
    """Return whether two vectors have the same bits, so that -0.0 differs from 0.0."""
    return bool(np.array_equal(a.view(np.uint32), b.view(np.uint32)))


def count_elements(ranges: Ranges) -> int:
    """Return the number of elements in `ranges`."""
    return sum(stop - start for start, stop in ranges)


def gather_ranges[Scalar: np.generic](
    vector: npt.NDArray[Scalar], ranges: Ranges
) -> npt.NDArray[Scalar]:
    """Return the elements in `ranges` as one vector.

    It is `vector` itself if the ranges cover it, else a copy.
    """
    if ranges_cover_whole_vector(ranges, len(vector)):
        return vector
    if not ranges:
        return np.empty(0, np.float32)
    return np.concatenate([vector[start:stop] for start, stop in ranges])


def scatter_ranges(vector: Vector, ranges: Ranges, part: Vector) -> Vector:
    """Return a vector with the values at the given index ranges replaced by those of `part`.

    It is `part` itself if the ranges cover the vector, else a copy.
    """
    if ranges_cover_whole_vector(ranges, len(vector)):
        return part
    result = vector.copy()
    offset = 0
    for start, stop in ranges:
        result[start:stop] = part[offset : offset + stop - start]
        offset += stop - start
    return result


def ranges_cover_whole_vector(ranges: Ranges, size: int) -> bool:
    """Return whether `ranges` cover a vector of `size` elements."""
    return ranges == ((0, size),)


def merge_ranges(*range_sets: Ranges) -> Ranges:
    """Return the ranges of all elements that are in any of `range_sets`, sorted and joined."""
    joined: list[tuple[int, int]] = []
    for start, stop in sorted(pair for ranges in range_sets for pair in ranges):
        if joined and start <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(stop, joined[-1][1]))
        else:
            joined.append((start, stop))
    return tuple(joined)


def weighted_sum(
    vectors: Sequence[Vector], weights: Sequence[float], *, divisor: float = 1.0
) -> Vector:
    """Return sum_k weights_k vectors_k / divisor.

    The terms are added in the given order, in float64, and rounded once. This is done chunk by
    chunk, so that each vector is read once and no temporary array is as long as the result.
    """
    result = np.empty(len(vectors[0]), np.float32)
    for rows, (total, term) in _iterate_chunks(len(result), np.float64):
        for vector, weight in zip(vectors, weights, strict=True):
            total += np.multiply(vector[rows], weight, out=term, dtype=np.float64)
        np.divide(total, divisor, out=result[rows], casting="same_kind")
    return result


def move_towards(start: Vector, vectors: Sequence[Vector], weights: Sequence[float]) -> Vector:
    """Return start + sum_k weights_k (vectors_k - start), adding the terms in the given order.

    The differences are summed before `start` is added. Their rounding errors therefore shrink as
    the models approach each other, and float32 is enough.
    """
    result = np.empty(len(start), np.float32)
    for rows, (total, term) in _iterate_chunks(len(result), np.float32):
        for vector, weight in zip(vectors, weights, strict=True):
            np.subtract(vector[rows], start[rows], out=term)
            total += np.multiply(term, np.float32(weight), out=term)
        np.add(start[rows], total, out=result[rows])
    return result


def _iterate_chunks(size: int, dtype: npt.DTypeLike) -> Iterator[tuple[slice, npt.NDArray[Any]]]:
    """Yield the rows of each chunk of a vector, and two buffers of its length, the first all 0."""
    buffers = np.empty((2, min(size, _CHUNK_SIZE)), dtype)
    for start in range(0, size, _CHUNK_SIZE):
        buffers[0] = 0
        yield slice(start, start + _CHUNK_SIZE), buffers[:, : size - start]


_CHUNK_SIZE = 32_768  # elements: two float64 rows of them fit into the cache of a core
