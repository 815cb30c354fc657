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
    """The layout of the class statistics that a site shares for fitting a linear head.

    The statistics vector (record) has one block for each ridge problem.
    """

    kind: TargetKind
    outputs: int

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

    def get_block_shapes(self, width: int) -> tuple[tuple[int, ...], ...]:
        """Return the array shapes of the class statistics for a given embedding width.

        The shapes are those of one ridge problem.
        """
        return get_statistics_shapes(self.classes, width + 1 if self.kind == "values" else width)

    def split_statistics_into_blocks(self, record: Vector) -> list[Vector]:
        """Split a vector of class statistics into one part per label of a multilabel task.

        Other tasks have a single part. The parts (blocks) are views.
        """
        return np.split(record, self.blocks)

    def combine_blocks_by_pooling_rule(
        self, means: Vector, key_slices: Vector, uses_key_slices: Sequence[bool]
    ) -> Vector:
        """Select for each label the class statistics of its chosen slice pooling method.

        A block comes from `key_slices` where `uses_key_slices` is set, and otherwise from `means`.
        """
        return np.where(np.repeat(uses_key_slices, len(means) // self.blocks), key_slices, means)

    def count_images(self, record: Vector) -> float:
        """Count the images that a vector of class statistics summarises.

        With several blocks, this is the count of the largest one.
        """
        blocks = self.split_statistics_into_blocks(record)
        return max(float(get_class_counts(block, self.classes).sum()) for block in blocks)

    def list_block_labels(self, images: Cohort) -> list[Labels]:
        """Return the images' class indices, with one array per label in multilabel tasks.

        Each array has the shape [N], and holds `UNKNOWN` for a missing target.
        """
        if self.kind == "classes":
            return [images.labels]
        targets = images.targets.reshape(len(images), self.outputs).T
        classes = targets if self.kind == "labels" else 0
        return list(np.where(np.isfinite(targets), classes, UNKNOWN).astype(np.int64))

    def fit_heads(self, record: Vector, penalty: Penalty) -> list[LinearHead | None]:
        """Fit linear heads to class statistics by ridge regression.

        There is one head for each block, or None for a block without a solution.
        """
        blocks = self.split_statistics_into_blocks(record)
        return [Ridge(block, self.classes, penalty).fit_head() for block in blocks]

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
