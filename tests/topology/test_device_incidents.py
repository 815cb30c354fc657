"""Scanner incidents: descriptions, time units and support by the simulator."""

import math
from dataclasses import MISSING, fields
from typing import Any

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.scanner.simulator.faults import FAULT_KINDS, INSTANT_FAULTS, ScheduledFault
from p2pftl.topology.device_incidents import (
    TIME_FIELDS,
    DeviceIncident,
    HuDrift,
    LastingDeviceIncident,
    MissedQa,
    RingArtefact,
    TubeFailure,
    TubeWear,
    convert_to_seconds,
)
from p2pftl.topology.incidents import DeviceFault, Outage
from tests.support.topology.device_incidents import CLASSES, SENTENCES, A

IDS = [incident.kind for incident, _ in SENTENCES]


@pytest.mark.parametrize(("incident", "sentence"), SENTENCES, ids=IDS)
def test_scanner_incident_has_human_readable_description(
    incident: DeviceIncident, sentence: str
) -> None:
    assert incident.describe() == sentence


@pytest.mark.parametrize(("incident", "sentence"), SENTENCES, ids=IDS)
def test_every_scanner_incident_converts_to_simulator_fault(
    incident: DeviceIncident, sentence: str
) -> None:
    (fault,) = incident.to_seconds(60.0).effects()
    assert isinstance(fault, DeviceFault)
    trouble = ScheduledFault(fault.kind, fault.start, fault.stop, fault.params)
    assert all(trouble[name] == value for name, value in fault.params.items())


def test_scanner_incident_types_and_parameters_match_simulator_fault_kinds() -> None:
    # an outage is the twin's, its scanner goes on
    assert {cls.kind for cls in CLASSES} == FAULT_KINDS.keys() - {"outage"}
    assert {
        cls.kind for cls in CLASSES if not issubclass(cls, LastingDeviceIncident)
    } == INSTANT_FAULTS
    for cls in CLASSES:
        own = {item.name: item.default for item in fields(cls) if item.name not in TIME_FIELDS}
        assert own.keys() == FAULT_KINDS[cls.kind].keys()
        for name, default in FAULT_KINDS[cls.kind].items():
            assert own[name] == default or default in (None, {}), (cls.kind, name)
            assert own[name] is not MISSING or default in (None, {}), (cls.kind, name)


def test_incident_times_convert_from_days_to_simulated_seconds() -> None:
    drift = HuDrift(A, day=30, until_day=40.5, rate=0.5)
    assert drift.to_seconds(3600.0) == HuDrift(A, 108_000, 145_800, rate=0.5)
    assert drift.to_seconds(3600.0).time_span() == (108_000, 145_800)
    assert HuDrift(A, 7).to_seconds(3600.0) == HuDrift(A, 7)
    assert TubeFailure(A, day=2).to_seconds(10.0).time_span() == (20, 20)
    assert HuDrift(A, day=2).to_seconds(10.0).time_span() == (20, math.inf)
    assert convert_to_seconds([Outage(A, 5), TubeWear(A, day=1, share=1)], 10.0) == (
        Outage(A, 5),
        TubeWear(A, 10, share=1),
    )
    with pytest.raises(ValueError, match="device days"):
        drift.time_span()


def test_scanner_incident_yields_fault_with_kind_times_and_parameters() -> None:
    assert RingArtefact(A, 5, 9, hu=6, channels=3).effects() == (
        DeviceFault(A, "ring", 5, 9, {"hu": 6, "eps": 0.0, "channels": 3}),
    )
    assert TubeFailure(A, 5).effects() == (
        DeviceFault(A, "tube_failure", 5, math.inf, {"downtime_h": 0.0}),
    )


WRONG: list[tuple[type[DeviceIncident], dict[str, Any], str]] = [
    (MissedQa, {}, "E110"),
    (TubeFailure, {}, "E110"),
    (MissedQa, {"at": 1, "day": 1}, "E128"),
    (MissedQa, {"at": 1, "until_day": 2}, "E128"),
    (MissedQa, {"day": 1, "until": 2}, "E128"),
    (MissedQa, {"day": 2, "until_day": 2}, "E121"),
    (RingArtefact, {"at": 1}, "E128"),
    (RingArtefact, {"at": 1, "hu": 2, "eps": 0.1}, "E128"),
]


@pytest.mark.parametrize(("cls", "given", "code"), WRONG)
def test_scanner_incident_rejects_missing_or_conflicting_parameters(
    cls: type[DeviceIncident], given: dict[str, Any], code: str
) -> None:
    with pytest.raises(ScenarioError, match=code):
        cls(A, **given)
