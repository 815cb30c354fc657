"""A chart, a baseline and limits for each protocol of a real scanner, and the file of limits."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.hospital.qa.limits import LimitRule, QaProtocol, SitePolicy
from p2pftl.hospital.qa.limits_file import load_limits
from p2pftl.hospital.qa.phantom_ranges import CTP404
from p2pftl.hospital.qa.protocol_charts import PhantomScan, record_phantom_scan
from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.lifecycle import LifecycleTransition
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.tube import SECONDS_PER_DAY as DAY

QUICK = QaPolicy(charts=ChartPolicy(days=3, threshold=4.0))
A = QaProtocol(120.0, "STANDARD", "standard", 5.0, diameter_cm=21)
B = replace(A, kvp=80.0)
BONE = replace(A, kernel="BONE", kernel_group="bone")
MODULE = replace(A, phantom=CTP404, diameter_cm=None)
WATER = {"mean": 0, "sd": 4, "unif": 0.2, "air": -1000, "ring": 0.2, "mtf50": 0.4, "nps_f": 0.3}


def scan(
    log: DeviceLog, protocol: QaProtocol, day: float, policy: QaPolicy = QUICK, **values: float
) -> Any:
    values = {**WATER, **values} if protocol.diameter_cm else values
    found = PhantomScan(protocol, day * DAY, 1, values)
    return record_phantom_scan(log, found, policy, ("ge-1", "Revolution EVO", "GE"))


def serve(log: DeviceLog, day: float, kind: str) -> None:
    lifecycle.record_transition(log, day * DAY, LifecycleTransition("maintenance", ""))
    lifecycle.record_maintenance(log, day * DAY, kind)
    lifecycle.record_transition(log, day * DAY, LifecycleTransition("verifying", ""))


@pytest.fixture
def log() -> DeviceLog:
    """An active scanner with baselines of 120 kV and of the noisier 80 kV."""
    log = DeviceLog.create("ge-1", 0.0, source="header")
    for day in range(1, 4):
        scan(log, A, day)
        scan(log, B, day + 0.01, sd=8)
    assert log.state.lifecycle == "active"
    return log


def test_qa_keeps_baseline_per_protocol_and_tracks_one_primary_protocol(log: DeviceLog) -> None:
    noise = [chart.get("qa.baseline.sd") for chart in log.state.protocols.values()]
    assert noise == pytest.approx([4, 8])
    assert (log.state.get("qa.protocol"), log.state.get("qa.last.sd")) == (A.label, 4)
    assert DeviceLog.read(log.to_json_lines()).state == log.state
    scan(log, B, 20, sd=8)  # 120 kV is no longer scanned
    assert (log.state.get("qa.protocol"), log.state.get("qa.last.sd")) == (B.label, 8)


def test_qa_failure_names_protocol_and_backdates_quarantine_to_its_last_pass(
    log: DeviceLog,
) -> None:
    scan(log, A, 9)
    data = scan(log, B, 9, sd=8, mean=15)  # of the same second as the other
    assert (data["protocol"], data["limits"]["mean_hu"]) == (B.label, 5)
    (window,) = log.state.quarantine
    assert window["reason"] == "water +15.0 HU at 80 kV, allowed 5"
    assert window["since"] == 3.01 * DAY
    reason = scan(log, BONE, 10, mean=-7)["values"]["reason"]
    assert reason == "water -7.0 HU at 120 kV (BONE, 5 mm, water 21 cm), allowed 5"


@pytest.mark.parametrize("service", ["water_cal", "tube_replace"])
def test_quarantine_ends_only_when_failed_protocol_passes_again(
    log: DeviceLog, service: str
) -> None:
    scan(log, B, 4, sd=8, mean=15)
    scan(log, A, 4.1)
    assert (log.state.lifecycle, log.state.get("qa.status")) == ("quarantined", "fail")
    serve(log, 5, service)
    for day in range(6, 10):
        scan(log, A, day)
    states = []
    for day in range(10, 13):
        states.append(log.state.lifecycle)
        scan(log, B, day, sd=8)
        scan(log, A, day + 0.1)
    assert (states, log.state.lifecycle) == (["verifying"] * 3, "active")
    assert log.state.quarantine[0]["until"] == 12 * DAY


def test_qa_baseline_reset_drops_failed_protocol_that_is_no_longer_scanned(log: DeviceLog) -> None:
    scan(log, B, 4, sd=8, mean=15)
    serve(log, 5, "baseline")
    for day in range(6, 9):
        scan(log, A, day)
    assert (log.state.lifecycle, log.state.get("qa.status")) == ("active", "pass")


@pytest.mark.parametrize(("repeat", "state"), [(0, "active"), (4, "quarantined")])
def test_qa_alarm_is_resolved_only_by_repeat_scan_of_same_protocol(
    log: DeviceLog, repeat: int, state: str
) -> None:
    scan(log, B, 4.1, sd=8, mean=4)
    scan(log, A, 4.2)
    assert (log.state.lifecycle, log.state.get("qa.reason")) == (
        "warn",
        "HU above baseline at 80 kV",
    )
    scan(log, B, 4.3, sd=8, mean=repeat)
    assert log.state.lifecycle == state


def test_qa_warning_expires_when_its_protocol_is_not_scanned_again(log: DeviceLog) -> None:
    scan(log, BONE, 4, ring=3)
    scan(log, A, 5)
    assert log.state.lifecycle == "warn"
    scan(log, A, 7)
    assert log.state.lifecycle == "active"


def test_larger_phantom_gets_own_control_chart_and_no_false_ring_warning(log: DeviceLog) -> None:
    assert scan(log, replace(A, diameter_cm=22), 4)["protocol"] == A.label
    scan(log, replace(A, diameter_cm=32), 5, sd=25, ring=1.6)
    assert (len(log.state.protocols), log.state.get("qa.status")) == (3, "pass")


def test_phantom_inserts_warn_outside_default_range_and_fail_outside_site_range(
    log: DeviceLog,
) -> None:
    assert scan(log, replace(MODULE, kvp=80), 4, teflon=1100)["ranges"] == {}
    scan(log, MODULE, 4, teflon=1100)
    assert log.state.lifecycle == "warn"
    scan(log, MODULE, 5, SitePolicy(rules=(LimitRule(inserts={"teflon": (900, 990)}),)), teflon=999)
    reason = "teflon +999 HU in CatPhan CTP404 at 120 kV, allowed 900..990"
    assert (log.state.lifecycle, log.state.get("lifecycle.reason")) == ("quarantined", reason)
    assert log.state.get("sync.last_qa") == 3.01 * DAY


def test_most_specific_qa_limit_takes_precedence_per_field(log: DeviceLog, tmp_path: Path) -> None:
    (tmp_path / "limits.yaml").write_text("""
scanners:
  ge-2: {limits: {mean_hu: 99}}
  revolution evo:
    protocols:
      - {kvp: 80, limits: {mean_hu: 7}}
      - {kernel: bone, slice_mm: 5, limits: {ring_hu: 0.5}}
    limits: {mean_hu: 3}
limits: {mean_hu: 4, unif_hu: 2}
""")
    policy = load_limits(tmp_path / "limits.yaml")
    limits = [scan(log, protocol, 4, policy)["limits"] for protocol in (A, B, BONE)]
    assert [(one["mean_hu"], one["unif_hu"]) for one in limits] == [(3, 2), (7, 2), (3, 2)]
    assert [one["ring_hu"] for one in limits] == pytest.approx([1, 1.2, 0.5])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "E103 .*limits.yaml"),
        ("mean_hu: 4", "E109 .*:1:1: mean_hu: .*charts, inserts, limits"),
        ("limits: {mean: 4}", "E109 .*:1:10: limits.mean: .*mean_hu"),
        ("scanners: {a: {limits: {mean_hu: -1}}}", "scanners.a.limits.mean_hu = -1: must be > 0"),
        ("scanners: [a]", "E110 .*scanners.*mapping"),
        ("limits: {sd_share: 20}", "E1.. .*sd_share.* 0.2 "),
        ("protocols: {kvp: 80}", "E1.. .*:1:.*protocols.*list"),
        ("protocols: [{limits: {}}]", "E1.. .*protocols.*which scan protocol"),
        ("protocols: [{kvp: 80 kV}]", "E1.. .*kvp.*number"),
        ("protocols: [{kvp: 80, limits: {stale_days: 7}}]", "E1.. .*stale_days"),
        ("inserts: {tefon: [1, 2]}", "E1.. .*tefon.*teflon"),
        ("inserts: {teflon: [2, 1]}", re.escape("must be [lowest, highest]")),
    ],
)
def test_invalid_qa_limits_file_raises_with_location_and_reason(
    tmp_path: Path, text: str, message: str
) -> None:
    (tmp_path / "limits.yaml").write_text(text)
    with pytest.raises(ScenarioError, match=message):
        load_limits(tmp_path / "limits.yaml")
