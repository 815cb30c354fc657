"""Find the twins that end behind the others.

A twin is behind in two cases:

- Its model holds fewer rounds of training than the others. Training adds to a model's count, and a
  merge averages the counts with the weights of the models, unless the twin states the result. The
  count is an estimate if a rule weighs each parameter differently.
- It has merged nothing since an incident, while the others have. For example, it was offline until
  they had finished, and then trained alone.

A model that the events do not describe, such as that of another site, counts as current. This does
not hold for a twin that states that it is outdated (see `p2pftl.twin.absence`). Such a twin gains
nothing from that model, and is behind even if no other twin is known.
"""

import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean

from p2pftl.core import events
from p2pftl.reporting.results.missed_rounds import INTERRUPTIONS, is_in_effect
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.twin_sets import TwinSets
from p2pftl.topology.graph import CLOUD

MIN_LAG = 1.5  # rounds. A smaller lag is usual after a lost message.


class LagTracker:
    """A tracker of which twins lack the current model."""

    def __init__(self, facts: PlanInfo) -> None:
        self._facts = facts
        self._sets = TwinSets(sorted(facts.twins))
        self._rounds = 0
        self._last_exchange = -1  # the latest round in which a twin has sent a message
        self._counts: defaultdict[str, float] = defaultdict(float)
        self._final_counts: dict[str, float] = {}  # after each twin's last complete round
        self._saved: dict[tuple[str, int], float] = {}  # by twin and number of complete rounds
        self._sent: dict[tuple[str, int], float] = {}  # the counts by twin and round
        self._relayed: dict[tuple[str, int, str], float] = {}  # by twin, round and receiver
        self._taken: defaultdict[str, dict[str, float]] = defaultdict(dict)  # by twin and sender
        self._uploaded: dict[str, float] = {}
        self._unanswered: set[str] = set()  # the twins whose upload waits at the cloud
        self._offered: defaultdict[str, float] = defaultdict(float)  # the cloud's model for each
        self._replies: dict[str, float] = {}
        self._merges: dict[str, events.Merged] = {}  # of the current round
        self._merged_round: defaultdict[str, float] = defaultdict(lambda: -1)
        self._merged_at: dict[str, float] = {}
        self._is_outdated: dict[str, bool] = {}
        self._has_stated_counts = False

    def apply_event(self, event: events.Event) -> None:
        """Update the counts with the next event."""
        twin = event.twin
        match event:
            case events.TrainingFinished():
                self._count_training(twin, event.round, event.factor)
            case events.TrainingCarriedOver():
                self._count_training(twin, event.round, 1.0)
            case events.UpdatesRelayed():
                self._relayed[twin, event.round, event.to] = self._mix_counts(twin, event.weights)
            case events.MessageReceived() if twin == CLOUD:
                count = self._get_count_in_round(event.sender, event.round, event.round + 1)
                self._uploaded[event.sender] = count
                self._unanswered.add(event.sender)
            case events.MessageSent() if twin == CLOUD and event.to in self._unanswered:
                self._unanswered.remove(event.to)
                self._replies[event.to] = self._offered[event.to]
            case events.MessageSent() if twin != CLOUD:
                self._last_exchange = max(self._last_exchange, event.round)
            case events.Merged():
                self._merges[twin] = event
            case events.RoundDone():
                self._finish_round(event)
            case events.CloudMerged():
                self._count_cloud_models(event)
            case events.Revived() if twin != CLOUD:
                self._counts[twin] = self._saved.get((twin, event.round), 0.0)

    def forget_rounds_before(self, first: int) -> None:
        """Drop the counts of old rounds, to which no twin or message can return."""
        self._saved = {key: count for key, count in self._saved.items() if key[1] >= first}
        self._sent = {key: count for key, count in self._sent.items() if key[1] >= first}
        self._relayed = {key: count for key, count in self._relayed.items() if key[1] >= first}

    def find_twins_behind(self) -> set[str]:
        """Return the twins that lack the current model, through a fault or by design."""
        merged = {twin: self._merged_round[twin] for twin in self._final_counts}
        alone = set(filter(self._is_interrupted, self._find_lagging(merged)))
        outdated = {
            twin
            for twin, count in self._final_counts.items()
            if self._is_outdated[twin] and self._rounds - count >= MIN_LAG
        }
        return alone | outdated | self._find_lagging(self._final_counts)

    def find_twins_cut_off(self) -> set[str]:
        """Return the twins that have merged nothing since an incident, even if no twin has."""
        if self._has_stated_counts:  # a sum of batches is merged only when there is a new one
            return set()
        return {
            twin
            for twin in self._final_counts
            if self._last_exchange - self._merged_round[twin] >= MIN_LAG
            and self._is_interrupted(twin)
        }

    def _count_training(self, twin: str, round: int, factor: float) -> None:
        self._counts[twin] += factor
        self._sent[twin, round] = self._counts[twin]

    def _finish_round(self, done: events.RoundDone) -> None:
        """Record what a twin's model holds at the end of a round."""
        twin = done.twin
        self._is_outdated[twin] = done.is_outdated
        merge = self._merges.pop(twin, None)
        has_weights = merge is not None and any(merge.weights.values())
        if merge and merge.rounds_held is not None:
            self._counts[twin] = merge.rounds_held
            self._has_stated_counts = True
        elif merge and has_weights:
            self._counts[twin] = self._average_counts(merge)
        elif done.heard and not (merge or done.is_outdated):  # no event describes what it took
            self._counts[twin] = max(self._counts[twin], done.round + 1)
        self._final_counts[twin] = self._counts[twin]
        self._saved[twin, done.round + 1] = self._counts[twin]
        self._rounds = max(self._rounds, done.round + 1)
        if has_weights or done.heard:
            # A slow twin that never waits takes the models of later rounds.
            rounds = merge.sender_rounds.values() if merge else ()
            self._merged_round[twin] = max(self._merged_round[twin], done.round, *rounds)
            self._merged_at[twin] = done.t

    def _is_interrupted(self, twin: str) -> bool:
        """Return whether incidents have cut off the twin since its last merge.

        They may have hit the twin itself, the cloud, or all of the twin's neighbours.
        """
        clocks = (
            (self._facts.incidents, self._merged_at.get(twin, 0.0), math.inf),
            (self._facts.round_incidents, self._merged_round[twin] + 2, self._rounds),
        )
        hit = {
            name
            for incidents, start, stop in clocks
            for one in incidents
            if one["kind"] in INTERRUPTIONS and is_in_effect(one, start, stop)
            for name in one["twins"]
        }
        neighbours = {*self._facts.twins[twin].neighbours} if twin in self._facts.twins else set()
        return bool({twin, CLOUD} & hit or (neighbours and neighbours <= hit))

    def _count_cloud_models(self, merge: events.CloudMerged) -> None:
        if self._facts.has_asynchronous_cloud:  # it adds a mean of single rounds to its model
            self._offered.update({name: self._offered[name] + 1 for name in self._facts.twins})
            return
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
        taken = {sender: self._get_sent_count(sender, merge) for sender in merge.weights}
        self._taken[merge.twin].update(taken)
        mean = self._mix_counts(merge.twin, merge.weights)
        for sender, round, weight in merge.older_updates:
            newest = taken[sender]
            mean -= weight * (newest - self._sent.get((sender, round), newest))
        return mean

    def _mix_counts(self, twin: str, weights: Mapping[str, float]) -> float:
        """Return the count of a mean of a twin's model and the senders' last merged updates."""
        own = self._counts[twin]
        taken = self._taken[twin]
        return own + sum(weight * (taken.get(name, own) - own) for name, weight in weights.items())

    def _get_sent_count(self, sender: str, merge: events.Merged) -> float:
        twin = merge.twin
        round = merge.sender_rounds.get(sender, merge.round)
        unknown = self._counts[twin] if self._is_outdated[twin] else round + 1
        if sender == CLOUD:
            return self._replies.get(twin, unknown)
        own = self._get_count_in_round(sender, round, unknown)
        return self._relayed.get((sender, round, twin), own)

    def _get_count_in_round(self, twin: str, round: int, unknown: float) -> float:
        # A twin that has skipped to a round has not trained for it, and may have gone on since.
        untrained = self._saved.get((twin, round + 1), self._counts.get(twin, unknown))
        return self._sent.get((twin, round), untrained)

    def _find_lagging(self, rounds: Mapping[str, float]) -> set[str]:
        # A twin that goes on from a faster twin's model can hold more rounds than the run has.
        most = max(rounds.values(), default=0.0)
        most = most if self._facts.has_asynchronous_cloud else min(self._rounds, most)
        return {twin for twin, own in rounds.items() if most - own >= MIN_LAG}
