"""Faults, services and protocol changes of a simulated scanner."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import ge, gt, le
from typing import Any, get_args, get_type_hints

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.kernel_table import Kernel, find_kernel
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.tube import (
    Tube,
)
from p2pftl.scanner.synthetic.hardware_condition import (
    RING_AT_50_MM,
    HardwareCondition,
    compute_ring_peak_hu,
)
from p2pftl.topology import device_incidents
from p2pftl.topology.device_incidents import DeviceIncident, LastingDeviceIncident

_INCIDENTS = {
    incident.kind: incident
    for incident in vars(device_incidents).values()
    if isinstance(incident, type) and issubclass(incident, DeviceIncident) and incident.kind
}
FAULT_KINDS: Mapping[str, Mapping[str, Any]] = {
    "outage": {},
    **{kind: incident.list_defaults() for kind, incident in _INCIDENTS.items()},
}
"""The parameters of each kind of fault, with their defaults; None if a parameter is required."""
INSTANT_FAULTS = frozenset(
    kind for kind, incident in _INCIDENTS.items() if not issubclass(incident, LastingDeviceIncident)
)
# Faults that act every day until they end or are repaired.
LASTING_FAULTS = frozenset({"hu_drift", "gain_drift", "missed_qa", "outage"})
# Faults that change the images acquired afterwards.
IMAGE_FAULTS = frozenset(
    {
        "hu_drift",
        "hu_step",
        "gain_drift",
        "ring",
        "cupping",
        "tube_wear",
        "dose_change",
        "kvp_change",
        "kernel_change",
    }
)
FAULTS_FIXED_BY_SERVICE: Mapping[str, frozenset[str]] = {
    "air_cal": frozenset({"gain_drift", "ring"}),
    "water_cal": frozenset({"hu_drift", "hu_step", "cupping"}),
    "tube_replace": frozenset({"tube_wear", "tube_failure"}),
}


@dataclass(frozen=True)
class ScheduledFault:
    """A fault, service or protocol change at a set time.

    Attributes:
        kind: a key of `FAULT_KINDS`
        day: device day on which it begins; fractions are allowed
        until: device day on which it ends
        params: parameters as listed in `FAULT_KINDS`; `fault["name"]` also gives defaults
    """

    kind: str
    day: float
    until: float = math.inf
    params: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Validate the kind, days and parameters of the fault.

        Raises:
            ScenarioError: E126 for an unknown kind, E118 for invalid days or parameter values, E109
                for an unknown parameter, E110 for a missing one
        """
        if self.kind not in FAULT_KINDS:
            raise ScenarioError(
                codes.UNKNOWN_POLICY,
                f"no such device incident: {self.kind}",
                fix="allowed: " + ", ".join(sorted(FAULT_KINDS)),
            )
        allowed = FAULT_KINDS[self.kind]
        if not self.day >= 0 or not self.until > self.day:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"{self.kind} has an invalid period: from day {self.day:g} until {self.until:g}",
                fix="allowed: 0 <= day < until",
            )
        if self.kind in INSTANT_FAULTS and math.isfinite(self.until):
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"{self.kind} is instantaneous and has no end time",
                fix="leave `until` out",
            )
        for name in self.params:
            if name not in allowed:
                raise ScenarioError(
                    codes.UNKNOWN_KEY,
                    f"{self.kind}: unknown key {name}",
                    fix="allowed: " + (", ".join(allowed) or "none"),
                )
        for name, default in allowed.items():
            if default is None and self.params.get(name) is None:
                raise ScenarioError(codes.WRONG_TYPE, f"{self.kind} needs the parameter {name}")
            value = self[name]
            if isinstance(value, int | float):
                _check_fault_parameter(self.kind, name, value)

    def __getitem__(self, name: str) -> Any:
        return self.params.get(name, FAULT_KINDS[self.kind][name])


def affects_images(kind: str, params: Mapping[str, object]) -> bool:
    """Return whether a fault of this kind changes the images acquired afterwards."""
    return kind in IMAGE_FAULTS or (kind == "software_upgrade" and bool(params.get("kernel")))


def explain_why_fault_needs_rescan(kind: str, params: Mapping[str, Any]) -> str:
    """Name the effect of a fault that cannot be simulated on existing images, or return ""."""
    if kind == "dose_change":
        return "a higher dose" if params["factor"] > 1 else ""
    if kind == "software_upgrade":
        return "another kernel" if params.get("kernel") else ""
    return {
        "kvp_change": "another tube voltage",
        "kernel_change": "another kernel",
    }.get(kind, "")


@dataclass(frozen=True)
class ScannerGroundTruth:
    """The true condition of a simulated scanner, which its twin observes only indirectly.

    Attributes:
        fails_at: damage at which this tube fails, equivalent seconds
        scanner: clinical protocol. Its calibration error is added when images are acquired, so
            `condition` leaves it out.
        offset: error of the water value, HU
        cupping: cupping artefact, HU
        ring: ring artefact at 50 mm from the centre, HU
        channels: number of channels that cause rings, 0 for all
        pattern: seed of the ring pattern
    """

    tube: Tube
    fails_at: float
    scanner: AcquisitionSettings
    offset: float = 0.0
    gain: float = 0.0
    cupping: float = 0.0
    ring: float = 0.0
    channels: int = 0
    pattern: int = 0
    software: str = "1"

    def condition(self, extra_offset: float = 0.0) -> HardwareCondition:
        """Return the hardware condition that images are acquired with.

        Args:
            extra_offset: additional error of the water value on this day, HU
        """
        return HardwareCondition(
            self.tube.relative_photon_output,
            self.gain,
            self.offset + extra_offset,
            self.cupping,
            self.ring,
            self.channels,
            self.pattern,
        )


def apply_fault(truth: ScannerGroundTruth, fault: ScheduledFault) -> ScannerGroundTruth:
    """Return the scanner's true condition after `fault` has started.

    Drifts are applied by `advance_fault`. Services and missed QA scans are handled by the
    simulator.
    """
    scanner = truth.scanner
    tube = truth.tube
    match fault.kind:
        case "hu_step":
            return replace(truth, offset=truth.offset + fault["hu"])
        case "ring":
            amplitude = fault["hu"] or compute_ring_peak_hu(
                fault["eps"], scanner.kernel_group, 50.0
            )
            ring = math.hypot(truth.ring, amplitude)
            return replace(truth, ring=ring, channels=int(fault["channels"]))
        case "cupping":
            return replace(truth, cupping=truth.cupping + fault["hu"])
        case "tube_wear":
            damage = tube.damage + fault["share"] * tube.wear.eta_s
            return replace(truth, tube=replace(tube, damage=damage))
        case "software_upgrade":
            truth = replace(truth, software=str(fault["software"]))
            return _change_protocol(truth, kernel=fault["kernel"] or scanner.kernel)
        case "dose_change":
            return _change_protocol(truth, dose=scanner.dose * fault["factor"])
        case "kvp_change":
            return _change_protocol(truth, kvp=fault["kvp"])
        case "kernel_change":
            return _change_protocol(truth, kernel=fault["kernel"])
    return truth


def end_fault(
    truth: ScannerGroundTruth, fault: ScheduledFault, original_scanner: AcquisitionSettings
) -> ScannerGroundTruth:
    """Return the scanner's true condition after `fault` has ended. Accumulated drift remains.

    Args:
        original_scanner: clinical protocol before all changes
    """
    match fault.kind:
        case "hu_step":
            return replace(truth, offset=truth.offset - fault["hu"])
        case "cupping":
            return replace(truth, cupping=truth.cupping - fault["hu"])
        case "ring":
            return replace(truth, ring=0.0, channels=0)
        case "dose_change":
            return _change_protocol(truth, dose=truth.scanner.dose / fault["factor"])
        case "kvp_change":
            return _change_protocol(truth, kvp=original_scanner.kvp)
        case "kernel_change":
            return _change_protocol(truth, kernel=original_scanner.kernel)
    return truth


def advance_fault(
    truth: ScannerGroundTruth, fault: ScheduledFault, days: float
) -> ScannerGroundTruth:
    """Return the scanner's true condition after `days` of drift. Other faults have no effect."""
    if fault.kind == "hu_drift":
        return replace(truth, offset=truth.offset + fault["rate"] * days)
    if fault.kind == "gain_drift":
        return replace(truth, gain=truth.gain + fault["rate"] * days)
    return truth


def apply_service(truth: ScannerGroundTruth, service: str, fails_at: float) -> ScannerGroundTruth:
    """Return the scanner's true condition after a calibration or tube replacement.

    Args:
        service: air_cal, water_cal or tube_replace; others change nothing
        fails_at: damage at which a new tube fails, equivalent seconds
    """
    if service == "air_cal":
        return replace(truth, gain=0.0, ring=0.0, channels=0, pattern=truth.pattern + 1)
    if service == "water_cal":
        scanner = replace(truth.scanner, hu_offset=0.0)
        return replace(truth, offset=0.0, cupping=0.0, scanner=scanner)
    if service == "tube_replace":
        return replace(truth, tube=Tube(wear=truth.tube.wear, t=truth.tube.t), fails_at=fails_at)
    return truth


def update_phantom_protocol(
    protocol: PhantomProtocol,
    fault: ScheduledFault,
    kernels: Mapping[str, Kernel],
    original_protocol: PhantomProtocol | None = None,
) -> PhantomProtocol:
    """Return the phantom protocol after a change of the clinical protocol or of the software.

    Args:
        original_protocol: the protocol to return to when the change ends, None when it begins

    Raises:
        ScenarioError: E118 for a protocol outside the range of the simulation
    """
    if fault.kind == "dose_change":
        factor = fault["factor"]
        mas = protocol.mas / factor if original_protocol else protocol.mas * factor
        return replace(protocol, mas=mas)
    if fault.kind == "kvp_change":
        return replace(protocol, kvp=original_protocol.kvp if original_protocol else fault["kvp"])
    if original_protocol:
        return replace(protocol, kernel=original_protocol.kernel, mtf=original_protocol.mtf)
    if not fault["kernel"]:
        return protocol
    kernel = find_kernel(fault["kernel"], kernels)
    return replace(protocol, kernel=kernel.group, mtf=kernel.mtf)


def validate_faults(
    scanner: AcquisitionSettings,
    protocol: PhantomProtocol,
    scheduled_faults: Sequence[ScheduledFault],
) -> None:
    """Check that no scheduled fault takes the scan settings outside the simulated range.

    Raises:
        ScenarioError: E118 for such a fault
    """
    truth = ScannerGroundTruth(Tube(), math.inf, scanner)
    phantom_protocol = protocol
    changes = []  # (day, index of the fault, whether it ends)
    for index, fault in enumerate(scheduled_faults):
        changes.append((fault.day, index, False))
        if math.isfinite(fault.until):
            changes.append((fault.until, index, True))
    for _, index, ends in sorted(changes):
        fault = scheduled_faults[index]
        truth = end_fault(truth, fault, scanner) if ends else apply_fault(truth, fault)
        if fault.params.get("qa") or fault.kind == "software_upgrade":
            original = protocol if ends else None
            phantom_protocol = update_phantom_protocol(
                phantom_protocol, fault, scanner.kernels, original
            )


def _check_fault_parameter(kind: str, name: str, value: float) -> None:
    """Raise ScenarioError E118 if `value` is outside the range that the incident declares."""
    if not math.isfinite(value):
        fix = "allowed: a finite number"
        raise ScenarioError(
            codes.OUT_OF_RANGE, f"{kind}: {name} = {value:g} is not finite", fix=fix
        )
    for limits in get_args(get_type_hints(_INCIDENTS[kind], include_extras=True)[name])[1:]:
        for bound, holds, sign in (("gt", gt, ">"), ("ge", ge, ">="), ("le", le, "<=")):
            if (limit := getattr(limits, bound, None)) is not None and not holds(value, limit):
                fix = f"must be {sign} {limit:g}"
                raise ScenarioError(
                    codes.OUT_OF_RANGE, f"{kind}: {name} = {value:g} is out of range", fix=fix
                )


def _change_protocol(truth: ScannerGroundTruth, **settings: Any) -> ScannerGroundTruth:
    """Return the simulated scanner's true state with the given scan settings changed.

    Raises:
        ScenarioError: E118 for settings outside the range of the simulation
    """
    scanner = replace(truth.scanner, **settings)
    valid = (
        70 <= scanner.kvp <= 140
        and 0 < scanner.dose < math.inf
        and scanner.kernel in (*RING_AT_50_MM, *scanner.kernels)
    )
    if not valid:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "a device incident leads to scan settings outside the range of the simulation",
            fix="allowed: 70..140 kV, a known kernel",
        )
    return replace(truth, scanner=scanner)


MIN_TUBE_OUTPUT = 0.85  # service replaces a tube whose measured output is below this


def build_config_values(truth: ScannerGroundTruth) -> dict[str, object]:
    """Return the scanner's current settings as `config.*` values of the device state."""
    scanner = truth.scanner
    optional: dict[str, object] = {} if scanner.pitch == 1 else {"config.pitch": scanner.pitch}
    if scanner.modulation:
        optional["config.modulation_strength"] = scanner.modulation
        optional["config.reference_mm"] = scanner.reference_mm
    if scanner.kernels:
        optional["config.kernel"] = scanner.kernel
    return optional | {
        "config.software": truth.software,
        "config.kernel_group": scanner.kernel_group,
        "config.kvp": scanner.kvp,
        "config.dose": scanner.dose,
        "config.mas": scanner.mas * scanner.dose,
        "config.slice_mm": scanner.slice_mm,
        "config.recon": "filtered backprojection",
    }


def describe_fault(fault: ScheduledFault) -> str:
    """Format the kind and parameters of a fault for the device log."""
    params = ", ".join(f"{name} {value}" for name, value in fault.params.items())
    return fault.kind.replace("_", " ") + (f": {params}" if params else "")


def choose_repairs(state: DeviceState, policy: QaPolicy) -> tuple[str, ...]:
    """Choose the repairs for a quarantined scanner from its recorded phantom results.

    The scanner is always calibrated. A tube with low output is replaced, and a new baseline is
    accepted if noise is the only alarm.
    """
    measured = state.get("qa.last.sd")
    expected = state.get("qa.baseline.sd")
    if state.get("qa.last.ring", 0.0) > policy.limits.ring_hu:
        return ("air_cal", "water_cal")  # rings also raise the noise
    if measured and expected and (expected / measured) ** 2 < MIN_TUBE_OUTPUT:
        return ("tube_replace", "air_cal", "water_cal")
    alarms = state.get("qa.alarms", [])
    if alarms and all("noise" in name for name in alarms):
        return ("air_cal", "water_cal", "baseline")
    return ("air_cal", "water_cal")
