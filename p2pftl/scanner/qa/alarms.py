"""Derive the alarms of a monitored scanner from its device log.

An alarm describes a current condition rather than a past log entry. Ingesting two years of phantom
scans therefore raises only the alarms that are still open.
"""

from dataclasses import dataclass
from typing import Any, Literal

from p2pftl.scanner.qa.lifecycle import TRUSTED_STATES
from p2pftl.scanner.qa.verdicts import QaLimits
from p2pftl.scanner.state.device_state import DeviceEvent, DeviceState
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import LogCalendar

AlarmKind = Literal["quarantined", "verifying", "failed", "warning", "stale", "ok"]
QUARANTINE_TOPIC = "quarantine"
LATE_FAILURE = "late_failure"  # kind of a fact `happened`, with params {protocol, reason}


@dataclass(frozen=True)
class Alarm:
    """An alarm about one aspect of a scanner, or an all-clear if `kind` is "ok".

    Attributes:
        topic: the subject of the alarm. A later alarm with the same scanner and topic replaces this
            one.
        since: start time of the condition, formatted by `LogCalendar`
        detail: additional explanation, or ""
    """

    scanner: str
    topic: str
    kind: AlarmKind
    reason: str
    since: str
    detail: str = ""

    @property
    def deduplication_key(self) -> str:
        """A deduplication key that changes when the alarm's kind or start time changes."""
        return "ok" if self.kind == "ok" else f"{self.kind} {self.since}"

    @property
    def in_quarantine(self) -> bool:
        """Whether the images of the scanner are not trusted."""
        return self.kind in ("quarantined", "verifying")

    def format_line(self, *, known: bool = False) -> str:
        """Format the alarm as one line. Set `known` if the alarm was raised before."""
        word = f"still {self.kind}" if known else self.kind.upper()
        line = f"{self.scanner}: {word}, {self.reason}; since {self.since}"
        return f"{line}; {self.detail}" if self.detail else line

    def to_dict(self) -> dict[str, Any]:
        """Return the JSON payload for alarm channels. Chat services display its `text`."""
        names = ("scanner", "kind", "topic", "reason", "since")
        return {**{name: getattr(self, name) for name in names}, "text": self.format_line()}


def find_alarms(log: DeviceLog, calendar: LogCalendar | None = None) -> list[Alarm]:
    """Return a scanner's current alarms and all-clear notices.

    During a quarantine, warnings and overdue phantom scans are not reported.

    Args:
        calendar: formats the times. Defaults to the calendar of the log.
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
    """Return alarms for scan protocols that fail while the scanner is already quarantined."""
    # Protocol -> first of its current consecutive failures, or None if a quarantine reports them.
    first_failures: dict[str, DeviceEvent | None] = {}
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
    """Return an alarm for each protocol with a failed phantom scan that arrived out of order.

    The alarm is cleared by the next service, or by the next passing scan of that protocol.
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
    """Return a warning or an all-clear for the latest phantom scan of each scan protocol.

    Expired warnings are left out.
    """
    charts = state.protocols or {"": state}
    newest = max(chart.get("qa.last.t", 0.0) for chart in charts.values())
    alarms = []
    for label, chart in charts.items():
        t = chart.get("qa.last.t", 0.0)
        reason = chart.get("qa.reason", "")
        topic = f"phantom {label}".rstrip()
        since = calendar.format_time(t)
        # The scanner-wide `qa.reason` drops its warnings once the next phantom scan is overdue, so
        # check the age of the warning as well.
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
