"""The format of a site's record of statistics, for classes, several labels and regression.

A record consists of *blocks*. Each block holds the statistics of one ridge problem:

    task         blocks           each block
    classes      one              the class statistics
    labels       one per label    two classes, from the images whose label is known
    values       one              one class, with the value appended to the embedding

A label needs its own outer products because it may be unknown for some images at some site.

A single site's record is a `FactorRecord`, in memory and on the wire (`factor_encoding.py`). Sums
are a `DenseRecord`, and so is everything that must add up under masks or noise. A noisy release
(see `private`) is one block with a layout of its own. This module imports no torch.
"""

import hashlib
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector, weighted_sum
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.factor_encoding import (
    HALF,
    count_factor_bytes,
    decode_factors,
    encode_factors,
)
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    REGRESSION,
    Moments,
    get_class_counts,
    get_statistics_shapes,
    hash_arrays,
    pack_statistics,
    unpack_statistics,
)
from p2pftl.learning.lda.factor import Factor, compute_factor, sum_factors
from p2pftl.learning.lda.key_slices import estimate_slice_statistics
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Penalty, Ridge
from p2pftl.learning.lda.site_rows import UNKNOWN, Labels, SiteRows
from p2pftl.learning.privacy.ledger import RowMask

TargetKind = Literal["classes", "labels", "values"]
CONSTANT_LABEL_LOGIT = 7.0  # for a label that all training images have, or that none has
# The twins of a process mostly hold the same records and totals, so they share them.
_decoded: WeakValueDictionary[tuple[RecordFormat, bytes], FactorRecord] = WeakValueDictionary()
_sums: WeakValueDictionary[tuple[bytes, int, int], DenseRecord] = WeakValueDictionary()


class Record(ABC):
    """The class statistics of a site, or a sum of them. Each of its `blocks` is a record too.

    Attributes:
        classes: number of classes in each block, or `REGRESSION`
    """

    classes: int

    @property
    @abstractmethod
    def values(self) -> Vector:
        """The statistics as a vector that adds up, see `class_statistics`. A factor is expanded."""

    @property
    @abstractmethod
    def digest(self) -> bytes:
        """A hash of the statistics, under which the twins of a process share their results."""

    @property
    @abstractmethod
    def blocks(self) -> Sequence[Record]:
        """The statistics of each ridge problem, as views."""

    @property
    @abstractmethod
    def is_empty(self) -> bool:
        """Whether all values are 0."""

    def count_images(self) -> float:
        """Count the images in the largest block."""
        return max(math.fsum(block.counts.tolist()) for block in self.blocks)

    # ------------------------------------------------------------------ for a single block

    @property
    @abstractmethod
    def counts(self) -> Vector:
        """The possibly weighted number of images of each class, [classes]."""

    @abstractmethod
    def make_ridge(self, penalty: Penalty, variances: Floats | None = None) -> Ridge:
        """Return the ridge regression on these statistics. See `Ridge` for `variances`."""

    def unpack_moments(self) -> Moments:
        """Return the class sums, the outer products and the counts, in float64."""
        return unpack_statistics(self.values, self.classes)

    def add_variation_within_studies(self, rows: SiteRows) -> Record:
        """Estimate the statistics of slices from these of study means and one site's slices."""
        if not rows.bags:
            return self
        slices = rows.embeddings, rows.labels, rows.bags
        values = estimate_slice_statistics(self.values, *slices, self.classes)
        return DenseRecord(values, self.classes)


@dataclass(frozen=True, eq=False)
class FactorRecord(Record):
    """One site's statistics, as a factor for each block.

    Attributes:
        known_digest: a hash of the factors, if one is at hand
    """

    factors: tuple[Factor, ...]
    classes: int
    known_digest: bytes = b""

    @staticmethod
    def from_rows(*blocks: tuple[SiteRows, RowMask]) -> FactorRecord:
        """Sum the selected rows of each block."""
        factors = tuple(rows.compute_factor(is_fitted) for rows, is_fitted in blocks)
        return FactorRecord(factors, len(factors[0].counts))

    def with_values(self, values: Vector) -> FactorRecord:
        """Return the record of this shape that has other `values`, as far as a factor can."""
        factors = []
        for part, factor in zip(np.split(values, len(self.factors)), self.factors, strict=True):
            moments = unpack_statistics(part, self.classes)
            own_rows = factor.rank + int(np.count_nonzero(factor.counts))
            factors.append(compute_factor(moments, max(own_rows, sum(moments[2].tolist()))))
        return FactorRecord(tuple(factors), self.classes)

    @property
    def values(self) -> Vector:
        return add_records([self], [1.0]).values

    @cached_property
    def digest(self) -> bytes:
        arrays = (array for factor in self.factors for array in vars(factor).values())
        return self.known_digest or hash_arrays(*arrays)

    @property
    def blocks(self) -> list[FactorRecord]:
        if len(self.factors) == 1:
            return [self]
        return [
            FactorRecord((factor,), self.classes, self.digest + k.to_bytes(4))
            for k, factor in enumerate(self.factors)
        ]

    @cached_property
    def is_empty(self) -> bool:
        return not any(factor.rank or factor.counts.any() for factor in self.factors)

    @property
    def factor(self) -> Factor:
        """The factor of a single block."""
        (factor,) = self.factors
        return factor

    @property
    def counts(self) -> Vector:
        return self.factor.counts

    def make_ridge(self, penalty: Penalty, variances: Floats | None = None) -> Ridge:
        return Ridge(self.factor, self.classes, penalty, variances, self.digest)


@dataclass(frozen=True, eq=False)
class DenseRecord(Record):
    """Statistics with the whole triangle of outer products, or a release with privacy noise.

    Attributes:
        packed: the `values`
        known_digest: a hash of the values or of the records that they sum, if one is at hand
    """

    packed: Vector
    classes: int
    block_count: int = 1
    known_digest: bytes = b""

    @staticmethod
    def join(blocks: Sequence[Record]) -> DenseRecord:
        """Combine single blocks into one record."""
        values = np.concatenate([block.values for block in blocks])
        digest = hashlib.sha256(b"".join(block.digest for block in blocks)).digest()[:16]
        return DenseRecord(values, blocks[0].classes, len(blocks), digest)

    @property
    def values(self) -> Vector:
        return self.packed

    @cached_property
    def digest(self) -> bytes:
        return self.known_digest or hash_arrays(self.packed)

    @property
    def blocks(self) -> list[DenseRecord]:
        if self.block_count == 1:
            return [self]
        return [
            DenseRecord(part, self.classes, 1, self.digest + k.to_bytes(4))
            for k, part in enumerate(np.split(self.packed, self.block_count))
        ]

    @property
    def is_empty(self) -> bool:
        return not self.packed.any()

    @property
    def counts(self) -> Vector:
        return get_class_counts(self.packed, self.classes)

    def make_ridge(self, penalty: Penalty, variances: Floats | None = None) -> Ridge:
        return Ridge(self.packed, self.classes, penalty, variances, self.digest)


def add_records(records: Sequence[Record], weights: Sequence[float]) -> DenseRecord:
    """Return the weighted sum of one or more records, added in the given order.

    The digest depends only on the terms, so sites agree on it even if their processors round the
    sum differently. Weights may be negative only if at least one record is dense.
    """
    terms = b"".join(record.digest for record in records) + np.array(weights, "<f8").tobytes()
    digest = hashlib.sha256(terms).digest()[:16]
    classes = records[0].classes
    blocks = len(records[0].blocks)
    if (total := _sums.get((digest, classes, blocks))) is not None:
        return total
    factors = [record.factors for record in records if isinstance(record, FactorRecord)]
    if len(factors) == len(records):
        sums = (sum_factors(block, weights) for block in zip(*factors, strict=True))
        values = np.concatenate([*map(pack_statistics, sums)])
    else:
        values = weighted_sum([record.values for record in records], weights)
    return _sums.setdefault((digest, classes, blocks), DenseRecord(values, classes, blocks, digest))


def add_blocks(records: Sequence[Record], weights: Sequence[Sequence[float]]) -> DenseRecord:
    """Return the sum of one or more records, given a weight for each block of each record."""
    by_block = list(zip(*weights, strict=True))
    if len(set(by_block)) == 1:
        return add_records(records, by_block[0])
    blocks = zip(*(record.blocks for record in records), strict=True)
    return DenseRecord.join([*map(add_records, blocks, by_block, strict=True)])


@dataclass(frozen=True)
class RecordFormat:
    """The blocks and the size of the records of a run.

    Attributes:
        outputs: number of outputs of the head
        width: length of an embedding
        noisy_size: number of values in a release with privacy noise, or 0 without privacy
        entry_type: the precision in which factors are sent, see `choose_entry_type`
        rescan: weight of the rescans' differences in the scatter, see `SiteRows.differences`
    """

    kind: TargetKind
    outputs: int
    width: int
    noisy_size: int = 0
    entry_type: str = HALF
    rescan: float = 0.0

    @property
    def blocks(self) -> int:
        """The number of separate regressions: one per label in multilabel tasks, otherwise one."""
        return self.outputs if self.kind == "labels" else 1

    @property
    def classes(self) -> int:
        """The number of classes in each of the ridge regressions that make up the head."""
        return {"classes": self.outputs, "labels": 2, "values": REGRESSION}[self.kind]

    @property
    def loss_shape(self) -> tuple[int, int, int]:
        """The shape of the array of held-out losses that a site shares for calibration.

        It holds the result of `sum_log_losses` for each block.
        """
        return self.blocks, self.classes, 1 + len(INVERSE_TEMPERATURES)

    @property
    def columns(self) -> int:
        """The length of an embedding, plus one for the value in a regression."""
        return self.width + 1 if self.kind == "values" else self.width

    @property
    def size(self) -> int:
        """The number of values in a dense record."""
        block = sum(map(math.prod, get_statistics_shapes(self.classes, self.columns)))
        return self.noisy_size or self.blocks * block

    def count_factor_bytes(self, rows: int | None = None) -> int:
        """Return the size of the factors of `rows` embeddings, by default the largest size."""
        if rows is None:
            rows = self.columns + self.classes
        elif self.rescan:
            rows *= 2
        return self.blocks * count_factor_bytes(self.classes, self.columns, rows, self.entry_type)

    def decode(self, values: Vector, digest: bytes = b"") -> DenseRecord:
        """Return the record with the given `Record.values`, and their hash if it is known."""
        return DenseRecord(values, self.classes, self.blocks, digest)

    def encode_factors(self, record: FactorRecord) -> npt.NDArray[np.uint8]:
        """Return the bytes to send. A record without images has none."""
        return encode_factors(() if record.is_empty else record.factors, self.entry_type)

    def decode_factors(self, body: npt.NDArray[np.uint8], digest: bytes) -> FactorRecord:
        """Parse the result of `encode_factors`, whose hash is `digest`.

        Raises:
            MalformedFactorError: if `body` does not hold factors of this format
        """
        if (record := _decoded.get((self, digest))) is not None:
            return record
        factors = decode_factors(body, self.blocks, self.classes, self.columns, self.entry_type)
        return _decoded.setdefault((self, digest), FactorRecord(factors, self.classes, digest))

    def make_empty_record(self) -> DenseRecord:
        """Return the record of no images."""
        return self.decode(np.zeros(self.size, np.float32))

    def list_block_labels(self, images: Cohort) -> list[Labels]:
        """Return the images' class indices, with one array per label in multilabel tasks.

        Each array has the shape [N], and holds `UNKNOWN` for a missing target.
        """
        if self.kind == "classes":
            return [images.labels]
        targets = images.targets.reshape(len(images), self.outputs).T
        classes = targets if self.kind == "labels" else 0
        return list(np.where(np.isfinite(targets), classes, UNKNOWN).astype(np.int64))

    def join_heads(self, heads: Sequence[LinearHead | None]) -> LinearHead | None:
        """Stack the linear heads of the separate labels into the network's last layer.

        A label without a head gets the probability one half.

        A task with one block keeps its head. The result is None if all heads are None.
        """
        first = next(filter(None, heads), None)
        if first is None or self.kind != "labels":
            return first
        weight = np.zeros((self.outputs, first[0].shape[1]))
        bias = np.zeros(self.outputs)
        for label, head in enumerate(heads):
            if head:
                weight[label] = head[0][1] - head[0][0]
                bias[label] = head[1][1] - head[1][0]
        limited = bias.clip(-CONSTANT_LABEL_LOGIT, CONSTANT_LABEL_LOGIT)
        return weight, np.where(weight.any(1), bias, limited)
