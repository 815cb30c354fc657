"""Lifecycle of a device, from commissioning to retirement.

    commissioning -> baseline -> active -> warn -> active
    active | warn | baseline -> quarantined -> maintenance -> verifying -> baseline or active
    any -> offline -> verifying;  any -> retired

The twin only records services; humans decide on them.
"""

from __future__ import annotations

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
# How far a quarantine reaches back if no phantom has ever passed: nothing dates the fault then.
UNCHECKED_REACH_S = 7 * 86_400.0


@dataclass(frozen=True)
class LifecycleTransition:
    """A change into lifecycle state `to`, with its reason."""

    to: str
    reason: str


def decide_transition(
    state: DeviceState, status: QaStatus, reasons: tuple[str, ...], policy: QaPolicy
) -> LifecycleTransition | None:
    """Return the transition that follows from the verdict on a phantom, None for no change.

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
        if count_passed_phantoms(state) < policy.repeats:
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


def count_passed_phantoms(state: DeviceState) -> int:
    """Return how many phantoms in a row passed since the last transition."""
    return int(state.get("lifecycle.passes", 0))


def record_transition(
    log: DeviceLog,
    t: float,
    transition: LifecycleTransition,
    *,
    source: str = "log",
    last_pass: float | None = None,
) -> None:
    """Record `transition` at time `t`, and the quarantine window that it opens or closes.

    A quarantine window begins at the last phantom that passed, because the fault may have begun at
    any time after it: at `last_pass` (s) of the protocol that failed, else at that of the device.
    If none has passed, it reaches back by at most `UNCHECKED_REACH_S`.

    Raises:
        UsageError: E613 for a transition that is not in `LIFECYCLE_TRANSITIONS`
    """
    before = log.state
    allowed = sorted(LIFECYCLE_TRANSITIONS.get(before.lifecycle, ()))
    if transition.to not in allowed:
        problem = f"a device that is {before.lifecycle} cannot become {transition.to}"
        fix = f"allowed: {', '.join(allowed) or 'nothing, it is retired'}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    log.record("lifecycle", t, source, {"to": transition.to, "reason": transition.reason})
    if transition.to == "quarantined":
        unchecked = max(before.get("lifecycle.since", 0.0), t - UNCHECKED_REACH_S)
        since = before.get("qa.last_pass", unchecked)
        since = since if last_pass is None else last_pass
        opened = {"since": min(since, t), "until": None, "reason": transition.reason}
        log.record("quarantine", t, source, opened)
    elif transition.to in TRUSTED_STATES and before.lifecycle == "verifying":
        for window in before.quarantine:
            if window["until"] is None:
                log.record("quarantine", t, source, {**window, "until": t})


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
    """Record a service.

    Args:
        t: time of the service, s
        kind: one of `SERVICE_KINDS`
        downtime_h: hours for which the scanner was out of use

    Raises:
        UsageError: E613 for an unknown kind
    """
    if kind not in SERVICE_KINDS:
        problem = f"no such service: {kind}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="allowed: " + ", ".join(SERVICE_KINDS))
    service = {"kind": kind, "part": part, "by": by, "note": note, "downtime_h": downtime_h}
    log.record("maintained", t, source, service)


def compute_device_quality(state: DeviceState, *, stale: bool = False) -> float:
    """Return the weight of this device's updates among its peers.

    1 if the device is trusted, 0 if its updates must not be merged. 0.5 after a warning, with a
    `stale` phantom, and after a quarantine until the first phantom passed.
    """
    lifecycle = state.lifecycle
    status = state.get("qa.status")
    if lifecycle not in TRUSTED_STATES or status == "fail":
        return 0.0
    rejoined = bool(state.quarantine) and count_passed_phantoms(state) == 0
    if lifecycle == "warn" or stale or rejoined or status in ("warn", "stale"):
        return 0.5
    return 1.0


def is_quarantined(state: DeviceState, t: float) -> bool:
    """Return whether an image acquired at time `t` lies in a quarantine window."""
    return any(
        window["since"] <= t and (window["until"] is None or t < window["until"])
        for window in state.quarantine
    )
