"""Find the twins that end behind the others.

A twin is behind in two cases:

- It has tried in vain to catch up (see `p2pftl.twin.absence`), and has got no model since. Under a
  robust rule, only catching up helps, because a merge prefers the models that are as outdated as
  the twin's own. A live site sees this in its own events.
- It stopped merging before the others did. A twin that is offline has no role, and may come back
  when the others have finished. Twins in random pairs often go some rounds without a merge, so
  they are behind only if they have merged nothing since an incident.

Under a robust rule, the first case is only a guess: a twin may catch up in part, or by later
merges. A simulation therefore counts the rounds of training in each model instead. Training adds
one, and a merge averages the counts with the weights of the models. The count is an estimate if a
rule weighs each parameter differently.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Set

from p2pftl.core import events
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.twin.absence import Role

MIN_LAG = 1.5  # rounds. A smaller lag is usual after a lost message.


class LagTracker:
    """A tracker of which twins lack the current model."""

    def __init__(self, facts: PlanInfo) -> None:
        self._is_robust = bool(facts.robustness.get("tolerates"))
        self._can_count = self._is_robust and facts.live is None
        self._has_records = facts.policies.get("exchange") == "records"
        self._has_pairs = facts.policies.get("partners") == "pairs"
        self._interrupted: set[str] = set()  # the twins without a merge since an incident
        self._is_outdated: dict[str, bool] = {}
        self._merged_round: defaultdict[str, float] = defaultdict(lambda: -1)
        self._counts: defaultdict[str, float] = defaultdict(float)
        self._sent: dict[tuple[str, int], float] = {}  # the counts by twin and round

    def apply_event(self, event: events.Event) -> None:
        """Update the counts with the next event."""
        twin = event.twin
        match event:
            case events.TrainingFinished() | events.TrainingCarriedOver():
                self._counts[twin] += 1
                self._sent[twin, event.round] = self._counts[twin]
            case events.Merged() if any(event.weights.values()):
                self._counts[twin] = self._average_counts(event)
                # A slow twin that never waits takes the models of later rounds.
                self._record_merge(twin, event.round, *event.sender_rounds.values())
            case events.IncidentBegan() | events.IncidentEnded():
                self._interrupted.add(twin)
            case events.Revived():
                self._counts[twin] = min(self._counts[twin], event.round)

    def finish_round(self, done: events.RoundDone, role: Role) -> None:
        """Record whether a twin has ended a round with the current model."""
        if done.heard:  # distillation and custom exchanges may report no weights
            self._record_merge(done.twin, done.round)
        has_model = self._merged_round[done.twin] >= done.round
        if role is Role.CATCHES_UP or (has_model and not self._is_robust):
            self._is_outdated[done.twin] = not has_model

    def find_twins_behind(self, hindered: Set[str]) -> set[str]:
        """Return the twins that lack the current model.

        Args:
            hindered: the twins that are known to have missed rounds. Others may lag by design.
        """
        behind = {twin for twin, is_outdated in self._is_outdated.items() if is_outdated}
        if self._can_count:
            behind = _find_lagging(self._counts) & hindered
        if self._has_pairs:
            hindered = hindered & self._interrupted
        if not self._has_records:  # records stay current without a merge
            behind |= _find_lagging(self._merged_round) & hindered
        return behind

    def _record_merge(self, twin: str, *rounds: int) -> None:
        self._merged_round[twin] = max(self._merged_round[twin], *rounds)
        self._interrupted.discard(twin)

    def _average_counts(self, merge: events.Merged) -> float:
        mean = (1 - sum(merge.weights.values())) * self._counts[merge.twin]
        for sender, weight in merge.weights.items():
            round = merge.sender_rounds.get(sender, merge.round)
            mean += weight * self._sent.get((sender, round), round + 1)  # the cloud is current
        return mean


def _find_lagging(rounds: dict[str, float]) -> set[str]:
    most = max(rounds.values(), default=0.0)
    return {twin for twin, own in rounds.items() if most - own >= MIN_LAG}
