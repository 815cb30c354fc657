"""The bytes in which a twin sends the factors of its record (see `learning.lda.factor`).

Each block of a record is sent as follows, in little-endian order:

    rank       u32
    counts     f32 [classes]
    means      f32 [classes with images, width]
    exponents  i8  [width]
    pivots     u32 [rank]
    entries    f16 [rank * width - rank * (rank - 1) / 2]

At a width of 1,536, this takes about 3 kB for each image, and at most 2.4 MB for two classes.
A weak penalty would amplify the rounding, so the entries are then f32 (see `choose_entry_type`).
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.learning.lda.factor import Factor

HALF = "<f2"
MIN_SHRINK_FOR_HALF = 0.5


class MalformedFactorError(ValueError):
    """The bytes of a record do not describe factors of the agreed shape."""


def choose_entry_type(shrink: float | None) -> str:
    """Return the NumPy type of a factor's entries, given the `Penalty.shrink` of a run.

    A site removes each patient from the total to score it. With little shrinkage, the rounding of
    half precision would leave enough of the patient behind to falsify that score.
    """
    return HALF if shrink is None or shrink >= MIN_SHRINK_FOR_HALF else "<f4"


def count_factor_bytes(classes: int, width: int, rows: int, entry_type: str) -> int:
    """Return the size of one block that sums `rows` embeddings from as many classes as possible."""
    present = min(classes, rows)
    rank = min(rows - present, width)
    entries = np.dtype(entry_type).itemsize * _count_entries(rank, width)
    return 4 * (1 + classes + present * width + rank) + width + entries


def encode_factors(factors: Sequence[Factor], entry_type: str = HALF) -> npt.NDArray[np.uint8]:
    """Round the factor of each block, and return the bytes to send."""
    parts: list[npt.NDArray[Any]] = []
    with np.errstate(over="ignore"):  # receivers refuse values that are not finite
        for factor in factors:
            parts += [
                np.array(factor.rank, "<u4"),
                factor.counts.astype("<f4"),
                factor.means[factor.counts != 0].astype("<f4"),
                factor.exponents,
                factor.pivots.astype("<u4"),
                factor.entries.astype(entry_type),
            ]
    return np.frombuffer(b"".join(part.tobytes() for part in parts), np.uint8)


def decode_factors(
    body: npt.NDArray[np.uint8], blocks: int, classes: int, width: int, entry_type: str
) -> tuple[Factor, ...]:
    """Parse the factors of a record. Their entries are views of `body`.

    Raises:
        MalformedFactorError: if the length, a rank or the pivots are invalid
    """
    position = 0

    def read(dtype: str, count: int) -> npt.NDArray[Any]:
        nonlocal position
        start = position
        position += count * np.dtype(dtype).itemsize
        if position > len(body):
            raise MalformedFactorError("its factor is truncated")
        return body[start:position].view(dtype)

    factors = []
    for _ in range(blocks):
        rank = int(read("<u4", 1)[0])
        if rank > width:
            raise MalformedFactorError("its factor has more rows than columns")
        counts = read("<f4", classes)
        if not np.isfinite(counts).all():
            raise MalformedFactorError("its counts are impossible")
        means = np.zeros((classes, width), np.float32)
        means[counts != 0] = read("<f4", int(np.count_nonzero(counts)) * width).reshape(-1, width)
        exponents = read("i1", width)
        pivots = read("<u4", rank)
        if (pivots >= width).any() or len(np.unique(pivots)) < rank:
            raise MalformedFactorError("its factor has invalid pivots")
        entries = read(entry_type, _count_entries(rank, width))
        factors.append(Factor(counts, means, exponents, pivots, entries))
    if position < len(body):
        raise MalformedFactorError("it is longer than its factor")
    return tuple(factors)


def _count_entries(rank: int, width: int) -> int:
    return rank * width - rank * (rank - 1) // 2
