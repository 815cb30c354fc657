"""Bags of images that share one label, and the pooling of a network's outputs over them.

A finding may show in few slices of a study, so a bag is judged by its key slices: those that a
model ranks highest (multiple-instance learning; Dietterich et al. 1997, Campanella et al. 2019).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

Unit = Literal["image", "series", "study", "patient", "folder"]
"""What a label belongs to."""

Rows = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]

KEY_SHARE = 0.05


class BagPlace(NamedTuple):
    """The bag of an image, and its series; both are numbered within one catalogue."""

    unit: Unit
    bag: int
    series: int


@dataclass(frozen=True)
class Pooling:
    """How the outputs for the images of a bag become one: the mean over its key slices.

    Of several series the one whose key slices rank highest counts. So a study is positive exactly
    if one of its series is, and a threshold holds for both.

    Attributes:
        share: share of a series' images that are key slices, at least one; 1 for the whole bag
        negative: class of a bag without a finding; images are ranked by the odds against it. None
            if each output has its own key slices, where it is highest
        offsets: what is subtracted from each pooled output; empty for nothing
    """

    share: float = 1.0
    negative: int | None = None
    offsets: tuple[float, ...] = ()

    def describe(self, classes: Sequence[str]) -> str:
        """Say what a bag is judged by."""
        if self.share == 1:
            return "the mean of all its images"
        slices = f"its key slices: the {100 * self.share:g} % of a series that"
        if self.negative is None:
            return f"{slices} show a label most"
        return f"{slices} are least like {classes[self.negative]}"

    def rank_images(self, outputs: Floats) -> Floats:
        """Return scores [N, 1] for outputs [N, K]; [N, K] if each has its own key slices."""
        if self.negative is None:
            return outputs
        with np.errstate(invalid="ignore"):
            others = np.logaddexp.reduce(np.delete(outputs, self.negative, 1), 1)
            return np.asarray(others - outputs[:, self.negative])[:, None]


@dataclass(frozen=True, eq=False)
class Bags:
    """The bags of N images, in the order of their first images.

    Attributes:
        keys: a number for the bag of each image, [N]
        series: a number for the series of each image, [N]
        is_key: whether an image stands for its bag in class statistics, [N]; None if all do
    """

    unit: Unit
    keys: Rows
    series: Rows
    pooling: Pooling
    is_key: npt.NDArray[np.bool_] | None = field(default=None, kw_only=True)

    def __len__(self) -> int:
        return len(self.rows)

    @cached_property
    def rows(self) -> list[Rows]:
        """The images of each bag."""
        return group_rows(self.keys.tolist())

    @cached_property
    def first_rows(self) -> Rows:
        """The first image of each bag, [bags]."""
        return np.array([rows[0] for rows in self.rows], np.int64)

    @cached_property
    def numbers(self) -> Rows:
        """The position of each image's bag among all bags, [N]."""
        numbers = np.zeros(len(self.keys), np.int64)
        for number, rows in enumerate(self.rows):
            numbers[rows] = number
        return numbers

    def select(self, rows: Rows) -> Bags:
        """Return the bags of some images."""
        is_key = None if self.is_key is None else self.is_key[rows]
        return replace(self, keys=self.keys[rows], series=self.series[rows], is_key=is_key)

    def find_key_rows(self, scores: Floats) -> list[Rows]:
        """Return the key slices of each bag for `scores` [N], the highest first."""
        # An image without a finite answer must spoil its bag's, not hide behind the others.
        scores = np.where(np.isnan(scores), np.inf, scores)
        found = []
        for rows in self.rows:
            rows = rows[np.argsort(-scores[rows], kind="stable")]
            if self.pooling.share < 1:
                series = (rows[own] for own in group_rows(self.series[rows].tolist()))
                tops = [own[: max(1, round(self.pooling.share * len(own)))] for own in series]
                with np.errstate(invalid="ignore"):
                    rows = max(tops, key=lambda own: scores[own].mean())
            found.append(rows)
        return found

    def pool(self, outputs: Floats) -> Floats:
        """Return the outputs [bags, K] for those of the images, [N, K]."""
        pooled = np.zeros((len(self), outputs.shape[1]))
        scores = self.pooling.rank_images(outputs)
        for column, own in enumerate(scores.T):
            columns = slice(None) if scores.shape[1] == 1 else slice(column, column + 1)
            for bag, rows in enumerate(self.find_key_rows(own)):
                with np.errstate(invalid="ignore"):
                    pooled[bag, columns] = outputs[rows, columns].mean(0)
        pooled -= self.pooling.offsets or 0.0
        return pooled


def group_rows(keys: Iterable[Hashable]) -> list[Rows]:
    """Return the positions of each key, in the order of their first occurrences."""
    groups: dict[Hashable, list[int]] = defaultdict(list)
    for row, key in enumerate(keys):
        groups[key].append(row)
    return [np.array(rows, np.int64) for rows in groups.values()]


def number_keys(keys: Iterable[Hashable]) -> Rows:
    """Return a number for each key, counted in the order of their first occurrences."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], np.int64)
