"""Track refused messages, and identify suspected attackers."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TypedDict

from p2pftl.core.events import MessageRefused, UpdateRefused
from p2pftl.reporting.results.formatting import format_count
from p2pftl.twin.security.update_filter import OUTLYING
from p2pftl.twin.transport.messages import DISHONEST_CODES

# An honest twin with rare data can stand out until it has merged its neighbours' models.
ROUNDS_FOR_SUSPICION = 3
MAX_NAMES = 4


@dataclass(slots=True)
class RefusedMessages:
    """The messages of one sender that were refused for one reason.

    Attributes:
        first: time of the first refusal, virtual seconds
        last: time of the last refusal, virtual seconds
    """

    first: float
    last: float = 0.0
    count: int = 0
    receivers: set[str] = field(default_factory=set)


class RefusalSummary(TypedDict):
    """Entry of summary.json for the messages of one sender refused for one reason."""

    sender: str
    suspected: bool
    reason: str
    messages: int
    by: list[str]
    first: float
    last: float


class SuspicionTracker:
    """Counts refused messages that suggest misbehaviour, and flags suspected attackers.

    A sender is suspected after one message that an honest twin never sends, or once the update
    filter has refused its models in `ROUNDS_FOR_SUSPICION` rounds. Outlying models do not lead to
    suspicion, because a twin with rare data can send them in every round. Late and duplicate
    messages are ignored.

    Attributes:
        refusals: sender -> reason -> the refused messages
    """

    def __init__(self) -> None:
        self.refusals: defaultdict[str, dict[str, RefusedMessages]] = defaultdict(dict)
        self.suspects: set[str] = set()
        self._filtered_rounds: defaultdict[str, set[int]] = defaultdict(set)

    def was_refused_before(self, event: MessageRefused | UpdateRefused) -> bool:
        """Return whether the sender was refused for this reason before."""
        return _describe_reason(event) in self.refusals.get(event.sender, ())

    def add_refusal(self, event: MessageRefused | UpdateRefused) -> bool:
        """Count a refused message, and return whether its sender has just become a suspect."""
        if isinstance(event, UpdateRefused):
            rounds = self._filtered_rounds[event.sender]
            if event.reason != OUTLYING:
                rounds.add(event.round)
            suspected = len(rounds) >= ROUNDS_FOR_SUSPICION
        elif event.code in DISHONEST_CODES:
            suspected = True
        else:
            return False
        reason = _describe_reason(event)
        refusals = self.refusals[event.sender].setdefault(reason, RefusedMessages(event.t))
        refusals.last = event.t
        refusals.count += 1
        refusals.receivers.add(event.twin)
        if not suspected or event.sender in self.suspects:
            return False
        self.suspects.add(event.sender)
        return True

    def describe_suspect(self, sender: str) -> str:
        """Describe which twins refused a suspect's messages, how often and mainly why."""
        by_reason = self.refusals[sender]
        receivers = {name for refusals in by_reason.values() for name in refusals.receivers}
        count = sum(refusals.count for refusals in by_reason.values())
        reason = max(by_reason, key=lambda reason: by_reason[reason].count)
        return (
            f"{sender} is a suspected attacker: {abbreviate_names(receivers)} refused"
            f" {format_count(count, 'message')}, {'mostly ' if len(by_reason) > 1 else ''}because:"
            f" {reason}"
        )

    def to_list(self) -> list[RefusalSummary]:
        """Return one entry for each sender and reason, as in summary.json."""
        return [
            {
                "sender": sender,
                "suspected": sender in self.suspects,
                "reason": reason,
                "messages": refusals.count,
                "by": sorted(refusals.receivers),
                "first": round(refusals.first, 6),
                "last": round(refusals.last, 6),
            }
            for sender, by_reason in sorted(self.refusals.items())
            for reason, refusals in sorted(by_reason.items())
        ]


def _describe_reason(event: MessageRefused | UpdateRefused) -> str:
    return f"{event.reason} ({event.code})" if isinstance(event, MessageRefused) else event.reason


def abbreviate_names(names: set[str]) -> str:
    """Join the first few names in sorted order, followed by the number of omitted names."""
    first = ", ".join(sorted(names)[:MAX_NAMES])
    return first if len(names) <= MAX_NAMES else f"{first} and {len(names) - MAX_NAMES} more"
