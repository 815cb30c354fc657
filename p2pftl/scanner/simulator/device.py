"""Simulation of a scanner, day by day: phantom, patients, wear, drift, faults and service.

    scanner = SimulatedScanner.create_newly_installed("ct-03", seed=7,
    scanner=AcquisitionSettings()) while scanner.day < 730:
        scanner.simulate_day()

The device log holds the observations that a real scanner would provide: phantom readings, exposures
and services. The true condition of the hardware, `truth`, is known only to the simulation. Every
random draw is keyed by seed, name and day, so runs are reproducible. Device day d begins at virtual
time (d - history) * day_s.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.qa import lifecycle, water_phantom
from p2pftl.scanner.qa import update as qa_update
from p2pftl.scanner.qa.dosimeter import OUTPUT_DAYS, estimate_tube_output
from p2pftl.scanner.qa.health import summarize_health
from p2pftl.scanner.qa.lifecycle import TRUSTED_STATES, LifecycleTransition
from p2pftl.scanner.qa.protocol import PhantomProtocol, PhantomReading
from p2pftl.scanner.qa.verdicts import QaVerdict
from p2pftl.scanner.simulator.config import SimulationConfig
from p2pftl.scanner.simulator.faults import (
    FAULTS_FIXED_BY_SERVICE,
    LASTING_FAULTS,
    ScannerGroundTruth,
    ScheduledFault,
    advance_fault,
    apply_fault,
    apply_service,
    build_config_values,
    choose_repairs,
    describe_fault,
    end_fault,
    update_phantom_protocol,
)
from p2pftl.scanner.simulator.phantom_sampling import (
    adapt_qa_policy,
    sample_phantom_reading,
)
from p2pftl.scanner.state.log import DeviceLog, DeviceLogEntry
from p2pftl.scanner.state.tube import (
    SECONDS_PER_DAY,
    Tube,
    TubeConstants,
    sample_tube_lifetime,
    simulate_exposures,
)
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition

FIRST_PATIENT_S = 8 * 3600.0
PATIENT_INTERVAL_S = 600.0


class SimulatedScanner:
    """A simulated scanner and the device log of its twin.

    Attributes:
        truth: true condition of the hardware
        day: next device day to simulate
        original_scanner: clinical protocol before all changes
        ongoing_faults: indices in `scheduled_faults` of the faults that have started but not ended
        started_faults: indices in `scheduled_faults` of the faults that have started
        unrepaired_kinds: kinds of faults that no service has repaired
        policy: quality assurance policy, adapted to `protocol`
        state_since: device day on which the lifecycle state was entered
        peak_heat_share: highest anode heat of the day, relative to the heat capacity
        return_day: device day on which a repair or an outage is over
        pending_repairs: services to do before the scanner returns
        recent_noise: (measured, expected) noise of the last phantoms, HU
    """

    def __init__(
        self,
        name: str,
        seed: int,
        config: SimulationConfig,
        truth: ScannerGroundTruth,
        log: DeviceLog,
        scheduled_faults: Sequence[ScheduledFault],
    ) -> None:
        self.name = name
        self.seed = seed
        self.config = config
        self.truth = truth
        self.log = log
        self.original_scanner = truth.scanner
        self.day = 0
        self.scheduled_faults = tuple(scheduled_faults)
        self.ongoing_faults: frozenset[int] = frozenset()
        self.started_faults: frozenset[int] = frozenset()
        self.unrepaired_kinds: frozenset[str] = frozenset()
        self.protocol = config.protocol
        self.policy = adapt_qa_policy(config.policy, config.protocol)
        self.lifecycle_state = "commissioning"
        self.state_since = 0.0
        self.tube_count = 1
        self.peak_heat_share = 0.0
        self.return_day = 0.0
        self.pending_repairs: tuple[str, ...] = ()
        self.recent_noise: tuple[tuple[float, float], ...] = ()

    @classmethod
    def create_newly_installed(
        cls,
        name: str,
        *,
        seed: int,
        scanner: AcquisitionSettings | None = None,
        config: SimulationConfig | None = None,
        scheduled_faults: Sequence[ScheduledFault] = (),
    ) -> SimulatedScanner:
        """Create a simulated scanner that is newly installed on device day 0."""
        config = config or SimulationConfig()
        scanner = scanner or AcquisitionSettings()
        defaults = asdict(TubeConstants())
        wear = {key: value for key, value in asdict(config.wear).items() if value != defaults[key]}
        installed = -config.history * config.day_s + 0.0  # + 0.0: no negative zero
        log = DeviceLog.create(name, installed, wear=wear)
        truth = ScannerGroundTruth(
            Tube(wear=config.wear),
            sample_tube_lifetime(config.wear, make_generator(seed, "device", name, "tube", 1)),
            scanner,
            pattern=_draw_ring_pattern(seed, name),
        )
        device = cls(name, seed, config, truth, log, scheduled_faults)
        values = {
            "attributes.vendor": scanner.vendor,
            "attributes.installed": installed,
            "attributes.tube.cap_MHU": config.wear.cap_MHU,
            "attributes.tube.cool_MHU_min": config.wear.cool_MHU_min,
            "tube.number": 1,
            "tube.installed": installed,
            "tube.source": "sim",
            **build_config_values(truth),
        }
        device._record_values(0.0, values, quality="assumed")
        return device

    @property
    def condition(self) -> HardwareCondition:
        """Condition of the hardware for images acquired now.

        The calibration error of `truth.scanner` is not part of it: acquisition adds that.
        """
        return self.truth.condition(self._draw_daily_offset(self._current_day, 0))

    @property
    def scans_patients(self) -> bool:
        """Whether patients are scanned today."""
        return self.log.state.lifecycle in TRUSTED_STATES | {"commissioning"}

    def advance(self, t: float) -> list[DeviceLogEntry]:
        """Simulate until virtual time `t` and return the new entries of the log.

        Every device day that has begun by then is simulated as a whole.
        """
        known = len(self.log)
        while (self.day - self.config.history) * self.config.day_s <= t:
            self.simulate_day()
        # Round in the same way as the days of incidents are rounded when they are scheduled.
        self._apply_due_faults(round(t / self.config.day_s, 9) + self.config.history)
        return self.log.entries[known:]

    def simulate_day(self) -> None:
        """Simulate one device day: faults, service, phantom, patients, ageing, daily totals."""
        day = self.day
        self.peak_heat_share = 0.0
        self._apply_due_faults(day)
        self._service_scanner(day)
        if self.log.state.lifecycle not in ("offline", "maintenance", "retired"):
            self._calibrate(day)
            if not self._has_ongoing("missed_qa"):
                self._scan_phantom(day)
            if self.scans_patients:
                self._scan_patients(day)
        self._age_hardware(day)
        self._record_daily_totals(day)
        self._update_lifecycle_state(day)
        self.day = day + 1

    # ------------------------------------------------------------------ faults

    def _apply_due_faults(self, upto: float) -> None:
        """Start and end the scheduled scanner faults that are due by the given day."""
        while (change := self._find_next_change()) is not None and change[0] <= upto:
            day, index, ends = change
            if ends:
                self._end_fault(day, index)
            else:
                self._start_fault(day, index)
            self._update_lifecycle_state(day)

    def _find_next_change(self) -> tuple[float, int, bool] | None:
        """Return the next fault start or end as (device day, fault index, is an end)."""
        begins = [
            (fault.day, index, False)
            for index, fault in enumerate(self.scheduled_faults)
            if index not in self.started_faults
        ]
        ends = [(self.scheduled_faults[index].until, index, True) for index in self.ongoing_faults]
        return min(begins + ends, default=None)

    def _start_fault(self, day: float, index: int) -> None:
        fault = self.scheduled_faults[index]
        self.started_faults |= {index}
        self.unrepaired_kinds |= {fault.kind}
        self.truth = apply_fault(self.truth, fault)
        if fault.kind in LASTING_FAULTS or math.isfinite(fault.until):
            self.ongoing_faults |= {index}
            # `_age_hardware` advances a drift from the next full day. Cover the time until then.
            rest_of_day = min(math.ceil(day), fault.until) - day
            self.truth = advance_fault(self.truth, fault, rest_of_day)
        self._record_event(day, fault.kind, describe_fault(fault), dict(fault.params))
        self._apply_operational_effects(day, fault)

    def _end_fault(self, day: float, index: int) -> None:
        fault = self.scheduled_faults[index]
        self.ongoing_faults -= {index}
        self.unrepaired_kinds -= {fault.kind}
        self.truth = end_fault(self.truth, fault, self.original_scanner)
        if fault.kind.endswith("_change"):
            self._record_values(day, build_config_values(self.truth))
            if fault["qa"]:
                self._change_phantom_protocol(day, fault, ends=True)
        self._record_event(day, fault.kind, f"{fault.kind.replace('_', ' ')} is over")

    def _update_lifecycle_state(self, day: float) -> None:
        if self.lifecycle_state != self.log.state.lifecycle:
            self.lifecycle_state = self.log.state.lifecycle
            self.state_since = day

    def _apply_operational_effects(self, day: float, fault: ScheduledFault) -> None:
        """Apply a fault's effects on operation: downtime, services and protocol changes."""
        match fault.kind:
            case "tube_failure":
                self._fail_tube(day, fault["downtime_h"])
            case "tube_replace":
                repairs = ("tube_replace", "air_cal")
                reason = "planned tube replacement"
                self._stop_scanner(day, "maintenance", reason, fault["downtime_h"], repairs)
            case "outage":
                self._stop_scanner(day, "offline", "no contact", 24 * (fault.until - day), ())
            case "air_calibration":
                self._repair(day, "air_cal", 0.5, by="operator")
            case "water_calibration":
                self._repair(day, "water_cal", 0.5, by="operator")
            case "software_upgrade":
                self._record_service(
                    day, "software", part=self.truth.software, by="vendor", downtime_h=1.0
                )
                if self.log.state.lifecycle in ("active", "warn"):
                    self._record_transition(day, "baseline", "new software")
                # a new kernel reconstructs the phantom as well
                kernels = self.truth.scanner.kernels
                self._set_phantom_protocol(update_phantom_protocol(self.protocol, fault, kernels))
        if fault.kind.endswith("_change") or fault.kind == "software_upgrade":
            self._record_values(day, build_config_values(self.truth))
        if fault.kind.endswith("_change") and fault["qa"]:
            self._change_phantom_protocol(day, fault)

    # ------------------------------------------------------------------ the steps of a day

    def _service_scanner(self, day: int) -> None:
        """Start maintenance on a quarantined scanner, or finish a repair that is due."""
        state = self.log.state.lifecycle
        ageing = self.config.ageing
        if state == "quarantined" and day >= self.state_since + ageing.service_days:
            repairs = choose_repairs(self.log.state, self.policy)
            shortest, longest = ageing.tube_h if "tube_replace" in repairs else ageing.repair_h
            hours = float(self._make_generator("repair", day).uniform(shortest, longest))
            self._stop_scanner(day, "maintenance", "service was called", hours, repairs)
            return
        stopped = state in ("maintenance", "offline")
        if not stopped or day < self.return_day or self._has_ongoing("outage"):
            return
        for kind in self.pending_repairs:
            self._repair(day, kind, 24 * (day - self.state_since), by="service")
        if self.pending_repairs and state == "offline":
            self._record_transition(day, "maintenance", "service is here")
        self.pending_repairs = ()
        self._record_transition(day, "verifying", "phantoms must pass first")

    def _calibrate(self, day: int) -> None:
        """Run the routine air calibration if due. It removes only the rings due to ageing."""
        due = day and day % self.config.ageing.air_days == 0
        if not due or self.log.state.lifecycle not in TRUSTED_STATES:
            return
        if "ring" not in self.unrepaired_kinds:
            self.truth = replace(self.truth, ring=0.0, channels=0)
        values = {
            "calibration.last_air": self._to_virtual_time(day),
            "calibration.source": "sim",
        }
        self._record_values(day, values)

    def _scan_phantom(self, day: int) -> None:
        """Scan and check the daily phantom, repeating the scan after a control chart alarm."""
        reading = self._measure_phantom(day, 0)
        verdict = qa_update.assess_and_log_phantom_reading(
            self.log,
            reading,
            self._to_virtual_time(day),
            self.policy,
            expected=water_phantom.predict_phantom_noise(self.protocol),
            scan_repeat=lambda: self._measure_phantom(day, 1),
            source="sim",
        )
        if output := self._estimate_output(reading, verdict):
            self._record_values(day, output, quality="derived")

    def _scan_patients(self, day: int) -> None:
        """Simulate one day of patient scans, which wear the X-ray tube and may make it fail."""
        workload = self.config.workload
        generator = self._make_generator("patients", day)
        count = int(generator.poisson(workload.exams))
        starts = day * SECONDS_PER_DAY + FIRST_PATIENT_S + PATIENT_INTERVAL_S * np.arange(count)
        kvp = generator.choice(workload.kvp, count)
        ma = np.clip(generator.normal(*workload.ma, count), 60, 400)
        seconds = np.clip(generator.normal(*workload.seconds, count), 2, 15)
        exposed = simulate_exposures(
            self.truth.tube, starts.tolist(), kvp.tolist(), ma.tolist(), seconds.tolist()
        )
        self.peak_heat_share = exposed.peak_heat_share
        tube = exposed.tube
        scan_s = tube.scan_s - self.truth.tube.scan_s
        arcs = int(generator.poisson(tube.arc_rate() * scan_s))
        self.truth = replace(self.truth, tube=replace(tube, arcs=tube.arcs + arcs))
        if tube.damage >= self.truth.fails_at:
            self._record_event(day, "tube_failure", "the tube failed", {"damage": tube.damage})
            self._fail_tube(day, 0.0)

    def _age_hardware(self, day: int) -> None:
        """Advance ongoing drifts and normal hardware ageing by one day."""
        for index in sorted(self.ongoing_faults):
            fault = self.scheduled_faults[index]
            self.truth = advance_fault(self.truth, fault, min(1.0, fault.until - day))
        ageing = self.config.ageing
        generator = self._make_generator("age", day)
        tube = self.truth.tube
        by_use = self.config.workload.mean_daily_damage(self.config.wear)
        self.truth = replace(
            self.truth,
            tube=replace(tube, damage=tube.damage + max(0.0, tube.wear.ageing_per_day - by_use)),
            offset=self.truth.offset + ageing.walk_hu * float(generator.standard_normal()),
            ring=math.hypot(self.truth.ring, ageing.ring_hu),
        )

    def _record_daily_totals(self, day: int) -> None:
        """Record tube totals, an overdue phantom and the health at the end of the day."""
        t = self._to_virtual_time(day)
        tube = self.truth.tube.cool_until((day + 1) * SECONDS_PER_DAY)
        self.truth = replace(self.truth, tube=tube)
        qa_update.record_overdue_phantom(
            self.log, t, self.config.day_s, self.config.policy, source="sim"
        )
        totals = {
            "tube.heat_J": tube.heat_J,
            "tube.scan_s": tube.scan_s,
            "tube.mAs": tube.mAs,
            "tube.energy_J": tube.energy_J,
            "tube.exposures": tube.exposures,
            "tube.arcs": tube.arcs,
            "tube.damage": tube.damage,
            "tube.output": tube.relative_photon_output,
            "tube.heat_share": tube.heat_J / tube.wear.heat_capacity,
            "tube.heat_peak": self.peak_heat_share,
        }
        self._record_values(day, totals, quality="derived")
        per_day = self.config.workload.mean_daily_damage(self.config.wear)
        health = summarize_health(self.log.state, t, self.config.day_s, self.config.policy, per_day)
        self._record_values(day, health, quality="derived")

    # ------------------------------------------------------------------ phantoms

    def _measure_phantom(self, day: int, number: int) -> PhantomReading:
        offset = self._draw_daily_offset(day, number) + self.truth.scanner.hu_offset
        condition = self.truth.condition(offset)
        protocol = self.protocol
        generator = self._make_generator("phantom", day, number)
        if self.config.measure == "sampled":
            return sample_phantom_reading(protocol, generator, condition)
        image = water_phantom.scan_water_phantom(protocol, generator, condition)[0]
        return water_phantom.measure_water_phantom(
            image, protocol.pixel_mm, roi_mm2=protocol.roi_mm2, edge_mm=protocol.edge_mm
        )

    def _estimate_output(self, reading: PhantomReading, verdict: QaVerdict) -> dict[str, object]:
        """Estimate the X-ray tube's output from phantom noise, or return {} if not yet known."""
        if verdict.baseline.n < self.policy.charts.days:
            return {}
        noise = (reading.sd, verdict.baseline.sd)
        self.recent_noise = (*self.recent_noise, noise)[-OUTPUT_DAYS:]
        output = estimate_tube_output(
            [measured for measured, _ in self.recent_noise],
            [expected for _, expected in self.recent_noise],
        )
        return {"tube.output_hat": output.value, "tube.output_sd": output.sd} if output else {}

    def _change_phantom_protocol(
        self, day: float, fault: ScheduledFault, *, ends: bool = False
    ) -> None:
        """Switch phantom scans to the changed clinical protocol and start a new baseline."""
        original = self.config.protocol if ends else None
        kernels = self.truth.scanner.kernels
        self._set_phantom_protocol(update_phantom_protocol(self.protocol, fault, kernels, original))
        self._record_service(day, "baseline", by="physicist", note="another protocol")
        if self.log.state.lifecycle in ("active", "warn"):
            self._record_transition(day, "baseline", "another protocol")

    def _set_phantom_protocol(self, protocol: PhantomProtocol) -> None:
        self.protocol = protocol
        self.policy = adapt_qa_policy(self.config.policy, protocol)
        self.recent_noise = ()

    # ------------------------------------------------------------------ service

    def _fail_tube(self, day: float, downtime_h: float) -> None:
        """Take the scanner offline until its failed X-ray tube is replaced.

        If `downtime_h` is 0, the downtime is chosen at random.
        """
        hours = downtime_h or float(
            self._make_generator("failure", int(day)).uniform(*self.config.ageing.tube_h)
        )
        repairs = ("tube_replace", "air_cal", "water_cal")
        self._stop_scanner(day, "offline", "the tube failed", hours, repairs)

    def _stop_scanner(
        self, day: float, to: str, reason: str, hours: float, repairs: tuple[str, ...]
    ) -> None:
        if to not in lifecycle.LIFECYCLE_TRANSITIONS[self.log.state.lifecycle]:
            return  # it is already stopped
        self.return_day = day + hours / 24
        self.pending_repairs = repairs
        self._record_transition(day, to, reason)

    def _repair(self, day: float, kind: str, hours: float, *, by: str) -> None:
        if kind == "tube_replace":
            self.tube_count += 1
        if kind in lifecycle.REBASELINING_SERVICES:
            self.recent_noise = ()
        generator = self._make_generator("tube", self.tube_count)
        fails_at = sample_tube_lifetime(self.config.wear, generator)
        self.truth = apply_service(self.truth, kind, fails_at)
        fixed = FAULTS_FIXED_BY_SERVICE.get(kind, frozenset())
        self.ongoing_faults = frozenset(
            index for index in self.ongoing_faults if self.scheduled_faults[index].kind not in fixed
        )
        self.unrepaired_kinds -= fixed
        self._record_service(day, kind, by=by, downtime_h=hours)

    # ------------------------------------------------------------------ helpers

    def _has_ongoing(self, kind: str) -> bool:
        return any(self.scheduled_faults[index].kind == kind for index in self.ongoing_faults)

    @property
    def _current_day(self) -> int:
        """The device day that was simulated last."""
        return max(self.day - 1, 0)

    def _draw_daily_offset(self, day: int, number: int) -> float:
        """Sample the random HU offset of one water phantom scan."""
        generator = self._make_generator("jitter", day, number)
        return self.config.ageing.day_hu * float(generator.standard_normal())

    def _to_virtual_time(self, day: float) -> float:
        return (day - self.config.history) * self.config.day_s

    def _make_generator(self, *key: str | int) -> np.random.Generator:
        return make_generator(self.seed, "device", self.name, *key)

    def _record_values(
        self, day: float, values: Mapping[str, object], *, quality: str = ""
    ) -> None:
        data = {"values": values, "quality": quality} if quality else {"values": values}
        self.log.append_event("observed", self._to_virtual_time(day), "sim", data)

    def _record_event(
        self, day: float, kind: str, text: str, params: Mapping[str, object] | None = None
    ) -> None:
        data: dict[str, object] = {"kind": kind, "text": text}
        if params is not None:
            data["params"] = params
        self.log.append_event("happened", self._to_virtual_time(day), "sim", data)

    def _record_service(self, day: float, kind: str, **details: Any) -> None:
        lifecycle.record_maintenance(
            self.log, self._to_virtual_time(day), kind, source="sim", **details
        )

    def _record_transition(self, day: float, to: str, reason: str) -> None:
        transition = LifecycleTransition(to, reason)
        lifecycle.record_transition(self.log, self._to_virtual_time(day), transition, source="sim")


def _draw_ring_pattern(seed: int, name: str) -> int:
    return int(make_generator(seed, "device", name, "channels").integers(2**31))
