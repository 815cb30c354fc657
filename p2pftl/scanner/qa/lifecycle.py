"""Lifecycle of a device, from commissioning to retirement.

    commissioning -> baseline -> active -> warn -> active
    active | warn | baseline -> quarantined -> maintenance -> verifying -> baseline or active
    any -> offline -> verifying;  any -> retired

A device is trusted in the states baseline, active and warn. A failed phantom scan quarantines it,
together with the images acquired since its last passing scan. For example, if the scan passes on
Monday and fails on Tuesday, the quarantine window starts with Monday's scan. The window closes only
when the device has passed `QaPolicy.repeats` consecutive scans in the state verifying.

The twin only records maintenance. People decide when to perform it.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.scanner.qa.verdicts import QaPolicy, QaStatus
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.log import DeviceLog

LIFECYCLE_TRANSITIONS: Mapping[str, frozenset[str]] = {
    "commissioning": frozenset({"baseline", "quarantined", "offline", "retired", "maintenance"}),
    "baseline": frozenset({"active", "quarantined", "offline", "retired", "maintenance"}),
    "active": frozenset({"warn", "quarantined", "offline", "retired", "maintenance", "baseline"}),
    "warn": frozenset({"active", "quarantined", "offline", "retired", "maintenance", "baseline"}),
    "quarantined": frozenset({"maintenance", "offline", "retired"}),
    "maintenance": frozenset({"verifying", "offline", "retired"}),
    "verifying": frozenset(
        {"baseline", "active", "quarantined", "maintenance", "offline", "retired"}
    ),
    "offline": frozenset({"verifying", "maintenance", "retired"}),
    "retired": frozenset(),
}
TRUSTED_STATES = frozenset({"baseline", "active", "warn"})
SERVICE_KINDS = (
    "air_cal",
    "water_cal",
    "tube_replace",
    "detector",
    "software",
    "inspection",
    "baseline",
)
# services after which a new baseline is needed
REBASELINING_SERVICES = frozenset({"tube_replace", "detector", "software", "baseline"})
# How far a quarantine reaches back if no passing scan bounds the start of the fault.
UNCHECKED_REACH_S = 7 * 86_400.0


@dataclass(frozen=True)
class LifecycleTransition:
    """A change into lifecycle state `to`, with its reason."""

    to: str
    reason: str


def decide_transition(
    state: DeviceState, status: QaStatus, reasons: tuple[str, ...], policy: QaPolicy
) -> LifecycleTransition | None:
    """Return the lifecycle transition caused by a phantom QA result, or None for no change.

    Args:
        state: device state that already includes this phantom
    """
    current = state.lifecycle
    reason = "; ".join(reasons)
    has_baseline = state.get("qa.baseline.n", 0) >= policy.charts.days
    if status == "fail" and current in TRUSTED_STATES | {"commissioning", "verifying"}:
        return LifecycleTransition("quarantined", reason)
    if current == "commissioning" and status == "pass":
        return LifecycleTransition("baseline", "the first phantom passed")
    if current == "verifying" and status == "pass":
        if count_consecutive_qa_passes(state) < policy.repeats:
            return None
        target = "active" if has_baseline else "baseline"
        return LifecycleTransition(target, f"{policy.repeats} phantoms passed")
    if current == "baseline" and has_baseline:
        return LifecycleTransition("active", f"a baseline of {policy.charts.days} phantoms")
    if current == "active" and status in ("warn", "stale"):
        return LifecycleTransition("warn", reason)
    if current == "warn" and status == "pass":
        return LifecycleTransition("active", "the phantom passes again")
    return None


def count_consecutive_qa_passes(state: DeviceState) -> int:
    """Return the number of consecutive passing phantom scans since the last transition."""
    return int(state.get("lifecycle.passes", 0))


def record_transition(
    log: DeviceLog,
    t: float,
    transition: LifecycleTransition,
    *,
    source: str = "log",
    last_pass: float | None = None,
) -> None:
    """Record a lifecycle transition at time `t`, and open or close a quarantine window.

    A quarantine window starts at the last passing phantom scan, because the fault may have begun at
    any time since. That is `last_pass` (s) for the protocol that failed, or by default the last
    pass of the device. If no scan has passed, the window reaches back at most `UNCHECKED_REACH_S`.

    Raises:
        UsageError: E613 for a transition that is not in `LIFECYCLE_TRANSITIONS`
    """
    before = log.state
    allowed = sorted(LIFECYCLE_TRANSITIONS.get(before.lifecycle, ()))
    if transition.to not in allowed:
        problem = f"a device that is {before.lifecycle} cannot become {transition.to}"
        fix = f"allowed: {', '.join(allowed) or 'nothing, it is retired'}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    log.append_event("lifecycle", t, source, {"to": transition.to, "reason": transition.reason})
    if transition.to == "quarantined":
        unchecked = max(before.get("lifecycle.since", 0.0), t - UNCHECKED_REACH_S)
        since = before.get("qa.last_pass", unchecked)
        since = since if last_pass is None else last_pass
        opened = {"since": min(since, t), "until": None, "reason": transition.reason}
        log.append_event("quarantine", t, source, opened)
    elif transition.to in TRUSTED_STATES and before.lifecycle == "verifying":
        for window in before.quarantine:
            if window["until"] is None:
                log.append_event("quarantine", t, source, {**window, "until": t})


def record_maintenance(
    log: DeviceLog,
    t: float,
    kind: str,
    *,
    part: str = "",
    by: str = "",
    note: str = "",
    downtime_h: float = 0.0,
    source: str = "manual",
) -> None:
    """Append a maintenance entry to a device log.

    Args:
        t: time of the service, s
        kind: one of `SERVICE_KINDS`
        downtime_h: hours for which the scanner was out of use

    Raises:
        UsageError: E613 for an unknown kind
    """
    if kind not in SERVICE_KINDS:
        problem = f"unknown kind of service: {kind}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="allowed: " + ", ".join(SERVICE_KINDS))
    service = {"kind": kind, "part": part, "by": by, "note": note, "downtime_h": downtime_h}
    log.append_event("maintained", t, source, service)


def compute_device_quality(state: DeviceState, *, stale: bool = False) -> float:
    """Return a scanner's quality score (0, 0.5 or 1), which peers can use to weight updates.

    The score is 1 if the device is trusted and 0 if its updates must not be merged. It is 0.5 after
    a warning, with a `stale` phantom scan, and after a quarantine until the first scan passes.
    """
    lifecycle = state.lifecycle
    status = state.get("qa.status")
    if lifecycle not in TRUSTED_STATES or status == "fail":
        return 0.0
    rejoined = bool(state.quarantine) and count_consecutive_qa_passes(state) == 0
    if lifecycle == "warn" or stale or rejoined or status in ("warn", "stale"):
        return 0.5
    return 1.0
