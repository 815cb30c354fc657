"""Built-in policies by which a twin chooses its peers from what it has measured."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
from annotated_types import Ge, Interval

from p2pftl.core.plugins.requirements import Conflict
from p2pftl.twin.selection import Neighbour, PeerView, Selection, Weights

LATENCY_DIGITS = 3  # smaller differences come from the order in which messages leave
CHANCE = 0.5
MIN_CHANCE_OF_ASKING = 0.02  # relative to a trusted neighbour, so that a twin can change its mind


@dataclass(frozen=True)
class Fastest(Selection):
    """Take the models of the `k` neighbours with the lowest measured latency, at equal weights.

    Ties are broken at random in each round. A neighbour that cannot be reached, or whose scanner is
    quarantined, is replaced by the next one.

    Attributes:
        k: number of neighbours that a twin asks in each round
        explore: probability that a random neighbour replaces the slowest of the `k`. With 0,
            regions with fast links of their own never learn from each other.
    """

    k: Annotated[int, Ge(1)] = 2
    explore: Annotated[float, Interval(ge=0, le=1)] = 0.1

    def count_peers(self, neighbours: int) -> int:
        return min(self.k, neighbours)

    def plan(self, view: PeerView) -> Weights:
        peers = _list_available(view)
        peers = [peers[place] for place in view.random.permutation(len(peers)).tolist()]
        peers.sort(key=lambda peer: round(peer.latency, LATENCY_DIGITS))
        chosen = peers[: self.k]
        if len(peers) > self.k and view.random.random() < self.explore:
            chosen[-1] = peers[view.random.integers(self.k, len(peers))]
        return {peer.name: 1 / (1 + len(chosen)) for peer in chosen}

    def weigh(self, view: PeerView, weights: Weights) -> Weights:
        return dict.fromkeys(weights, 1 / (1 + len(weights)))


@dataclass(frozen=True)
class ByEvidence(Selection):
    """Trust a neighbour as far as its model surely beats chance on the twin's own images.

    Let z be the number of standard errors by which the model's AUROC exceeds 0.5, and q the upper
    quartile of the neighbours' last z. The trust is the logistic function of the smaller of
    2 (z - 1) and 4 (z - q) + 2, so a model must also keep up with the better ones. It counts by its
    trust times its number of samples, and a neighbour is asked in proportion to its last trust. A
    twin whose images have one class trusts everybody.

    Attributes:
        k: number of neighbours that a twin asks in each round
    """

    k: Annotated[int, Ge(1)] = 2

    uses_patients: ClassVar[bool] = True

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if not scenario.task.is_classifier:
            problem = "the policy judges a model by its AUROC, which needs a classifier"
            yield Conflict("partners", problem, "use fastest or random, or a Selection of your own")

    def count_peers(self, neighbours: int) -> int:
        return min(self.k, neighbours)

    def plan(self, view: PeerView) -> Weights:
        if not (peers := _list_available(view)):
            return {}
        trust = view.state.get("trust", {})
        chances = np.array([trust.get(peer.name, 1.0) for peer in peers])
        chances += MIN_CHANCE_OF_ASKING
        count = min(self.k, len(peers))
        places = view.random.choice(len(peers), count, replace=False, p=chances / chances.sum())
        return {peers[place].name: 1 / (1 + count) for place in places.tolist()}

    def weigh(self, view: PeerView, weights: Weights) -> Weights:
        evidence = view.state.setdefault("evidence", {})
        trust = view.state.setdefault("trust", {})
        found = {name: measure_evidence(view[name].score()) for name in weights}
        evidence |= {name: z for name, z in found.items() if z is not None}
        good = float(np.quantile([*evidence.values()], 0.75)) if evidence else 0.0
        for name, z in found.items():
            trust[name] = 1.0 if z is None else (1 + math.tanh(min(z - 1, 2 * (z - good) + 1))) / 2
        shares = {name: trust[name] * view[name].samples for name in weights}
        total = view.samples + math.fsum(shares.values())
        return {name: share / total for name, share in shares.items() if share}


def measure_evidence(scores: Mapping[str, Any]) -> float | None:
    """Return the standard errors by which a classifier's AUROC beats chance, or None if unknown."""
    counts = [count for row in scores.get("confusion") or () if (count := sum(row))]
    if scores.get("auroc") is None or len(counts) < 2:
        return None
    # The variance of the Mann-Whitney statistic by chance, for each class against the others.
    total = sum(counts)
    variances = [(total + 1) / (12 * count * (total - count)) for count in counts]
    error = math.sqrt(math.fsum(variances) / (len(counts) * (len(counts) - 1)))
    return float(scores["auroc"] - CHANCE) / error


def _list_available(view: PeerView) -> Sequence[Neighbour]:
    return [peer for peer in view.neighbours if peer.latency < math.inf and peer.device.quality > 0]
