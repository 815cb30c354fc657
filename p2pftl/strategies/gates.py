"""Gates against negative transfer: validate each update on the receiver's data.

Each update is tried alone: the aggregator merges it as if no other had arrived. A rejected update
is left out of the merge, and its weight goes to the twin's own model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar

import numpy as np
from annotated_types import Ge, Interval

from p2pftl.metrics import Metric
from p2pftl.params import Vector
from p2pftl.protocol.interfaces import Aggregator, Gate, SharedModel, WeightedUpdate
from p2pftl.strategies.aggregators import WeightedMean
from p2pftl.strategies.robust import RobustAggregator

SCORE_DIGITS = 7  # decimal digits of a float32 score; a difference has no more


@dataclass(frozen=True)
class MeasuringGate:
    """Measure the gain of every update and reject none; this takes no virtual time.

    Attributes:
        metric: key of the metric on the receiver's validation data
    """

    metric: str = "loss"
    can_reject: ClassVar[bool] = False

    def rejection_reason(self, gain: float) -> str:
        return ""


@dataclass(frozen=True)
class GainGate:
    """Reject an update that, merged alone, would make the receiver's model worse.

    Attributes:
        tolerance: loss of quality that is still accepted, in units of the metric
        metric: key of the metric on the receiver's validation data
    """

    tolerance: Annotated[float, Interval(ge=0, le=100)] = 0.0
    metric: str = "loss"
    can_reject: ClassVar[bool] = True

    def rejection_reason(self, gain: float) -> str:
        return "" if gain >= -self.tolerance else f"gain below {0.0 - self.tolerance:g}"


@dataclass(frozen=True)
class Collaborators:
    """DPFL: merge only the `budget` updates that together help most, chosen greedily.

    See Kharrat, Canini, Horvath 2025. Starting with the own model alone, the update is added that
    improves the metric of the merged model most, until none improves it or `budget` are chosen.
    The paper merges by the mean weighted by samples, which is `aggregator: neighbourhood_fedavg`,
    on a complete topology. It also stops sending to twins that do not choose one; here all updates
    are sent in every round, so a twin can change its mind.

    Attributes:
        budget: largest number of updates that are merged
        metric: key of the metric on the receiver's validation data
    """

    budget: Annotated[int, Ge(1)] = 3
    metric: str = "loss"
    can_reject: ClassVar[bool] = True

    def rejection_reason(self, gain: float) -> str:
        return "" if gain >= 0 else "no gain"

    def select(
        self, senders: Sequence[str], measure_gain: Callable[[Sequence[str]], float]
    ) -> dict[str, tuple[float, str]]:
        """Return for each sender what it would add to those chosen, and why it is rejected or "".

        Args:
            senders: senders of the updates, sorted
            measure_gain: returns what a merge of the updates of some senders gains
        """
        chosen: list[str] = []
        added: dict[str, float] = {}
        total = 0.0
        while len(chosen) < min(self.budget, len(senders)):
            rest = [sender for sender in senders if sender not in chosen]
            gains = {sender: measure_gain([*chosen, sender]) - total for sender in rest}
            added |= gains
            best = max(rest, key=gains.__getitem__)
            if gains[best] < 0:
                break
            chosen.append(best)
            total += gains[best]
        return {
            sender: (
                gain,
                ""
                if sender in chosen
                else self.rejection_reason(gain) or f"not among the best {self.budget}",
            )
            for sender, gain in added.items()
        }


@dataclass
class MergeTrial:
    """The trial of all updates of one merge.

    Attributes:
        score_vector: returns the metric of a vector of shared elements on the receiver's validation
            data, None if it cannot be measured
        own_vector: shared elements before the merge
        own_score: metric of `own_vector`
        decisions: one entry per sender tried
        validation_passes: passes over the validation data so far
    """

    gate: Gate
    metric: Metric
    score_vector: Callable[[Vector], float | None]
    own_vector: Vector
    decisions: list[dict[str, Any]] = field(default_factory=list)
    validation_passes: int = 0
    own_score: float | None = field(init=False)
    _recent_scores: tuple[tuple[Vector, float | None], ...] = ()

    def __post_init__(self) -> None:
        self.own_score = self.measure_score(self.own_vector)

    def try_update(self, sender: str, round: int, vector: Vector) -> bool:
        """Return whether to merge the update of `sender`; one that cannot be measured is merged.

        Args:
            vector: shared elements after a merge of this update alone
        """
        gain = self.measure_gain(vector)
        reason = "" if gain is None else self.gate.rejection_reason(gain)
        self.record_decision(sender, round, gain, reason)
        return not reason

    def measure_gain(self, vector: Vector) -> float | None:
        """Return how much better `vector` is than the own model; None if it cannot be measured."""
        if self.own_score is None:
            return None
        return compute_gain(self.metric, self.own_score, self.measure_score(vector))

    def record_decision(self, sender: str, round: int, gain: float | None, reason: str) -> None:
        """Add an entry to the decisions; `reason` is "" for an accepted update."""
        self.decisions.append(
            {
                "sender": sender,
                "round": round,
                "weight": 0.0,
                "accepted": not reason,
                "reason": reason,
                "gain": gain if gain is not None and math.isfinite(gain) else None,
            }
        )

    def measure_score(self, vector: Vector) -> float | None:
        """Return the metric of `vector`; the own model and the last one tried are cached."""
        for known, value in self._recent_scores:
            if np.array_equal(known, vector):
                return value
        self.validation_passes += 1
        value = self.score_vector(vector)
        self._recent_scores = (*self._recent_scores[:1], (vector, value))
        return value

    def finish_decisions(self, weights: Mapping[str, float]) -> tuple[dict[str, Any], ...]:
        """Return the decisions with the weight that each sender got in the merge.

        The weight is 0 if the update was rejected or the cloud's answer replaced the merge.
        """
        return tuple(
            {**entry, "weight": weights.get(entry["sender"], 0.0)} if entry["accepted"] else entry
            for entry in self.decisions
        )


def filter_updates(
    trial: MergeTrial | None,
    aggregator: Aggregator,
    own: SharedModel,
    candidates: Sequence[WeightedUpdate],
) -> list[WeightedUpdate]:
    """Return the updates that are merged: those that pass the trial, or all without a trial.

    Several updates of one sender are tried, and accepted or rejected, together. `Collaborators`
    tries each sender with those chosen before it, other gates alone.
    """
    if trial is None:
        return list(candidates)
    if isinstance(aggregator, RobustAggregator):  # it would merge no update that comes alone
        aggregator = WeightedMean()
    by_sender: dict[str, list[WeightedUpdate]] = {}
    for update in sorted(candidates, key=lambda update: update.sender):
        by_sender.setdefault(update.sender, []).append(update)

    def merge(senders: Sequence[str]) -> Vector:
        merged, _ = aggregator.merge(own, [each for name in senders for each in by_sender[name]])
        return merged.vector

    latest = {sender: max(each.round for each in by_sender[sender]) for sender in by_sender}
    if isinstance(trial.gate, Collaborators) and trial.own_score is not None:
        decisions = trial.gate.select(
            list(by_sender), lambda senders: trial.measure_gain(merge(senders)) or 0.0
        )
        for sender, (gain, reason) in decisions.items():
            trial.record_decision(sender, latest[sender], gain, reason)
        accepted = {sender for sender, (_, reason) in decisions.items() if not reason}
    else:
        accepted = {
            sender
            for sender in by_sender
            if trial.try_update(sender, latest[sender], merge([sender]))
        }
    return [update for update in candidates if update.sender in accepted]


def compute_gain(metric: Metric, before: float, after: float | None) -> float:
    """Return how much better `after` is than `before`, in units of the metric.

    Minus infinity if `after` is None, that is, not a number.
    """
    if after is None:
        return -math.inf
    return round(metric.improvement(before, after), SCORE_DIGITS)
