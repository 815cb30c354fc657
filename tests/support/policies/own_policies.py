"""Policies of a user's own, for cases of the protocol that no built-in policy reaches."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pftl.policies.aggregators import WeightedMean
from p2pftl.twin.interfaces import SharedModel, WeightedUpdate


@dataclass(frozen=True)
class SampleWeighted(WeightedMean):
    """Weigh models by the samples that their senders claim, not by the mixing policy."""

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        total = own.samples + sum(update.samples for update in updates)
        return super().merge(own, [replace(one, weight=one.samples / total) for one in updates])
