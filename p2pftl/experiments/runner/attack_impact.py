"""Mark a run as degraded if attacks or a faulty twin may have affected it."""

from collections import Counter
from collections.abc import Mapping, Sequence

from p2pftl.core import events
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.policies.attacks.interfaces import ScriptedAttack, list_attackers
from p2pftl.policies.robust import count_attackers_tolerated_by
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.suspicion import SuspicionTracker, abbreviate_names
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.interfaces import Aggregator


class AttackImpactCheck:
    """An event sink that reports successful attacks, and unexpected suspicions against twins.

    A suspect that the scenario did not script is either an attacker whose other attacks may have
    passed, or an honest twin whose data were left out. Both degrade the run. For scripted attackers
    every attack is known, including those that no twin can detect.

    Args:
        cloud_rule: the cloud's robust aggregation rule, or None if it has none
        suspicion: tracker of refused updates, fed with the same events
        distils: whether twins also learn from the models that their aggregator gives no weight
    """

    def __init__(
        self,
        attacks: Sequence[ScriptedAttack],
        aggregator: Aggregator | None,
        cloud_rule: Aggregator | None,
        suspicion: SuspicionTracker,
        *,
        distils: bool = False,
    ) -> None:
        self._distils = distils
        self._attacks = attacks
        self._attackers = list_attackers(attacks)
        self._aggregator = aggregator
        self._cloud_rule = cloud_rule
        self._suspicion = suspicion
        self._attack_rounds: set[tuple[str, int]] = set()
        self._begun: set[int] = set()  # positions in `attacks`
        self._received_rounds: dict[tuple[str, str], int] = {}  # by receiver and attacker
        self._filtered: Counter[str] = Counter()  # by receiver, since its last merge
        self._merged_attacks: Counter[str] = Counter()  # by attacker
        self._receivers: set[str] = set()

    def __call__(self, event: events.Event) -> None:
        if not self._attacks:
            return
        if isinstance(event, events.TrainingStarted):
            for index, item in enumerate(self._attacks):
                if event.twin in item.twins and item.is_active(event.t):
                    self._attack_rounds.add((event.twin, event.round))
                    self._begun.add(index)
        elif isinstance(event, events.MessageReceived) and event.sender in self._attackers:
            if not event.is_choice:
                self._received_rounds[event.twin, event.sender] = event.round
        elif isinstance(event, events.UpdateRefused):
            self._filtered[event.twin] += 1
        elif isinstance(event, events.Merged) and event.twin not in self._attackers:
            self._check_merge(event.twin, event.weights, self._aggregator, len(event.weights))
        elif isinstance(event, events.CloudMerged):
            weights = {name: event.figures.get(f"weight_{name}", 1.0) for name in event.twins}
            self._check_merge(CLOUD, weights, self._cloud_rule, len(weights) - 1)

    def _check_merge(
        self, receiver: str, weights: Mapping[str, float], rule: Aggregator | None, neighbours: int
    ) -> None:
        filtered = self._filtered.pop(receiver, 0)
        malicious = [
            name
            for name in weights
            if (name, self._received_rounds.get((receiver, name))) in self._attack_rounds
        ]
        # A distilling twin learns from every received model, so the aggregator does not protect it.
        if self._distils and receiver != CLOUD:
            rule = None
            weights = dict.fromkeys(weights, 1.0)
        if len(malicious) <= count_attackers_tolerated_by(
            rule and rule.discount_attackers(filtered), neighbours
        ):
            return
        if merged := [name for name in malicious if weights[name] > 0]:
            self._merged_attacks.update(merged)
            self._receivers.add(receiver)

    def list_unused_attacks(self) -> list[str]:
        """Describe each scripted attack during which none of its twins has trained."""
        return [
            f"the scripted attack {get_policy_name(item.attack)} of"
            f" {abbreviate_names({*item.twins})} never took place: no round of theirs began in its"
            f" time, from {item.at:g} s"
            for index, item in enumerate(self._attacks)
            if index not in self._begun
        ]

    @property
    def reasons(self) -> list[str]:
        """Descriptions of unexpectedly suspected twins and of merged malicious updates."""
        suspects = sorted(self._suspicion.suspects - self._attackers)
        reasons = [self._suspicion.describe_suspect(name) for name in suspects]
        if attacks := self._merged_attacks:
            reasons.append(
                f"{abbreviate_names(self._receivers)} merged"
                f" {format_count(attacks.total(), 'malicious update')} of"
                f" {abbreviate_names(set(attacks))}, more than"
                " the rule is known to tolerate (docs/how-to/attacks.md)"
            )
        return reasons


class FaultyTwinCheck:
    """An event sink that finds the twins that have repeatedly sent harmful training to the others.

    If the training of most other twins is erratic too, the cause is a common setting such as the
    learning rate, and no twin is blamed.
    """

    def __init__(self) -> None:
        self._trained: set[str] = set()
        self._erratic: set[str] = set()
        self._harmful: Counter[str] = Counter()

    def __call__(self, event: events.Event) -> None:
        if isinstance(event, events.TrainingFinished):
            self._trained.add(event.twin)
        elif isinstance(event, events.TrainingChecked):
            self._erratic.add(event.twin)
            self._harmful[event.twin] += event.is_harmful

    @property
    def reasons(self) -> list[str]:
        """A description of each faulty twin."""
        if 2 * len(self._erratic) > len(self._trained):
            return []
        faulty = {name: count for name, count in self._harmful.items() if count > 1}
        return [
            f"in {count} rounds, the training of {name} changed its model beyond recognition and"
            " made it worse on its own data, and the other twins got that model; check its training"
            for name, count in sorted(faulty.items())
        ]
