"""Pool a network's outputs over bags of images that share one label.

A label often belongs to a whole series, study or patient. The images that share the label form a
*bag*. A finding may be visible in only a few slices, and the mean over the bag would dilute it. A
bag can therefore be scored by its *key slices*, the images that the model ranks highest. This is
multiple-instance learning.

Example: a study has two series of 40 slices, and the key slices are the top 5 %, so two per series.
The highest scores are 3 and 1 in the first series, and 5 and 3 in the second. The series score 2
and 4, and the study scores 4, the higher of the two.

Every series has at least one key slice. A NaN score ranks highest, so that it shows in the pooled
output.

References: Dietterich et al. 1997, https://doi.org/10.1016/S0004-3702(96)00034-3, and Campanella et
al. 2019, https://doi.org/10.1038/s41591-019-0508-1.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

Unit = Literal["image", "series", "study", "patient", "folder"]
"""The level at which labels are given: one label per image, per series, and so on."""

Rows = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]

KEY_SHARE = 0.05
MEAN_POOLING = "the mean of all its images"


class BagMembership(NamedTuple):
    """The series and the bag (a group of images with one label) that an image belongs to.

    The numbers are valid within one catalogue.
    """

    unit: Unit
    bag: int
    series: int


@dataclass(frozen=True)
class Pooling:
    """Settings for pooling the outputs of a bag of images into one prediction.

    The pooled output is the mean over the key slices, which are the top-ranked images. If a bag has
    several series, only the series whose key slices rank highest is used. A study is therefore
    positive exactly if one of its series is, and the same threshold applies to both.

    Attributes:
        share: fraction of the images of a series that are key slices (at least one image). 1
            averages the whole bag.
        negative: class of a bag without a finding. Images are ranked by the odds against this
            class. If None, each output is pooled separately over the images where it is highest.
        offsets: value subtracted from each pooled output, or empty for no offsets
        averaged: with several labels, the outputs that are averaged over the whole bag instead
    """

    share: float = 1.0
    negative: int | None = None
    offsets: tuple[float, ...] = ()
    averaged: tuple[int, ...] = ()

    def apply_choices(self, uses_key_slices: Sequence[bool]) -> Pooling:
        """Return a copy with the pooling rule chosen for each label, or for all classes at once."""
        if not any(uses_key_slices):
            return Pooling()
        averaged = tuple(k for k, is_used in enumerate(uses_key_slices) if not is_used)
        return replace(self, averaged=averaged)

    def describe(self, classes: Sequence[str]) -> str:
        """Describe in words which images of a bag determine its prediction."""
        if self.share == 1:
            return MEAN_POOLING
        slices = f"its key slices: the {100 * self.share:g} % of a series that"
        if self.averaged:
            names = ", ".join(classes[k] for k in self.averaged)
            return f"{slices} show a label most, but for {names} by {MEAN_POOLING}"
        if self.negative is None:
            return f"{slices} show a label most"
        return f"{slices} are least like {classes[self.negative]}"

    def rank_images(self, outputs: Floats) -> Floats:
        """Convert the image outputs [N, K] to the scores by which the images are ranked.

        The scores have shape [N, 1], or [N, K] if each output is pooled separately.
        """
        if self.negative is None:
            return outputs
        with np.errstate(invalid="ignore"):
            others = np.logaddexp.reduce(np.delete(outputs, self.negative, 1), 1)
            return np.asarray(others - outputs[:, self.negative])[:, None]


@dataclass(frozen=True, eq=False)
class Bags:
    """A grouping of N images into bags, each of which has a single label.

    The bags are ordered by their first image.

    Attributes:
        keys: bag number of each image, [N]
        series: series number of each image, [N]
        is_key: whether each image is proposed for the statistics of key slices, [N], or None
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
        """The image indices of each bag (a group of images with one label)."""
        return group_rows(self.keys.tolist())

    @cached_property
    def first_rows(self) -> Rows:
        """The index of the first image of each bag (a group of images with one label)."""
        return np.array([rows[0] for rows in self.rows], np.int64)

    @cached_property
    def bag_indices(self) -> Rows:
        """For each image, the index of its bag (a group of images with one label), [N]."""
        numbers = np.zeros(len(self.keys), np.int64)
        for number, rows in enumerate(self.rows):
            numbers[rows] = number
        return numbers

    def select(self, rows: Rows) -> Bags:
        """Return a copy of this grouping that has only the images at the indices `rows`."""
        is_key = None if self.is_key is None else self.is_key[rows]
        return replace(self, keys=self.keys[rows], series=self.series[rows], is_key=is_key)

    def average(self, values: Floats) -> Floats:
        """Average per-image values [N, K] over each bag, which gives [bags, K]."""
        with np.errstate(all="ignore"):
            means = [values[rows].mean(0) for rows in self.rows]
        return np.array(means).reshape(len(self), values.shape[1])

    def find_top_scoring_rows(self, scores: Floats) -> list[Rows]:
        """Return the indices of the highest-scoring slices in each labelled group of images."""
        # Rank NaN highest, so that an invalid prediction propagates to the bag's prediction.
        scores = np.where(np.isnan(scores), np.inf, scores)
        found = []
        for rows in self.rows:
            rows = rows[np.argsort(-scores[rows], kind="stable")]
            if self.pooling.share < 1:
                # Take the top slices of each series, then the series with the highest mean.
                series = (rows[group] for group in group_rows(self.series[rows].tolist()))
                tops = [
                    ranked[: max(1, round(self.pooling.share * len(ranked)))] for ranked in series
                ]
                with np.errstate(invalid="ignore"):
                    rows = max(tops, key=lambda top: scores[top].mean())
            found.append(rows)
        return found

    def pool(self, outputs: Floats) -> Floats:
        """Pool per-image outputs into one output for each group of images that share a label."""
        pooled = np.zeros((len(self), outputs.shape[1]))
        scores = self.pooling.rank_images(outputs)
        for column, own in enumerate(scores.T):
            columns = slice(None) if scores.shape[1] == 1 else slice(column, column + 1)
            for bag, rows in enumerate(self.find_top_scoring_rows(own)):
                with np.errstate(invalid="ignore"):
                    pooled[bag, columns] = outputs[rows, columns].mean(0)
        if averaged := list(self.pooling.averaged):
            pooled[:, averaged] = self.average(outputs[:, averaged])
        pooled -= self.pooling.offsets or 0.0
        return pooled


def group_rows(keys: Iterable[Hashable]) -> list[Rows]:
    """Return the row indices of each distinct key, in order of first occurrence."""
    groups: dict[Hashable, list[int]] = defaultdict(list)
    for row, key in enumerate(keys):
        groups[key].append(row)
    return [np.array(rows, np.int64) for rows in groups.values()]


def encode_keys_as_integers(keys: Iterable[Hashable]) -> Rows:
    """Encode the keys as integers from 0, in order of first occurrence."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], np.int64)
