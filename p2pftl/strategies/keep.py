"""Aggregators that do not average: the twin keeps its own model, or takes the received one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from p2pftl.params import weighted_sum
from p2pftl.protocol.interfaces import Aggregator, SharedModel, WeightedUpdate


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


@dataclass(frozen=True)
class ReplaceOwn(Aggregator):
    """Replace the own model by the received one, or by the mean of several, weighted by W.

    A twin that receives nothing keeps its own model. Used by ProxyFL (Kalra 2023).
    """

    linear: ClassVar[bool] = True

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        if not updates:
            return own, {}
        ordered = sorted(
            updates, key=lambda update: (update.sender, update.round, update.staleness)
        )
        total = sum(update.weight for update in ordered)
        weights = [update.weight / total if total > 0 else 1 / len(ordered) for update in ordered]
        vector = weighted_sum([update.model.vector for update in ordered], weights)
        age = max(update.model.age for update in ordered)
        senders = [update.sender for update in ordered]
        return replace(own, vector=vector, age=age), dict(zip(senders, weights, strict=True))
