"""Simulate a few scanners over months, and write their logs and phantom images as example data.

All data is marked as synthetic: facts have the source "sim", images "SYNTHETIC" in their headers.
"""

import math
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import date, timedelta
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, ScenarioError, UsageError, suggest_name
from p2pftl.core.utils.rng import make_generator
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.qa import water_phantom
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.simulator.faults import FAULT_KINDS, ScheduledFault
from p2pftl.scanner.state.log import append_log_entries
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice

MAX_PARAMETER = 1e6
SIGNED_PARAMETERS = frozenset({"rate", "hu"})
FIRST_DATE = date(2020, 1, 1)  # day 0 in the headers of phantoms
FLEET_SCANNERS = (
    AcquisitionSettings("SIEMENS", "standard", mas=100, slice_mm=1.5),
    AcquisitionSettings("GE", "soft", mas=120, slice_mm=2.5),
    AcquisitionSettings("PHILIPS", "bone", mas=150, slice_mm=1.0),
    AcquisitionSettings("TOSHIBA", "standard", mas=110, slice_mm=2.0),
)
_EXAMPLE = 'as in "hu_drift twin=ct-02 at=60 rate=0.5"'


@dataclass(frozen=True)
class FleetIncident:
    """A scheduled fault and the name of the scanner that it affects."""

    twin: str
    scheduled_fault: ScheduledFault


def simulate_fleet(
    out: Path,
    *,
    scanners: int,
    days: int,
    seed: int,
    incidents: Sequence[FleetIncident] = (),
    phantom_days: int = 0,
    say: Callable[[str], None],
) -> None:
    """Simulate scanners and write their device logs. The output is deterministic.

    Args:
        out: folder for the logs ct-01.device.jsonl and so on
        days: device days to simulate
        phantom_days: number of last days whose water phantoms are written as DICOM to
            `out`/phantoms

    Raises:
        UsageError: E510 if the folder cannot be written, E601 if it holds such logs
        ScenarioError: E120 for an incident of an unknown scanner, E118 for an impossible one
        CheckpointError: E509 if a file cannot be written
    """
    names = [f"ct-{number:02}" for number in range(1, scanners + 1)]
    for incident in incidents:
        if incident.twin not in names:
            raise ScenarioError(
                codes.UNKNOWN_TWIN,
                f"an incident names an unknown scanner: {incident.twin}",
                fix=suggest_name(incident.twin, names),
            )
    paths = [out / f"{name}{DEVICE_LOG_SUFFIX}" for name in names]
    _prepare_log_folder(out, paths)
    devices = []
    for number, name in enumerate(names):
        faults = [incident.scheduled_fault for incident in incidents if incident.twin == name]
        device = SimulatedScanner.create_newly_installed(
            name,
            seed=seed,
            scanner=FLEET_SCANNERS[number % len(FLEET_SCANNERS)],
            scheduled_faults=faults,
        )
        while device.day < days:
            device.simulate_day()
            stopped = device.log.state.lifecycle in ("offline", "maintenance", "retired")
            if device.day > days - phantom_days and not stopped:
                _write_phantom_image(device, out / "phantoms" / name)
        devices.append(device)
        state = device.log.state
        say(
            f"{name}: {format_count(days, 'day')}, {len(device.log)} entries,"
            f" {format_count(len(state.maintenance), 'service')}, now {state.lifecycle}"
        )
    for device, path in zip(devices, paths, strict=True):
        append_log_entries(path, device.log, 0)


def parse_incident(text: str) -> FleetIncident:
    """Parse an incident of the form `KIND twin=NAME at=DAY [until=DAY] [KEY=VALUE ...]`.

    Raises:
        ScenarioError: E105 for another form; E109, E110, E112, E118, E121, E126 for an unknown kind
            or key, a missing key or an invalid value
    """
    kind, params = _split_incident_text(text)
    if kind not in FAULT_KINDS:
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"no such incident: {kind}",
            where="--incident",
            fix=suggest_name(kind, FAULT_KINDS),
        )
    for name in ("twin", "at"):
        if name not in params:
            raise ScenarioError(
                codes.WRONG_TYPE,
                f"{kind} needs the parameter {name}",
                where="--incident",
                fix=_EXAMPLE,
            )
    twin = params.pop("twin")
    at = _parse_number_in_range("at", params.pop("at"))
    until = _parse_number_in_range("until", params.pop("until", "inf"), math.inf)
    if at < 0 or until <= at:
        raise ScenarioError(
            codes.INVALID_INCIDENT_TIME,
            f"{kind} has an invalid period: from day {at:g} until day {until:g}",
            where="--incident",
            fix="allowed: 0 <= at < until",
        )
    allowed = FAULT_KINDS[kind]
    unknown = [name for name in params if name not in allowed]
    if unknown:
        fix = suggest_name(unknown[0], (*allowed, "twin", "at", "until"))
        raise ScenarioError(
            codes.UNKNOWN_KEY, f"{kind}: unknown key {unknown[0]}", where="--incident", fix=fix
        )
    values = {name: _parse_parameter(name, text, allowed[name]) for name, text in params.items()}
    return FleetIncident(twin, ScheduledFault(kind, at, until, values))


def _write_phantom_image(device: SimulatedScanner, folder: Path) -> None:
    """Simulate a water phantom scan with the current faults, and write it as a DICOM file."""
    protocol = device.protocol
    generator = make_generator(device.seed, "fleet", device.name, "phantom", device.day)
    image = water_phantom.scan_water_phantom(protocol, generator, device.condition)[0]
    scanner = replace(protocol.scanner, vendor=device.truth.scanner.vendor)
    identity = ("fleet", device.seed, device.name, device.day)
    study = DicomStudy("WATER", identity, "O", 0, "water phantom")
    data = create_ct_slice(image, scanner, study, 1, 0.0, protocol.pixel_mm, quality_control=True)
    data.DeviceSerialNumber = f"SYNTH-{device.name}"
    data.StudyDescription = "Water phantom, synthetic"
    data.ProtocolName = "QA"
    del data.BodyPartExamined
    data.Laterality = ""  # DICOM validators require it without a body part
    for prefix in ("InstanceCreation", "Study", "Series", "Acquisition", "Content"):
        setattr(data, f"{prefix}Date", f"{FIRST_DATE + timedelta(days=device.day):%Y%m%d}")
        setattr(data, f"{prefix}Time", "070000")
    problem = CheckpointError(
        codes.DISK_FULL,
        "a phantom image cannot be written",
        where=folder.name,
        fix="free some space",
    )
    try:
        folder.mkdir(parents=True, exist_ok=True)
        data.save_as(folder / f"day-{device.day:04}.dcm", enforce_file_format=True)
    except OSError as failure:
        raise problem from failure


def _split_incident_text(text: str) -> tuple[str, dict[str, str]]:
    try:
        kind, *rest = shlex.split(text)
    except ValueError:
        kind = ""
        rest = []
    pairs = [word.partition("=") for word in rest]
    if not kind or "=" in kind or not all(name and value for name, _, value in pairs):
        raise ScenarioError(
            codes.SYNTAX_ERROR,
            "an incident must have the form KIND KEY=VALUE ...",
            where="--incident",
            fix=_EXAMPLE,
        )
    return kind, {name: value for name, _, value in pairs}


def _parse_parameter(name: str, value: str, default: object) -> object:
    if isinstance(default, str) or name == "kernel":
        return value
    if isinstance(default, bool):
        if value not in ("true", "false"):
            raise ScenarioError(
                codes.AMBIGUOUS_TEXT,
                f"the incident parameter {name} = {value} is not a boolean",
                where="--incident",
                fix="allowed: true, false",
            )
        return value == "true"
    low = -MAX_PARAMETER if name in SIGNED_PARAMETERS else 0.0
    return _parse_number_in_range(name, value, low=low)


def _parse_number_in_range(
    name: str, value: str, high: float = MAX_PARAMETER, low: float = 0.0
) -> float:
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    if not low <= number <= high:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            f"the incident parameter {name} = {value} is not a number in the allowed range",
            where="--incident",
            fix=f"allowed: a number from {low:g} to {MAX_PARAMETER:g}",
        )
    return number


def _prepare_log_folder(out: Path, paths: Sequence[Path]) -> None:
    """Create the output folder, and check that none of the append-only logs exists yet."""
    problem: UsageError
    try:
        out.mkdir(parents=True, exist_ok=True)
        existing = [path.name for path in paths if path.exists()]
    except OSError:
        problem = UsageError(
            codes.OUTPUT_NOT_WRITABLE,
            "the twins' folder cannot be written",
            where=out.name,
            fix="choose another --out",
        )
    else:
        if not existing:
            return
        problem = UsageError(
            codes.OUTPUT_EXISTS,
            f"the output folder already contains {existing[0]}",
            where=out.name,
            fix="choose another --out, or delete it",
        )
    raise problem
