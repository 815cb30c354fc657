"""Tell whether a folder holds the run that a scenario describes now, and say what differs.

A run's identity has three parts. Resuming, comparing and reusing a source task all ask for it here.

- The settings: the resolved scenario.
- The data: their checksum, their division among the twins, and the other files that it names.
- The code: see `code_identity`.

The release of p2pftl and the places of the files are no part of it. What a run has not recorded,
because it was stopped early or an earlier release began it, cannot differ.
"""

import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from p2pftl.core.events import RunPlanned
from p2pftl.core.formats.runs import IDENTITY, IDENTITY_FILES
from p2pftl.core.plugins.given_objects import OBJECT_PREFIX, get_object_name
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.experiments.runner.code_identity import (
    describe_code,
    find_identity_file,
    list_changed_functions,
    list_changed_modules,
    read_identity,
)
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE, SOURCE_FOLDER
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_plan
from p2pftl.reporting.results.summary import read_summary
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.loaders import count_items_by_loader
from p2pftl.scenario.parsing.conversion import convert_scenario
from p2pftl.scenario.parsing.yaml_text import Document
from p2pftl.scenario.participant_factory import describe_twin
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_settings, dump_stated_settings

_DIVISION = "division"
_OTHER_DIVISION = "the cases are divided or described differently than when the run was started"
# The order matters only where it changes the division, which is compared.
_UNCOMPARED_KEYS = {"version", "data.split.in_name_order"}
# These name outputs, other runs, or what has a check of its own.
_UNHASHED_SECTIONS = ("security", "sinks", "source", "variants")


class Difference(NamedTuple):
    """One way in which a run differs from what is asked for now.

    Attributes:
        key: the dotted key of a setting, or "" for the data and the code
        fix: how to make them equal again
    """

    text: str
    fix: str
    key: str = ""


@dataclass(frozen=True)
class DataIdentity:
    """What identifies the data of a run.

    Attributes:
        checksum: see `Catalogue.checksum`
        counts: the result of `describe_twin` for each twin. Its numbers of images stand for the
            division of a run that has recorded none.
        inputs: the digest of the division, and of each further named file by its key
        needs_division: whether only a recorded division shows that a run is the same. Release 0.7.0
            recorded none, and pooled the sites' loaders without mixing them.
    """

    checksum: str
    classes: tuple[str, ...]
    counts: Mapping[str, Mapping[str, Any]]
    inputs: Mapping[str, str]
    needs_division: bool = False

    @classmethod
    def from_federation(cls, federation: Federation) -> DataIdentity:
        """Identify the data of a federation, before `prepare_data`."""
        catalogue = federation.catalogue
        scenario = federation.scenario
        counts = {
            name: describe_twin(
                shard,
                federation.scanners[name],
                len(catalogue.classes),
                simulated=False,
                permuted=name in scenario.data.permuted_labels,
            )
            for name, shard in federation.shards.items()
        }
        inputs = {_DIVISION: _hash_division(federation), **dict(_hash_named_files(federation))}
        needs_division = False
        if scenario.pooled:
            loaders = count_items_by_loader(federation.shards.values())
            needs_division = loaders.keys() != {scenario.training.loader}
        return cls(catalogue.checksum, tuple(catalogue.classes), counts, inputs, needs_division)


def record_identity(folder: Path, scenario: Scenario, federation: Federation) -> None:
    """Write what a run's scenario and events do not say about its identity.

    Raises:
        OSError: if a file cannot be written
    """
    content = describe_code(scenario, folder)
    content["inputs"] = DataIdentity.from_federation(federation).inputs
    write_atomically(folder / IDENTITY_FILES[0], json.dumps(IDENTITY.stamp(content), indent=2))


def list_differences(
    folder: Path,
    scenario: Scenario,
    data: DataIdentity | None = None,
    fingerprints: Mapping[str, str] | None = None,
) -> list[Difference]:
    """Return how the run in `folder` differs from a run of `scenario`.

    Args:
        data: None to leave the data for a later call, because reading them takes time
        fingerprints: see `fingerprint_code`. None leaves them likewise.

    Raises:
        P2pftlError: E505 or E133 if a newer release has written the run
    """
    differences = [*_compare_settings(folder, scenario)]
    if data:
        differences += _compare_data(folder, scenario, data)
    fix = "restore your code as it was then"
    if changed := list_changed_modules(folder, scenario):
        text = f"your code has changed since the run was started: {', '.join(changed)}"
        differences.append(Difference(text, fix))
    elif changed := list_changed_functions(folder, fingerprints or {}):
        text = (
            f"a function or a variable that {' and '.join(changed)} uses has changed since the run"
            " was started"
        )
        record = find_identity_file(folder).relative_to(folder)
        fix = f"if that is harmless, such as a start time, delete {record} to go on; else {fix}"
        differences.append(Difference(text, fix))
    return differences


def read_settings(folder: Path) -> Mapping[str, Any]:
    """Return the resolved scenario of a run by dotted keys, or {} if the folder has none.

    Raises:
        ScenarioError: the errors of `convert_scenario`
    """
    file = folder / SCENARIO_FILE
    try:
        return _parse_settings(file.read_text(encoding="utf-8"), str(file))
    except OSError, ValueError, TypeError, yaml.YAMLError:
        return {}


@lru_cache(maxsize=1024)  # a comparison asks often, and YAML is slow
def _parse_settings(text: str, where: str) -> Mapping[str, Any]:
    document = Document(dict(yaml.safe_load(text)), {(): where}, {})
    return dict(flatten_settings(convert_scenario(document).value))


def flatten_settings(value: object, key: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) of all scalars in nested mappings and lists."""
    if isinstance(value, Mapping) and value:
        for name, part in value.items():
            yield from flatten_settings(part, f"{key}.{name}" if key else str(name))
    elif isinstance(value, list) and value:
        for index, part in enumerate(value):
            yield from flatten_settings(part, f"{key}[{index}]")
    else:
        yield key, value


def _compare_settings(folder: Path, scenario: Scenario) -> Iterator[Difference]:
    before = read_settings(folder)
    if not before:
        yield Difference(f"the run has no readable {SCENARIO_FILE}", "restore that file")
        return
    now = dict(flatten_settings(dump_settings(scenario)))
    # A key that the run's release did not know stood at its default.
    stated = dict(flatten_settings(dump_stated_settings(scenario)))
    for key in sorted((before.keys() | stated.keys()) - _UNCOMPARED_KEYS):
        old = before.get(key)
        is_section = key not in now and any(name.startswith(f"{key}.") for name in now)
        new = "set" if is_section else now.get(key)
        if (
            old == new
            or (key not in before and key not in now)
            or _has_moved(folder, key, old, new)
        ):
            continue
        if str(old).startswith(OBJECT_PREFIX):
            text = (
                f"{key} differs from the Python object that the run was started with, in its code,"
                " its weights or a variable that it uses"
            )
            yield Difference(text, f"pass {get_object_name(str(old))} as it was then", key)
        else:
            text = (
                f"{key} is {_format_value(new)}, but the run was started with {_format_value(old)}"
            )
            yield Difference(text, "restore the original value", key)


def _has_moved(folder: Path, key: str, old: object, new: object) -> bool:
    """Return whether two values are paths that may name the same content."""
    if not (isinstance(old, str) and isinstance(new, str) and old[:1] == new[:1] == "/"):
        return False
    plan = read_plan(folder / EVENTS_FILE)
    has_checksum = key.startswith("data.") and (plan is None or plan.data_checksum)
    if has_checksum or key.startswith("source.") or key in read_identity(folder)["inputs"]:
        return True  # the content is compared
    return Path(old).name == Path(new).name and not os.path.exists(old)


def _compare_data(folder: Path, scenario: Scenario, data: DataIdentity) -> Iterator[Difference]:
    plan = read_plan(folder / EVENTS_FILE)
    if plan is None:
        return
    fix = "restore the same files"
    inputs = read_identity(folder)["inputs"]
    changed = [key for key in data.inputs if inputs.get(key, data.inputs[key]) != data.inputs[key]]
    if plan.data_checksum not in ("", data.checksum) or plan.classes != data.classes:
        text = "the data have changed since the run was started, in images, labels or patients"
        yield Difference(text, fix)
    elif _DIVISION not in inputs and data.needs_division:
        text = "an earlier release began the run, and batched these cases differently"
        yield Difference(text, "finish it with that release")
    elif _DIVISION in changed or not (_DIVISION in inputs or _has_counts(plan, data)):
        yield Difference(_OTHER_DIVISION, fix)
    for key in changed:
        if key != _DIVISION:
            yield Difference(f"the content of {key} has changed since the run was started", fix)
    if scenario.source and (source := plan.facts.get("source")):
        result = read_summary(Path(scenario.source.folder or folder / SOURCE_FOLDER))
        if result.get("digest") != source["digest"]:
            yield Difference("the run was started from another run of the source task", fix)


def _has_counts(plan: RunPlanned, data: DataIdentity) -> bool:
    twins = plan.facts["twins"]
    if twins.keys() != data.counts.keys():
        return False
    for name, now in data.counts.items():
        labels = dict(zip(data.classes, now["labels"], strict=True))
        sizes_differ = any(
            twins[name][part] != now[part] for part in ("train", "validation", "test")
        )
        if sizes_differ or twins[name]["labels"] not in ({}, labels):  # masks have no classes
            return False
    return True


def _hash_division(federation: Federation) -> str:
    """Hash which twin has each image in which part, and what the checksum omits about it."""
    numbers = {one.location: number for number, one in enumerate(federation.catalogue.samples)}
    digest = hashlib.sha256()
    for name, shard in sorted(federation.acquired_shards.items()):
        for part in (shard.train, shard.validation, shard.own_test):
            cases = [(numbers.get(s.location), s.kernel, s.slice_mm, s.subgroups) for s in part]
            digest.update(ascii((name, cases)).encode())
    return digest.hexdigest()


def _hash_named_files(federation: Federation) -> Iterator[tuple[str, str]]:
    """Yield the key and the digest of each file or folder, such as of weights or of a graph."""
    for key, value in flatten_settings(dump_settings(federation.scenario)):
        if not (isinstance(value, str) and value.startswith("/")):
            continue
        is_data = key.startswith("data.")
        if key.startswith(_UNHASHED_SECTIONS) or (is_data and federation.catalogue.checksum):
            continue
        if os.path.isfile(value):
            yield key, _hash_content(Path(value))
        elif os.path.isdir(value) and not is_data:  # a user's own source may read little of it
            files = sorted(path for path in Path(value).rglob("*") if path.is_file())
            yield key, hashlib.sha256("".join(map(_hash_content, files)).encode()).hexdigest()


def _hash_content(file: Path) -> str:
    status = file.stat()
    return _hash_version(file, status.st_size, status.st_ctime_ns)


@lru_cache(maxsize=1 << 16)  # each run of a comparison names the same weights
def _hash_version(file: Path, *version: int) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def _format_value(value: object) -> str:
    return "not set" if value is None or value == {} else str(value)
