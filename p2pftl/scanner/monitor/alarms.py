"""Derive the alarms of a watched scanner from its log.

An alarm is a condition that holds, not an entry of the log. So a folder with two years of phantoms
raises the alarms that are still open, and not all that there ever were.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from p2pftl.scanner.qa.lifecycle import TRUSTED_STATES
from p2pftl.scanner.qa.verdicts import QaLimits
from p2pftl.scanner.state.device_state import DeviceFact, DeviceState
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import LogCalendar

AlarmKind = Literal["quarantined", "verifying", "failed", "warning", "stale", "ok"]
QUARANTINE_TOPIC = "quarantine"
LATE_FAILURE = "late_failure"  # kind of a fact `happened`, with params {protocol, reason}


@dataclass(frozen=True)
class Alarm:
    """Alarm state of a scanner for one topic; of kind "ok" if nothing is wrong.

    Attributes:
        topic: what it is about; a later alarm of the same scanner and topic replaces it
        since: when it began, as `LogCalendar` writes it
        detail: what else the reader must know, "" for nothing
    """

    scanner: str
    topic: str
    kind: AlarmKind
    reason: str
    since: str
    detail: str = ""

    @property
    def identity(self) -> str:
        """Text that stays the same for as long as this is the same alarm."""
        return "ok" if self.kind == "ok" else f"{self.kind} {self.since}"

    @property
    def in_quarantine(self) -> bool:
        """Whether the images of the scanner are not trusted."""
        return self.kind in ("quarantined", "verifying")

    def format_line(self, *, known: bool = False) -> str:
        """Return the alarm as one line; `known` says that it was raised before."""
        word = f"still {self.kind}" if known else self.kind.upper()
        line = f"{self.scanner}: {word}, {self.reason}; since {self.since}"
        return f"{line}; {self.detail}" if self.detail else line

    def to_dict(self) -> dict[str, Any]:
        """Return what other programs are given; chat services show the key `text`."""
        names = ("scanner", "kind", "topic", "reason", "since")
        return {**{name: getattr(self, name) for name in names}, "text": self.format_line()}


def find_alarms(log: DeviceLog, calendar: LogCalendar | None = None) -> list[Alarm]:
    """Return the condition of a scanner in each topic; in a quarantine only that, and failures.

    Args:
        calendar: calendar for the times, that of the log by default
    """
    state = log.state
    calendar = calendar or LogCalendar.from_log(log)
    if state.lifecycle == "retired":
        return []
    quarantine = _find_quarantine_alarms(state, calendar)
    if any(alarm.in_quarantine for alarm in quarantine):
        others = _find_further_failures(log, calendar)
    else:
        others = [*_find_warnings(state, calendar), *_find_overdue_phantom(state, calendar)]
    return [*quarantine, *others, *_find_late_failures(log, calendar)]


def _find_quarantine_alarms(state: DeviceState, calendar: LogCalendar) -> list[Alarm]:
    if not state.quarantine:
        return []
    windows = [window for window in state.quarantine if window["until"] is None]
    if not windows:
        until = calendar.format_time(state.quarantine[-1]["until"])
        return [Alarm(state.name, QUARANTINE_TOPIC, "ok", "back in service", until)]
    since = calendar.format_time(state.get("lifecycle.since"))
    detail = f"images from {calendar.format_time(windows[0]['since'])} on are in doubt"
    if state.lifecycle == "verifying":
        reason = f"serviced after {windows[-1]['reason']}"
        detail = f"{state.get('lifecycle.reason')}; {detail}"
        return [Alarm(state.name, QUARANTINE_TOPIC, "verifying", reason, since, detail)]
    reason = windows[-1]["reason"]
    return [Alarm(state.name, QUARANTINE_TOPIC, "quarantined", reason, since, detail)]


def _find_further_failures(log: DeviceLog, calendar: LogCalendar) -> list[Alarm]:
    """Return an alarm for each protocol whose present run of failures began no quarantine."""
    first_failures: dict[str, DeviceFact | None] = {}  # None: a quarantine has told of this run
    label = ""
    for fact in (entry.fact for entry in log.entries):
        if fact.kind == "qa" and "protocol" in fact.data:
            label = fact.data["protocol"]
            if fact.data["values"]["status"] == "fail":
                first_failures.setdefault(label, fact)
            else:
                first_failures.pop(label, None)
        elif fact.kind == "quarantine" and fact.data["until"] is None and label in first_failures:
            first_failures[label] = None
    alarms = []
    detail = "the scanner is in quarantine already"
    for label, first in first_failures.items():
        if first and label in log.state.failed_protocols:
            reason = first.data["values"]["reason"]
            since = calendar.format_time(first.t)
            alarms.append(
                Alarm(log.state.name, f"phantom {label}", "failed", reason, since, detail)
            )
    return alarms


def _find_late_failures(log: DeviceLog, calendar: LogCalendar) -> list[Alarm]:
    """Return an alarm for each protocol of which a failing phantom came after a newer one.

    It is over with the next service, or phantom of that protocol that passes, after its arrival.
    """
    alarms: dict[str, Alarm] = {}
    for fact in (entry.fact for entry in log.entries):
        if fact.kind == "happened" and fact.data["kind"] == LATE_FAILURE:
            label = fact.data["params"]["protocol"]
            reason = fact.data["params"]["reason"]
            since = calendar.format_time(fact.t)
            detail = f"this phantom ({label}) came after a newer one; that day is in doubt"
            topic = f"late phantom {label}"
            alarms[label] = Alarm(log.state.name, topic, "failed", reason, since, detail)
            continue
        if fact.kind == "maintained":
            over = list(alarms)
            reason = "serviced after the late phantom"
        elif fact.kind == "qa" and fact.data["values"].get("status") == "pass":
            over = [fact.data.get("protocol", "")]
            reason = "a phantom after the late one passes"
        else:
            continue
        for label in over:
            if label in alarms and alarms[label].kind == "failed":
                since = calendar.format_time(fact.t)
                alarms[label] = Alarm(log.state.name, alarms[label].topic, "ok", reason, since)
    return list(alarms.values())


def _find_warnings(state: DeviceState, calendar: LogCalendar) -> list[Alarm]:
    """Return the verdict on the last phantom of each protocol, unless its warning has lapsed."""
    charts = state.protocols or {"": state}
    newest = max(chart.get("qa.last.t", 0.0) for chart in charts.values())
    alarms = []
    for label, chart in charts.items():
        t = chart.get("qa.last.t", 0.0)
        reason = chart.get("qa.reason", "")
        topic = f"phantom {label}".rstrip()
        since = calendar.format_time(t)
        # the scanner's own reason forgets its warnings when the next phantom is overdue
        is_recent = newest - t <= QaLimits().stale_days * calendar.day_s
        if chart.get("qa.status") == "pass":
            alarms.append(Alarm(state.name, topic, "ok", "the phantom passes again", since, label))
        elif chart.get("qa.status") == "warn" and (is_recent or reason in state.get("qa.reason")):
            repeat = "a second phantom of that day confirms or clears it"
            detail = repeat if chart.get("qa.alarms") else ""
            alarms.append(Alarm(state.name, topic, "warning", reason, since, detail))
    return alarms


def _find_overdue_phantom(state: DeviceState, calendar: LogCalendar) -> list[Alarm]:
    if state.lifecycle not in TRUSTED_STATES:
        return []
    since = calendar.format_time(state.get("sync.last_qa"))
    if state.get("qa.status") == "stale":
        return [Alarm(state.name, "schedule", "stale", "no new phantom", since)]
    return [Alarm(state.name, "schedule", "ok", "phantoms arrive again", since)]
