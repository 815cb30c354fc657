"""The format of a site's record of statistics, for classes, several labels and regression.

A record consists of *blocks*. Each block holds the statistics of one ridge problem:

    task         blocks           each block
    classes      one              the class statistics
    labels       one per label    two classes, from the images whose label is known
    values       one              one class, with the value appended to the embedding

A label needs its own outer products because it may be unknown for some images at some site.

This module imports no torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    REGRESSION,
    get_class_counts,
    get_statistics_shapes,
)
from p2pftl.learning.lda.ridge import LinearHead, Penalty, Ridge
from p2pftl.learning.lda.site_rows import UNKNOWN, Labels

TargetKind = Literal["classes", "labels", "values"]
CONSTANT_LABEL_LOGIT = 7.0  # for a label that all training images have, or that none has


@dataclass(frozen=True)
class StatisticsFormat:
    """The layout of a site's statistics vector (record): one block for each ridge problem."""

    kind: TargetKind
    outputs: int

    @property
    def blocks(self) -> int:
        """The number of ridge problems: one per label in multilabel tasks, otherwise one."""
        return self.outputs if self.kind == "labels" else 1

    @property
    def classes(self) -> int:
        """The number of classes in each ridge problem."""
        return {"classes": self.outputs, "labels": 2, "values": REGRESSION}[self.kind]

    @property
    def loss_shape(self) -> tuple[int, int, int]:
        """The shape of the results of `sum_log_losses` for all blocks."""
        return self.blocks, self.classes, 1 + len(INVERSE_TEMPERATURES)

    def get_block_shapes(self, width: int) -> tuple[tuple[int, ...], ...]:
        """Return the shapes of one ridge problem's statistics, for embeddings of this width."""
        return get_statistics_shapes(self.classes, width + 1 if self.kind == "values" else width)

    def split_statistics_into_blocks(self, record: Vector) -> list[Vector]:
        """Split a statistics vector into one view for each ridge problem."""
        return np.split(record, self.blocks)

    def combine_blocks_by_pooling_rule(
        self, means: Vector, key_slices: Vector, uses_key_slices: Sequence[bool]
    ) -> Vector:
        """Combine statistics vectors, taking each block from that of its chosen pooling rule."""
        return np.where(np.repeat(uses_key_slices, len(means) // self.blocks), key_slices, means)

    def count_images(self, record: Vector) -> float:
        """Return the number of images in the largest block of a statistics vector."""
        blocks = self.split_statistics_into_blocks(record)
        return max(float(get_class_counts(block, self.classes).sum()) for block in blocks)

    def list_block_labels(self, images: Cohort) -> list[Labels]:
        """Return the class of each image [N] in each ridge problem, or `UNKNOWN`."""
        if self.kind == "classes":
            return [images.labels]
        targets = images.targets.reshape(len(images), self.outputs).T
        classes = targets if self.kind == "labels" else 0
        return list(np.where(np.isfinite(targets), classes, UNKNOWN).astype(np.int64))

    def fit_heads(self, record: Vector, penalty: Penalty) -> list[LinearHead | None]:
        """Fit a linear head to each block of statistics, or None to a block without a solution."""
        blocks = self.split_statistics_into_blocks(record)
        return [Ridge(block, self.classes, penalty).fit_head() for block in blocks]

    def join_heads(self, heads: Sequence[LinearHead | None]) -> LinearHead | None:
        """Join the heads of the blocks into the network's last layer, or None if all are None.

        A label without a head gets the probability one half.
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
