"""Lifecycle of a device: transitions, services and quarantine windows."""

import itertools

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.scanner.qa import update as qa_update
from p2pftl.scanner.qa.health import (
    build_shared_status,
    compute_daily_tube_damage,
    compute_device_fingerprint,
    compute_health,
    summarize_health,
)
from p2pftl.scanner.qa.lifecycle import (
    LIFECYCLE_TRANSITIONS,
    SERVICE_KINDS,
    LifecycleTransition,
    compute_device_quality,
    decide_transition,
    record_maintenance,
    record_transition,
)
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.twin.quarantine import describe_scanner

POLICY = QaPolicy()


def phantom(log, t, status, **values):
    passed = {"last_pass": t} if status == "pass" else {}
    log.append_event(
        "qa", t, "qa", {"values": {"status": status, "reason": "", **passed, **values}}
    )


def active(days=3):
    log = DeviceLog.create("ct-01", 0.0)
    phantom(log, 0.0, "pass", **{"baseline.n": 20})
    record_transition(log, 0.0, LifecycleTransition("baseline", "first"))
    record_transition(log, 0.0, LifecycleTransition("active", "baseline"))
    for day in range(1, days + 1):
        phantom(log, float(day), "pass")
    return log


def test_scanner_lifecycle_allows_only_listed_transitions():
    for now, then in itertools.product(LIFECYCLE_TRANSITIONS, LIFECYCLE_TRANSITIONS):
        log = DeviceLog.create("ct-01", 0.0)
        log.append_event("lifecycle", 0.0, "log", {"to": now, "reason": ""})
        if then in LIFECYCLE_TRANSITIONS[now]:
            record_transition(log, 1.0, LifecycleTransition(then, "test"))
            assert log.state.lifecycle == then
        else:
            with pytest.raises(UsageError, match="E613"):
                record_transition(log, 1.0, LifecycleTransition(then, "test"))


def test_all_lifecycle_states_are_reachable_and_only_retired_is_terminal():
    reached, border = {"commissioning"}, ["commissioning"]
    while border:
        fresh = LIFECYCLE_TRANSITIONS[border.pop()] - reached
        reached |= fresh
        border += fresh
    assert reached == LIFECYCLE_TRANSITIONS.keys()
    assert [name for name, following in LIFECYCLE_TRANSITIONS.items() if not following] == [
        "retired"
    ]


def test_quarantine_window_spans_last_passing_scan_to_end_of_verification():
    log = active()
    phantom(log, 4.0, "warn")
    phantom(log, 5.0, "fail")
    record_transition(log, 5.0, decide_transition(log.state, "fail", ("water +7 HU",), POLICY))
    assert [describe_scanner(log.state).was_quarantined(t) for t in (2.9, 3.0, 4.5, 50.0)] == [
        False,
        True,
        True,
        True,
    ]
    record_transition(log, 6.0, LifecycleTransition("maintenance", "service"))
    record_transition(log, 7.0, LifecycleTransition("verifying", "mended"))
    for t in (7.0, 8.0):
        phantom(log, t, "pass")
        assert decide_transition(log.state, "pass", (), POLICY) is None
    phantom(log, 9.0, "pass")
    record_transition(log, 9.0, decide_transition(log.state, "pass", (), POLICY))
    assert log.state.lifecycle == "active"
    assert [describe_scanner(log.state).was_quarantined(t) for t in (3.0, 8.9, 9.0)] == [
        True,
        True,
        False,
    ]


def test_scanner_verification_requires_three_consecutive_passing_scans():
    log = active()
    for step in ("quarantined", "maintenance", "verifying"):
        record_transition(log, 4.0, LifecycleTransition(step, "test"))
    for t, status in ((5.0, "pass"), (6.0, "pass"), (7.0, "warn"), (8.0, "pass"), (9.0, "pass")):
        phantom(log, t, status)
        assert decide_transition(log.state, status, (), POLICY) is None
    phantom(log, 10.0, "pass")
    assert decide_transition(log.state, "pass", (), POLICY).to == "active"
    phantom(log, 11.0, "fail")
    assert decide_transition(log.state, "fail", ("x",), POLICY).to == "quarantined"


def test_verified_scanner_relearns_qa_baseline_after_tube_replacement():
    log = active()
    for step in ("quarantined", "maintenance"):
        record_transition(log, 4.0, LifecycleTransition(step, "test"))
    record_maintenance(log, 4.5, "tube_replace", by="service", downtime_h=30)
    record_transition(log, 5.0, LifecycleTransition("verifying", "mended"))
    for t in (5.0, 6.0, 7.0):
        phantom(log, t, "pass")
    assert decide_transition(log.state, "pass", (), POLICY).to == "baseline"


@pytest.mark.parametrize(
    ("state", "status", "expected"),
    [
        ("active", "pass", 1.0),
        ("active", "warn", 0.5),
        ("warn", "pass", 0.5),
        ("active", "stale", 0.5),
        ("active", "fail", 0.0),
        ("quarantined", "pass", 0.0),
        ("maintenance", "pass", 0.0),
        ("verifying", "pass", 0.0),
        ("offline", "pass", 0.0),
        ("commissioning", "pass", 0.0),
        ("baseline", "pass", 1.0),
    ],
)
def test_scanner_quality_score_depends_on_lifecycle_state_and_qa_status(state, status, expected):
    log = active()
    log.append_event("lifecycle", 4.0, "log", {"to": state, "reason": ""})
    phantom(log, 4.0, status)
    assert compute_device_quality(log.state) == expected
    assert compute_device_quality(log.state, stale=True) <= 0.5


def test_reactivated_scanner_has_half_quality_score_until_next_phantom_scan():
    log = active()
    for step in ("quarantined", "maintenance", "verifying", "active"):
        record_transition(log, 4.0, LifecycleTransition(step, "test"))
    assert compute_device_quality(log.state) == 0.5
    phantom(log, 5.0, "pass")
    assert compute_device_quality(log.state) == 1.0


def test_record_maintenance_keeps_order_and_rejects_unknown_kind():
    log = active()
    for number, kind in enumerate(SERVICE_KINDS):
        record_maintenance(log, 4.0 + number, kind, by="service")
    assert [record["kind"] for record in log.state.maintenance] == list(SERVICE_KINDS)
    with pytest.raises(UsageError, match="E613"):
        record_maintenance(log, 9.0, "exorcism")


def test_scanner_health_is_none_without_data_and_zero_at_qa_limits():
    log = DeviceLog.create("ct-01", 0.0)
    found = compute_health(log.state, 0.0, 1.0, POLICY)
    assert found["health.calibration"] is None
    assert found["health.data_freshness"] == 0
    values = {
        "last.mean": 2.5,
        "last.sd": 6.0,
        "last.unif": 5.0,
        "baseline.sd": 5.0,
        "baseline.n": 20,
        "last.nps_f": 0.35,
        "last.mtf50": 0.5,
    }
    phantom(log, 1.0, "pass", **values)
    log.append_event("observed", 1.0, "qa", {"values": {"sync.last_qa": 1.0}})
    found = compute_health(log.state, 1.0, 1.0, POLICY)
    assert (found["health.calibration"], found["health.uniformity"]) == (0.5, 0.0)
    assert found["health.noise"] == pytest.approx(0)
    assert found["health.data_freshness"] == 1
    assert compute_device_fingerprint(log.state) is None
    log.append_event(
        "observed", 1.0, "header", {"values": {"config.slice_mm": 1.0, "config.kvp": 120.0}}
    )
    assert compute_device_fingerprint(log.state)[3:] == [0.0, 6.0, 5.0]
    log.append_event(
        "observed",
        2.0,
        "log",
        {"values": summarize_health(log.state, 2.0, 1.0, POLICY, per_day=330.0)},
    )
    assert (
        log.state.get("tube.rul_days.p10")
        < log.state.get("tube.rul_days.p50")
        < log.state.get("tube.rul_days.p90")
    )


def reading(mean=0.0, sd=5.7):
    return PhantomReading(
        mean=mean, sd=sd, unif=0.2, air=-1000.0, ring=0.27, mtf50=0.51, nps_f=0.35
    )


def test_record_phantom_activates_scanner_then_quarantines_on_failure():
    log = DeviceLog.create("ct-09", 0.0, source="log")
    for day in range(25):
        qa_update.assess_and_log_phantom_reading(log, reading(), day * SECONDS_PER_DAY, POLICY)
    assert log.state.lifecycle == "active"
    assert log.state.get_record("qa.last.mean").source == "qa"
    assert log.state.get("sync.noise_residual_pct") is None
    verdict = qa_update.assess_and_log_phantom_reading(
        log, reading(mean=-9.0), 25 * SECONDS_PER_DAY, POLICY, expected=5.0
    )
    assert verdict.status == "fail"
    assert log.state.lifecycle == "quarantined"
    assert log.state.get("sync.noise_residual_pct") == pytest.approx(14)
    assert log.state.quarantine[0]["since"] == 24 * SECONDS_PER_DAY


def test_control_chart_alarm_stays_warning_unless_repeat_scan_resolves_it():
    for again, expected in (
        (None, "warn"),
        (reading, "active"),
        (lambda: reading(2.5), "quarantined"),
    ):
        log = DeviceLog.create("ct-09", 0.0)
        for day in range(26):
            qa_update.assess_and_log_phantom_reading(
                log,
                reading(2.5 if day >= 24 else 0.0),
                day * SECONDS_PER_DAY,
                POLICY,
                scan_repeat=again,
            )
        assert log.state.lifecycle == expected


def test_overdue_phantom_scan_is_logged_once_and_sets_warning():
    log = active()
    log.append_event("observed", 3.0, "qa", {"values": {"sync.last_qa": 3.0}})
    assert not qa_update.record_overdue_phantom(log, 4.0, 1.0, POLICY)
    assert qa_update.record_overdue_phantom(log, 6.0, 1.0, POLICY)
    known = len(log)
    assert qa_update.record_overdue_phantom(log, 7.0, 1.0, POLICY)
    assert len(log) == known
    assert (log.state.lifecycle, log.state.get("qa.status")) == ("warn", "stale")


def test_daily_tube_wear_estimate_requires_install_date_and_week_of_data():
    log = active()
    assert compute_daily_tube_damage(log.state, 9e9, SECONDS_PER_DAY) == 0
    log.append_event("observed", 0.0, "log", {"values": {"tube.installed": 0.0}})
    log.append_event("exposed", 1.0, "rdsr", {"kvp": 120, "ma": 200, "s": 10})
    assert compute_daily_tube_damage(log.state, 6 * SECONDS_PER_DAY, SECONDS_PER_DAY) == 0
    assert compute_daily_tube_damage(
        log.state, 10 * SECONDS_PER_DAY, SECONDS_PER_DAY
    ) == pytest.approx(log.state.get("tube.damage") / 10)


def test_scanner_status_shared_with_peers_has_only_four_allowed_fields():
    log = active()
    log.append_event(
        "observed",
        3.0,
        "header",
        {"values": {"attributes.serial_hmac": "secret", "config.kernel_group": "bone"}},
    )
    assert build_shared_status(log.state) == {
        "fingerprint": None,
        "q": 1.0,
        "lifecycle": "active",
        "kernel_group": "bone",
    }
