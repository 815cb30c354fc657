"""Gossip aggregators: decentralised parallel SGD (D-PSGD) and push-sum.

Without a server, twins approach a common model by repeatedly averaging with their neighbours.

D-PSGD moves a twin towards each neighbour by the mixing weight of their edge. If the weights are
symmetric, the mean over all twins is conserved. `p2pftl.twin.messaging` has a worked example.

Push-sum also works when messages travel one way. Each twin has a *mass*, initially 1, which it
divides equally between itself and its receivers. Models are averaged in proportion to their mass.
Suppose that A, B and C hold the values 0, 3 and 9, and only A sends, to B. A keeps mass 0.5. B now
has mass 1.5 and the value (0.5 * 0 + 1 * 3) / 1.5 = 2. The total mass (3) and the mass-weighted sum
(12) are unchanged.

Both aggregators sort the updates by sender, accumulate in float64 and round once. The result is
therefore bitwise independent of the order of arrival.

References:

- D-PSGD: Lian et al. 2017, https://arxiv.org/abs/1705.09056
- Stochastic gradient push: Assran et al. 2019, https://arxiv.org/abs/1811.10792
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from p2pftl.core.params import Vector, move_towards, weighted_sum
from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate

# A round of training can reach the twin's optimum. More than twice that step would end further from
# the optimum than it began, so a twin with little mass would diverge while it hears nobody.
MAX_TRAINING_FACTOR = 2.0


@dataclass(frozen=True)
class WeightedMean(Aggregator):
    """Average the local model with the neighbours' models (D-PSGD, Lian et al. 2017).

    The update is x_i <- x_i + sum_j W_ij (z_j - x_i), where z_j are the received models and W comes
    from the mixing policy. The weight of a missing neighbour thus stays with the local model, and
    no renormalisation is needed.
    """

    is_mean: ClassVar[bool] = True

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        ordered = _sort_by_sender(updates)
        weights = {update.sender: update.weight for update in ordered}
        vector = move_towards(
            own.vector,
            [update.model.vector for update in ordered],
            [update.weight for update in ordered],
        )
        return replace(own, vector=vector), weights


@dataclass(frozen=True)
class PushSum(Aggregator):
    """Average models by push-sum, which allows one-way links (Assran et al. 2019).

    Each twin sends equal fractions of its numerator x and its mass w, and adds up the fractions
    that it receives. The model is z = x / w. The mixing matrix need only be column-stochastic, so
    the graph may be directed and may change over time. A sender keeps the fraction of a message
    that it knows to be lost. Hence sum w and sum w z are conserved as long as all losses are
    detected. With `pace.catch_up`, only sum w is, because outdated models are discarded.

    Twins store z and w instead of x and w, which stays accurate however small w becomes. The change
    from local training belongs to x, so z moves by that change divided by w. Equal twins then count
    equally, whatever their mass. The factor 1 / w is limited to 2, and the plan gives the twins'
    shares if this leaves them unequal.
    """

    requires_every_update: ClassVar[bool] = True
    uses_mixing_weights: ClassVar[bool] = False

    def get_training_factor(self, own: SharedModel) -> float:
        return 1 / max(own.mass, 1 / MAX_TRAINING_FACTOR)

    def share(self, own: SharedModel, fanout: int, failed: int) -> tuple[SharedModel, SharedModel]:
        part = own.mass / (fanout + 1)
        return replace(own, mass=part), replace(own, mass=part * (1 + failed))

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        ordered = _sort_by_sender(updates)
        copies = [own, *(update.model for update in ordered)]
        vector, weights = _average_models(copies, [copy.mass for copy in copies])
        return replace(
            own, vector=vector, mass=sum(copy.mass for copy in copies)
        ), _sum_weights_by_sender(ordered, weights[1:])


def _sort_by_sender(updates: Sequence[WeightedUpdate]) -> list[WeightedUpdate]:
    """Sort updates by sender, round and age, which together identify an update."""
    return sorted(updates, key=lambda update: (update.sender, update.round, update.staleness))


def _average_models(
    copies: Sequence[SharedModel], shares: Sequence[float]
) -> tuple[Vector, list[float]]:
    """Return the weighted mean of the models, and the normalised weights.

    If all `shares` are 0, the mean is unweighted.
    """
    total = sum(shares)
    weights = [share / total if total > 0 else 1 / len(copies) for share in shares]
    return weighted_sum([copy.vector for copy in copies], weights), weights


def _sum_weights_by_sender(
    ordered: Sequence[WeightedUpdate], weights: Sequence[float]
) -> dict[str, float]:
    """Return the total weight of each sender, who under push-sum may have sent twice."""
    given: dict[str, float] = {}
    for update, weight in zip(ordered, weights, strict=True):
        given[update.sender] = given.get(update.sender, 0.0) + weight
    return given


@dataclass(frozen=True)
class KeepOwn(Aggregator):
    """Keep the local parameters, and use received models only for knowledge transfer.

    Def-KT uses this aggregator. See `p2pftl.policies.knowledge.mutual`.
    """

    merges: ClassVar[bool] = False
    uses_mixing_weights: ClassVar[bool] = False

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        return own, dict.fromkeys(sorted(update.sender for update in updates), 0.0)
