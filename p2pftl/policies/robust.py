"""Byzantine-robust aggregation rules for gossip (docs/how-to/attacks.md).

A single attacker can move a mean arbitrarily far. These rules limit the influence of f attackers
among n input models. The local model is one of the inputs. All inputs have equal standing: mixing
weights and claimed sample counts are ignored.

For example, honest twins hold 1 and 2, and an attacker sends 99. The mean is 34, whereas the median
and the trimmed mean are 2. Nearest-neighbour mixing first replaces the inputs by 1.5, 1.5 and 50.5,
and then trims them to 1.5.

Krum requires n >= 2f + 3, and the other rules require n >= 2f + 1. With fewer inputs, a twin keeps
its local model.

References:

- Median and trimmed mean: Yin et al. 2018, https://arxiv.org/abs/1803.01498
- Krum: Blanchard et al. 2017, https://arxiv.org/abs/1703.02757
- Geometric median (RFA): Pillutla, Kakade and Harchaoui 2022, https://arxiv.org/abs/1912.13445
- Nearest-neighbour mixing (NNM): Allouah et al. 2023, https://arxiv.org/abs/2302.01772
"""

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
"""The merged model [P] and the weight of each input [n]. The weights sum to 1."""

WEISZFELD_ITERATIONS = 8
SMALLEST_DISTANCE = 1e-6  # avoids division by zero; called nu in the RFA paper
COLUMNS_AT_ONCE = 16_384  # so that no temporary array is as large as all models together


@dataclass(frozen=True)
class RobustAggregator(Aggregator):
    """Base class of the Byzantine-robust rules; a rule implements `combine`.

    With fewer updates than the rule needs, the attackers may be the majority. The twin then keeps
    its own model, and every sender has weight 0.

    Attributes:
        attackers: number of attackers among a twin's neighbours that the rule must tolerate
        tolerates_more: whether the rule always tolerates as many attackers as the number of
            neighbours allows, regardless of `attackers`
    """

    attackers: Annotated[int, Interval(ge=0, le=10_000)] = 1

    tolerates_more: ClassVar[bool] = False
    requires: ClassVar[tuple[Requires, ...]] = (
        Requires(
            "knowledge",
            lambda knowledge: knowledge is None or not knowledge.shares_sums,
            "the knowledge policy needs a plain mean, which a robust rule does not compute",
            "remove the knowledge policy, or aggregate by a mean",
        ),
        Requires(
            "algorithm",
            lambda algorithm: algorithm is None or not algorithm.sends,
            "the algorithm's sent values need a plain mean, which a robust rule does not compute",
            "remove the algorithm, or aggregate by a mean",
        ),
    )
    uses_mixing_weights: ClassVar[bool] = False

    @property
    def needed(self) -> int:
        """The minimum number of received updates that the rule needs."""
        return self.count_needed_neighbours(self.attackers)

    @property
    def expects_attackers(self) -> bool:
        return self.attackers > 0

    def tolerates_label_skew(self, training: TrainingConfig) -> bool:
        """Return whether the rule tolerates label skew under this training configuration.

        Honest models must stay close together. When training by epochs, the largest twin moves
        furthest. With an unbalanced loss, each twin moves towards its most frequent class. See
        docs/how-to/attacks.md.
        """
        return training.steps is not None and training.loss == "balanced"

    def count_needed_neighbours(self, attackers: int) -> int:
        """Return the minimum number of neighbours needed to tolerate `attackers` attackers."""
        return 2 * attackers

    def count_possible_attackers(self, neighbours: int) -> int:
        """Return the most attackers tolerable among this many neighbours (-1 if too few)."""
        return sum(self.count_needed_neighbours(f) <= neighbours for f in range(neighbours + 1)) - 1

    def count_tolerated_attackers(self, neighbours: int) -> int:
        """Return how many attackers the configured rule tolerates among `neighbours` peers."""
        possible = max(0, self.count_possible_attackers(neighbours))
        return possible if self.tolerates_more else min(self.attackers, possible)

    def discount_attackers(self, refused: int) -> RobustAggregator:
        """Return a copy of this rule with the rejected updates deducted from `attackers`."""
        return replace(self, attackers=max(0, self.attackers - refused))

    @abstractmethod
    def combine(self, models: Sequence[Vector]) -> Combination:
        """Return the merged model and the effective weight of each input model.

        Args:
            models: the local model, followed by the received models sorted by sender, each [P]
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

    def catch_up(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        """Apply the rule to the updates alone, unless that would tolerate fewer attackers."""
        tolerated = max(self.attackers, self.count_tolerated_attackers(len(updates)))
        if len(updates) <= self.count_needed_neighbours(tolerated):
            return self.merge(own, updates)
        first, *others = sorted(updates, key=lambda update: update.sender)
        merged, weights = self.merge(replace(own, vector=first.model.vector), others)
        return merged, {first.sender: max(0.0, 1.0 - sum(weights.values())), **weights}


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

    def tolerates_label_skew(self, training: TrainingConfig) -> bool:
        return False  # Krum selects a single twin's model

    def combine(self, models: Sequence[Vector]) -> Combination:
        squares = measure_all_distances(models) ** 2
        # Column 0 of the sorted rows is each model's distance from itself.
        nearest = np.sort(squares)[:, 1 : len(models) - self.attackers - 1]
        return average_selected_models(models, [int(nearest.sum(axis=1).argmin())])


@dataclass(frozen=True)
class GeometricMedian(RobustAggregator):
    """Geometric median: minimise the sum of distances to all models (RFA; Pillutla 2022).

    It takes eight smoothed Weiszfeld iterations, starting from the coordinate-wise median.
    """

    tolerates_more: ClassVar[bool] = True

    def combine(self, models: Sequence[Vector]) -> Combination:
        point, shares = CoordinateMedian().combine(models)
        for _ in range(WEISZFELD_ITERATIONS):
            nearness = 1 / np.maximum(measure_distances(models, point), SMALLEST_DISTANCE)
            point, shares = mix_models(models, nearness / nearness.sum())
        return point, shares


def count_attackers_tolerated_by(rule: object, neighbours: int) -> int:
    """Return how many attacking neighbours an aggregator tolerates, or 0 if it is not robust."""
    return rule.count_tolerated_attackers(neighbours) if isinstance(rule, RobustAggregator) else 0


def measure_distances(models: Sequence[Vector], point: Vector) -> Numbers:
    """Return the Euclidean distance of each model from `point`, computed in float64."""
    squares = [np.square(np.subtract(model, point, dtype=np.float64)).sum() for model in models]
    return np.sqrt(np.array(squares, np.float64))


def measure_all_distances(models: Sequence[Vector]) -> Numbers:
    """Return the matrix [n, n] of pairwise Euclidean distances between the models."""
    distances = np.zeros((len(models), len(models)))
    for k, model in enumerate(models):
        distances[k, :k] = distances[:k, k] = measure_distances(models[:k], model)
    return distances


def mix_models(models: Sequence[Vector], shares: Numbers) -> Combination:
    """Return the weighted sum of the models, and the weights that were used."""
    return weighted_sum(models, shares.tolist()), shares


def average_selected_models(
    models: Sequence[Vector], chosen: list[int] | npt.NDArray[np.intp]
) -> Combination:
    """Return the mean of the models at the indices `chosen`, and the weight of each model."""
    shares = np.zeros(len(models))
    shares[chosen] = 1 / len(chosen)
    return mix_models(models, shares)


def trim_coordinates(models: Sequence[Vector], count: int) -> Combination:
    """Return the mean of each parameter without its `count` largest and smallest values.

    Also return each model's weight, averaged over all parameters. Tied values split their weight.
    """
    size = len(models[0])
    merged = np.empty(size, np.float32)
    shares = np.zeros(len(models))
    for start in range(0, size, COLUMNS_AT_ONCE):
        columns = slice(start, start + COLUMNS_AT_ONCE)
        values = np.array([model[columns] for model in models])
        kept = np.sort(values, axis=0)[count : len(models) - count]
        merged[columns] = kept.mean(axis=0, dtype=np.float64)
        is_model_stored = (values >= kept[0]) & (values <= kept[-1])
        shares += (is_model_stored / np.maximum(1, is_model_stored.sum(axis=0))).sum(
            axis=1
        )  # 0 for NaN
    return merged, shares / size


@dataclass(frozen=True)
class NearestNeighbourMixing(RobustAggregator):
    """Average each model with its nearest models, then take the trimmed mean (NNM).

    Each of the n models is replaced by the mean of the n - f models nearest to it. A distant
    outlier enters only its own mean, which is then trimmed. An honest model trained on different
    data still contributes to the means of the models closest to it.

    `method: gossip_robust` uses this rule. Allouah et al. 2023 aggregate gradients on a server,
    whereas here each twin aggregates models.
    """

    def combine(self, models: Sequence[Vector]) -> Combination:
        order = np.argsort(measure_all_distances(models), kind="stable")
        nearest = order[:, : len(models) - self.attackers]
        mixed, mixing = zip(*(average_selected_models(models, row) for row in nearest), strict=True)
        merged, shares = trim_coordinates(mixed, self.attackers)
        return merged, shares @ np.array(mixing)
