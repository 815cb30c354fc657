"""Identify the functions and networks that a scenario file names, as Python objects are.

The hash in a reference covers only one file, so a run also records two things about its code:

- The fingerprint of each function, which covers the code and the variables that it uses. A run is
  resumed only if the fingerprints are the same.
- The hash of each of the user's modules that the file imports. These can be checked without running
  any code, so they also decide whether a comparison reuses a run, and whether a model is in doubt.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pftl.core.plugins.fingerprints import compute_fingerprint
from p2pftl.core.plugins.policy_files import (
    CODE_FOLDER,
    NetworkFile,
    UserFunction,
    import_policy_file,
    record_origins,
)
from p2pftl.core.plugins.project_modules import (
    choose_place,
    hash_file,
    list_imported_files,
    list_places,
)
from p2pftl.learning.config import CustomModelSpec
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.scenario.schema import Scenario

IDENTITY_FILE = Path(CODE_FOLDER, "identity.json")

# A process imports each file once. Its code stays the same, but its global variables may not.
_first_fingerprints: dict[tuple[str, str], str] = {}


def fingerprint_code(scenario: Scenario) -> dict[str, str]:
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
    """Record the origins and the identity of a run's code, beside the copies in its folder.

    Raises:
        OSError: if a file cannot be written
    """
    if not (fingerprints := fingerprint_code(scenario)):
        return
    record_origins(scenario.files, folder)
    modules = [
        {"places": list_places(path, folder), "sha256": digest}
        for file in scenario.files
        for path, digest in sorted(list_imported_files(file.module_name).items())
    ]
    content = {"fingerprints": fingerprints, "modules": modules}
    (folder / IDENTITY_FILE).write_text(json.dumps(content, indent=2), "utf-8")


def list_changed_functions(scenario: Scenario, folder: Path) -> list[str]:
    """Return FILE:NAME of each function or network whose fingerprint is not that of a run."""
    before = _read_identity(folder).get("fingerprints", {})
    now = fingerprint_code(scenario)
    return [name for name in now if before.get(name, now[name]) != now[name]]


def list_changed_modules(folder: Path) -> list[str]:
    """Return the names of the files that a run's code imported, and that have changed since."""
    changed = set()
    with suppress(LookupError, TypeError):  # a damaged record
        for module in _read_identity(folder).get("modules", ()):
            file = choose_place(module["places"], folder)
            if hash_file(file) not in ("", module["sha256"]):
                changed.add(file.name)
    return sorted(changed)


def _read_identity(folder: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):  # the run has no such code, or is an older one
        return dict(json.loads((folder / IDENTITY_FILE).read_bytes()))
    return {}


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
