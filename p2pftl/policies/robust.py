"""Byzantine-robust aggregation rules for gossip (docs/how-to/attacks.md).

All see the own model as one more input. Each input counts the same, whatever its sender says.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core.params import Vector, weighted_sum
from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.config import TrainingConfig
from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate

Numbers = npt.NDArray[np.float64]
Combination = tuple[Vector, Numbers]
"""The merged model [P], and the share of each input in it [n]; the shares sum to 1."""
Iterations = Annotated[int, Interval(ge=1, le=100)]

SMALLEST_DISTANCE = 1e-6  # nu of RFA
COLUMNS_AT_ONCE = 16_384  # so that no temporary array is as large as all models together


@dataclass(frozen=True)
class RobustAggregator(Aggregator):
    """Base class of the Byzantine-robust rules; a rule implements `combine`.

    With fewer updates than the rule needs, the attackers may be the majority. The twin then keeps
    its own model, and every sender has weight 0.

    Attributes:
        attackers: number of attackers among a twin's neighbours that the rule must stand
        tolerates_more: whether it tolerates as many attackers as the neighbours allow, whatever
            `attackers` says
    """

    attackers: Annotated[int, Interval(ge=0, le=10_000)] = 1

    tolerates_more: ClassVar[bool] = False
    requires: ClassVar[tuple[Requires, ...]] = (
        Requires(
            "knowledge",
            lambda knowledge: knowledge is None or not knowledge.shares_sums,
            "it needs the mean of what twins send, and a robust rule gives none",
            "leave it out, or merge by a mean",
        ),
    )

    @property
    def needed(self) -> int:
        """Number of updates that it needs to merge."""
        return self.count_needed_neighbours(self.attackers)

    def stands_label_skew(self, training: TrainingConfig) -> bool:
        """Return whether the models of honest twins with other classes are close enough for it.

        With epochs, the largest twin goes furthest; with the plain loss, each goes towards its own
        commonest class (docs/how-to/attacks.md).
        """
        return training.steps is not None and training.loss == "balanced"

    def count_needed_neighbours(self, attackers: int) -> int:
        """Return how many neighbours it takes to tolerate `attackers`; by default n > 2f."""
        return 2 * attackers

    def count_possible_attackers(self, neighbours: int) -> int:
        """Return the largest value of `attackers` that so many neighbours tolerate, -1 if none."""
        return sum(self.count_needed_neighbours(f) <= neighbours for f in range(neighbours + 1)) - 1

    def count_tolerated_attackers(self, neighbours: int) -> int:
        """Return how many attackers among so many neighbours the rule tolerates as it is set."""
        possible = max(0, self.count_possible_attackers(neighbours))
        return possible if self.tolerates_more else min(self.attackers, possible)

    def discount_attackers(self, refused: int) -> RobustAggregator:
        """Return the rule for the updates that remain after the update filter refused some."""
        return replace(self, attackers=max(0, self.attackers - refused))

    @abstractmethod
    def combine(self, models: Sequence[Vector]) -> Combination:
        """Return the merged model, and the share of each input in it.

        Args:
            models: the own model, then the received ones in the order of their senders, each [P]
        """

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        ordered = sorted(updates, key=lambda item: (item.sender, item.round, item.staleness))
        given = dict.fromkeys((update.sender for update in ordered), 0.0)
        if len(ordered) < max(1, self.needed) or not len(own.vector):
            return own, given
        vector, shares = self.combine([own.vector, *(update.model.vector for update in ordered)])
        for update, share in zip(ordered, shares[1:], strict=True):
            given[update.sender] += float(share)
        return replace(own, vector=vector), given


@dataclass(frozen=True)
class CoordinateMedian(RobustAggregator):
    """Coordinate-wise median (Yin et al. 2018)."""

    tolerates_more: ClassVar[bool] = True

    def combine(self, models: Sequence[Vector]) -> Combination:
        return trim_coordinates(models, (len(models) - 1) // 2)


@dataclass(frozen=True)
class TrimmedMean(RobustAggregator):
    """Coordinate-wise mean without the `attackers` largest and smallest values (Yin 2018)."""

    def combine(self, models: Sequence[Vector]) -> Combination:
        return trim_coordinates(models, self.attackers)


@dataclass(frozen=True)
class Krum(RobustAggregator):
    """Krum: select the model closest to its n - f - 2 nearest others (Blanchard et al. 2017)."""

    def count_needed_neighbours(self, attackers: int) -> int:
        return 2 * attackers + 2

    def stands_label_skew(self, training: TrainingConfig) -> bool:
        return False  # it keeps the model of one twin

    def combine(self, models: Sequence[Vector]) -> Combination:
        squares = measure_all_distances(models) ** 2
        # Column 0 of the sorted rows is each model's distance from itself.
        nearest = np.sort(squares)[:, 1 : len(models) - self.attackers - 1]
        return average_chosen(models, [nearest.sum(axis=1).argmin()])


@dataclass(frozen=True)
class GeometricMedian(RobustAggregator):
    """Geometric median: minimise the sum of distances to all models (RFA; Pillutla 2022).

    Attributes:
        iterations: steps of the smoothed Weiszfeld algorithm, from the coordinate median
    """

    iterations: Iterations = 8

    tolerates_more: ClassVar[bool] = True

    def combine(self, models: Sequence[Vector]) -> Combination:
        point, shares = CoordinateMedian().combine(models)
        for _ in range(self.iterations):
            nearness = 1 / np.maximum(measure_distances(models, point), SMALLEST_DISTANCE)
            point, shares = mix_models(models, nearness / nearness.sum())
        return point, shares


def count_tolerated(rule: object, neighbours: int) -> int:
    """Return how many attackers among so many neighbours any aggregator is known to tolerate."""
    return rule.count_tolerated_attackers(neighbours) if isinstance(rule, RobustAggregator) else 0


def measure_distances(models: Sequence[Vector], point: Vector) -> Numbers:
    """Return the Euclidean distance of each model from `point`, computed in float64."""
    squares = [np.square(np.subtract(model, point, dtype=np.float64)).sum() for model in models]
    return np.sqrt(np.array(squares, np.float64))


def measure_all_distances(models: Sequence[Vector]) -> Numbers:
    """Return the Euclidean distance between any two models, [n, n]."""
    distances = np.zeros((len(models), len(models)))
    for k, model in enumerate(models):
        distances[k, :k] = distances[:k, k] = measure_distances(models[:k], model)
    return distances


def mix_models(models: Sequence[Vector], shares: Numbers) -> Combination:
    """Return the sum of the models times their shares, and the shares."""
    return weighted_sum(models, shares.tolist()), shares


def average_chosen(
    models: Sequence[Vector], chosen: list[int] | npt.NDArray[np.intp]
) -> Combination:
    """Return the plain mean of the models at the positions `chosen`, and the share of each."""
    shares = np.zeros(len(models))
    shares[chosen] = 1 / len(chosen)
    return mix_models(models, shares)


def trim_coordinates(models: Sequence[Vector], count: int) -> Combination:
    """Return the mean of each parameter without its `count` largest and smallest values.

    The share of a model is its mean share in all parameters; equal values divide theirs.
    """
    size = len(models[0])
    merged = np.empty(size, np.float32)
    shares = np.zeros(len(models))
    for start in range(0, size, COLUMNS_AT_ONCE):
        columns = slice(start, start + COLUMNS_AT_ONCE)
        values = np.array([model[columns] for model in models])
        kept = np.sort(values, axis=0)[count : len(models) - count]
        merged[columns] = kept.mean(axis=0, dtype=np.float64)
        is_kept = (values >= kept[0]) & (values <= kept[-1])
        shares += (is_kept / np.maximum(1, is_kept.sum(axis=0))).sum(axis=1)  # 0 for NaN
    return merged, shares / size


@dataclass(frozen=True)
class NearestNeighbourMixing(RobustAggregator):
    """Replace each model by the mean of the n - f nearest, then take the trimmed mean (NNM).

    A model that is far from all others is in no mean but its own, and that one is trimmed. An
    honest model with other data stays in the means of those that are nearest to it.

    Allouah et al.: "Fixing by mixing", AISTATS 2023; the rule of `method: gossip_robust`. The paper
    aggregates gradients on a server; here each twin aggregates models.
    """

    def combine(self, models: Sequence[Vector]) -> Combination:
        order = np.argsort(measure_all_distances(models), kind="stable")
        nearest = order[:, : len(models) - self.attackers]
        mixed, mixing = zip(*(average_chosen(models, row) for row in nearest), strict=True)
        merged, shares = trim_coordinates(mixed, self.attackers)
        return merged, shares @ np.array(mixing)
