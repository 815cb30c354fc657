"""Simulated scanners: incidents are observable, service fixes them, and the log replays."""

import math

import numpy as np
import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa.lifecycle import compute_device_quality
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.simulator.config import Ageing, PatientWorkload, SimulationConfig
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.simulator.faults import (
    FAULT_KINDS,
    INSTANT_FAULTS,
    ScheduledFault,
    validate_faults,
)
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.tube import SECONDS_PER_DAY, TubeConstants
from p2pftl.scanner.synthetic.acquisition import simulate_acquisition
from p2pftl.twin.quarantine import describe_scanner
from tests.support.cases import slow

CALM = SimulationConfig(workload=PatientWorkload(exams=2), ageing=Ageing(day_hu=0.2))


def simulate_device(days, *troubles, rules=CALM, seed=1, name="ct-03"):
    device = SimulatedScanner.create_newly_installed(
        name, seed=seed, config=rules, scheduled_faults=troubles
    )
    while device.day < days:
        device.simulate_day()
    return device


def scan(device, true):
    """Images of `true` as the scanner makes them today, HU."""
    noise = make_generator(1, "patient")
    return simulate_acquisition(
        true, device.truth.scanner, 4.0, noise, condition=device.condition
    ).hu.double()


def states(device):
    """(day, state) of each change of the lifecycle."""
    return [
        (entry.fact.t / device.config.day_s, entry.fact.data["to"])
        for entry in device.log.entries
        if entry.fact.kind == "lifecycle"
    ]


def daily(device, path):
    """What the log says of `path`, day by day."""
    found = {}
    for entry in device.log.entries:
        values = entry.fact.data.get("values", {})
        key = path.removeprefix("qa.") if entry.fact.kind == "qa" else path
        if key in values:
            found[round(entry.fact.t / device.config.day_s)] = values[key]
    return found


def first(device, state):
    return next(day for day, to in states(device) if to == state)


def test_new_simulated_scanner_becomes_active_after_learning_qa_baseline():
    device = simulate_device(30)
    assert [to for _, to in states(device)] == ["baseline", "active"]
    assert first(device, "active") == 19
    assert device.log.state.get("qa.baseline.n") == 20
    assert compute_device_quality(device.log.state) == 1


def test_scanner_simulation_is_deterministic_per_seed_and_name():
    once, again, other = simulate_device(40), simulate_device(40), simulate_device(40, name="ct-04")
    assert once.log.to_json_lines() == again.log.to_json_lines()
    assert once.log.head_hash != other.log.head_hash


def test_simulated_scanner_log_replays_to_identical_state():
    device = simulate_device(60, ScheduledFault("hu_step", 30, params={"hu": 8.0}))
    assert DeviceLog.read(device.log.to_json_lines()).state == device.log.state


def test_scheduled_fault_does_not_affect_earlier_simulated_days():
    calm, struck = (
        simulate_device(35),
        simulate_device(35, ScheduledFault("ring", 30, params={"hu": 3.0})),
    )
    assert [daily(calm, "qa.last.sd")[day] for day in range(30)] == [
        daily(struck, "qa.last.sd")[day] for day in range(30)
    ]


def test_simulated_hu_drift_triggers_quarantine_maintenance_and_verification():
    device = simulate_device(
        60,
        ScheduledFault("hu_drift", 30, params={"rate": 0.5}),
        rules=SimulationConfig(workload=PatientWorkload(exams=2)),
    )
    way = [to for _, to in states(device)][2:]
    assert way == ["quarantined", "maintenance", "verifying", "active"]
    found = first(device, "quarantined")
    assert 32 <= found <= 37
    window = device.log.state.quarantine[0]
    assert 30 * SECONDS_PER_DAY <= window["since"] < found * SECONDS_PER_DAY
    assert (
        window["until"]
        == max(day for day, to in states(device) if to == "active") * SECONDS_PER_DAY
    )
    assert describe_scanner(device.log.state).was_quarantined(window["since"])
    assert not describe_scanner(device.log.state).was_quarantined(window["until"])
    assert {record["kind"] for record in device.log.state.maintenance} == {"air_cal", "water_cal"}
    assert abs(device.truth.offset) < 0.5
    assert not device.ongoing_faults


def test_scanner_quality_score_is_zero_from_quarantine_through_verification():
    device = SimulatedScanner.create_newly_installed(
        "ct-03",
        seed=1,
        config=CALM,
        scheduled_faults=[ScheduledFault("hu_step", 30, params={"hu": 9.0})],
    )
    seen = {}
    while device.day < 45:
        device.simulate_day()
        seen[device.log.state.lifecycle] = compute_device_quality(device.log.state)
    assert {
        name: seen[name] for name in ("quarantined", "maintenance", "verifying")
    } == dict.fromkeys(("quarantined", "maintenance", "verifying"), 0.0)
    assert seen["active"] == 1


@pytest.mark.parametrize(
    ("trouble", "path", "shift", "near"),
    [
        (ScheduledFault("hu_step", 30.0, params={"hu": 3.0}), "qa.last.mean", 3.0, 0.4),
        slow(ScheduledFault("hu_step", 30.0, params={"hu": 3.0}), "qa.last.air", 3.0, 0.4),
        slow(ScheduledFault("cupping", 30.0, params={"hu": 4.0}), "qa.last.unif", 2.0, 0.4),
        slow(ScheduledFault("cupping", 30.0, params={"hu": 4.0}), "qa.last.mean", -4.0, 0.4),
        slow(ScheduledFault("gain_drift", 29.0, 30.0, {"rate": 0.003}), "qa.last.mean", 3.0, 0.4),
        slow(ScheduledFault("gain_drift", 29.0, 30.0, {"rate": 0.003}), "qa.last.air", 0.0, 0.4),
        slow(ScheduledFault("ring", 30.0, params={"hu": 2.0}), "qa.last.ring", 1.3, 0.3),
        slow(ScheduledFault("ring", 30.0, params={"eps": 0.002}), "qa.last.ring", 1.3, 0.3),
        slow(ScheduledFault("ring", 30.0, params={"hu": 2.0}), "qa.last.sd", 1.6, 1.0),
        slow(ScheduledFault("tube_wear", 30.0, params={"share": 0.5}), "tube.output", -0.04, 0.002),
        slow(
            ScheduledFault("dose_change", 30.0, params={"factor": 0.5, "qa": True}),
            "qa.last.sd",
            2.37,
            0.4,
        ),
        slow(
            ScheduledFault("kvp_change", 30.0, params={"kvp": 80.0, "qa": True}),
            "qa.last.sd",
            4.9,
            0.8,
        ),
        slow(
            ScheduledFault("kernel_change", 30.0, params={"kernel": "bone", "qa": True}),
            "qa.last.sd",
            17.4,
            0.8,
        ),
        slow(
            ScheduledFault("kernel_change", 30.0, params={"kernel": "bone", "qa": True}),
            "qa.last.nps_f",
            0.200,
            0.015,
        ),
        slow(ScheduledFault("dose_change", 30.0, params={"factor": 0.5}), "config.mas", -50, 0),
        slow(ScheduledFault("dose_change", 30.0, params={"factor": 0.5}), "qa.last.sd", 0, 0.3),
    ],
    ids=lambda value: f"{value.kind}" if isinstance(value, ScheduledFault) else str(value),
)
def test_simulated_fault_shifts_scanner_measurement_by_expected_amount(trouble, path, shift, near):
    rules = SimulationConfig(
        workload=PatientWorkload(exams=2), ageing=Ageing(day_hu=0.05, ring_hu=0.005)
    )
    series = daily(simulate_device(31, trouble, rules=rules), path)
    before = [value for day, value in series.items() if day < 29]
    assert series[30 if 30 in series else 0] - np.mean(before) == pytest.approx(
        shift, abs=near + 1e-9
    )


@pytest.mark.slow
def test_every_fault_kind_is_simulated_logged_and_replayable():
    needed = {
        "rate": 0.001,
        "hu": 6.0,
        "share": 0.2,
        "factor": 0.5,
        "kvp": 100.0,
        "kernel": "soft",
    }
    for kind, parameters in FAULT_KINDS.items():
        params = {name: needed[name] for name, default in parameters.items() if default is None}
        device = simulate_device(
            12, ScheduledFault(kind, 3, math.inf if kind in INSTANT_FAULTS else 6, params)
        )
        assert DeviceLog.read(device.log.to_json_lines()).state == device.log.state
        assert any(entry.fact.kind == "happened" for entry in device.log.entries), kind


def test_tube_failure_triggers_replacement_and_new_qa_baseline():
    device = simulate_device(90, ScheduledFault("tube_failure", 30))
    way = [to for _, to in states(device)]
    assert way == [
        "baseline",
        "active",
        "offline",
        "maintenance",
        "verifying",
        "baseline",
        "active",
    ]
    away = next(day for day, to in states(device) if to == "verifying") - 30
    assert 1 <= away <= 4
    state = device.log.state
    assert state.get("tube.number") == 2
    assert state.get("tube.installed") > 30 * SECONDS_PER_DAY
    assert state.get("tube.damage") < 0.1 * device.truth.tube.wear.eta_s
    assert state.get("qa.baseline.n") == 20


@pytest.mark.slow
def test_simulated_tube_fails_from_wear_without_scheduled_fault():
    rules = SimulationConfig(workload=PatientWorkload(exams=40), wear=TubeConstants(eta_s=8e3))
    device = simulate_device(120, rules=rules)
    assert device.tube_count > 2
    assert any(
        entry.fact.kind == "happened" and entry.fact.data["kind"] == "tube_failure"
        for entry in device.log.entries
    )


def test_missed_phantom_scans_mark_scanner_stale_and_halve_quality_score():
    device = simulate_device(36, ScheduledFault("missed_qa", 30))
    assert device.log.state.get("qa.status") == "stale"
    assert device.log.state.lifecycle == "warn"
    assert compute_device_quality(device.log.state, stale=True) == 0.5
    assert device.log.state.get("health.data_freshness") == 0


def test_overdue_qa_warning_clears_when_phantom_scans_resume():
    assert simulate_device(40, ScheduledFault("missed_qa", 30, 34)).log.state.lifecycle == "active"


def test_scanner_goes_offline_during_outage_and_is_verified_afterwards():
    device = simulate_device(45, ScheduledFault("outage", 30, 33))
    assert [to for _, to in states(device)][2:] == ["offline", "verifying", "active"]
    assert not [day for day in daily(device, "qa.last.sd") if 30 <= day < 33]


def test_software_upgrade_resets_qa_baseline_and_changes_clinical_kernel():
    device = simulate_device(
        32, ScheduledFault("software_upgrade", 30, params={"software": "2", "kernel": "bone"})
    )
    assert device.log.state.lifecycle == "baseline"
    assert device.truth.scanner.kernel == "bone"
    assert device.log.state.get("config.software") == "2"


def test_simulated_day_length_only_rescales_timestamps():
    long, short = (
        simulate_device(40),
        simulate_device(
            40, rules=SimulationConfig(day_s=60.0, workload=CALM.workload, ageing=CALM.ageing)
        ),
    )
    assert list(daily(long, "qa.last.sd").values()) == list(daily(short, "qa.last.sd").values())
    assert (
        short.log.state.get("lifecycle.since")
        == long.log.state.get("lifecycle.since") / SECONDS_PER_DAY * 60
    )
    assert long.log.state.get("tube.damage") == short.log.state.get("tube.damage")


@pytest.mark.slow
def test_rendered_and_sampled_phantoms_give_same_lifecycle_transitions():
    rules = SimulationConfig(
        measure="image",
        protocol=PhantomProtocol(size=256),
        workload=CALM.workload,
        ageing=CALM.ageing,
    )
    drift = ScheduledFault("hu_step", 22, params={"hu": 9.0})
    assert [to for _, to in states(simulate_device(27, drift, rules=rules))] == [
        to for _, to in states(simulate_device(27, drift))
    ]


def test_twin_state_does_not_expose_simulator_ground_truth_offset():
    device = simulate_device(32, ScheduledFault("hu_step", 30, params={"hu": 3.0}))
    assert device.condition.offset == pytest.approx(3, abs=0.8)
    assert device.log.state.get("calibration.offset_hu") is None


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("dose_change", {"factor": 0.5}),
        ("kvp_change", {"kvp": 80.0}),
        ("kernel_change", {"kernel": "bone"}),
    ],
)
def test_scanner_settings_revert_after_temporary_protocol_change(kind, params):
    during, after = (
        simulate_device(27, ScheduledFault(kind, 25, 28, params)),
        simulate_device(30, ScheduledFault(kind, 25, 28, params)),
    )
    assert during.truth.scanner != AcquisitionSettings()
    assert after.truth.scanner == AcquisitionSettings()
    assert after.log.state.get("config.mas") == 100


def test_images_acquired_after_hu_step_fault_show_offset():
    device = SimulatedScanner.create_newly_installed(
        "ct-03",
        seed=1,
        config=CALM,
        scheduled_faults=[ScheduledFault("hu_step", 5, params={"hu": 20.0})],
    )
    true = np.zeros((2, 64, 64), np.float32)
    before = scan(device, true)
    assert device.advance(5.5 * SECONDS_PER_DAY)
    assert device.day == 6
    assert device.advance(5.9 * SECONDS_PER_DAY) == []
    after = scan(device, true)
    assert (after - before).mean().item() == pytest.approx(20, abs=1.5)


@pytest.mark.parametrize(
    ("wrong", "code"),
    [
        (("flood", 1.0), "E126"),
        (("hu_step", 1.0), "E110"),
        (("hu_drift", -1.0, math.inf, {"rate": 1.0}), "E118"),
        (("hu_drift", 5.0, 4.0, {"rate": 1.0}), "E118"),
        (("hu_step", 1.0, math.inf, {"hu": math.nan}), "E118"),
        (("hu_step", 1.0, math.inf, {"hu": 1.0, "colour": 2}), "E109"),
        (("tube_wear", 1.0, 2.0, {"share": 0.1}), "E118"),
        (("tube_wear", 1.0, math.inf, {"share": -0.1}), "E118"),
        (("ring", 1.0, math.inf, {"hu": -1.0}), "E118"),
        (("ring", 1.0, math.inf, {"eps": -0.1}), "E118"),
        (("ring", 1.0, math.inf, {"hu": 1.0, "channels": -1}), "E118"),
        (("dose_change", 1.0, math.inf, {"factor": 0.0}), "E118"),
        (("tube_failure", 1.0, math.inf, {"downtime_h": -1.0}), "E118"),
    ],
)
def test_scheduled_fault_rejects_invalid_kind_times_or_parameters(wrong, code):
    with pytest.raises(ScenarioError, match=code):
        ScheduledFault(*wrong)


def test_scanner_simulation_rejects_fault_with_out_of_range_voltage():
    with pytest.raises(ScenarioError, match="E118"):
        simulate_device(3, ScheduledFault("kvp_change", 1, params={"kvp": 200.0}))


def test_validate_faults_rejects_cumulative_out_of_range_dose_changes():
    dose = [
        ScheduledFault("dose_change", day, params={"factor": 10.0, "qa": True}) for day in (1, 2)
    ]
    with pytest.raises(ScenarioError, match="E118"):
        validate_faults(AcquisitionSettings(), PhantomProtocol(), dose)
    validate_faults(
        AcquisitionSettings(),
        PhantomProtocol(),
        [ScheduledFault("kvp_change", 1, 4, {"kvp": 100.0, "qa": True}), dose[0]],
    )


# ---------------------------------------------------------------------- the calendar


def test_scanner_warm_up_history_only_shifts_timestamps():
    plain = simulate_device(30)
    early = simulate_device(
        30,
        rules=SimulationConfig(history=25, day_s=100.0, workload=CALM.workload, ageing=CALM.ageing),
    )
    assert [entry.fact.kind for entry in early.log.entries] == [
        entry.fact.kind for entry in plain.log.entries
    ]
    assert [entry.fact.t for entry in early.log.entries] == pytest.approx(
        [(entry.fact.t / SECONDS_PER_DAY - 25) * 100 for entry in plain.log.entries], abs=1e-6
    )
    for path in (
        "qa.last.sd",
        "qa.baseline.n",
        "tube.damage",
        "tube.output",
        "health.tube",
        "learning.q",
    ):
        assert early.log.state.get(path) == plain.log.state.get(path), path
    assert DeviceLog.read(early.log.to_json_lines()).state == early.log.state


def test_scanner_with_warm_up_history_is_active_at_run_start():
    device = SimulatedScanner.create_newly_installed(
        "ct-03",
        seed=1,
        config=SimulationConfig(history=25, day_s=60.0, workload=CALM.workload, ageing=CALM.ageing),
    )
    assert device.advance(-1e-9)
    assert device.day == 25
    assert device.log.state.lifecycle == "active"
    assert device.log.state.get("lifecycle.since") < 0
    device.advance(0.0)
    assert device.day == 26


def test_maintenance_takes_same_time_in_warm_up_history_as_during_run():
    step = ScheduledFault("hu_step", 22, params={"hu": 9.0})
    plain, early = (
        simulate_device(40, step),
        simulate_device(
            40, step, rules=SimulationConfig(history=30, workload=CALM.workload, ageing=CALM.ageing)
        ),
    )
    assert states(early) == [(day - 30, to) for day, to in states(plain)]
    window = early.log.state.quarantine[0]
    assert window["since"] < window["until"] < 0


def test_scanner_fault_starts_and_ends_at_fractional_days():
    device = SimulatedScanner.create_newly_installed(
        "ct-03",
        seed=1,
        config=CALM,
        scheduled_faults=[ScheduledFault("hu_step", 5.5, 6.25, {"hu": 20.0})],
    )
    seen = []
    for days in (5.0, 5.4, 5.5, 6.2, 6.3):
        device.advance(days * SECONDS_PER_DAY)
        seen.append(device.condition.offset)
    assert seen == pytest.approx([0, 0, 20, 20, 0], abs=1.5)


def test_simulated_drift_is_independent_of_time_step():
    rules = SimulationConfig(
        workload=PatientWorkload(exams=0), ageing=Ageing(day_hu=0.0, walk_hu=0.0, ring_hu=0.0)
    )
    drift = ScheduledFault("hu_drift", 5.5, 7.25, {"rate": 2.0})
    walked, jumped = (
        SimulatedScanner.create_newly_installed(
            "ct-03", seed=1, config=rules, scheduled_faults=[drift]
        )
        for _ in range(2)
    )
    for hour in range(9 * 24):
        walked.advance(hour * SECONDS_PER_DAY / 24)
    jumped.advance(8.99 * SECONDS_PER_DAY)
    assert walked.truth.offset == jumped.truth.offset == pytest.approx(2.0 * 1.75)
    assert walked.log.to_json_lines() == jumped.log.to_json_lines()


# ---------------------------------------------------------------------- what the phantom sees


def test_software_upgrade_changes_phantom_kernel_without_failing_qa():
    device = simulate_device(
        33, ScheduledFault("software_upgrade", 30, params={"software": "2", "kernel": "bone"})
    )
    sharp = daily(device, "qa.last.nps_f")
    assert sharp[30] - sharp[29] == pytest.approx(0.200, abs=0.015)
    assert device.log.state.get("qa.status") == "pass"
    assert not device.log.state.quarantine


@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("dose_change", {"factor": 0.5}),
        slow("kvp_change", {"kvp": 80.0}),
        slow("kernel_change", {"kernel": "bone"}),
    ],
)
def test_intended_protocol_change_relearns_qa_baseline_without_quarantine(kind, params):
    device = simulate_device(90, ScheduledFault(kind, 30, 60, {**params, "qa": True}))
    assert not device.log.state.quarantine
    noise = daily(device, "qa.baseline.sd")
    assert noise[29] == pytest.approx(noise[89], rel=0.05)
    assert noise[59] > 1.2 * noise[29]
    assert [to for _, to in states(device)] == ["baseline", "active"] * 3


def test_initial_hu_offset_appears_in_phantom_and_images_until_recalibration():
    device = SimulatedScanner.create_newly_installed(
        "ct-03",
        seed=1,
        config=SimulationConfig(workload=PatientWorkload(exams=0)),
        scanner=AcquisitionSettings(hu_offset=30.0),
    )
    device.simulate_day()
    assert device.log.state.get("qa.last.mean") == pytest.approx(30, abs=2.5)
    assert device.log.state.lifecycle == "quarantined"
    true = np.zeros((4, 64, 64), np.float32)
    assert scan(device, true).mean().item() == pytest.approx(30, abs=2.5)
    while device.day < 30:
        device.simulate_day()
    assert device.log.state.lifecycle in ("baseline", "active"), "a water calibration fixes it"
    assert scan(device, true).mean().item() == pytest.approx(0, abs=2.5)


def test_noisy_low_dose_scanner_is_not_quarantined():
    scanner = AcquisitionSettings(kernel="bone", dose=0.5)
    device = SimulatedScanner.create_newly_installed(
        "ct-03",
        seed=1,
        scanner=scanner,
        config=SimulationConfig(
            protocol=PhantomProtocol.from_scanner(scanner), workload=PatientWorkload(exams=2)
        ),
    )
    while device.day < 60:
        device.simulate_day()
    assert [to for _, to in states(device)][:2] == ["baseline", "active"]
    assert not device.log.state.quarantine
    assert device.log.state.get("qa.last.sd") > 30


def test_phantom_protocol_copies_clinical_scanner_settings():
    assert PhantomProtocol.from_scanner(
        AcquisitionSettings(kernel="soft", kvp=100, mas=150, dose=2, slice_mm=3)
    ) == PhantomProtocol(kvp=100, mas=300, slice_mm=3, kernel="soft")


@pytest.mark.parametrize(
    "make",
    [
        lambda: PhantomProtocol(kvp=60),
        lambda: PhantomProtocol(mas=0),
        lambda: PhantomProtocol(slice_mm=20),
        lambda: PhantomProtocol(kernel="sharp"),
    ],
)
def test_phantom_protocol_rejects_out_of_range_settings(make):
    with pytest.raises(ScenarioError, match="E118"):
        make()


@pytest.mark.parametrize("scanners", [1, slow(3)])
@pytest.mark.slow
def test_healthy_scanners_are_rarely_quarantined(scanners: int):
    days = [
        len(
            simulate_device(
                200, rules=SimulationConfig(workload=PatientWorkload(exams=0)), seed=seed
            ).log.state.quarantine
        )
        for seed in range(scanners)
    ]
    assert sum(days) <= (scanners + 1) // 2


@pytest.mark.slow
def test_logs_of_20_scanners_replay_to_same_state_after_two_years():
    devices = [
        SimulatedScanner.create_newly_installed(
            f"ct-{number:02d}", seed=7, scanner=AcquisitionSettings()
        )
        for number in range(20)
    ]
    for device in devices:
        while device.day < 730:
            device.simulate_day()
    for device in devices:
        assert device.log.state.lifecycle in lifecycle.LIFECYCLE_TRANSITIONS
        assert DeviceLog.read(device.log.to_json_lines()).state == device.log.state
