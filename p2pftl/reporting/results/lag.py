"""Find the twins that end behind the others.

A twin is behind in two cases:

- Its model holds fewer rounds of training than the others. Training adds one to a model's count,
  and a merge averages the counts with the weights of the models. The count is an estimate if a rule
  weighs each parameter differently.
- It has merged nothing since an incident, while the others have. For example, it was offline until
  they had finished, and then trained alone.

A live site cannot count, because it does not see what its peers merge. Its twin is behind if it has
tried in vain to catch up (see `p2pftl.twin.absence`), and has got no model since. Under a robust
rule only catching up helps, because a merge prefers models that are as outdated as the twin's own.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean

from p2pftl.core import events
from p2pftl.reporting.results.missed_rounds import INTERRUPTIONS, is_in_effect
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.twin_sets import TwinSets
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.absence import Role

MIN_LAG = 1.5  # rounds. A smaller lag is usual after a lost message.


class LagTracker:
    """A tracker of which twins lack the current model."""

    def __init__(self, facts: PlanInfo) -> None:
        self._facts = facts
        self._sets = TwinSets(sorted(facts.twins))
        self._rounds = 0
        self._counts: defaultdict[str, float] = defaultdict(float)
        self._final_counts: dict[str, float] = {}  # after each twin's last complete round
        self._saved: dict[tuple[str, int], float] = {}  # by twin and number of complete rounds
        self._sent: dict[tuple[str, int], float] = {}  # the counts by twin and round
        self._uploaded: dict[str, float] = {}
        self._unanswered: set[str] = set()  # the twins whose upload waits at the cloud
        self._offered: defaultdict[str, float] = defaultdict(float)  # the cloud's model for each
        self._replies: dict[str, float] = {}
        self._merges: dict[str, events.Merged] = {}  # of the current round
        self._merged_round: defaultdict[str, float] = defaultdict(lambda: -1)
        self._merged_at: dict[str, float] = {}
        self._is_outdated: dict[str, bool] = {}

    def apply_event(self, event: events.Event) -> None:
        """Update the counts with the next event."""
        twin = event.twin
        match event:
            case events.TrainingFinished() | events.TrainingCarriedOver():
                self._counts[twin] += 1
                self._sent[twin, event.round] = self._counts[twin]
            case events.MessageReceived() if twin == CLOUD:
                self._uploaded[event.sender] = self._get_count_in_round(event.sender, event.round)
                self._unanswered.add(event.sender)
            case events.MessageSent() if twin == CLOUD and event.to in self._unanswered:
                self._unanswered.remove(event.to)
                self._replies[event.to] = self._offered[event.to]
            case events.Merged():
                self._merges[twin] = event
            case events.CloudMerged():
                self._count_cloud_models(event)
            case events.Revived() if twin != CLOUD:
                self._counts[twin] = self._saved.get((twin, event.round), 0.0)

    def finish_round(self, done: events.RoundDone, role: Role) -> None:
        """Record what a twin's model holds at the end of a round."""
        twin = done.twin
        merge = self._merges.pop(twin, None)
        has_weights = merge is not None and any(merge.weights.values())
        if merge and has_weights:
            self._counts[twin] = self._average_counts(merge)
        elif done.heard and (merge is None or "knowledge" in self._facts.policies):
            # A custom exchange or distillation does not tell how much it takes from its peers.
            self._counts[twin] = max(self._counts[twin], done.round + 1)
        self._final_counts[twin] = self._counts[twin]
        self._saved[twin, done.round + 1] = self._counts[twin]
        self._rounds = max(self._rounds, done.round + 1)
        has_model = has_weights or done.heard > 0
        if has_model:
            # A slow twin that never waits takes the models of later rounds.
            rounds = merge.sender_rounds.values() if merge else ()
            self._merged_round[twin] = max(self._merged_round[twin], done.round, *rounds)
            self._merged_at[twin] = done.t
        is_robust = self._facts.robustness.get("tolerates")
        if role is Role.CATCHES_UP or (has_model and not is_robust):
            self._is_outdated[twin] = not has_model

    def find_twins_behind(self) -> set[str]:
        """Return the twins that lack the current model, through a fault or by design."""
        facts = self._facts
        if not facts.has_partners or facts.policies.get("exchange") == "records":
            return set()  # there is no common model, or it does not age
        merged = {twin: self._merged_round[twin] for twin in self._final_counts}
        alone = set(filter(self._is_interrupted, self._find_lagging(merged)))
        if facts.live is not None:
            return alone | {twin for twin, is_outdated in self._is_outdated.items() if is_outdated}
        return alone | self._find_lagging(self._final_counts)

    def _is_interrupted(self, twin: str) -> bool:
        """Return whether an incident has hit the twin or the cloud since the twin's last merge."""
        clocks = (
            (self._facts.incidents, self._merged_at.get(twin, 0.0), math.inf),
            (self._facts.round_incidents, self._merged_round[twin] + 2, self._rounds),
        )
        return any(
            one["kind"] in INTERRUPTIONS and is_in_effect(one, start, stop)
            for incidents, start, stop in clocks
            for one in incidents
            if {twin, CLOUD} & {*one["twins"]}
        )

    def _count_cloud_models(self, merge: events.CloudMerged) -> None:
        groups = merge.groups if len(merge.groups) > 1 else [[*self._facts.twins]]
        for group in groups:
            if senders := sorted({*group} & {*merge.twins}):
                uploads = [self._uploaded.get(name, 0.0) for name in senders]
                # The cloud adds a late upload's training to its own model.
                least = min(self._offered[senders[0]] + 1, max(uploads))
                mean = fmean(max(least, count) for count in uploads)
                self._offered.update(dict.fromkeys(group, mean))

    def _average_counts(self, merge: events.Merged) -> float:
        if members := self._sets.unpack(int.from_bytes(merge.members, "little")):
            return fmean(self._get_sent_count(name, merge) for name in members)
        mean = (1 - sum(merge.weights.values())) * self._counts[merge.twin]
        for sender, weight in merge.weights.items():
            mean += weight * self._get_sent_count(sender, merge)
        for sender, round, weight in merge.older_updates:
            newest = self._get_sent_count(sender, merge)
            mean -= weight * (newest - self._sent.get((sender, round), newest))
        return mean

    def _get_sent_count(self, sender: str, merge: events.Merged) -> float:
        if sender == CLOUD:
            return self._replies.get(merge.twin, 0.0)
        return self._get_count_in_round(sender, merge.sender_rounds.get(sender, merge.round))

    def _get_count_in_round(self, twin: str, round: int) -> float:
        return self._sent.get((twin, round), self._counts[twin])

    def _find_lagging(self, rounds: Mapping[str, float]) -> set[str]:
        # A twin that goes on from a faster twin's model can hold more rounds than the run has.
        most = min(self._rounds, max(rounds.values(), default=0.0))
        return {twin for twin, own in rounds.items() if most - own >= MIN_LAG}
