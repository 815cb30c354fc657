"""Report the aborted sums and the rank audit of secure aggregation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pftl.core.events import OfferWithheld, SecureSumAborted, SecureSumCompleted
from p2pftl.core.events.facts import SecureAggregationFacts
from p2pftl.reporting.results.formatting import format_count

MAX_NAMES = 3
ASSUMPTIONS = "one curious twin, no faults, values that only mix (training hides more)"


@dataclass
class SecureSums:
    """Counts of completed and aborted sums in secure aggregation.

    Attributes:
        aborted: sums that twins did not get, by reason
        aborted_by_twin: the same by receiver
        offers_withheld: rounds in which a twin stayed out of its neighbours' sums
    """

    completed: int = 0
    members: int = 0
    aborted: Counter[str] = field(default_factory=Counter)
    aborted_by_twin: Counter[str] = field(default_factory=Counter)
    offers_withheld: int = 0

    def add(self, event: SecureSumCompleted | SecureSumAborted | OfferWithheld) -> str:
        """Count an event, and return the news for the live view, or ""."""
        if isinstance(event, SecureSumCompleted):
            self.completed += 1
            self.members += event.members
            return ""
        if isinstance(event, OfferWithheld):
            self.offers_withheld += 1
            return f"{event.twin} stays out of secure aggregation for a round: {event.reason}"
        self.aborted[event.reason] += 1
        self.aborted_by_twin[event.twin] += 1
        return f"secure aggregation was aborted: {event.reason}"

    def to_dict(self) -> dict[str, object]:
        """Return the entry `secure_aggregation` of summary.json."""
        return {
            "completed": self.completed,
            "mean_members": self.members / self.completed if self.completed else None,
            "aborted": dict(self.aborted),
            "aborted_by_twin": dict(self.aborted_by_twin),
            "offers_withheld": self.offers_withheld,
        }

    def describe(self) -> str:
        """Say in one line how many sums were aborted, and why."""
        lost = self.aborted.total()
        reasons = ", ".join(f"{count} {reason}" for reason, count in self.aborted.most_common())
        sums = format_count(self.completed + lost, "sum")
        return f"{lost} of {sums} aborted" + (f" ({reasons})" if reasons else "")


def describe_exposure(audit: SecureAggregationFacts) -> str:
    """Say whose values a curious twin can work out; `audit` is what `audit_exchange` returns."""
    exposed, rounds = audit["exposed"], format_count(audit["rounds"], "round")
    is_partial = audit["observers"] < audit["twins"] or audit["rounds"] < audit["planned_rounds"]
    text = f"no twin {'was found that ' * is_partial}can work out another's values in {rounds}"
    if exposed:
        worst_first = sorted(exposed, key=lambda name: -len(exposed[name]))
        cases = [f"{name} those of {_list_names(list(exposed[name]))}" for name in worst_first]
        first = min(round for found in exposed.values() for round in found.values())
        text = (
            f"{format_count(len(exposed), 'twin')} can work out others' values in {rounds}, the"
            f" first after round {first}: {'; '.join(cases[:MAX_NAMES])}"
        ) + ("; ..." if len(cases) > MAX_NAMES else "")
    if is_partial:
        text += (
            f" (to stay quick, only {audit['observers']} of {audit['twins']} twins were tried as"
            f" the curious one, in {audit['rounds']} of {audit['planned_rounds']} rounds)"
        )
    return text


def list_secure_aggregation_facts(audit: SecureAggregationFacts | None) -> list[tuple[str, str]]:
    """Return title and text of a plan's facts on secure aggregation; empty if it is off."""
    if audit is None:
        return []
    sums = f"a twin gets only sums of at least {audit['k']} neighbours"
    if audit["aborted"]:
        sums += (
            f"; even without faults {100 * audit['aborted']:.0f} % of the sums are aborted, for"
            " too few neighbours or unequal weights"
        )
    if audit["without_sum"]:
        sums += f"; no sum at all for {_list_names(audit['without_sum'])}"
    return [
        ("secure_aggregation", sums),
        ("rank audit", describe_exposure(audit)),
        ("it assumes", ASSUMPTIONS),
    ]


def _list_names(names: Sequence[str]) -> str:
    rest = len(names) - MAX_NAMES
    return ", ".join(names[:MAX_NAMES]) + (f" and {rest} more" if rest > 0 else "")
