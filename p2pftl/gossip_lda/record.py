"""The format of a site's record of statistics, for classes, several labels and regression.

A record consists of *blocks*. Each block holds the statistics of one ridge problem:

    task         blocks           each block
    classes      one              the class statistics
    labels       one per label    two classes, from the images whose label is known
    values       one              one class, with the value appended to the embedding

A label needs its own outer products because it may be unknown for some images at some site.

Other modules use a record only through the methods of `Record`, and treat its `values` as an opaque
payload. The exception is `private`: a noisy release is one block with a layout of its own, which
only adds up like a record. This module imports no torch.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

import numpy as np

from p2pftl.core.params import Vector, weighted_sum
from p2pftl.data.cohort import Cohort
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    REGRESSION,
    Moments,
    get_class_counts,
    get_statistics_shapes,
    unpack_statistics,
)
from p2pftl.learning.lda.key_slices import estimate_slice_statistics
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Penalty, Ridge
from p2pftl.learning.lda.site_rows import UNKNOWN, Labels, SiteRows
from p2pftl.learning.privacy.ledger import RowMask

TargetKind = Literal["classes", "labels", "values"]
CONSTANT_LABEL_LOGIT = 7.0  # for a label that all training images have, or that none has


@dataclass(frozen=True, eq=False)
class Record:
    """The class statistics of a site, or a sum of them. Each of its `blocks` is a record too.

    Attributes:
        values: the packed statistics, as they are sent
        classes: number of classes in each block, or `REGRESSION`
        known_digest: a hash of the values, if one is at hand
    """

    values: Vector
    classes: int
    block_count: int = 1
    known_digest: bytes = b""

    @staticmethod
    def from_rows(rows: SiteRows, is_fitted: RowMask) -> Record:
        """Sum the selected rows into one block."""
        return Record(rows.compute_statistics(is_fitted), rows.classes)

    @staticmethod
    def from_moments(sums: Floats, products: Floats, counts: Floats) -> Record:
        """Pack `Moments` into one block."""
        upper = products[np.triu_indices(len(products))]
        return Record(np.concatenate((sums.ravel(), upper, counts), dtype=np.float32), len(counts))

    @staticmethod
    def join(blocks: Sequence[Record]) -> Record:
        """Combine single blocks into one record."""
        values = np.concatenate([block.values for block in blocks])
        return Record(values, blocks[0].classes, len(blocks))

    @staticmethod
    def add(records: Sequence[Record], weights: Sequence[float]) -> Record:
        """Return the weighted sum of one or more records, added in the given order."""
        values = weighted_sum([record.values for record in records], weights)
        return replace(records[0], values=values, known_digest=b"")

    @cached_property
    def digest(self) -> bytes:
        """A hash of the values, under which the twins of a process share their results."""
        return self.known_digest or hashlib.sha256(self.values.data).digest()[:16]

    @property
    def blocks(self) -> list[Record]:
        """The statistics of each ridge problem, as views."""
        if self.block_count == 1:
            return [self]
        parts = enumerate(np.split(self.values, self.block_count))
        return [Record(part, self.classes, 1, self.digest + k.to_bytes(4)) for k, part in parts]

    @property
    def is_empty(self) -> bool:
        """Whether all values are 0."""
        return not self.values.any()

    @property
    def is_finite(self) -> bool:
        """Whether all values are finite."""
        return bool(np.isfinite(self.values).all())

    def count_images(self) -> float:
        """Count the images in the largest block."""
        return max(float(block.counts.sum()) for block in self.blocks)

    # ------------------------------------------------------------------ for a single block

    @property
    def counts(self) -> Vector:
        """The possibly weighted number of images of each class, [classes]."""
        return get_class_counts(self.values, self.classes)

    @property
    def mean_squared_target(self) -> float:
        """The mean square of a regression's target values."""
        return float(self.values[-2] / self.values[-1])

    def get_sums(self, width: int) -> Vector:
        """Return the sum of the embeddings of each class, [classes, width]."""
        return self.values[: self.classes * width].reshape(self.classes, width)

    def unpack_moments(self) -> Moments:
        """Return the class sums, the outer products and the counts, in float64."""
        return unpack_statistics(self.values, self.classes)

    def make_ridge(self, penalty: Penalty, variances: Floats | None = None) -> Ridge:
        """Return the ridge regression on these statistics. See `Ridge` for `variances`."""
        return Ridge(self.values, self.classes, penalty, variances, self.digest)

    def add_variation_within_studies(self, rows: SiteRows) -> Record:
        """Estimate the statistics of slices from these of study means and one site's slices."""
        if not rows.bags:
            return self
        slices = rows.embeddings, rows.labels, rows.bags
        return Record(estimate_slice_statistics(self.values, *slices, self.classes), self.classes)


@dataclass(frozen=True)
class RecordFormat:
    """The blocks and the size of the records of a run.

    Attributes:
        outputs: number of outputs of the head
        width: length of an embedding
        noisy_size: number of values in a release with privacy noise, or 0 without privacy
    """

    kind: TargetKind
    outputs: int
    width: int
    noisy_size: int = 0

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
    def size(self) -> int:
        """The number of values in a record."""
        columns = self.width + 1 if self.kind == "values" else self.width
        block = sum(map(math.prod, get_statistics_shapes(self.classes, columns)))
        return self.noisy_size or self.blocks * block

    def decode(self, values: Vector, digest: bytes = b"") -> Record:
        """Return the record with the given `Record.values`, and their hash if it is known."""
        return Record(values, self.classes, self.blocks, digest)

    def make_empty_record(self) -> Record:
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
