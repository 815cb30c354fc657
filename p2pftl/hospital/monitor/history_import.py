"""Import a scanner's earlier QA values and services into its device log.

Imported scans are checked against the limits, and form baselines by the same rule as the twin's own
scans. They never start or end a quarantine, and do not move the control charts: a table rarely
records how each old failure was resolved.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.dicom.kernels import parse_vendor
from p2pftl.hospital.monitor.external_phantoms import WaterScan, read_latest_water_scan
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.qa.limits import QaProtocol, apply_rules, find_rules
from p2pftl.hospital.qa.protocol_charts import snap_to_known_diameter
from p2pftl.hospital.readers.headers import NO_SITE_RULE, SitePhantomRule
from p2pftl.hospital.readers.qa_table import DatedReading, QaTable, TargetScanner, read_qa_table
from p2pftl.scanner.qa import verdicts
from p2pftl.scanner.qa.charts import ControlCharts, PhantomBaseline
from p2pftl.scanner.qa.lifecycle import REBASELINING_SERVICES
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.qa.verdicts import QaPolicy, QaVerdict
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

MIN_SCANS_FOR_MEDIAN = 3


@dataclass(frozen=True)
class ProtocolImport:
    """The result of importing earlier quality assurance (QA) scans of one scan protocol.

    Attributes:
        verdicts: the verdict of each newly imported scan, oldest first
        baseline: the protocol's baseline after the import
        keeps_own_baseline: whether the twin had measured a complete baseline itself
    """

    verdicts: Sequence[QaVerdict]
    baseline: PhantomBaseline
    policy: QaPolicy
    keeps_own_baseline: bool


@dataclass(frozen=True)
class HistoryImport:
    """The result of importing a scanner's quality assurance (QA) history into its twin.

    `protocols` is keyed by the name of the chart.
    """

    twin: str
    protocols: dict[str, ProtocolImport]
    service_count: int
    notes: Sequence[str]


def import_history(
    table_path: Path,
    out: Path,
    now: float,
    *,
    name: str = "",
    phantom: Path | None = None,
    policy: QaPolicy | None = None,
    site: SitePhantomRule = NO_SITE_RULE,
) -> HistoryImport:
    """Import a table of a scanner's earlier quality assurance (QA) results into its twin.

    The twin is in the folder `out`. An error leaves it unchanged.

    Args:
        now: present time, POSIX seconds
        name: name of the twin
        phantom: a DICOM water phantom scan that identifies the scanner and the table's protocol.
            It is required if the twin does not exist yet.

    Raises:
        UsageError: E613 if the twin cannot be identified
        P2pftlError: as `DicomIngest`, `read_qa_table` and `read_latest_water_scan`
    """
    with DicomIngest(out, site) as ingest:
        # Identify the twin and read its rows.
        scan = read_latest_water_scan([phantom], site, ingest.store.salt) if phantom else None
        name = _identify_twin(ingest, name, scan, now)
        device = ingest.store.device_records[name]
        log = ingest.logs[name].copy() if name in ingest.logs else DeviceLog.create(name, now)
        protocol = scan.protocol if scan else _find_only_protocol(log)
        others = ingest.logs.keys() - {name}
        subject = TargetScanner(name, parse_vendor(device.vendor), protocol, others)
        table = _select_new_rows(read_qa_table(table_path, subject, now), log)
        # Extend the copy of the log, then save its new entries.
        known = len(log)
        names = (name, device.model, device.vendor)
        protocols = _record_table(log, table, policy or QaPolicy(), names, now)
        for fact in (entry.fact for entry in log.entries[known:]):
            ingest.queue_log_entry(name, fact.kind, fact.t, fact.source, fact.data)
        ingest.commit()
    latest = _list_logged_readings(log, "qa")[-1:]
    if scan:
        reading = PhantomReading(*(scan.compute_median(one.name) for one in fields(PhantomReading)))
        latest = [DatedReading(now, scan.protocol, reading)]
    if latest and protocols:
        table.notes += _compare_with_baseline(latest[0], protocols)
    return HistoryImport(name, protocols, len(table.services), table.notes)


def _identify_twin(ingest: DicomIngest, name: str, scan: WaterScan | None, now: float) -> str:
    if scan:
        return ingest.register_scanner(scan.headers[0], now, name)
    if name in ingest.logs:
        return name
    if not name and len(ingest.logs) == 1:
        return next(iter(ingest.logs))
    problem = "cannot tell which scanner the table belongs to"
    if name:
        problem = f"there is no twin {name} in this folder"
    fix = "give a DICOM scan of the scanner's water phantom with --phantom"
    if ingest.logs:
        fix += f", or one of these names with --scanner: {', '.join(sorted(ingest.logs))}"
    raise UsageError(codes.INVALID_OPTIONS, problem, where=ingest.out.name, fix=fix)


def _list_logged_readings(log: DeviceLog, *kinds: str) -> list[DatedReading]:
    """List the water phantom measurements in a scanner's device log.

    Only log entries of the given kinds are read.
    """
    readings = []
    for fact in (entry.fact for entry in log.entries):
        if fact.kind in kinds and "limits" in fact.data:
            values = (fact.data["values"][f"last.{one.name}"] for one in fields(PhantomReading))
            reading = PhantomReading(*(math.nan if value is None else value for value in values))
            readings.append(DatedReading(fact.t, QaProtocol(**fact.data["settings"]), reading))
    return readings


def _find_only_protocol(log: DeviceLog) -> QaProtocol | None:
    """Find the scan protocol that all logged water phantom scans of a scanner share.

    The result is None if there is no protocol, or more than one.
    """
    protocols = {scan.protocol for scan in _list_logged_readings(log, "qa", "past_qa")}
    return protocols.pop() if len(protocols) == 1 else None


def _select_new_rows(table: QaTable, log: DeviceLog) -> QaTable:
    """Select the rows of a QA history table that still need to be imported.

    Rows are dropped if they are repeated, already logged, or not older than the twin's own scans.
    """
    starts: dict[str, float] = {}  # protocol -> start of the day of the twin's first own scan
    for scan in _list_logged_readings(log, "qa"):
        starts.setdefault(scan.protocol.label, scan.t - scan.t % SECONDS_PER_DAY)
    logged = {(scan.t, scan.protocol.label) for scan in _list_logged_readings(log, "past_qa")}
    readings = {}
    for scan in table.readings:
        protocol = snap_to_known_diameter(scan.protocol, log.state.protocols)
        key = (scan.t, protocol.label)
        if key not in logged and scan.t < starts.get(protocol.label, math.inf):
            readings[key, repr(scan.reading)] = replace(scan, protocol=protocol)
    new = QaTable(list(readings.values()), notes=list(table.notes))
    if skipped := len(table.readings) - len(readings):
        new.notes.append(f"scans skipped as known, or not older than the twin's own: {skipped}")
    services = {(one["t"] // SECONDS_PER_DAY, one["kind"]) for one in log.state.maintenance}
    recent = 0
    for t, service in sorted(table.services, key=lambda item: item[0]):
        if (visit := (t // SECONDS_PER_DAY, service["kind"])) in services:
            continue
        services.add(visit)
        if t <= min(starts.values(), default=math.inf):
            new.services.append((t, service))
        else:
            recent += 1
    if recent:
        new.notes.append(
            f"services skipped as not older than the twin's own scans: {recent}."
            " Record them with `p2pftl twin service`."
        )
    return new


def _record_table(
    log: DeviceLog, table: QaTable, policy: QaPolicy, names: Sequence[str | None], now: float
) -> dict[str, ProtocolImport]:
    """Write a table's phantom scans and service visits to the scanner's device log.

    The baseline of every protocol with imported scans is updated.
    """
    for t, service in table.services:
        log.append_event("past_service", t, "manual", service)
    scans = (*_list_logged_readings(log, "past_qa"), *table.readings)
    results = {}
    for label, protocol in {scan.protocol.label: scan.protocol for scan in scans}.items():
        new = [scan for scan in table.readings if scan.protocol.label == label]
        if new or table.services:
            protocol_policy = apply_rules(policy, find_rules(policy, names, protocol))
            results[label] = _record_protocol(log, label, new, protocol_policy, now)
    return results


def _record_protocol(
    log: DeviceLog, label: str, new: Sequence[DatedReading], policy: QaPolicy, now: float
) -> ProtocolImport:
    """Log the imported phantom scans of one scan protocol, and recompute its QA baseline.

    The baseline follows from all scans of the protocol.
    """
    own, imported = (
        [scan for scan in _list_logged_readings(log, kind) if scan.protocol.label == label]
        for kind in ("qa", "past_qa")
    )
    resets = [one["t"] for one in log.state.maintenance if one["kind"] in REBASELINING_SERVICES]
    judged, baseline = _replay_scans([*imported, *new, *own], resets, policy)
    new_times = {scan.t for scan in new}
    new_verdicts = []
    for scan, verdict in judged:
        if scan.t in new_times:
            log.append_event("past_qa", scan.t, "manual", _build_log_data(scan, verdict, policy))
            new_verdicts.append(verdict)
    _, own_baseline = _replay_scans(own, resets, policy)
    if own_baseline.n >= policy.charts.days:
        baseline, _ = verdicts.restore_qa_charts(log.state.protocols[label])
        return ProtocolImport(new_verdicts, baseline, policy, keeps_own_baseline=True)
    values: dict[str, object] = {
        "baseline.mean": baseline.mean if baseline.n else None,
        "baseline.sd": baseline.sd if baseline.n else None,
        "baseline.n": baseline.n,
        "last.t": max(scan.t for scan, _ in judged),
    }
    if not own:
        values["reason"] = "imported values only"
    log.append_event("baseline", now, "manual", {"protocol": label, "values": values})
    return ProtocolImport(new_verdicts, baseline, policy, keeps_own_baseline=False)


def _replay_scans(
    scans: Sequence[DatedReading], resets: Sequence[float], policy: QaPolicy
) -> tuple[list[tuple[DatedReading, QaVerdict]], PhantomBaseline]:
    """Check past phantom scans against the QA limits in chronological order.

    Args:
        resets: times of the services after which a new baseline starts. A scan with the same time
            counts as earlier, because its result may have been the reason for the service.

    Returns:
        The verdict of each scan, and the last baseline.
    """
    starts = sorted(resets)
    periods: list[list[DatedReading]] = [[] for _ in range(len(starts) + 1)]
    for scan in sorted(scans, key=lambda scan: scan.t):
        periods[bisect_left(starts, scan.t)].append(scan)
    replayed = [_replay_period(period, policy) for period in periods]
    _, last_baseline = replayed[-1]
    return [pair for judged, _ in replayed for pair in judged], last_baseline


def _replay_period(
    scans: Sequence[DatedReading], policy: QaPolicy
) -> tuple[list[tuple[DatedReading, QaVerdict]], PhantomBaseline]:
    """Check the phantom scans between two baseline resets against the QA limits.

    The scans must be sorted by time.

    Returns:
        The verdict of each scan, and their baseline.
    """
    # Until a scan has passed, compare the noise with that of a typical early scan. Otherwise a
    # typing error in the first row would become the baseline, and all later rows would fail.
    early = sorted((scan.reading for scan in scans[: policy.charts.days]), key=lambda one: one.sd)
    typical = PhantomBaseline()
    if len(early) >= MIN_SCANS_FOR_MEDIAN:
        typical = typical.add_reading(early[len(early) // 2])
    baseline = PhantomBaseline()
    judged = []
    for scan in scans:
        reading = scan.reading
        if math.isnan(reading.unif):  # a value that was not recorded does not fail
            reading = replace(reading, unif=0.0)
        reference = baseline if baseline.n else typical
        violations = verdicts.find_limit_violations(reading, reference, policy.limits)
        if not violations and baseline.n < policy.charts.days:
            baseline = baseline.add_reading(reading)
        verdict = QaVerdict("fail" if violations else "pass", violations, ControlCharts(), baseline)
        judged.append((scan, verdict))
    return judged, baseline


def _build_log_data(scan: DatedReading, verdict: QaVerdict, policy: QaPolicy) -> dict[str, Any]:
    """Build the device log entry for one imported phantom scan.

    The entry's kind is `past_qa`, and it has the fields of a `qa` entry.
    """
    verdict = replace(verdict, reasons=(*verdict.reasons, "imported"))
    values = verdicts.build_qa_log_values(scan.reading, verdict, scan.t, None)
    return {
        "protocol": scan.protocol.label,
        "settings": asdict(scan.protocol),
        "values": values | dict.fromkeys(("cusum.up", "cusum.dn", "ewma")),
        "limits": asdict(policy.limits),
        "charts": asdict(policy.charts),
    }


def _compare_with_baseline(
    scan: DatedReading, protocols: dict[str, ProtocolImport]
) -> Iterator[str]:
    """Warn if the latest phantom scan disagrees with the imported QA baseline.

    The table's values come from other software, which may measure other regions.
    """
    result = protocols.get(snap_to_known_diameter(scan.protocol, protocols).label)
    if result is None or not result.baseline.n:
        yield f"the table gives no baseline for the latest DICOM scan ({scan.protocol.label})"
        return
    water = scan.reading.mean
    noise = scan.reading.sd
    charts = result.policy.charts
    water_differs = abs(water - result.baseline.mean) > 2 * charts.mean_sd
    if water_differs or abs(math.log(noise / result.baseline.sd)) > 2 * charts.ln_sd:
        yield (
            f"the latest DICOM scan (water {water:+.1f} HU, noise {noise:.2f} HU) differs from the"
            " baseline, so expect alarms. If the scanner is healthy, start a new baseline with"
            " `p2pftl twin service DIR NAME baseline --by ROLE`."
        )
