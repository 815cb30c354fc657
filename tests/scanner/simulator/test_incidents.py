"""Signature of every kind of incident in the daily phantoms."""

import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.lifecycle import compute_device_quality
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy
from p2pftl.scanner.qa.water_phantom import predict_phantom_noise
from p2pftl.scanner.simulator.config import Ageing, PatientWorkload, SimulationConfig
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.simulator.faults import FAULT_KINDS, ScheduledFault
from p2pftl.scanner.state.tube import SECONDS_PER_DAY, TubeConstants

# an incident comes when the baseline is learnt; 20 phantoms before and after it are averaged
START, DAYS = 21, 41
STILL = Ageing(day_hu=0.0, walk_hu=0.0, ring_hu=0.0)
# nothing is fixed meanwhile
FORBEARING = QaPolicy(QaLimits(1e4, 1e4, 1e4, 1e4, 1e4), ChartPolicy(threshold=1e9, width=1e9))
PATIENT = SimulationConfig(workload=PatientWorkload(exams=2), ageing=STILL, policy=FORBEARING)
USUAL = SimulationConfig(workload=PatientWorkload(exams=2))


def simulate_days(
    *troubles: ScheduledFault, days: int = DAYS, rules: SimulationConfig = PATIENT, seed: int = 1
) -> SimulatedScanner:
    device = SimulatedScanner.create_newly_installed(
        "ct-03", seed=seed, config=rules, scheduled_faults=troubles
    )
    while device.day < days:
        device.simulate_day()
    return device


def trouble(
    kind: str, day: float = START, until: float = math.inf, **params: object
) -> ScheduledFault:
    return ScheduledFault(kind, day, until, params)


def daily(device: SimulatedScanner, path: str) -> np.ndarray:
    """The values at `path`, one per phantom or per evening."""
    kind, name = ("qa", path.removeprefix("qa.")) if path.startswith("qa.") else ("observed", path)
    facts = (entry.fact for entry in device.log.entries if entry.fact.kind == kind)
    return np.array([fact.data["values"][name] for fact in facts if name in fact.data["values"]])


def shift(device: SimulatedScanner, name: str) -> float:
    """What a figure of the phantom is after the incident minus what it was before."""
    days = daily(device, f"qa.last.{name}")
    assert len(days) == DAYS
    return float(days[START:].mean() - days[:START].mean())


def ratio(device: SimulatedScanner) -> float:
    """Noise after the incident over noise before it."""
    sd = daily(device, "qa.last.sd")
    return float(sd[START:].mean() / sd[:START].mean())


def slope(device: SimulatedScanner, name: str) -> float:
    """HU per day since the incident."""
    days = daily(device, f"qa.last.{name}")[START:]
    return float(np.polyfit(np.arange(len(days)), days, 1)[0])


def way(device: SimulatedScanner) -> list[str]:
    """The states it went through since it was first active."""
    said = [entry.fact.data["to"] for entry in device.log.entries if entry.fact.kind == "lifecycle"]
    return said[2:]


def alarm_day(device: SimulatedScanner, name: str) -> float:
    """Days from the incident to the first alarm of chart `name`, counting its own day as the
    first.
    """
    alarms = (
        entry.fact
        for entry in device.log.entries
        if entry.fact.kind == "qa" and name in str(entry.fact.data["values"]["reason"])
    )
    return next(
        (
            alarm.t / SECONDS_PER_DAY - START + 1
            for alarm in alarms
            if alarm.t >= START * SECONDS_PER_DAY
        ),
        math.inf,
    )


def hu_drift() -> None:
    device = simulate_days(trouble("hu_drift", rate=0.5))
    assert slope(device, "mean") == pytest.approx(0.5, abs=0.02)
    assert slope(device, "air") == pytest.approx(0.5, abs=0.02)
    assert abs(ratio(device) - 1) < 0.03
    found = [
        alarm_day(
            simulate_days(trouble("hu_drift", rate=0.5), days=33, rules=USUAL, seed=seed),
            "HU above",
        )
        for seed in range(11)
    ]
    # the drift begins at 0 on the morning of its first day
    assert abs(np.median(found) - 1 - 4) <= 1


def hu_step() -> None:
    device = simulate_days(trouble("hu_step", hu=8.0))
    assert shift(device, "mean") == pytest.approx(8, abs=0.3)
    assert shift(device, "air") == pytest.approx(8, abs=0.3)
    assert abs(ratio(device) - 1) < 0.03
    assert way(simulate_days(trouble("hu_step", hu=8.0), days=22, rules=USUAL)) == ["quarantined"]


def gain_drift() -> None:
    device = simulate_days(trouble("gain_drift", rate=0.0005))
    assert slope(device, "mean") == pytest.approx(0.5, abs=0.02)
    assert abs(slope(device, "air")) < 0.01


def ring() -> None:
    strong, weak = simulate_days(trouble("ring", hu=6.0)), simulate_days(trouble("ring", hu=2.0))
    assert ratio(strong) > 1.5
    assert abs(shift(strong, "mean")) < 2
    # each scanner has channels of its own
    others = [simulate_days(trouble("ring", hu=2.0), seed=seed) for seed in range(9)]
    assert np.mean([daily(one, "qa.last.sd")[START:].mean() for one in others]) == pytest.approx(
        7.0, abs=0.6
    )
    assert shift(strong, "ring") > shift(weak, "ring") > 1
    # section 3: 0.1 % is 1.03 HU with the standard kernel
    by_channels = simulate_days(trouble("ring", eps=2 / 1.03 * 0.001))
    assert shift(by_channels, "ring") == pytest.approx(shift(weak, "ring"), rel=0.02)


def cupping() -> None:
    device = simulate_days(trouble("cupping", hu=6.0))
    assert shift(device, "mean") == pytest.approx(-6, abs=0.3)
    assert 2.6 < daily(device, "qa.last.unif")[START:].mean() < 3.4
    assert abs(ratio(device) - 1) < 0.03


def tube_wear() -> None:
    # half of eta is then a fifth of the output, the loss of section 5
    dim = TubeConstants(loss=0.4)
    device = simulate_days(trouble("tube_wear", share=0.5), rules=replace(PATIENT, wear=dim))
    assert ratio(device) == pytest.approx(1.118, abs=0.03)
    assert daily(device, "tube.output_hat")[-1] == pytest.approx(0.8, abs=0.06)
    lives = daily(device, "tube.rul_days.p50")
    assert lives[START] < 0.8 * lives[START - 1]
    found = [
        simulate_days(
            trouble("tube_wear", share=0.5), days=26, rules=replace(USUAL, wear=dim), seed=seed
        )
        for seed in range(9)
    ]
    assert np.median([alarm_day(one, "more noise") for one in found]) <= 4
    # the limit of a day passes it
    assert sum("allowed 20 %" in str(one.log.state.get("qa.reason")) for one in found) <= 1


def tube_failure() -> None:
    down, back = (
        simulate_days(trouble("tube_failure"), days=START + 1, rules=USUAL),
        simulate_days(trouble("tube_failure"), days=60, rules=USUAL),
    )
    assert (down.log.state.lifecycle, compute_device_quality(down.log.state)) == ("offline", 0)
    assert way(back) == ["offline", "maintenance", "verifying", "baseline", "active"]
    assert 24 <= back.log.state.maintenance[0]["downtime_h"] <= 72 + 24  # in whole mornings
    assert back.log.state.get("tube.output") == pytest.approx(1, abs=0.002)


def tube_replace() -> None:
    old = trouble("tube_wear", 5, share=0.5)
    device = simulate_days(old, trouble("tube_replace"), days=60, rules=USUAL)
    assert way(device)[:4] == ["maintenance", "verifying", "baseline", "active"]
    assert (device.log.state.get("tube.number"), device.tube_count) == (2, 2)
    output = daily(device, "tube.output")
    assert output[START - 1] == pytest.approx(0.96, abs=0.002)
    assert output[-1] == pytest.approx(1, abs=0.002)
    verified = next(
        entry for entry in device.log.entries if entry.fact.data.get("to") == "verifying"
    )
    after = [
        entry.fact
        for entry in device.log.entries[verified.n :]
        if entry.fact.kind in ("qa", "lifecycle")
    ][1:]
    # three phantoms pass
    assert [fact.kind for fact in after[:4]] == ["qa", "qa", "qa", "lifecycle"]
    assert after[0].data["values"]["baseline.n"] == 1


def air_calibration() -> None:
    faults = (
        trouble("gain_drift", 3, 4, rate=0.004),
        trouble("ring", 3, hu=3.0),
        trouble("hu_step", 3, hu=2.0),
    )
    device = simulate_days(*faults, trouble("air_calibration"))
    # the first four of those days had no fault
    assert shift(device, "mean") == pytest.approx(-4 * 17 / 21, abs=0.7)
    assert daily(device, "qa.last.mean")[START:].mean() == pytest.approx(2, abs=0.3)
    assert (
        daily(device, "qa.last.ring")[START:].mean()
        < 0.5
        < 2
        < daily(device, "qa.last.ring")[5:START].mean()
    )


def water_calibration() -> None:
    faults = (
        trouble("hu_step", 3, hu=3.0),
        trouble("cupping", 3, hu=4.0),
        trouble("gain_drift", 3, 4, rate=0.004),
    )
    device = simulate_days(*faults, trouble("water_calibration"))
    assert daily(device, "qa.last.mean")[5:START].mean() == pytest.approx(3, abs=0.3)
    # the gain is left
    assert daily(device, "qa.last.mean")[START:].mean() == pytest.approx(4, abs=0.3)
    assert daily(device, "qa.last.air")[START:].mean() == pytest.approx(-1000, abs=0.3)
    assert daily(device, "qa.last.unif")[START:].mean() < 0.5


def software_upgrade() -> None:
    device = simulate_days(trouble("software_upgrade", software="VB10"), days=46, rules=USUAL)
    assert way(device) == ["baseline", "active"]
    assert device.log.state.get("config.software") == "VB10"
    assert device.log.state.maintenance[0]["kind"] == "software"
    other = simulate_days(trouble("software_upgrade", kernel="bone"))
    marks = daily(other, "learning.fingerprint")
    # the noise is finer: a jump, and the phantom passes
    assert marks[-1][1] - marks[START - 1][1] == pytest.approx(0.200, abs=0.015)
    assert other.log.state.get("config.kernel_group") == "bone"
    assert way(simulate_days(trouble("software_upgrade", kernel="bone"), days=46, rules=USUAL)) == [
        "baseline",
        "active",
    ]


def dose_change() -> None:
    device = simulate_days(trouble("dose_change", factor=0.5, qa=True))
    assert ratio(device) == pytest.approx(1.414, abs=0.04)
    assert abs(shift(device, "mean")) < 0.3
    patients_only = simulate_days(trouble("dose_change", factor=0.5))
    assert abs(ratio(patients_only) - 1) < 0.03
    assert patients_only.log.state.get("config.mas") == 50


def kvp_change() -> None:
    device = simulate_days(trouble("kvp_change", kvp=80.0, qa=True))
    protocol = PATIENT.protocol
    assert ratio(device) == pytest.approx(
        predict_phantom_noise(replace(protocol, kvp=80)) / predict_phantom_noise(protocol), rel=0.04
    )
    assert device.log.state.get("config.kvp") == 80


def kernel_change() -> None:
    for kernel, wider, frequency in (("bone", 4.03, 0.550), ("soft", 0.65, 0.276)):
        device = simulate_days(trouble("kernel_change", kernel=kernel, qa=True))
        assert ratio(device) == pytest.approx(wider, abs=0.04)
        assert daily(device, "qa.last.nps_f")[START:].mean() == pytest.approx(frequency, abs=0.015)
        assert device.log.state.get("config.kernel_group") == kernel
    assert shift(device, "mean") == pytest.approx(-0.4, abs=0.3)


def missed_qa() -> None:
    quiet, stale = (
        simulate_days(trouble("missed_qa"), days=START + days, rules=USUAL) for days in (2, 4)
    )
    # 48 h
    assert (quiet.log.state.get("qa.status"), stale.log.state.get("qa.status")) == ("pass", "stale")
    assert (compute_device_quality(quiet.log.state), compute_device_quality(stale.log.state)) == (
        1,
        0.5,
    )


def outage() -> None:
    device = simulate_days(trouble("outage", START, START + 3), days=33, rules=USUAL)
    assert way(device)[:3] == ["offline", "verifying", "active"]
    assert way(simulate_days(trouble("outage", START, START + 3), days=START + 1, rules=USUAL)) == [
        "offline"
    ]


SIGNATURES: dict[str, Callable[[], None]] = {
    signature.__name__: signature
    for signature in (
        hu_drift,
        hu_step,
        gain_drift,
        ring,
        cupping,
        tube_wear,
        tube_failure,
        tube_replace,
        air_calibration,
        water_calibration,
        software_upgrade,
        dose_change,
        kvp_change,
        kernel_change,
        missed_qa,
        outage,
    )
}


def test_every_scanner_fault_kind_has_test_case() -> None:
    assert set(SIGNATURES) == set(FAULT_KINDS)


@pytest.mark.parametrize("kind", SIGNATURES)
@pytest.mark.slow
def test_each_scanner_fault_has_expected_effect_on_phantom_qa(kind: str) -> None:
    SIGNATURES[kind]()
