"""Identify the functions and networks that a scenario file names, as Python objects are.

The hash in a reference covers only one file. A fingerprint also covers the user's other modules
that the code uses, so a run is neither resumed nor reused after one of them has changed.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping
from pathlib import Path

from p2pftl.core.plugins.fingerprints import compute_fingerprint
from p2pftl.core.plugins.policy_files import (
    CODE_FOLDER,
    NetworkFile,
    UserFunction,
    import_policy_file,
    record_origins,
)
from p2pftl.learning.config import CustomModelSpec, ModelSpec
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.scenario.schema import Scenario

FINGERPRINTS_FILE = Path(CODE_FOLDER, "fingerprints.json")

# A process imports each file once. Its code stays the same, but its global variables may not.
_first_fingerprints: dict[tuple[str, str], str] = {}


def fingerprint_code(scenario: Scenario | ModelSpec) -> dict[str, str]:
    """Import the user's functions and networks, and return their fingerprints by FILE:NAME.

    Call this before any of them runs, because they may change the global variables that they use.

    Raises:
        ScenarioError: E139 if a file cannot be imported
    """
    fingerprints = {}
    for function in _find_functions(scenario):
        if isinstance(function.file, NetworkFile):
            key = function.file.module_name, function.name
            if key not in _first_fingerprints:
                _first_fingerprints[key] = compute_fingerprint(_import(function))
            fingerprints[f"{function.file.stem}:{function.name}"] = _first_fingerprints[key]
    return fingerprints


def record_code(scenario: Scenario, folder: Path) -> None:
    """Record the origins and fingerprints of a run's code, beside the copies in its folder.

    Raises:
        OSError: if a file cannot be written
    """
    if fingerprints := fingerprint_code(scenario):
        record_origins(scenario.files, folder)
        (folder / FINGERPRINTS_FILE).write_text(json.dumps(fingerprints, indent=2), "utf-8")


def list_changed_code(scenario: Scenario | ModelSpec, folder: Path) -> list[str]:
    """Return FILE:NAME of each function or network that has changed since the run in `folder`."""
    try:
        before = dict(json.loads((folder / FINGERPRINTS_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):  # the run has no such code, or is an older one
        return []
    now = fingerprint_code(scenario)
    return [name for name in now if before.get(name, now[name]) != now[name]]


def _import(function: UserFunction) -> object:
    """Return a function, or None if its file lacks it. Planning the run explains that mistake."""
    assert isinstance(function.file, NetworkFile)
    prepare_torch()  # must be called before torch is imported
    return getattr(import_policy_file(function.file), function.name, None)


def _find_functions(value: object) -> Iterator[UserFunction]:
    if isinstance(value, UserFunction):
        yield value
    elif isinstance(value, CustomModelSpec):
        if value.file is not None:
            yield UserFunction(value.file, value.backbone.rpartition(":")[2])
    elif isinstance(value, Mapping):
        yield from _find_functions([*value.values()])
    elif isinstance(value, tuple | list):
        for part in value:
            yield from _find_functions(part)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        for item in dataclasses.fields(value):
            yield from _find_functions(getattr(value, item.name))
