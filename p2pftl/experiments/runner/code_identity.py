"""Identify the functions and networks that a scenario file names, as Python objects are.

The hash in a reference covers only one file, so a run also records two things about its code:

- The fingerprint of each function, which covers the code and the variables that it uses.
- The hash of each of the user's modules that the code imports, also inside a function. These can be
  checked without running any code, so they also decide whether a model is in doubt.
"""

import dataclasses
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pftl.core.formats.runs import IDENTITY, IDENTITY_FILES
from p2pftl.core.plugins.fingerprints import compute_fingerprint, list_deferred_imports
from p2pftl.core.plugins.given_objects import list_given_objects
from p2pftl.core.plugins.import_scan import find_project_files, list_import_names
from p2pftl.core.plugins.policy_files import (
    NetworkFile,
    UserFunction,
    import_policy_file,
)
from p2pftl.core.plugins.project_modules import (
    choose_place,
    hash_file,
    list_imported_files,
    list_places,
)
from p2pftl.core.utils.import_path import export_import_path
from p2pftl.learning.config import CustomModelSpec
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.scenario.schema import Scenario

_PYTHON = "{}.{}".format(*sys.version_info)  # fingerprints cover bytecode, which each one changes

# A process imports each file once. Its code stays the same, but its global variables may not.
_first_fingerprints: dict[tuple[str, str], str] = {}


def fingerprint_code(scenario: Scenario) -> dict[str, str]:
    """Import the user's functions and networks, and return their fingerprints by FILE:NAME.

    Call this before any of them runs, because they may change the global variables that they use.

    Raises:
        ScenarioError: E139 if a file cannot be imported
    """
    fingerprints = {}
    for label, (file, name) in _list_functions(scenario).items():
        key = file.module_name, name
        if key not in _first_fingerprints:
            _first_fingerprints[key] = compute_fingerprint(_import(UserFunction(file, name)))
        fingerprints[label] = _first_fingerprints[key]
    return fingerprints


def fingerprint_in_new_process(scenarios: Sequence[Scenario]) -> list[dict[str, str]]:
    """Return `fingerprint_code` of each scenario as a new run would find it.

    This process may have imported the code before its files, or those that it reads, were changed.
    """
    functions = [_list_functions(scenario) for scenario in scenarios]
    distinct = [*{function for own in functions for function in own.values()}]
    if not distinct:
        return [{} for _ in scenarios]
    with tempfile.TemporaryDirectory() as folder:
        exchange = Path(folder, "functions.json")
        listed = [(file.path, file.source.hex(), file.origin, name) for file, name in distinct]
        exchange.write_text(json.dumps(listed))
        command = [sys.executable, "-P", "-m", __name__, str(exchange)]
        variables = os.environ | export_import_path()
        if subprocess.run(command, env=variables, capture_output=True, check=False).returncode:
            return [*map(fingerprint_code, scenarios)]  # raises the error for the user
        found = dict(zip(distinct, json.loads(exchange.read_bytes()), strict=True))
    return [{label: found[function] for label, function in own.items()} for own in functions]


def describe_code(scenario: Scenario, folder: Path) -> dict[str, Any]:
    """Return the entries of the identity record in `folder` that describe the code."""
    fingerprints = fingerprint_code(scenario)
    # What this process has imported counts as it was then.
    hashes = {file: hash_file(file) for file in _find_project_files(scenario)}
    for file in scenario.files:
        hashes |= list_imported_files(file.module_name)
    modules = [
        {"places": list_places(path, folder), "sha256": digest}
        for path, digest in sorted(hashes.items())
    ]
    return {"fingerprints": fingerprints, "python": _PYTHON, "modules": modules}


def list_changed_functions(folder: Path, now: Mapping[str, str]) -> list[str]:
    """Return FILE:NAME of each function or network whose fingerprint is not that of a run."""
    record = read_identity(folder)
    before = record["fingerprints"] if record["python"] == _PYTHON else {}
    return [name for name in now if before.get(name, now[name]) != now[name]]


def list_changed_modules(folder: Path, scenario: Scenario | None = None) -> list[str]:
    """Return the names of the files that a run's code imported, and that have changed since.

    Args:
        scenario: the scenario now, whose project may lie in another place than that of the run
    """
    before: dict[str, set[str]] = {}
    files = set()
    with suppress(LookupError, TypeError):  # a damaged record
        for module in read_identity(folder)["modules"]:
            file = choose_place(module["places"], folder)
            before.setdefault(file.name, set()).add(module["sha256"])
            files.add(file)
    if scenario and before:
        # A name that several packages have cannot tell which file is meant.
        own = {file for file in _find_project_files(scenario) if file.name != "__init__.py"}
        files = {file for file in files if file.name not in {one.name for one in own}}
        files |= {file for file in own if file.name in before}
    return sorted({file.name for file in files if hash_file(file) not in {"", *before[file.name]}})


def find_identity_file(folder: Path) -> Path:
    """Return the path of a run's identity record."""
    paths = [folder / name for name in IDENTITY_FILES]
    return next(filter(Path.exists, paths), paths[0])


def read_identity(folder: Path) -> dict[str, Any]:
    """Read a run's identity record, or return an empty one if it is missing or damaged.

    Raises:
        FormatError: E505 if a newer release has written it
    """
    empty: dict[str, Any] = {"fingerprints": {}, "python": _PYTHON, "modules": [], "inputs": {}}
    with suppress(OSError, ValueError):
        return empty | IDENTITY.read_json(find_identity_file(folder))
    return empty


def _find_project_files(scenario: Scenario) -> set[Path]:
    """Return the user's modules that the files and the Python objects of a scenario import."""
    files = set()
    for file in scenario.files:
        project = (
            Path(file.origin).parent if isinstance(file, NetworkFile) and file.origin else None
        )
        files |= find_project_files(list_import_names(file.source), project)
    for given in list_given_objects():
        files |= find_project_files(list_deferred_imports(given.value), None)
    return files


def _list_functions(scenario: Scenario) -> dict[str, tuple[NetworkFile, str]]:
    return {
        f"{function.file.stem}:{function.name}": (function.file, function.name)
        for function in _find_functions(scenario)
        if isinstance(function.file, NetworkFile)
    }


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


def _fingerprint_listed(exchange: Path) -> None:
    """Replace the functions that `fingerprint_in_new_process` has listed by their fingerprints."""
    functions = [
        UserFunction(NetworkFile(path, bytes.fromhex(source), origin), name)
        for path, source, origin, name in json.loads(exchange.read_bytes())
    ]
    exchange.write_text(json.dumps([compute_fingerprint(_import(one)) for one in functions]))


if __name__ == "__main__":
    _fingerprint_listed(Path(sys.argv[1]))
