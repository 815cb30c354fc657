"""Count and describe the secure sums of a run."""

from collections import Counter
from dataclasses import dataclass, field

from p2pftl.core.events import SecureSumAborted, SecureSumCompleted
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.suspicion import abbreviate_names

NOT_PRIVATE = (
    "this run is not differentially private: even from a secure sum, a member can test whether an"
    " image was used for training; to prevent that, add the key privacy"
)


@dataclass
class SecureSumCounts:
    """Counts of completed and aborted secure sums, counted once per receiving twin.

    Attributes:
        aborted: sums that twins did not get, by reason
        aborted_by_twin: number of aborted sums, by receiving twin
    """

    completed: int = 0
    members: int = 0
    aborted: Counter[str] = field(default_factory=Counter)
    aborted_by_twin: Counter[str] = field(default_factory=Counter)

    def count_secure_sum(self, event: SecureSumCompleted | SecureSumAborted) -> str:
        """Count a secure sum, and return a warning if it was aborted or "" otherwise."""
        if isinstance(event, SecureSumCompleted):
            self.completed += 1
            self.members += event.members
            return ""
        self.aborted[event.reason] += 1
        self.aborted_by_twin[event.twin] += 1
        names = f" ({abbreviate_names({*event.silent})})" if event.silent else ""
        return f"the secure sum of round {event.round + 1} was aborted: {event.reason}{names}"

    def to_dict(self) -> dict[str, object]:
        """Return the counts as the `secure_aggregation` entry of summary.json."""
        return {
            "completed": self.completed,
            "mean_members": self.members / self.completed if self.completed else None,
            "aborted": dict(self.aborted),
            "aborted_by_twin": dict(self.aborted_by_twin),
        }

    def describe(self) -> str:
        """Describe in one line how many secure sums completed and why others were aborted."""
        parts = [f"the twins received {format_count(self.completed, 'sum')} in all"]
        if self.completed:
            parts.append(f"on average {self.members / self.completed:.3g} twins took part in a sum")
        parts += [
            f"they missed {format_count(count, 'sum')} because {reason}"
            for reason, count in self.aborted.most_common()
        ]
        return "; ".join(parts)


def describe_secure_sum(facts: PlanInfo) -> str:
    """Describe the guarantee that secure aggregation gives in a planned run."""
    assert facts.secure_aggregation is not None
    return f"only sums of at least {facts.secure_aggregation['k']} sites are revealed"
