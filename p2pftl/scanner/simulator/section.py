"""The `device` section of a scenario, and validation of scanner incidents."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError, ScenarioError
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, DataSource
from p2pftl.scanner.qa import protocol as phantoms
from p2pftl.scanner.simulator.config import SimulationConfig
from p2pftl.scanner.simulator.faults import (
    ScheduledFault,
    affects_images,
    explain_why_fault_needs_rescan,
    validate_faults,
)
from p2pftl.topology.device_incidents import convert_to_seconds
from p2pftl.topology.incidents import DeviceFault, Incident
from p2pftl.topology.simulated_network import SimulatedNetwork

DAY_DIGITS = 9  # so that days converted to seconds and back are the same days


@dataclass(frozen=True)
class DeviceSection:
    """Settings of the simulated CT scanner that each twin mirrors.

    Attributes:
        day_s: length of one simulated scanner day (a device day), virtual seconds
        history: number of device days simulated before the run starts
        measure: how the daily phantom scan is measured. "sampled" draws the measurements from their
            distribution. "image" simulates and analyses an image, which is slower.
        quarantine: whether a twin excludes the studies acquired during a quarantine of its scanner,
            and sends no model updates while the quarantine lasts
    """

    day_s: Annotated[float, Interval(ge=1e-3, le=1e9)] = 86_400.0
    history: Annotated[int, Interval(ge=0, le=10_000)] = 25
    measure: Literal["sampled", "image"] = "sampled"
    quarantine: bool = True
    lazy_imports: ClassVar[tuple[str, ...]] = (
        "scipy.interpolate",
        "p2pftl.scanner.simulator.device",
        "p2pftl.twin.scanner_link",
    )

    def build_simulation_config(self, scanner: AcquisitionSettings) -> SimulationConfig:
        """Build the simulation settings for a scanner with the given clinical scan settings."""
        return SimulationConfig(
            day_s=self.day_s,
            measure=self.measure,
            protocol=phantoms.PhantomProtocol.from_scanner(scanner),
            history=self.history,
        )


def find_fault_conflicts(scenario: Any) -> Iterator[Conflict]:
    """Yield a conflict for each scanner incident that lacks a `device` section or HU images."""
    source = scenario.data.source
    for index, incident in enumerate(
        convert_to_seconds(scenario.incidents, scenario.seconds_per_day)
    ):
        faults = [effect for effect in incident.effects() if isinstance(effect, DeviceFault)]
        kind = incident.kind
        path = ("incidents", index, "kind")
        changes_images = any(affects_images(fault.kind, fault.params) for fault in faults)
        if changes_images and source.is_grey and not source.can_rescan:
            data = get_policy_name(source)
            problem = f"{kind} changes CT numbers, but the images of data: {data} have none"
            yield Conflict(
                path, problem, "use synthetic_ct or dicom data, or pictures with data.hu_window"
            )
        elif faults and scenario.device is None:
            problem = f"{kind} needs simulated scanners, but the scenario has none"
            yield Conflict(path, problem, "add `device: {}`")


def convert_device_faults(
    faults: Sequence[DeviceFault], device: DeviceSection
) -> tuple[ScheduledFault, ...]:
    """Convert the faults of a device from virtual seconds to device days.

    Raises:
        ScenarioError: E109, E110, E118 or E126 if a device cannot have such a fault
    """
    return tuple(
        ScheduledFault(
            fault.kind,
            _convert_to_device_day(fault.start, device),
            _convert_to_device_day(fault.stop, device),
            fault.params,
        )
        for fault in faults
    )


def check_devices(
    scenario: Any,
    incidents: Sequence[Incident],
    catalogue: Catalogue,
    scanners: Mapping[str, AcquisitionSettings],
) -> None:
    """Check that each scanner incident can be simulated and applied to the scenario's images.

    Args:
        incidents: the scenario's incidents, with times in virtual seconds

    Raises:
        DataError: E336 if a fault changes Hounsfield units, but the images have none
        ScenarioError: E118 if a fault exceeds the range of the simulation;
            E128 if existing images cannot be changed in this way
    """
    faults_by_twin: dict[str, list[DeviceFault]] = {}
    for index, incident in enumerate(incidents):
        where = f"incidents[{index}]"
        for fault in (effect for effect in incident.effects() if isinstance(effect, DeviceFault)):
            _check_studies(scenario, fault, catalogue, where)
            faults = faults_by_twin.setdefault(fault.twin, [])
            faults.append(fault)
            if scenario.device is None:
                continue
            try:
                _check_faults(scenario.device, scanners[fault.twin], faults)
            except P2pftlError as error:
                raise type(error)(
                    error.code, f"{incident.kind}: {error.problem}", where=where, fix=error.fix
                ) from None


def _check_faults(
    device: DeviceSection, scanner: AcquisitionSettings, faults: Sequence[DeviceFault]
) -> None:
    protocol = device.build_simulation_config(scanner).protocol
    validate_faults(scanner, protocol, convert_device_faults(faults, device))


def list_faults_without_image_effect(
    scenario: Any, simulated_network: SimulatedNetwork, catalogue: Catalogue
) -> list[str]:
    """Return warnings about scanner faults that will not affect any patient image."""
    if scenario.incidents_rescan_archive:
        return []
    if scenario.arrivals is None:
        return [
            f"no image shows the {fault.kind} of {fault.twin}: without `arrivals` no study is"
            " acquired after it"
            for name in simulated_network.topology.names
            for fault in simulated_network.device_faults(name)
            if affects_images(fault.kind, fault.params)
        ]
    if scenario.device is not None and not _has_ct_numbers(scenario, catalogue):
        return ["these images have no CT numbers: changes of a scanner are seen only in phantoms"]
    return []


def describe_devices(
    device: DeviceSection, scanners: Mapping[str, AcquisitionSettings]
) -> dict[str, dict[str, object]]:
    """Describe each twin's simulated scanner for the run plan. This imports torch."""
    return {name: _describe_device(device, scanner) for name, scanner in scanners.items()}


def _describe_device(device: DeviceSection, scanner: AcquisitionSettings) -> dict[str, object]:
    from p2pftl.scanner.simulator.phantom_sampling import adapt_qa_policy

    config = device.build_simulation_config(scanner)
    policy = adapt_qa_policy(config.policy, config.protocol)
    return {
        "day_s": config.day_s,
        "history": config.history,
        "measure": config.measure,
        "protocol": {k: v for k, v in asdict(config.protocol).items() if k != "mtf" or v},
        "limits": asdict(policy.limits),
        "charts": asdict(policy.charts),
    }


def _convert_to_device_day(t: float, device: DeviceSection) -> float:
    return round(t / device.day_s, DAY_DIGITS) + device.history


def _has_ct_numbers(scenario: Any, catalogue: Catalogue) -> bool:
    return catalogue.unit == "HU" or bool(scenario.data.source.can_rescan)


def _check_studies(scenario: Any, fault: DeviceFault, catalogue: Catalogue, where: str) -> None:
    source = scenario.data.source
    if affects_images(fault.kind, fault.params) and not _has_ct_numbers(scenario, catalogue):
        problem = (
            f"{fault.kind} changes Hounsfield units, but the {get_policy_name(source)} data are"
            " grey values"
        )
        raise DataError(
            codes.NEEDS_HU_AND_SPACING,
            problem,
            where=where,
            fix="remove the incident, or use synthetic_ct or dicom data",
        )
    # A new scan must be simulated from the true anatomy, which only some data sources provide.
    if (
        (scenario.arrivals is not None or scenario.incidents_rescan_archive)
        and not (source.can_rescan and "kernel" in fault.params)
        and (change := explain_why_fault_needs_rescan(fault.kind, fault.params))
        and type(source).load_anatomy is DataSource.load_anatomy
    ):
        problem = f"{fault.kind}: existing images cannot be given {change}"
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            problem,
            where=where,
            fix="use synthetic_ct data, or remove the incident",
        )
