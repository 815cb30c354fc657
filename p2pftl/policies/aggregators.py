"""Gossip aggregators: D-PSGD and push-sum.

Common to all: fold in order of sender, accumulate in float64, round once; arrival order changes no
bit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from p2pftl.core.params import Vector, weighted_sum
from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate


@dataclass(frozen=True)
class WeightedMean(Aggregator):
    """D-PSGD (Lian 2017): x_i <- x_i + sum_j W_ij (z_j - x_i), with W from the mixing policy.

    In difference form a missing neighbour falls back to the own model without renormalising.
    """

    is_mean: ClassVar[bool] = True

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        ordered = _sort_by_sender(updates)
        weights = {update.sender: update.weight for update in ordered}
        vector = weighted_sum(
            [update.model.vector for update in ordered],
            [update.weight for update in ordered],
            reference=own.vector,
        )
        return replace(own, vector=vector), weights


@dataclass(frozen=True)
class PushSum(Aggregator):
    """Stochastic gradient push (Assran 2019): send shares of (x, w), and sum those received.

    The model in use is z = x / w.

    Column-stochastic only, so directed and time-varying graphs are allowed. The share of a message
    known to be lost is kept, so sum w and sum w z are conserved under loss as long as losses are
    known. A copy holds z and w: z is then an average by mass, exact however small w becomes. For
    the same reason local training moves z, where the paper's single gradient step moves x: a whole
    update divided by the small w of a twin that sends more than it receives would diverge.
    """

    requires_every_update: ClassVar[bool] = True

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
    """In canonical order: no twin sends another two messages of one round at one time."""
    return sorted(updates, key=lambda update: (update.sender, update.round, update.staleness))


def _average_models(
    copies: Sequence[SharedModel], shares: Sequence[float]
) -> tuple[Vector, list[float]]:
    """Return the mean of `copies` weighted by `shares`, and the weights given.

    Where all shares are 0, the mean is unweighted.
    """
    total = sum(shares)
    weights = [share / total if total > 0 else 1 / len(copies) for share in shares]
    return weighted_sum([copy.vector for copy in copies], weights), weights


def _sum_weights_by_sender(
    ordered: Sequence[WeightedUpdate], weights: Sequence[float]
) -> dict[str, float]:
    """Weight per sender; under push-sum one may have sent twice."""
    given: dict[str, float] = {}
    for update, weight in zip(ordered, weights, strict=True):
        given[update.sender] = given.get(update.sender, 0.0) + weight
    return given


@dataclass(frozen=True)
class KeepOwn(Aggregator):
    """Keep the own parameters; received models only serve a knowledge policy.

    Used by Def-KT (Li et al. 2021).
    """

    merges: ClassVar[bool] = False

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        return own, dict.fromkeys(sorted(update.sender for update in updates), 0.0)
