"""Derive from a run's events whose training is in whose model.

The *sources* of a model are the twins whose training has reached it, directly or through others:

- Training adds the twin itself, and the sources of the models that it distils from.
- A message carries the sources that its sender had when it offered the model.
- A merge unites the sources of all models with a positive weight. The twin's own model has none if
  a server's reply, a tree's mean or Krum's choice replaces it.
- A head from class statistics has exactly the twins whose records it uses.
- After a crash, a twin has the sources of its restored model.

Sources are *exact* if the events show all of this. A live node does not see what other sites merge,
and a custom exchange may follow other rules. Only the direct senders count then, which gives a
lower bound, and nobody is called unheard. Separate groups follow from the direct senders alone.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pftl.core import events
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.missed_rounds import is_absent
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.separation import SeparationTracker
from p2pftl.reporting.results.suspicion import abbreviate_names
from p2pftl.reporting.results.twin_sets import TwinSets, unite
from p2pftl.topology.graph import CLOUD

MAX_LISTED_TWINS = 100  # in larger runs, summary.json counts a twin's sources without naming them
MAX_NAMED_GROUPS = 4
ROUNDING = 1e-12  # a smaller own weight is an error of adding up the others


class _Message(NamedTuple):
    round: int
    arrives: float
    sources: int


@dataclass
class _Model:
    """The sources of one twin's model over time.

    Attributes:
        changes: (completed rounds, sources) of each change. Training completes half a round.
        teachers: sources of the models that the next training distils from
    """

    changes: list[tuple[float, int]] = field(default_factory=lambda: [(0.0, 0)])
    teachers: int = 0

    def get_sources(self, rounds: float = math.inf) -> int:
        """Return the sources after so many rounds, by default the current ones."""
        return next(sources for at, sources in reversed(self.changes) if at <= rounds)

    def set_sources(self, rounds: float, sources: int) -> None:
        if sources != self.get_sources():
            self.changes.append((rounds, sources))

    def roll_back(self, rounds: int) -> None:
        self.changes = [(at, sources) for at, sources in self.changes if at <= rounds]
        self.teachers = 0


class InfluenceTracker:
    """A tracker of who has learnt from whom.

    Attributes:
        is_exact: False if the sources are only a lower bound
        gone: the twins that were lost, or absent at the end
        site_counts: for each twin that has merged, its number of sources. A number is appended
            whenever it changes.
    """

    def __init__(self, facts: PlanInfo) -> None:
        self._facts = facts
        self._exchange = facts.policies.get("exchange")
        self._sets = TwinSets([*sorted(facts.twins), CLOUD])
        self._separation = SeparationTracker(self._sets, _find_period(facts))
        self._models: defaultdict[str, _Model] = defaultdict(_Model)
        self._unmerged: defaultdict[tuple[str, str], list[_Message]] = defaultdict(list)
        self._replies: dict[str, int] = {}  # sources of the cloud's last model for each twin
        # The sources of trees' means, by round and members.
        self._means: dict[tuple[int, int], int] = {}
        self._trained = 0
        self._has_senders = False
        self._has_choices = False
        self.gone: set[str] = set()
        is_observed = facts.live is None and self._exchange in (None, "tree")
        self.is_exact = is_observed or self._exchange == "records"
        self.site_counts: dict[str, list[int]] = {}

    def apply_event(self, event: events.Event) -> None:
        """Update the sources with the next event."""
        if not self._facts.has_partners:
            return
        match event:
            case events.MessageSent():
                self._add_message(event)
            case events.TrainingFinished() | events.TrainingCarriedOver():
                self._add_training(event)
            case events.Merged():
                self._add_merge(event)
            case events.CloudMerged():
                self._add_cloud_merge(event)
            case events.SecureSumAborted():
                self._separation.add_attempt(event.t, event.twin)
            case events.CloudMissed() if self._is_cloud_down(event.t):
                # The upload may have arrived just before, so that no message was lost.
                self._separation.block_link(event.t, event.twin, CLOUD)
            case events.Revived(round=rounds) | events.DurationReached(rounds=rounds):
                self._models[event.twin].roll_back(rounds)
                if event.twin in self.site_counts:
                    self._count_sources(event.twin)
            case events.TwinLost():
                self.gone.add(event.twin)
            case events.TwinDone() if self._is_absent_at_end(event):
                self.gone.add(event.twin)

    # ------------------------------------------------------------------ results

    @property
    def knows_all_twins(self) -> bool:
        """Whether the exact sources of every twin are known."""
        return self._facts.has_partners and self.is_exact and self._facts.live is None

    @property
    def _knows_all_merges(self) -> bool:
        """Whether the events show who merged whom. A custom exchange may name no senders."""
        is_named = self.is_exact or self._has_senders
        return self._facts.has_partners and self._facts.live is None and is_named

    def list_sources(self, twin: str) -> list[str]:
        """Return the twins that `twin` has learnt from, itself included if it has trained."""
        return self._sets.unpack(self._get_sources(twin))

    def count_reached(self) -> Counter[str]:
        """Count, for each twin, the other twins that have learnt from it."""
        reached: Counter[str] = Counter()
        for twin in self._facts.twins:
            reached.update(self._sets.unpack(self._get_sources(twin) & ~self._sets.pack(twin)))
        return reached

    def list_unheard(self) -> list[str]:
        """Return the honest twins with training data that are known to have reached nobody."""
        if not self.knows_all_twins:
            return []
        heard = unite(self._get_sources(one) & ~self._sets.pack(one) for one in self._facts.twins)
        return self._sets.unpack(self._sets.pack(*self._list_contributors()) & ~heard)

    def find_groups(self) -> list[list[str]]:
        """Return the separate groups in which the honest twins are known to end, or []."""
        if not self._knows_all_merges:
            return []
        honest = self._facts.twins.keys() - self._facts.attacks.keys()
        groups = self._separation.find_groups(honest, self.gone)
        return groups if len(groups) > 1 else []

    def list_warnings(self) -> list[str]:
        """Return the closing notes on twins that reached nobody and on separate groups."""
        warnings = []
        if unheard := self.list_unheard():
            warnings.append(f"no other twin has learnt from {abbreviate_names({*unheard})}")
        if groups := self.find_groups():
            parts = [f"({abbreviate_names({*group})})" for group in groups[:MAX_NAMED_GROUPS]]
            if len(groups) > MAX_NAMED_GROUPS:
                parts.append("…")
            warnings.append(
                f"the network ends in {len(groups):,} separate groups, which do not learn from each"
                f" other: {', '.join(parts)}"
            )
        return warnings

    def describe_counts(self) -> str:
        """Describe the numbers of sources, as in "learnt from 5 of 6 sites (ct-05: 1)"."""
        counts = {name: history[-1] for name, history in self.site_counts.items()}
        most = max(counts.values(), default=0)
        start = "learnt from" if self.is_exact else "learnt from at least"
        sites = format_count(len(self._facts.twins), "site")
        behind = [f"{name}: {count:,}" for name, count in sorted(counts.items()) if count < most]
        if len(behind) > 1:
            return f"{start} {min(counts.values()):,} to {most:,} of {sites}"
        text = f"{start} {most:,} of {sites}"
        return f"{text} ({behind[0]})" if behind else text

    def describe_gaps(self) -> str:
        """Describe how far the training has spread, or return "" unless a gap is known."""
        if not (self.knows_all_twins and self.site_counts):
            return ""
        reached = self.count_reached()
        others = len(self._facts.twins) - 1
        least = min(self._list_contributors(), key=reached.__getitem__, default=None)
        if least is None or reached[least] == others:
            return ""
        return (
            f"the twins {self.describe_counts()}; the training of {least} reached"
            f" {reached[least]:,} of {format_count(others, 'other twin')}"
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the entry `learnt_from` of summary.json, with None for what is not known."""
        knows_all = self.knows_all_twins
        names = self._facts.twins.keys() if knows_all else self.site_counts.keys()
        is_small = len(self._facts.twins) <= MAX_LISTED_TWINS
        reached = self.count_reached()
        twins = {
            name: {
                "count": self._get_sources(name).bit_count(),
                "sources": self.list_sources(name) if is_small else None,
                "reached": reached[name] if knows_all else None,
            }
            for name in sorted(names)
        }
        return {
            "is_exact": self.is_exact,
            "twins": twins,
            "unheard": self.list_unheard() if knows_all else None,
            "groups": self.find_groups() if self._knows_all_merges else None,
        }

    def _get_sources(self, twin: str) -> int:
        return self._models[twin].get_sources() | self._sets.pack(twin) & self._trained

    def _list_contributors(self) -> list[str]:
        return [
            name
            for name, twin in self._facts.twins.items()
            if twin.train != 0 and not twin.left_out and name not in self._facts.attacks
        ]

    # ------------------------------------------------------------------ events

    def _add_training(self, event: events.TrainingFinished | events.TrainingCarriedOver) -> None:
        model = self._models[event.twin]
        own = self._sets.pack(event.twin)
        self._trained |= own
        model.set_sources(event.round + 0.5, own | model.get_sources() | model.teachers)

    def _add_message(self, event: events.MessageSent) -> None:
        if self._exchange == "records" or self._facts.live is not None:  # records outlast links
            return
        self._separation.add_message(event)
        self._has_choices |= event.is_choice
        if event.arrives is None or event.is_choice or self._exchange or not self.is_exact:
            return
        # A neighbour may ask for a model long after its round.
        is_kept = self._has_choices and event.to != CLOUD
        sources = self._models[event.twin].get_sources(event.round + 0.5 if is_kept else math.inf)
        if event.twin == CLOUD:
            sources = self._replies.get(event.to, 0)
        self._unmerged[event.twin, event.to].append(_Message(event.round, event.arrives, sources))

    def _take_message(self, sender: str, merge: events.Event, round: int | None) -> int:
        """Return the sources of the last message that has arrived, of `round` if that is given."""
        messages = self._unmerged[sender, merge.twin]
        for position in reversed(range(len(messages))):
            message = messages[position]
            if message.arrives <= merge.t and round in (None, message.round):
                messages[:position] = [one for one in messages[:position] if one.arrives > merge.t]
                return message.sources
        self.is_exact = False
        return 0 if sender == CLOUD else self._sets.pack(sender)

    def _add_cloud_merge(self, event: events.CloudMerged) -> None:
        used = [name for name in event.twins if event.figures.get(f"weight_{name}") != 0]
        uploads = {name: self._take_message(name, event, None) for name in used}
        groups = event.groups if len(event.groups) > 1 else [tuple(self._facts.twins)]
        for group in groups:
            if merged := [uploads[name] for name in group if name in uploads]:
                if self._facts.has_asynchronous_cloud:  # it keeps its model, and adds to it
                    merged.append(self._replies.get(group[0], 0))
                self._replies |= dict.fromkeys(group, unite(merged))
        self._separation.add_merge(event.t, CLOUD, self._sets.pack(*used))

    def _add_merge(self, event: events.Merged) -> None:
        senders = self._sets.pack(*(name for name, weight in event.weights.items() if weight > 0))
        if self._exchange == "records":
            sources = senders | self._sets.pack(event.twin)
        elif self._exchange == "tree":
            sources = self._merge_tree(event, senders)
        else:
            sources = self._merge_messages(event)
            if self._distils:
                senders = self._sets.pack(*event.weights)
        self._models[event.twin].set_sources(event.round + 1, sources)
        self._separation.add_merge(event.t, event.twin, senders)
        self._has_senders |= bool(senders)
        if event.weights or event.missing:
            self._separation.add_attempt(event.t, event.twin)
        self._count_sources(event.twin)

    def _merge_messages(self, event: events.Merged) -> int:
        model = self._models[event.twin]
        sources = model.get_sources() if _keeps_own_model(event) else 0
        teachers = 0
        for sender, weight in event.weights.items():
            round = None if sender == CLOUD else event.sender_rounds.get(sender, event.round)
            received = self._take_message(sender, event, round)
            teachers |= received
            if weight > 0:
                sources |= received
        model.teachers = teachers if self._distils else 0
        return sources

    def _merge_tree(self, event: events.Merged, senders: int) -> int:
        members = int.from_bytes(event.members, "little")
        if not (members & ~self._sets.pack(event.twin) or senders):
            return self._models[event.twin].get_sources()
        if not members:  # a secure sum names its members in the weights
            self.is_exact &= self._facts.secure_aggregation is not None
            members = senders | (self._sets.pack(event.twin) if _keeps_own_model(event) else 0)
        # With a closed-form head, a tree averages the twins' own records and not their last mean.
        if not self.is_exact or self._facts.policies.get("knowledge") == "lda":
            return members
        key = (event.round, members)
        if key not in self._means:
            models = (self._models[name] for name in self._sets.unpack(members))
            earlier = unite(model.get_sources(event.round + 0.5) for model in models)
            self._means[key] = earlier | members & self._trained
        return self._means[key]

    @property
    def _distils(self) -> bool:
        return self._facts.policies.get("knowledge") not in (None, "lda", "regmean")

    def _count_sources(self, twin: str) -> None:
        count = self._get_sources(twin).bit_count()
        counts = self.site_counts.setdefault(twin, [])
        if counts[-1:] != [count]:
            counts.append(count)

    def _is_cloud_down(self, t: float) -> bool:
        return any(is_absent(incident, CLOUD, t, t) for incident in self._facts.incidents)

    def _is_absent_at_end(self, end: events.TwinDone) -> bool:
        clocks = (self._facts.incidents, end.t), (self._facts.round_incidents, end.rounds)
        return any(
            is_absent(one, end.twin, now, now) for incidents, now in clocks for one in incidents
        )


def _find_period(facts: PlanInfo) -> int:
    """Return the rounds in which a healthy run repeats its merges, or 0 if they vary."""
    cloud = facts.cloud
    is_regular = (
        facts.policies.get("partners") in ("all", "none")
        and facts.policies.get("exchange") in (None, "tree")
        and facts.topology.get("static", True)
        and not (cloud and cloud.keys() & {"sampled", "buffer"})
    )
    if not is_regular:
        return 0
    return cloud["every"] if cloud else 1


def _keeps_own_model(event: events.Merged) -> bool:
    return 1 - math.fsum(event.weights.values()) > ROUNDING
