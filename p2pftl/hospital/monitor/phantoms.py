"""Evaluate the QA phantoms among received images, study by study.

Each image is measured on arrival. Once a study is complete, its images are grouped by phantom and
protocol, and the median of each measurement is checked against the limits. Images that cannot be
checked are counted as "unjudged", and the reason is recorded in the device log.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from p2pftl.hospital.monitor.ingest_store import PendingReading
from p2pftl.hospital.monitor.phantom_reading import UNJUDGED_PHANTOM, combine_phantom_slices
from p2pftl.hospital.qa.limits import HuRanges, apply_rules, find_rules
from p2pftl.hospital.qa.protocol_charts import (
    PhantomScan,
    explain_phantom_scan_failure,
    find_control_chart_name,
    record_phantom_scan,
)
from p2pftl.scanner.qa import dosimeter, health
from p2pftl.scanner.qa import update as qa_update
from p2pftl.scanner.qa.alarms import LATE_FAILURE
from p2pftl.scanner.qa.lifecycle import REBASELINING_SERVICES
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy, is_phantom_overdue
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

if TYPE_CHECKING:
    from p2pftl.hospital.monitor.ingest import DicomIngest


@dataclass(frozen=True, kw_only=True)
class PhantomCheck(PhantomScan):
    """A phantom scan with its QA result.

    Attributes:
        chart: name of the control chart of its protocol
        status: pass, warn or fail
        ranges: material -> lowest and highest HU allowed; None for water
        is_charted: whether the scan is on its chart. Otherwise only the limits were applied.
        is_late: whether the chart already had a newer scan
    """

    chart: str
    status: str
    reasons: tuple[str, ...]
    ranges: HuRanges | None
    is_charted: bool
    is_late: bool


def check_pending_phantom_scans(
    ingest: DicomIngest, now: float, *, series_timeout: float = 0.0, policy: QaPolicy | None = None
) -> None:
    """Check the phantom scans of completed studies, and record overdue scans.

    Call `ingest.commit` before and after this function.

    Args:
        now: present time, POSIX seconds
        series_timeout: seconds without a new image after which a study is complete
        policy: limits and chart parameters; a `SitePolicy` has them per scanner and protocol
    """
    policy = policy or QaPolicy()
    complete = list_complete_studies(ingest, now, series_timeout)
    for name, log in sorted(ingest.logs.items()):
        names = (name, log.state.get("attributes.model"), log.state.get("attributes.vendor"))
        own = complete.get(name, [])
        scanner_policy = apply_rules(policy, find_rules(policy, names))
        last = log.state.get("sync.last_qa")
        if not own and not is_phantom_overdue(last, now, SECONDS_PER_DAY, scanner_policy.limits):
            continue  # avoid copying years of log entries when there is nothing to do
        # Work on a copy of the log, then queue the new entries in the store.
        updated = log.copy()
        checks, left_out = judge_studies(updated, own, policy, names)
        if unjudged := _record_unjudged(updated, checks, left_out):
            ingest.store.count_outcome(UNJUDGED_PHANTOM, unjudged)
        for readings in own:
            ingest.store.remove_readings(readings)
        qa_update.record_overdue_phantom(updated, now, SECONDS_PER_DAY, scanner_policy)
        if len(updated) > len(log):
            values = _summarize_device_health(updated, now, scanner_policy)
            updated.append_event("observed", now, "log", {"values": values, "quality": "derived"})
        for entry in updated.entries[len(log) :]:
            ingest.queue_log_entry(
                name, entry.fact.kind, entry.fact.t, entry.fact.source, entry.fact.data
            )


def list_complete_studies(
    ingest: DicomIngest, now: float, series_timeout: float = 0.0
) -> dict[str, list[list[PendingReading]]]:
    """Return the pending readings of each twin's complete studies, study by study."""
    studies: dict[tuple[str, str], list[PendingReading]] = {}
    for reading in ingest.store.pending_readings():
        studies.setdefault((reading.name, reading.study), []).append(reading)
    complete: dict[str, list[list[PendingReading]]] = {}
    for (name, _), readings in studies.items():
        # absolute, so that a clock that was set back does not keep a study open for ever
        if abs(now - max(reading.arrived for reading in readings)) >= series_timeout:
            complete.setdefault(name, []).append(readings)
    return complete


def judge_studies(
    log: DeviceLog,
    studies: Sequence[Sequence[PendingReading]],
    policy: QaPolicy,
    names: Sequence[str | None],
) -> tuple[list[PhantomCheck], Counter[tuple[float, str]]]:
    """Check and log a scanner's phantom studies in time order, with undated scans last.

    Returns:
        The result of each scan, and the number of skipped images by time of study and reason.
    """
    scans = []
    left_out = Counter[tuple[float, str]]()
    for readings in studies:
        found, reasons = combine_phantom_slices([reading.body for reading in readings])
        scans += found
        left_out.update((_find_first_time(readings), reason) for reason in reasons)
    # Break ties by the values, so that the result does not depend on the order of the files.
    scans.sort(key=lambda scan: (scan.t is None, scan.t, scan.protocol.label, repr(scan.values)))
    return [_judge_scan(log, scan, policy, names) for scan in scans], left_out


def _judge_scan(
    log: DeviceLog, scan: PhantomScan, policy: QaPolicy, names: Sequence[str | None]
) -> PhantomCheck:
    data = record_phantom_scan(log, scan, policy, names)
    is_charted = data is not None
    if data is None:
        empty_log = DeviceLog.create("phantom", 0.0, source="qa")
        data = record_phantom_scan(empty_log, replace(scan, t=0.0), policy, names)
        assert data is not None  # the first scan of a log is always recorded
        # Only the scanner's own log has the baseline of the noise.
        if failure := explain_phantom_scan_failure(log, scan, policy, names):
            data["values"] |= {"status": "fail", "reason": failure}
    chart = find_control_chart_name(log, scan)
    return PhantomCheck(
        **vars(scan),
        chart=chart,
        status=data["values"]["status"],
        reasons=tuple(filter(None, data["values"]["reason"].split("; "))),
        ranges=data.get("ranges"),
        is_charted=is_charted,
        is_late=scan.t is not None and scan.t < log.state.protocols[chart].get("qa.last.t"),
    )


def _record_unjudged(
    log: DeviceLog, checks: Sequence[PhantomCheck], left_out: Counter[tuple[float, str]]
) -> int:
    """Log the images that are on no control chart, and return their number."""
    late = []
    for check in checks:
        t = check.t or 0.0
        if not check.is_charted:
            left_out[t, "not newer than the last of its protocol"] += check.image_count
        if check.is_late and check.status == "fail":
            late.append((t, {"protocol": check.chart, "reason": "; ".join(check.reasons)}))
    for (t, reason), count in sorted(left_out.items()):
        text = f"phantom images not judged: {count}, {reason}"
        log.append_event("happened", t, "qa", {"kind": "unjudged_phantom", "text": text})
    # Record late failures last. Otherwise a passing scan in the same batch would clear the alarm
    # before it is delivered.
    for t, params in late:
        text = f"a phantom that came late fails: {params['reason']} ({params['protocol']})"
        log.append_event(
            "happened", t, "qa", {"kind": LATE_FAILURE, "text": text, "params": params}
        )
    return left_out.total()


def _summarize_device_health(log: DeviceLog, now: float, policy: QaPolicy) -> dict[str, object]:
    """Return a scanner's health values, and its tube output estimated from recent noise."""
    state = log.state
    main = log.state.get("qa.protocol")
    noise: list[float] = []  # of the main protocol since the last service that needs a new baseline
    judged = {}  # water protocol -> its last scan
    for fact in (entry.fact for entry in log.entries):
        if fact.kind == "maintained" and fact.data["kind"] in REBASELINING_SERVICES:
            noise.clear()
        elif fact.kind == "qa" and "limits" in fact.data:
            judged[fact.data["protocol"]] = fact.data
            if fact.data["protocol"] == main:
                noise.append(fact.data["values"]["last.sd"])
    per_day = health.compute_daily_tube_damage(state, now, SECONDS_PER_DAY)
    values = health.summarize_health(state, now, SECONDS_PER_DAY, policy, per_day=per_day)
    if main is None:
        return values
    # If a protocol fails, score calibration, noise and uniformity from its scan and its limits.
    failing = (name for name in judged if state.protocols[name].get("qa.status") == "fail")
    shown = next(failing, main)
    limits = replace(QaLimits(**judged[shown]["limits"]), stale_days=policy.limits.stale_days)
    view = replace(state, records={**state.records, **state.protocols[shown].records})
    values |= health.compute_health(view, now, SECONDS_PER_DAY, QaPolicy(limits))
    # Estimating the tube output requires a complete noise baseline.
    if state.get("qa.baseline.n", 0) < judged[main]["charts"]["days"]:
        return values
    expected = [state.get("qa.baseline.sd")] * len(noise)
    if output := dosimeter.estimate_tube_output(noise, expected):
        values |= {"tube.output_hat": output.value, "tube.output_sd": output.sd}
    return values


def _find_first_time(readings: Sequence[PendingReading]) -> float:
    return min(float(reading.body["t"] or 0.0) for reading in readings)
