"""Count the rounds of training in each model, to find the twins that end behind.

Training adds one round to a model, and a merge averages the counts with the weights of the models.
The mean of a cloud or a tree counts as current. Models are also compared as of their last
merge, because training alone does not make up for the rounds of the other twins. The count is an
estimate if a rule weighs each parameter differently.
"""

from __future__ import annotations

from collections import defaultdict

from p2pftl.core import events
from p2pftl.reporting.results.plan_facts import PlanInfo

MIN_LAG = 1.5  # rounds. A smaller lag is usual after a lost message.


class LagTracker:
    """A tracker of how far each twin's model is behind the most advanced one."""

    def __init__(self, facts: PlanInfo) -> None:
        self._is_tree = facts.policies.get("exchange") == "tree"
        # A site does not see other sites merge. With `knowledge`, the weights do not tell all, and
        # push-sum merges updates of several rounds under one weight.
        self._is_known = facts.live is None and "knowledge" not in facts.policies
        self._is_known &= facts.policies.get("aggregator") != "push_sum"
        self._current: defaultdict[str, float] = defaultdict(float)
        self._merged = dict.fromkeys(facts.twins, 0.0)
        self._sent: dict[tuple[str, int], float] = {}  # by twin and round

    def apply_event(self, event: events.Event) -> None:
        """Update the counts with the next event."""
        twin = event.twin
        match event:
            case events.TrainingFinished() | events.TrainingCarriedOver():
                self._current[twin] += 1
                self._sent[twin, event.round] = self._current[twin]
            case events.Merged() if any(event.weights.values()):
                self._current[twin] = self._merged[twin] = self._average_counts(event)
            case events.RoundDone() if event.heard:  # a custom exchange may report no weights
                self._merged[twin] = self._current[twin]
            case events.Revived():
                self._current[twin] = min(self._current[twin], event.round)

    def find_lags(self) -> dict[str, float]:
        """Return the lag in rounds of each twin that is known to be behind."""
        most_merged = max(self._merged.values(), default=0.0)
        most = max(self._current.values(), default=0.0)
        lags = {
            twin: max(most_merged - merged, most - self._current[twin])
            for twin, merged in self._merged.items()
        }
        return {twin: lag for twin, lag in lags.items() if lag >= MIN_LAG and self._is_known}

    def _average_counts(self, merge: events.Merged) -> float:
        if self._is_tree:
            return merge.round + 1
        mean = (1 - sum(merge.weights.values())) * self._current[merge.twin]
        for sender, weight in merge.weights.items():
            round = merge.sender_rounds.get(sender, merge.round)
            mean += weight * self._sent.get((sender, round), round + 1)
        return mean
