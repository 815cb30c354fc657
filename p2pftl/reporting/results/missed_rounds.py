"""Count the rounds that each twin missed, by cause.

A twin *misses* a round if it skips the round, if a partner or the server merges without its model,
or if it gets no reply from the server. A twin that the server did not sample misses nothing. Nor
does one that goes on with its neighbours while the server is down.

Each miss has the level of the finding that reports it:

- `SCRIPTED`: the twin or the server was absent, a link lost the message, or the twin missed a
  deadline while an incident of its own was in effect.
- `NOTE`: it missed a deadline after any other incident. For example, it had waited for an absent
  neighbour, and was then late for its other one. The scenario does not script this.
- `WARNING`: any other miss, and any missed deadline that the plan found too short.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping
from statistics import median_low

from p2pftl.core import events
from p2pftl.core.events.facts import IncidentInfo
from p2pftl.core.findings import Level
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.topology.graph import CLOUD

MissedCounts = Mapping[str, Mapping[str, int]]
"""The number of missed rounds, by twin and cause."""

MAX_NAMES = 6
_ABSENCES = ("outage", "crash", "join", "leave")
INTERRUPTIONS = (*_ABSENCES, "cut_link", "partition")
NETWORK_INCIDENTS = (*INTERRUPTIONS, "slow_link", "slow_scanner")


class MissedRounds:
    """A counter of the rounds that each twin missed, based on a run's events."""

    def __init__(self) -> None:
        self._facts = PlanInfo()
        self._causes: defaultdict[str, dict[int, str]] = defaultdict(dict)  # by twin and round
        self._closed_round: dict[str, int] = {}
        self._closed_at: dict[str, float] = {}
        self._previously_closed_at: dict[str, float] = {}
        self._unmerged: defaultdict[str, list[events.MessageSent]] = defaultdict(list)
        self._uploaded_round: dict[str, int] = {}
        self._training: dict[str, int] = {}  # the round for which each twin trains
        self._rounds = 0
        self._now = 0.0
        self._levels: dict[tuple[str, int], Level] = {}  # by twin and round

    def apply_event(self, event: events.Event) -> None:
        """Update the record of missed training rounds with one event from the run's log."""
        self._now = event.t
        match event:
            case events.MessageSent(is_choice=False) if self._is_awaited(event):
                self._add_message(event)
            case events.TrainingStarted():
                self._training[event.twin] = event.round
            case events.RoundDone():
                # A twin that catches up while merging has not trained for the round it ends.
                has_jumped = self._training.pop(event.twin, event.round) < event.round
                stop = event.round + 1 if has_jumped else event.round
                self._add_skipped_rounds(event.twin, stop, event.t)
                self._add_scripted_absence(event.twin, event.round)
                self._close_round(event.twin, event.round, event.t)
            case events.TrainingCarriedOver() if "exchange" in self._facts.policies:
                self._add(event.twin, event.round - 1, "pace.deadline")  # its messages do not tell
            case events.Merged():
                self._add_merge(event)
            case events.CloudMerged():
                rounds = (self._uploaded_round.get(name, -1) for name in event.twins)
                self._close_round(CLOUD, median_low([*rounds] or [-1]), event.t)
            case events.CloudMissed():
                cause = self._find_absence(CLOUD, self._closed_at.get(event.twin, 0.0), event.t)
                self._add(event.twin, event.round, "server down" if cause else "cloud.wait")
            case events.SecureSumAborted():
                self._add(event.twin, event.round, "aborted secure sum")
            case events.UpdateRefused():
                self._add(event.sender, event.round, "update_filter")
            case events.TwinDone() if self._find_absence(event.twin, event.t, event.t):
                self._add_skipped_rounds(event.twin, self._rounds, event.t)
            case events.RunPlanned():
                self._facts = PlanInfo.from_mapping(event.facts)
                self._rounds = event.rounds

    def count_by_twin(self, rounds: int, level: Level | None = None) -> MissedCounts:
        """Count the training rounds that each honest twin missed, by cause.

        Only the first `rounds` rounds count. Twins that missed none are left out.

        Args:
            level: counts only the misses of this level, if it is given
        """
        facts = self._facts
        sums_statistics = facts.secure_aggregation and facts.policies.get("exchange") == "records"
        if facts.live is not None and sums_statistics:  # this sum waits, and leaves nobody out
            return {}
        counts = {
            twin: dict(
                Counter(
                    cause
                    for round, cause in causes.items()
                    if round < rounds and level in (None, self._levels[twin, round])
                )
            )
            for twin, causes in sorted(self._causes.items())
        }
        return {
            twin: own for twin, own in counts.items() if own and twin not in self._facts.attacks
        }

    def _add(self, twin: str, round: int, cause: str) -> None:
        if round not in self._causes[twin] and not (cause == "server down" and self._has_gossip):
            self._set_cause(twin, round, cause)

    @property
    def _has_gossip(self) -> bool:
        return self._facts.policies.get("partners") != "none"

    def _set_cause(self, twin: str, round: int, cause: str) -> None:
        self._causes[twin][round] = cause
        self._levels[twin, round] = self._choose_level(twin, round, cause)

    def _choose_level(self, twin: str, round: int, cause: str) -> Level:
        if cause in (*_ABSENCES, "server down", "lost message"):
            return Level.SCRIPTED
        if cause == "update_filter" or self._facts.deadline_warnings:
            return Level.WARNING
        recent = self._list_incidents(self._previously_closed_at.get(twin, 0.0), round, round + 1)
        if any(twin in one["twins"] for one in recent):
            return Level.SCRIPTED
        return Level.NOTE if self._list_incidents(0.0, 0, round + 1) else Level.WARNING

    def _list_incidents(self, since: float, first: int, last: int) -> list[IncidentInfo]:
        """Return the network's incidents since a time, or in the rounds `first` to `last`."""
        facts = self._facts
        clocks = (facts.incidents, since, self._now), (facts.round_incidents, first, last)
        return [
            one
            for incidents, start, stop in clocks
            for one in incidents
            if one["kind"] in NETWORK_INCIDENTS and is_in_effect(one, start, stop)
        ]

    def _is_awaited(self, message: events.MessageSent) -> bool:
        """Return whether a sent model's receiver waits for it before aggregating that round.

        Only messages with a known arrival time count.
        """
        policies = self._facts.policies
        if self._facts.live is not None or message.twin == CLOUD or "exchange" in policies:
            return False
        if self._facts.has_asynchronous_cloud:  # no upload is late, but one can be lost
            return message.arrives is None
        return message.to == CLOUD or policies.get("pace") == "synchronous"

    def _add_message(self, message: events.MessageSent) -> None:
        if message.to == CLOUD:
            self._uploaded_round[message.twin] = message.round
        if message.arrives is not None:
            if message.round <= self._closed_round.get(message.to, -1):
                self._add_late_message(message)
            else:
                self._unmerged[message.to].append(message)
        elif message.lost == "sender down":
            absence = self._find_absence(message.twin, message.t, math.inf)
            self._add(message.twin, message.round, absence or "lost message")
        elif message.lost in ("loss", "cut", "partition"):
            self._add(message.twin, message.round, "lost message")
        elif message.to == CLOUD:  # the absence of a twin counts only for that twin
            self._add(message.twin, message.round, "server down")

    def _close_round(self, receiver: str, round: int, t: float) -> None:
        for message in self._unmerged.pop(receiver, ()):
            if message.round > round:
                self._unmerged[receiver].append(message)
            elif message.arrives and message.arrives > t:
                self._add_late_message(message)
        self._closed_round[receiver] = round
        self._previously_closed_at[receiver] = self._closed_at.get(receiver, 0.0)
        self._closed_at[receiver] = t

    def _add_late_message(self, message: events.MessageSent) -> None:
        since = self._closed_at.get(message.twin, 0.0)
        if message.to != CLOUD and self._find_absence(message.to, message.t, message.arrives or 0):
            return
        deadline = "cloud.deadline" if message.to == CLOUD else "pace.deadline"
        absence = self._find_absence(message.twin, since, message.t)
        self._add(message.twin, message.round, absence or deadline)

    def _add_merge(self, merge: events.Merged) -> None:
        """Record a missed round for each twin whose model was absent from an aggregation.

        This applies only to runs whose message events do not show the absence.
        """
        exchange = self._facts.policies.get("exchange")
        if not (self._facts.has_partners and (exchange or self._facts.live is not None)):
            return
        is_left_out = exchange == "tree" and not merge.weights
        since = self._closed_at.get(merge.twin, 0.0)
        missing = (merge.twin,) if is_left_out else merge.missing
        for twin in missing:
            absence = self._find_absence(twin, since, merge.t)
            self._add(twin, merge.round, absence or "pace.deadline")

    def _add_skipped_rounds(self, twin: str, next_round: int, t: float) -> None:
        # The log of a live site can begin in any round.
        first = next_round if self._facts.live is not None else 0
        skipped = range(self._closed_round.get(twin, first - 1) + 1, next_round)
        if not skipped or self._facts.has_sleepers:
            return
        deadline = "pace.deadline" if self._has_gossip else "cloud.deadline"
        latest_cause = self._causes[twin].get(skipped.start - 1, deadline)
        # After an absence, a twin may first finish the round that was interrupted.
        absence = self._find_absence(twin, self._previously_closed_at.get(twin, 0.0), t)
        for round in skipped:  # a header for such a round may be late or lost, but is not the cause
            self._set_cause(twin, round, absence or latest_cause)

    def _add_scripted_absence(self, twin: str, round: int) -> None:
        for incident in self._facts.round_incidents:
            if is_absent(incident, twin, round + 1, round + 1):
                self._set_cause(twin, round, incident["kind"])

    def _find_absence(self, name: str, start: float, stop: float) -> str:
        """Find why a twin or the server was offline during a period, such as a crash or outage.

        Returns:
            The kind of the incident, or "" if there was none.
        """
        incidents = self._facts.incidents
        return next((one["kind"] for one in incidents if is_absent(one, name, start, stop)), "")


def is_absent(incident: IncidentInfo, name: str, start: float, stop: float) -> bool:
    """Return whether `incident` takes `name` offline at any time from `start` to `stop`."""
    if incident["kind"] not in _ABSENCES or name not in incident["twins"]:
        return False
    return is_in_effect(incident, start, stop)


def is_in_effect(incident: IncidentInfo, start: float, stop: float) -> bool:
    """Return whether `incident` has an effect at any time from `start` to `stop`."""
    if incident["kind"] == "join":
        return start < incident["at"]
    return incident["at"] <= stop and start < (incident["until"] or math.inf)


def describe_missed_rounds(missed: MissedCounts) -> str:
    """Describe in one line which twins missed training rounds, and why.

    The result is "" if no round was missed.
    """
    totals = {twin: Counter(causes) for twin, causes in missed.items()}
    ranked = sorted(totals, key=lambda twin: (-totals[twin].total(), twin))
    names_by_loss: defaultdict[str, list[str]] = defaultdict(list)
    for twin in ranked[:MAX_NAMES]:
        rounds = format_count(totals[twin].total(), "round")
        names_by_loss[f"{rounds} ({', '.join(totals[twin])})"].append(twin)
    parts = []
    for loss, names in names_by_loss.items():
        verb = "each missed" if len(names) > 1 else "missed"
        parts.append(f"{', '.join(names)} {verb} {loss}")
    if others := ranked[MAX_NAMES:]:
        count = sum(totals[twin].total() for twin in others)
        parts.append(f"{format_count(len(others), 'other twin')} missed {count} in total")
    return ", ".join(parts)
