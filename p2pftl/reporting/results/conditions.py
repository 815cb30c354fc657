"""Record how the condition of each twin and of the cloud changes during a run."""

from p2pftl.core import events
from p2pftl.reporting.results.run_state import CLOUD, VACANT, ParticipantStatus, RunState
from p2pftl.twin.quarantine import OUT_OF_SERVICE

type Changes[Value] = list[tuple[float, Value]]
"""(seconds, new value) of each change, in order of time."""

ONLINE = "online"
OFFLINE = "offline"
UNPLANNED_CONDITIONS = ("failed", "absent")


class ConditionLog:
    """The changes that `RunState` goes through, by participant.

    Attributes:
        conditions: such as "online", "offline" or "quarantined"
        site_counts: from how many sites a twin has learnt, starting at its first merge
    """

    def __init__(self) -> None:
        self.conditions: dict[str, Changes[str]] = {}
        self.site_counts: dict[str, Changes[int]] = {}

    def record_event(self, event: events.Event, state: RunState) -> None:
        """Record what an event has changed. `state` must have received the event already."""
        if isinstance(event, events.RunPlanned):
            for participant in state.all_participants():
                self._record_participant(event.t, participant, state)
        elif row := state.cloud if event.twin == CLOUD else state.rows.get(event.twin):
            self._record_participant(event.t, row, state)

    def _record_participant(self, t: float, row: ParticipantStatus, state: RunState) -> None:
        _append_change(self.conditions.setdefault(row.name, []), t, _name_condition(row, state))
        if counts := state.influence.site_counts.get(row.name):
            _append_change(self.site_counts.setdefault(row.name, []), t, counts[-1])


def _append_change[Value](changes: Changes[Value], t: float, value: Value) -> None:
    if not changes:
        changes.append((t, value))
    elif changes[-1][1] != value:
        changes.append((max(t, changes[-1][0]), value))


def _name_condition(row: ParticipantStatus, state: RunState) -> str:
    scanner = state.fleet.find_scanner(row.name)
    lifecycle = scanner.lifecycle if scanner else ""
    is_unseen = row.activity in (VACANT, "not heard") or (row.is_remote and not row.site)
    conditions = (
        ("failed", row.lost or (row.crashed and not row.is_crash_scripted)),
        ("left", row.has_left),
        ("absent" if state.is_live else OFFLINE, row.crashed or row.open_outages > 0),
        (OFFLINE, row.is_absent_by_round),
        ("not joined", row.not_joined or is_unseen),
        ("quarantined", lifecycle == "quarantined"),
        ("out of service", lifecycle in OUT_OF_SERVICE),
    )
    return next((name for name, holds in conditions if holds), ONLINE)
