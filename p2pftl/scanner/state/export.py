"""Export a device state as an Eclipse Ditto thing (JSON), and its model as DTDL.

Private values (hashed serial number, dates of the hardware) are left out by default.
"""

from __future__ import annotations

import json
from typing import Any

from p2pftl.scanner.state.device_state import DesiredValue, DeviceState
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.schema import FEATURES, PRIVATE_PATHS, STATE_SCHEMA, StateField

DTMI = "dtmi:p2pftl:scanner"
DTDL_CONTEXT = "dtmi:dtdl:context;3"
TELEMETRY_PREFIXES = (
    "qa.last.",
    "qa.cusum.",
    "qa.ewma",
    "tube.heat_",
    "tube.output",
    "sync.",
    "health.",
)
# arrays of strings; all others are of numbers
TEXT_ARRAY_PATHS = frozenset({"qa.alarms", "sync.missing"})


def build_ditto_thing(state: DeviceState, *, include_private: bool = False) -> dict[str, Any]:
    """Build a Ditto thing; each value, also a missing one, has unit, time, source and quality.

    Args:
        state: device state
        include_private: include `PRIVATE_PATHS`
    """
    tree: dict[str, Any] = {
        "attributes": {},
        "features": {name: {"properties": {}} for name in FEATURES},
    }
    for path in STATE_SCHEMA:
        if path in PRIVATE_PATHS and not include_private:
            continue
        record = state.get_record(path)
        value = {
            "v": record.recorded_value,
            "unit": record.unit,
            "t": record.t,
            "source": record.source,
            "quality": record.quality,
        }
        _insert_nested_value(_select_properties(tree, path), path, value)
    for path, advice in state.desired.items():
        feature = tree["features"][path.split(".")[0]]
        desired = feature.setdefault("desiredProperties", {})
        _insert_nested_value(desired, path, _build_desired_property(advice))
    tree["features"]["maintenance"]["properties"]["records"] = [
        dict(record) for record in state.maintenance
    ]
    tree["features"]["learning"]["properties"]["quarantine"] = [
        dict(window) for window in state.quarantine
    ]
    return {
        "thingId": f"p2pftl:{state.name}",
        "policyId": "p2pftl:local",
        "definition": "p2pftl:scanner:1.0.0",
        "_revision": state.revision,
        **tree,
    }


def export_ditto_json(log: DeviceLog, *, include_private: bool = False) -> str:
    """Return the Ditto thing as indented JSON, with the length and the last hash of the log."""
    thing = build_ditto_thing(log.state, include_private=include_private)
    thing["_log"] = {"entries": len(log), "head": log.head_hash}
    return json.dumps(thing, indent=2, sort_keys=True, allow_nan=False)


def export_dtdl_model() -> str:
    """Return the model of a scanner twin as DTDL version 3.

    It has one interface per feature, and one that is composed of them.
    """
    parts = [_build_dtdl_interface(name) for name in ("attributes", *FEATURES)]
    components = [
        {"@type": "Component", "name": name, "schema": f"{DTMI}:{name};1"}
        for name in ("attributes", *FEATURES)
    ]
    whole = {
        "@context": DTDL_CONTEXT,
        "@id": f"{DTMI};1",
        "@type": "Interface",
        "displayName": "CT scanner twin",
        "description": (
            "The twin advises with desired values, which a human acknowledges; it never controls"
            " the scanner."
        ),
        "contents": [
            *components,
            {
                "@type": "Command",
                "name": "acknowledge",
                "description": "record a human's answer to an advised value",
            },
        ],
    }
    return json.dumps([whole, *parts], indent=2)


def _build_dtdl_interface(feature: str) -> dict[str, Any]:
    contents = [
        _build_dtdl_content(feature, path, field)
        for path, field in STATE_SCHEMA.items()
        if path.startswith(f"{feature}.") and path not in PRIVATE_PATHS
    ]
    return {
        "@context": DTDL_CONTEXT,
        "@id": f"{DTMI}:{feature};1",
        "@type": "Interface",
        "displayName": feature,
        "contents": contents,
    }


def _build_dtdl_content(feature: str, path: str, field: StateField) -> dict[str, Any]:
    name = path.removeprefix(f"{feature}.").replace(".", "_")
    schema: Any = field.kind
    if field.kind == "array":
        element = "string" if path in TEXT_ARRAY_PATHS else "double"
        schema = {"@type": "Array", "elementSchema": element}
    is_number = field.kind in ("double", "integer")
    is_telemetry = is_number and path.startswith(TELEMETRY_PREFIXES)
    return {
        "@type": "Telemetry" if is_telemetry else "Property",
        "name": name,
        "schema": schema,
        "description": field.about + (f", {field.unit}" if field.unit else ""),
    }


def _select_properties(tree: dict[str, Any], path: str) -> dict[str, Any]:
    feature = path.split(".")[0]
    properties: dict[str, Any] = tree["attributes"]
    if feature != "attributes":
        properties = tree["features"][feature]["properties"]
    return properties


def _insert_nested_value(properties: dict[str, Any], path: str, value: dict[str, Any]) -> None:
    """Insert `value` at `path`, whose first part is the feature."""
    *parents, name = path.split(".")[1:]
    for parent in parents:
        properties = properties.setdefault(parent, {})
    properties[name] = value


def _build_desired_property(advice: DesiredValue) -> dict[str, Any]:
    answer = None
    if advice.at is not None:
        answer = {"by": advice.by, "at": advice.at, "accepted": advice.accepted}
    return {
        "v": advice.advised_value,
        "unit": advice.unit,
        "t": advice.t,
        "reason": advice.reason,
        "ack": answer,
    }
