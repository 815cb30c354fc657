"""Evaluate a real scanner's phantoms with a control chart, baseline and limits per protocol.

Noise and HU values depend on the scan settings, so only scans with the same protocol are compared.
Each evaluated scan adds one `qa` entry to the device log, with these fields:

    protocol  name of its chart, "80 kV, STANDARD, 5 mm, water 22 cm"
    settings  the same as the fields of `QaProtocol`
    values    status, reason ("water +15.0 HU at 80 kV, allowed 5"), last.t; for water also
              last.mean, last.sd, baseline.sd, cusum.up and the rest of `qa.build_qa_log_values`
    limits, charts   water only: the `QaLimits` and the `ChartPolicy` that it was judged by
    main             water only: whether the scanner's own qa.last.* follow this protocol
    inserts, ranges  modules only: material -> HU, and material -> [lowest, highest] HU

`state.protocols[name]` holds the present values of a chart. The scanner's qa.status and qa.reason
are those of its worst protocol, so that a pass of one never hides the failure of another.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from p2pftl.hospital.qa.limits import LimitRule, QaProtocol, apply_rules, find_rules
from p2pftl.hospital.qa.phantom_ranges import find_published_ranges
from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa import verdicts as qa
from p2pftl.scanner.qa.dosimeter import compute_noise_residual
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.qa.verdicts import QaPolicy, QaStatus, QaVerdict
from p2pftl.scanner.state.device_state import DeviceState, replay_device_events
from p2pftl.scanner.state.log import DeviceLog, extract_device_events
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

MAIN_PROTOCOL_DAYS = 14  # another protocol becomes the main one after this long without it
RING_PER_NOISE = 0.15  # pure noise gives a ring index of up to this fraction of the noise


@dataclass(frozen=True)
class PhantomScan:
    """The combined measurements of one phantom or module, for one protocol in one study.

    Attributes:
        t: time of the first image, POSIX seconds, None if the headers have none
        values: median of each value: the fields of `PhantomReading`, or material -> HU
        expected: noise of water that the model predicts, HU, None if unknown
    """

    protocol: QaProtocol
    t: float | None
    image_count: int
    values: dict[str, float]
    expected: float | None = None


def record_phantom_scan(
    log: DeviceLog, scan: PhantomScan, policy: QaPolicy, names: Collection[str | None]
) -> dict[str, Any] | None:
    """Check a phantom scan, and log the result and any resulting lifecycle transition.

    Args:
        names: twin name, model and vendor of the scanner, which select its limits

    Returns:
        The data of the `qa` entry, or None if the scan has no time or its chart has a newer scan.
        A second scan with the same time is recorded only if it fails and the first did not.
    """
    protocol = snap_to_known_diameter(scan.protocol, log.state.protocols)
    chart = log.state.protocols.get(protocol.label, DeviceState())
    t = scan.t
    last = chart.get("qa.last.t", -math.inf)
    if t is None or t < last:
        return None
    status = chart.get("qa.status")  # None if the chart has only imported values
    if (
        t == last
        and status
        and (status == "fail" or not explain_phantom_scan_failure(log, scan, policy, names))
    ):
        return None
    # Evaluate the scan. Only water phantoms have a diameter and count as the daily QA scan.
    rules = find_rules(policy, names, protocol)
    observed: dict[str, Any] = {}
    if protocol.diameter_cm is None:
        data = _judge_module(scan, rules)
    else:
        data = _judge_water(log, replace(scan, protocol=protocol), t, policy, rules)
        observed["sync.last_qa"] = max(t, log.state.get("sync.last_qa", t))
        if data["main"]:
            observed["qa.protocol"] = protocol.label
            if scan.expected is not None:
                residual = compute_noise_residual(scan.values["sd"], scan.expected)
                observed["sync.noise_residual_pct"] = residual
    data |= {"protocol": protocol.label, "settings": asdict(protocol)}
    last_pass = chart.get("qa.last_pass", log.state.get("qa.last_pass"))
    log.append_event("qa", t, "qa", data)
    # the length of the scanner's baseline is that of its main protocol
    scanner_policy = apply_rules(policy, rules if data.get("main") else find_rules(policy, names))
    observed |= _summarize_protocols(log.state, scanner_policy.limits.stale_days)
    log.append_event("observed", t, "qa", {"values": observed, "quality": "derived"})
    _record_next_state(log, t, data, scanner_policy, last_pass)
    return data


def explain_phantom_scan_failure(
    log: DeviceLog, scan: PhantomScan, policy: QaPolicy, names: Collection[str | None]
) -> str:
    """Return why a phantom scan fails its limits, or "" if it does not. Nothing is logged.

    The arguments are those of `record_phantom_scan`.
    """
    protocol = snap_to_known_diameter(scan.protocol, log.state.protocols)
    rules = find_rules(policy, names, protocol)
    if protocol.diameter_cm is None:
        values = _judge_module(scan, rules)["values"]
        return str(values["reason"]) if values["status"] == "fail" else ""
    charts = qa.restore_qa_charts(log.state.protocols.get(protocol.label, DeviceState()))
    verdict = qa.assess_phantom_reading(
        PhantomReading(**scan.values), *charts, apply_rules(policy, rules)
    )
    return "; ".join(verdict.reasons) if verdict.status == "fail" else ""


def find_control_chart_name(log: DeviceLog, scan: PhantomScan) -> str:
    """Return the name of the control chart that a phantom scan belongs to."""
    return snap_to_known_diameter(scan.protocol, log.state.protocols).label


def snap_to_known_diameter(protocol: QaProtocol, known: Collection[str]) -> QaProtocol:
    """Replace a measured phantom diameter by a known one if they differ by at most 1 cm.

    This keeps rounding errors from starting a new control chart.
    """
    if protocol.diameter_cm is None:
        return protocol
    near = (replace(protocol, diameter_cm=protocol.diameter_cm + step) for step in (0, -1, 1))
    return next((other for other in near if other.label in known), protocol)


def _judge_water(
    log: DeviceLog, scan: PhantomScan, t: float, policy: QaPolicy, rules: Sequence[LimitRule]
) -> dict[str, Any]:
    """Check a water phantom scan against the QA limits and control charts.

    After an alarm, a second scan on the same day confirms or clears the alarm.
    """
    label = scan.protocol.label
    reading = PhantomReading(**scan.values)
    chart = log.state.protocols.get(label, DeviceState())
    ring_hu = max(policy.limits.ring_hu, RING_PER_NOISE * chart.get("qa.baseline.sd", reading.sd))
    policy = apply_rules(policy, [LimitRule(limits={"ring_hu": ring_hu}), *rules])
    same_day = t // SECONDS_PER_DAY == chart.get("qa.last.t", 0.0) // SECONDS_PER_DAY
    if same_day and chart.get("qa.status") == "warn" and chart.get("qa.alarms"):
        verdict = _judge_repeat(log, label, reading, policy)
    else:
        verdict = qa.assess_phantom_reading(reading, *qa.restore_qa_charts(chart), policy)
    place = _name_protocol_briefly(label, log.state.protocols)
    reasons = tuple(_insert_protocol_name(reason, place) for reason in verdict.reasons)
    # This protocol becomes the main one if it has a longer baseline, or if the main protocol has
    # not been scanned for MAIN_PROTOCOL_DAYS.
    main = log.state.protocols.get(log.state.get("qa.protocol"), DeviceState())
    return {
        "values": qa.build_qa_log_values(
            reading, replace(verdict, reasons=reasons), t, scan.expected
        ),
        "limits": asdict(policy.limits),
        "charts": asdict(policy.charts),
        "main": main is chart
        or verdict.baseline.n > main.get("qa.baseline.n", 0)
        or t - main.get("qa.last.t", -math.inf) > MAIN_PROTOCOL_DAYS * SECONDS_PER_DAY,
    }


def _judge_repeat(
    log: DeviceLog, label: str, repeat: PhantomReading, policy: QaPolicy
) -> QaVerdict:
    """Use a repeated phantom scan to confirm or clear the previous scan's alarm."""
    scans = (entry for entry in reversed(log.entries) if entry.fact.kind == "qa")
    entry = next(entry for entry in scans if entry.fact.data.get("protocol") == label)
    values = {f.name: entry.fact.data["values"][f"last.{f.name}"] for f in fields(PhantomReading)}
    first = PhantomReading(**{name: math.nan if v is None else v for name, v in values.items()})
    before = replay_device_events(extract_device_events(log.entries[: entry.n])).protocols[label]
    return qa.assess_phantom_reading(first, *qa.restore_qa_charts(before), policy, repeat)


def _judge_module(scan: PhantomScan, rules: Sequence[LimitRule]) -> dict[str, Any]:
    """Check the HU values of a phantom module against their allowed ranges.

    A value outside a published range gives only a warning, because the HU of plastics differ
    between healthy scanners. A value outside a range set by the site fails. The reason of a pass
    names the values that have no range, because the pass says nothing about them.
    """
    protocol = scan.protocol
    own = {name: limits for rule in rules for name, limits in rule.inserts.items()}
    known = {**find_published_ranges(protocol.phantom, protocol.kvp), **own}
    ranges = {name: known[name] for name in scan.values if name in known}
    outside = [name for name, (low, high) in ranges.items() if not low <= scan.values[name] <= high]
    reasons = [
        f"{name} {scan.values[name]:+.0f} HU in {protocol.phantom} at"
        f" {protocol.label.split(', ')[0]}, allowed {ranges[name][0]:g}..{ranges[name][1]:g}"
        for name in outside
    ]
    if own.keys() & outside:
        status = "fail"
    elif outside:
        status = "warn"
    else:
        status = "pass" if ranges else "not judged"
        if unlimited := [name for name in scan.values if name not in ranges]:
            reasons.append(f"no limit for {', '.join(unlimited)}")
            if ranges:
                reasons.insert(0, f"only {' and '.join(ranges)} judged")
    values = {"status": status, "reason": "; ".join(reasons), "last.t": scan.t}
    if status == "pass":
        values["last_pass"] = scan.t
    return {"values": values, "inserts": scan.values, "ranges": ranges}


def _name_protocol_briefly(label: str, known: Collection[str]) -> str:
    """Shorten a protocol label to its voltage, unless another protocol has the same voltage."""
    voltage, rest = label.split(", ", 1)
    shared = any(other != label and other.startswith(f"{voltage},") for other in known)
    return f"{voltage} ({rest})" if shared else voltage


def _insert_protocol_name(reason: str, place: str) -> str:
    finding, comma, rest = reason.partition(", ")
    return f"{finding} at {place}{comma}{rest}"


def _summarize_protocols(state: DeviceState, stale_days: float) -> dict[str, Any]:
    """Combine the QA status of all protocols into the status of the scanner.

    A failure counts until its protocol passes. A warning expires after `stale_days`, because a
    single scan with an unusual protocol would otherwise warn for ever.
    """
    charts = state.protocols.values()
    newest = max(chart.get("qa.last.t") for chart in charts)
    recent = [c for c in charts if newest - c.get("qa.last.t") <= stale_days * SECONDS_PER_DAY]
    worst = [c for c in charts if c.get("qa.status") == "fail"] or [
        c for c in recent if c.get("qa.status") == "warn"
    ]
    passes = {
        label: lifecycle.count_consecutive_qa_passes(c) for label, c in state.protocols.items()
    }
    awaited = [passes[label] for label in state.failed_protocols]
    return {
        "qa.status": worst[0].get("qa.status") if worst else "pass",
        "qa.reason": "; ".join(chart.get("qa.reason") for chart in worst),
        "lifecycle.passes": min(awaited, default=max(passes.values())),
    }


def _record_next_state(
    log: DeviceLog, t: float, data: dict[str, Any], policy: QaPolicy, last_pass: float | None
) -> None:
    """Record the lifecycle transition, if any, that follows from the latest phantom scan."""
    state = log.state
    status: QaStatus = state.get("qa.status")
    reason = state.get("qa.reason")
    if data["values"]["status"] == "fail":
        reason = data["values"]["reason"]
    elif status == "fail":
        return  # another protocol is failing, and only its next scan can change that
    elif "inserts" in data and status == "pass" and data["protocol"] not in state.failed_protocols:
        return  # a module does not stand in for the daily water phantom
    elif state.lifecycle in ("commissioning", "verifying"):
        status = data["values"]["status"]  # another protocol's warning must not block progress
    if transition := lifecycle.decide_transition(state, status, (reason,), policy):
        lifecycle.record_transition(log, t, transition, last_pass=last_pass)
    if state.lifecycle == "commissioning" and log.state.lifecycle == "baseline":
        _record_next_state(log, t, data, policy, last_pass)  # an imported baseline may be complete
