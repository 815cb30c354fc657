"""Record phantom QA results and the resulting lifecycle transitions in a device log.

The phantoms of a real device have a chart for each protocol: see `protocol_charts`.
"""

from collections.abc import Callable

from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa import verdicts as qa
from p2pftl.scanner.qa.dosimeter import compute_noise_residual
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.qa.verdicts import QaPolicy, QaVerdict
from p2pftl.scanner.state.log import DeviceLog

RepeatScan = Callable[[], PhantomReading]


def assess_and_log_phantom_reading(
    log: DeviceLog,
    reading: PhantomReading,
    t: float,
    policy: QaPolicy,
    *,
    expected: float | None = None,
    scan_repeat: RepeatScan | None = None,
    source: str = "qa",
) -> QaVerdict:
    """Check a phantom reading, and log the result and any resulting lifecycle transition.

    Args:
        t: time of the scan, s
        expected: noise that the model predicts for this protocol, HU, None if unknown
        scan_repeat: scans a second phantom on the same device day, called if a control chart is in
            alarm. Without it an alarm gives a warning.
    """
    baseline, charts = qa.restore_qa_charts(log.state)
    verdict = qa.assess_phantom_reading(reading, baseline, charts, policy)
    if verdict.alarms and scan_repeat is not None:
        verdict = qa.assess_phantom_reading(reading, baseline, charts, policy, scan_repeat())
    log.append_event(
        "qa", t, source, {"values": qa.build_qa_log_values(reading, verdict, t, expected)}
    )
    values = {"sync.last_qa": t}
    if expected is not None:
        values["sync.noise_residual_pct"] = compute_noise_residual(reading.sd, expected)
    log.append_event("observed", t, source, {"values": values, "quality": "derived"})
    transition = lifecycle.decide_transition(log.state, verdict.status, verdict.reasons, policy)
    if transition:
        transition_source = "sim" if source == "sim" else "log"
        lifecycle.record_transition(log, t, transition, source=transition_source)
    return verdict


def record_overdue_phantom(
    log: DeviceLog, t: float, day_s: float, policy: QaPolicy, *, source: str = "log"
) -> bool:
    """Return whether a trusted scanner's phantom scan is overdue, and log it if so.

    Args:
        t: present time, s
        day_s: length of a device day, s
    """
    state = log.state
    reason = "no phantom for too long"
    overdue = qa.is_phantom_overdue(state.get("sync.last_qa"), t, day_s, policy.limits)
    if not overdue or state.lifecycle not in lifecycle.TRUSTED_STATES:
        return False
    if state.get("qa.status") != "stale":
        log.append_event("qa", t, source, {"values": {"status": "stale", "reason": reason}})
    if transition := lifecycle.decide_transition(log.state, "stale", (reason,), policy):
        lifecycle.record_transition(log, t, transition, source=source)
    return True
