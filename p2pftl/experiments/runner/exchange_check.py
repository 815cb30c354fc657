"""Mark a run as degraded if model exchange failed without a scripted incident."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set

from p2pftl.core import codes
from p2pftl.core.events import (
    Event,
    MessageReceived,
    MessageRefused,
    MessageSent,
    RunPlanned,
    SecureSumAborted,
    SecureSumCompleted,
)
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.secure_aggregation import SecureSumCounts
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import DeviceFault, Incident

LATE = codes.LATE_MESSAGE
HARMLESS = (
    codes.DUPLICATE_MESSAGE,
    codes.OLD_INCARNATION,
)  # duplicates, and messages sent before a restart
# A participant's exchange has failed if it refused this fraction of the messages that arrived, ...
FAILED_SHARE = 0.9
FAILED_TAIL = 0.5  # ... or this fraction since it last accepted one.
MAX_NAMES = 4


class ExchangeCheck:
    """Event sink that finds participants which refused nearly all messages.

    Messages that a link lost or a sender withheld do not count, because the
    scenario asked for that. A late message counts if its receiver waited for it and accepted no
    other one. It does not count if an incident affects its sender or receiver, or if some messages
    were lost and others accepted: a twin that waits for a lost message is late itself.

    Args:
        lockstep: whether twins wait for each other's messages
        attackers: twins with a scripted attack; messages that they send or refuse are ignored
    """

    def __init__(
        self, *, lockstep: bool, incidents: Sequence[Incident], attackers: Set[str] = frozenset()
    ) -> None:
        self._lockstep = lockstep
        self._attackers = attackers
        self._disturbed = {
            name
            for incident in incidents
            if not all(isinstance(effect, DeviceFault) for effect in incident.effects())
            for name in incident.participants()
        }
        self.has_incidents = bool(self._disturbed)
        self._last_round = 0
        self._last_messages = 0
        self._any_lost = False
        self._sums = SecureSumCounts()
        self._accepted: Counter[str] = Counter()
        self._refused_since: Counter[str] = Counter()
        # receiver -> reason -> number of messages
        self._refused: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._late: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._unawaited: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def __call__(self, event: Event) -> None:
        if isinstance(event, MessageSent | MessageReceived) and event.is_choice:
            return
        if isinstance(event, MessageReceived):
            self._accepted[event.twin] += 1
            self._refused_since[event.twin] = 0
        elif isinstance(event, MessageRefused) and event.code not in HARMLESS:
            if self._attackers.isdisjoint((event.sender, event.twin)):
                self._add_refusal(event)
        elif isinstance(event, MessageSent):
            self._any_lost = self._any_lost or event.arrives is None
            if event.round == self._last_round and event.arrives is not None:
                self._last_messages += 1
        elif isinstance(event, SecureSumCompleted | SecureSumAborted):
            self._sums.count_secure_sum(event)
        elif isinstance(event, RunPlanned):
            self._last_round = event.rounds - 1

    def _add_refusal(self, event: MessageRefused) -> None:
        reason = f"{event.reason} ({event.code})"
        if event.code != LATE:
            self._refused[event.twin][reason] += 1
            self._refused_since[event.twin] += 1
        elif CLOUD in (event.twin, event.sender):
            if not self._disturbed & {event.twin, event.sender}:
                self._late[event.twin][f"{reason}, try a longer cloud.wait and deadline"] += 1
        elif not self._lockstep:
            self._unawaited[event.twin][f"{reason}, try faster links or more rounds"] += 1
        elif not self._disturbed & {event.twin, event.sender}:
            self._late[event.twin][f"{reason}, try a longer pace.deadline or faster links"] += 1

    @property
    def reasons(self) -> list[str]:
        """A description of the failed exchange as a one-item list, or [] if it worked."""
        failed = {
            name: refused for name, refused in self._refused.items() if self._has_failed(name)
        }
        if not (self._any_lost and self._accepted.total()):
            failed |= {name: late for name, late in self._late.items() if not self._accepted[name]}
        # without lockstep, the messages of the last round may arrive after their receivers' end
        unawaited = sum(late.total() for late in self._unawaited.values())
        if not self._accepted.total() and unawaited > self._last_messages:
            failed |= self._unawaited
        aborted = self._sums.aborted.total()
        if aborted and aborted >= FAILED_SHARE * (aborted + self._sums.completed):
            return [
                f"{self._sums.describe()}; try a longer pace.deadline or a smaller"
                " secure_aggregation.k"
            ]
        return [_describe_failure(failed)] if failed else []

    def _has_failed(self, name: str) -> bool:
        refused = self._refused[name].total()
        arrived = refused + self._accepted[name]
        return (
            refused >= FAILED_SHARE * arrived or self._refused_since[name] >= FAILED_TAIL * arrived
        )


def _describe_failure(failed: Mapping[str, Counter[str]]) -> str:
    names = sorted(failed)
    who = ", ".join(names[:MAX_NAMES])
    if len(names) > MAX_NAMES:
        who += f" and {len(names) - MAX_NAMES} more"
    reasons: Counter[str] = sum(failed.values(), Counter())
    (reason, _), *others = reasons.most_common(2)
    return (
        f"{who} could use next to nothing that others sent:"
        f" {format_count(reasons.total(), 'message')} refused,"
        f" {'mostly ' if others else ''}because:"
        f" {reason}"
    )
