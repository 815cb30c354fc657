"""The state of a device: its known values, each with time and source.

The state is never set directly. It is computed by applying the *facts*, the events recorded in the
device log, in order:

    state = apply_device_event(state, fact)
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.scanner.state.schema import QUALITIES, SOURCES, STATE_SCHEMA, ValueQuality
from p2pftl.scanner.state.tube import Tube, TubeConstants

TUBE_TOTALS = ("heat_J", "scan_s", "mAs", "energy_J", "exposures", "arcs", "damage")


@dataclass(frozen=True, slots=True)
class DeviceEvent:
    """One event recorded in a device log, such as an exposure, a QA result or a service.

    Attributes:
        kind: a key of `FACT_HANDLERS`
        t: time on the twin's clock, s (virtual time, or POSIX time for a real scanner)
        source: header, rdsr, qa, log, manual or sim
        data: JSON values with finite numbers; the fields depend on `kind`
    """

    kind: str
    t: float
    source: str
    data: Mapping[str, Any]


@dataclass(frozen=True)
class ValueRecord:
    """A value of the device state with its origin.

    Attributes:
        recorded_value: the value, None if missing
        t: time of the value, s; None if nothing was ever recorded
    """

    recorded_value: Any
    unit: str
    t: float | None
    source: str
    quality: ValueQuality


class QuarantineWindow(TypedDict):
    """A period (s) in which a scanner's images are not trusted. `until` is None while open."""

    since: float
    until: float | None
    reason: str


@dataclass(frozen=True)
class DeviceState:
    """The state of a device, computed from its log.

    Attributes:
        name: name of the twin, never a serial number
        revision: number of facts applied so far
        records: path in `STATE_SCHEMA` -> value
        maintenance: recorded services, oldest first
        quarantine: time windows {since, until, reason} whose images must not be used
        protocols: name of a phantom protocol -> its own values of qa.* and lifecycle.passes;
            empty for a simulated scanner
        failed_protocols: protocols that must pass before the device is trusted again
        observed_paths: each set of paths that were observed together, by its first entry number
    """

    name: str = ""
    revision: int = 0
    records: Mapping[str, ValueRecord] = field(default_factory=dict)
    maintenance: tuple[Mapping[str, Any], ...] = ()
    quarantine: tuple[QuarantineWindow, ...] = ()
    wear: TubeConstants = field(default_factory=TubeConstants)
    protocols: Mapping[str, DeviceState] = field(default_factory=dict)
    failed_protocols: frozenset[str] = frozenset()
    observed_paths: Mapping[int, frozenset[str]] = field(default_factory=dict)

    def get_record(self, path: str) -> ValueRecord:
        """Return the scanner value at `path` with its origin, marked "missing" if unset.

        Raises:
            KeyError: if `path` is not in the schema
        """
        return self.records.get(path) or ValueRecord(
            None, STATE_SCHEMA[path].unit, None, "", "missing"
        )

    def get(self, path: str, default: object = None) -> Any:
        """Return the value at `path`, or `default` if it is missing."""
        value = self.get_record(path).recorded_value
        return default if value is None else value

    @property
    def lifecycle(self) -> str:
        return str(self.get("lifecycle.state", "commissioning"))

    @property
    def tube(self) -> Tube:
        """The state of the X-ray tube after its last recorded exposure."""
        totals = {name: self.get(f"tube.{name}", 0) for name in TUBE_TOTALS}
        return Tube(wear=self.wear, t=self.get_record("tube.heat_J").t or 0.0, **totals)


def apply_device_event(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Apply one logged event to a device state and return the new state.

    Raises:
        CheckpointError: E505 if the fact has an unknown kind or source, or invalid fields
    """
    if fact.kind not in FACT_HANDLERS or fact.source not in SOURCES:
        raise CheckpointError(
            codes.INCOMPATIBLE_VERSION,
            "a device log entry has an unknown kind or source",
            fix="upgrade p2pftl if a newer version wrote it",
        )
    try:
        return replace(FACT_HANDLERS[fact.kind](state, fact), revision=state.revision + 1)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise CheckpointError(
            codes.INCOMPATIBLE_VERSION, f"a device log entry of kind {fact.kind} has invalid fields"
        ) from error


def replay_device_events(facts: Iterable[DeviceEvent]) -> DeviceState:
    """Rebuild a device state by applying logged events in order."""
    state = DeviceState()
    for fact in facts:
        state = apply_device_event(state, fact)
    return state


def shorten_observation(state: DeviceState, data: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the data of an `observed` entry without unchanged values, to the same effect."""
    values = data["values"]
    if "health.reason" in values:  # the charts find each day's entry by this path
        return data
    changed = {path: value for path, value in values.items() if value != state.get(path)}
    for number, paths in state.observed_paths.items():
        if paths == values.keys() and changed != values:
            return {**data, "values": changed, "like": number}
    return data


# One handler per kind of fact. Braces list the fields of its `data`, and ? marks optional fields.


def _apply_created(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Initialise the device state from the first log entry.

    Data: {name, wear?}. `wear` holds the tube constants that differ from the defaults.
    """
    wear = TubeConstants(**fact.data.get("wear", {}))
    state = replace(state, name=str(fact.data["name"]), wear=wear)
    return _set_values(state, fact, {"lifecycle.state": "commissioning", "lifecycle.since": fact.t})


def _apply_observed(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Store values observed in a header, a dose report or a simulation.

    Data: {values: {path: value}, quality?, like?}. A value of None was missing at the source.
    `like` is the number of an earlier entry, whose other paths were observed to be unchanged.
    """
    values = fact.data["values"]
    known = state.observed_paths
    if "like" in fact.data:
        values = {path: state.get(path) for path in known[fact.data["like"]]} | values
    elif frozenset(values) not in known.values():
        state = replace(state, observed_paths={**known, state.revision: frozenset(values)})
    return _set_values(state, fact, values, fact.data.get("quality", "measured"))


def _apply_exposed(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Add the heat and wear of one exposure to the X-ray tube.

    Data: {kvp, ma, s, quality?}.
    """
    tube = state.tube
    if "tube.heat_J" not in state.records:
        tube = replace(tube, t=fact.t)  # the first exposure: the tube is cold
    kvp, ma, seconds = (float(fact.data[name]) for name in ("kvp", "ma", "s"))
    return _set_tube(state, fact, tube.cool_until(fact.t).apply_exposure(kvp, ma, seconds))


def _apply_recounted(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Replace the totals of the X-ray tube with corrected values.

    Data: {tube: {t, each of TUBE_TOTALS}, quality}.
    """
    return _set_tube(state, fact, Tube(wear=state.wear, **fact.data["tube"]))


def _set_tube(state: DeviceState, fact: DeviceEvent, tube: Tube) -> DeviceState:
    values = {f"tube.{name}": getattr(tube, name) for name in TUBE_TOTALS}
    values |= {
        "tube.heat_share": tube.heat_J / state.wear.heat_capacity,
        "tube.output": tube.relative_photon_output,
        "tube.source": fact.source,
    }
    state = _set_values(state, fact, values, fact.data.get("quality", "derived"))
    # the heat is that at the end of the exposure, from which cooling continues
    heat = replace(state.records["tube.heat_J"], t=tube.t)
    return replace(state, records={**state.records, "tube.heat_J": heat})


def _apply_exam(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Validate an exam dose entry, which leaves the state unchanged.

    Data: {exam, dose, replaces?}. `dose` has the fields of `exam_doses.ExamDose`, or is None if the
    exam is withdrawn.
    """
    _ = fact.data["exam"], fact.data["dose"]  # both are required
    return state


def _apply_qa(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Store the result of a phantom scan, or mark the scan as overdue.

    Data: {values: {path below qa: value}, quality?, protocol?, main?}. With `protocol`, the values
    are stored for that protocol. If `main` is true, they are stored for the device as well.
    """
    if (name := fact.data.get("protocol")) is None:
        return _set_qa_values(state, fact)
    chart = _set_qa_values(state.protocols.get(name, DeviceState()), fact)
    failed = state.failed_protocols | ({name} if chart.get("qa.status") == "fail" else set())
    state = replace(state, protocols={**state.protocols, name: chart}, failed_protocols=failed)
    return _set_qa_values(state, fact) if fact.data.get("main") else state


def _set_qa_values(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Store the values of a QA entry and update the count of consecutive passes."""
    values = {f"qa.{name}": value for name, value in fact.data["values"].items()}
    if "qa.status" in values:
        values["lifecycle.passes"] = (
            state.get("lifecycle.passes", 0) + 1 if values["qa.status"] == "pass" else 0
        )
    return _set_values(state, fact, values, fact.data.get("quality", "measured"))


def _apply_lifecycle(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Move the device to a new lifecycle state.

    Data: {to, reason}.
    """
    values = {
        "lifecycle.state": str(fact.data["to"]),
        "lifecycle.since": fact.t,
        "lifecycle.reason": str(fact.data["reason"]),
    }
    if fact.data["to"] in ("baseline", "active"):
        state = replace(state, failed_protocols=frozenset())
    state = _set_protocol_values(state, fact, {"lifecycle.passes": 0})
    return _set_values(state, fact, {**values, "lifecycle.passes": 0})


def _apply_maintained(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Record a maintenance visit and reset the values that it invalidates.

    Data: {kind, part, by, note, downtime_h}. The control charts restart, except after an
    inspection. The baseline restarts after a new tube, detector or software, and when a physicist
    accepts the current image quality (kind "baseline"). The latter also clears the failed
    protocols.
    """
    service = {name: fact.data[name] for name in ("kind", "part", "by", "note", "downtime_h")}
    kind = service["kind"]
    values: dict[str, object] = {}
    if kind != "inspection":
        values |= {"qa.cusum.up": 0.0, "qa.cusum.dn": 0.0, "qa.ewma": 0.0, "qa.alarms": []}
    if kind in ("tube_replace", "detector", "software", "baseline"):
        values |= {"qa.baseline.mean": None, "qa.baseline.sd": None, "qa.baseline.n": 0}
    state = _set_protocol_values(state, fact, values)
    if kind == "baseline":
        state = _set_protocol_values(state, fact, {"qa.status": None, "qa.reason": None})
        state = replace(state, failed_protocols=frozenset())
    if kind == "tube_replace":
        values |= {
            f"tube.{name}": 0 if name in ("exposures", "arcs") else 0.0 for name in TUBE_TOTALS
        }
        values |= {
            "tube.installed": fact.t,
            "tube.number": state.get("tube.number", 1) + 1,
            "tube.output": 1.0,
        }
        values |= {
            f"tube.{name}": None
            for name in ("output_hat", "output_sd", "rul_days.p10", "rul_days.p50", "rul_days.p90")
        }
    if kind == "air_cal":
        values |= {"calibration.last_air": fact.t, "calibration.last_any": fact.t}
    if kind == "water_cal":
        values |= {
            "calibration.last_water": fact.t,
            "calibration.last_any": fact.t,
            "calibration.offset_hu": 0.0,
        }
    service = {"t": fact.t, **service, "source": fact.source}
    return _set_values(replace(state, maintenance=(*state.maintenance, service)), fact, values)


def _apply_quarantine(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Add a quarantine window, replacing any window with the same start.

    Data: {since, until, reason}. `until` is None while the window is open.
    """
    since = float(fact.data["since"])
    until = fact.data["until"]
    window: QuarantineWindow = {
        "since": since,
        "until": None if until is None else float(until),
        "reason": str(fact.data["reason"]),
    }
    others = [known for known in state.quarantine if known["since"] != since]
    return replace(state, quarantine=(*others, window))


def _apply_happened(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Validate a note, such as a simulated incident, which leaves the state unchanged.

    Data: {kind, text, params?}.
    """
    _ = fact.data["kind"], fact.data["text"]  # both are required
    return state


def _apply_past_qa(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Validate an imported phantom scan, which leaves the state unchanged.

    Data: as for a `qa` entry with a protocol.
    """
    _ = fact.data["protocol"], fact.data["values"]  # both are required
    return state


def _apply_past_service(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Add an imported service to the list of services, without resetting any present values.

    Data: as for a `maintained` entry.
    """
    services = _apply_maintained(state, fact).maintenance
    return replace(state, maintenance=tuple(sorted(services, key=lambda service: service["t"])))


def _apply_baseline(state: DeviceState, fact: DeviceEvent) -> DeviceState:
    """Set the baseline of a protocol after an import.

    Data: {protocol, values: {path below qa: value}}.
    """
    name = fact.data["protocol"]
    chart = _set_qa_values(state.protocols.get(name, DeviceState()), fact)
    state = replace(state, protocols={**state.protocols, name: chart})
    return _set_qa_values(state, fact) if state.get("qa.protocol") == name else state


FACT_HANDLERS = {
    "created": _apply_created,
    "observed": _apply_observed,
    "exposed": _apply_exposed,
    "recounted": _apply_recounted,
    "exam": _apply_exam,
    "qa": _apply_qa,
    "lifecycle": _apply_lifecycle,
    "maintained": _apply_maintained,
    "quarantine": _apply_quarantine,
    "happened": _apply_happened,
    "past_qa": _apply_past_qa,
    "past_service": _apply_past_service,
    "baseline": _apply_baseline,
}


def _set_protocol_values(
    state: DeviceState, fact: DeviceEvent, values: Mapping[str, object]
) -> DeviceState:
    charts = {name: _set_values(chart, fact, values) for name, chart in state.protocols.items()}
    return replace(state, protocols=charts)


def _set_values(
    state: DeviceState,
    fact: DeviceEvent,
    values: Mapping[str, object],
    quality: ValueQuality = "measured",
) -> DeviceState:
    if quality not in QUALITIES:
        raise ValueError(f"a device log entry has an unknown quality flag for a value: {quality}")
    records = dict(state.records)
    for path, value in values.items():
        unit = STATE_SCHEMA[path].unit
        value_quality = "missing" if value is None else quality
        records[path] = ValueRecord(value, unit, fact.t, fact.source, value_quality)
    return replace(state, records=records)
