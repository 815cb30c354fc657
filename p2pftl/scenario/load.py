"""Load a scenario file, or raise one clear error with file, line, key and a suggestion."""

from __future__ import annotations

import json
import os
import re
import secrets
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, TypeVar

from pydantic import ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError, TopologyError, UsageError, suggest_name
from p2pftl.core.findings import Finding, Level, sort_findings
from p2pftl.core.plugins.policy_files import find_policy_files
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.data.kernel_table import Kernel
from p2pftl.scanner.simulator.section import DeviceSection
from p2pftl.scenario.checks import check_kernel_names, find_conflicts
from p2pftl.scenario.ignored_settings import list_ignored_settings
from p2pftl.scenario.methods import (
    apply_overrides_keeping_method,
    describe_overridden_method,
    describe_untrained_method,
    expand_method,
    find_head_presets,
    is_preset,
    list_optional_presets,
    list_unequal_settings,
    switch_method,
)
from p2pftl.scenario.parsing.error_messages import (
    explain_validation_error,
    format_key_path,
    make_scenario_error,
)
from p2pftl.scenario.parsing.overrides import (
    apply_overrides,
    drop_cloud_incidents,
    merge_variant,
    remove_value,
    select_overrides,
    set_value,
    split_variants,
)
from p2pftl.scenario.parsing.validation import (
    SectionField,
    list_allowed_keys,
    parse_dataclass,
    refers_to_file_or_folder,
)
from p2pftl.scenario.parsing.yaml_text import Document, read_document
from p2pftl.scenario.pretraining import adapt_data_settings_to_model, choose_default_embeddings
from p2pftl.scenario.removed_keys import drop_removed_keys
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_method
from p2pftl.scenario.source_task import find_source_conflicts, prepare_source_scenario

__all__ = ["load_kernels", "load_scenario", "load_source_task"]

T = TypeVar("T")

BASE = ""  # stands for the scenario itself among the names of its variants
MAX_VARIANTS = 1000
MAX_NAME_LENGTH = 64
COMPARISON_OVERRIDE = re.compile(r"\s*(name|seed|seeds|tune|variants)\b")
DATA_PATTERN = re.compile(r"\$(P2PFTL_DATA|\{P2PFTL_DATA\})(/+|$)")
VARIABLE_PATTERN = re.compile(r"\$\{\w+\}|^\$\w+(/|$)")


def load_scenario(
    path: Path,
    overrides: Sequence[str] = (),
    *,
    variant: str | None = None,
    method: str | None = None,
    skip_source_task: bool = False,
    document: Document | None = None,
) -> Scenario:
    """Load and validate a scenario file.

    All variants are validated, but `overrides` need to suit only the chosen one. Relative paths are
    resolved against the scenario's folder, or against the working folder if the file exists only
    there. No model is downloaded yet (see `pin_pretrained_model`).

    Args:
        overrides: changes such as "training.lr=0.1", applied after those of the variant
        variant: name of the variant to return, None for the scenario itself
        method: name of a method to use instead of the scenario's method (see `switch_method`)
        skip_source_task: do not load and check the source task of the scenario
        document: parsed content to use instead of reading `path`, which then need not exist

    Raises:
        ScenarioError: E101 to E135
        TopologyError: E2xx
        UsageError: E613 if both a variant and a method are given
    """
    if method is not None:
        if variant is not None:
            problem = "a variant and a method are both given"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="keep one of them")
        base, _ = split_variants(apply_overrides(document or read_document(path), overrides))
        # `method=NAME` changes the file's method, from which the scenario is then switched.
        overrides = [text for text in overrides if text.partition("=")[0].strip() != "method"]
        changes = Document({"method": method}, {(): f"method {method}"}, {})
        switched = _apply_variant(base, changes, overrides, is_chosen=True)
        return _check_variant(switched, path, "method", method, skip_source_task=skip_source_task)
    scenario, variants = load_with_variants(
        path,
        overrides,
        variant=variant,
        running=[variant or BASE],
        skip_source_task=skip_source_task,
        document=document,
    )
    if variant is None:
        return scenario
    if variant not in variants:
        fix = suggest_name(variant, variants) if variants else "the scenario has no variants"
        problem = f"there is no variant {variant}"
        raise ScenarioError(codes.UNKNOWN_KEY, problem, where=str(path), fix=fix)
    return variants[variant]


def load_with_variants(
    path: Path,
    overrides: Sequence[str] = (),
    *,
    variant: str | None = None,
    running: Collection[str] | None = None,
    skip_source_task: bool = False,
    document: Document | None = None,
) -> tuple[Scenario, dict[str, Scenario]]:
    """Load and validate a scenario file, and return the scenario and its variants by name.

    See `load_scenario` for arguments and errors. If a variant sets a section to null, overrides
    inside that section are skipped for the variant, unless it is the chosen `variant`.

    Args:
        running: names of the variants that will run, by default all. Any other name stands for the
            scenario itself. If the overrides do not suit a variant that does not run, it is left
            out. The scenario itself is then returned without them.
    """
    document = document or read_document(path)
    changed = _VariantLoader(path, document, overrides, variant, skip_source_task)
    kept = [text for text in overrides if COMPARISON_OVERRIDE.match(text)]
    written = _VariantLoader(path, document, kept, variant, skip_source_task)
    names = [BASE, *changed.changes]
    needed = names if running is None else [name if name in names else BASE for name in running]
    loaded = {}
    for name in names:
        try:
            loaded[name] = changed.load(name)
        except P2pftlError:
            if name in needed or written.has_own_error(name):
                raise
    scenario = loaded.pop(BASE, None) or written.load(BASE)
    files = scenario.files.union(*(one.files for one in loaded.values()))
    # A run saves this scenario with the overrides applied, and must be able to load it again.
    variants = {name: scenario.variants[name] for name in loaded}
    return replace(scenario, files=files, variants=variants), loaded


class _VariantLoader:
    """Loads a scenario and its variants one by one, with the same overrides."""

    def __init__(
        self,
        path: Path,
        document: Document,
        overrides: Sequence[str],
        chosen: str | None,
        skip_source_task: bool,
    ) -> None:
        self._path = path
        self._overrides = overrides
        self._chosen = chosen
        self._skip_source_task = skip_source_task
        self._document = apply_overrides(document, overrides)
        self._base, self.changes = split_variants(self._document)
        if len(self.changes) > MAX_VARIANTS:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"the scenario has {len(self.changes):,} variants, but the maximum is"
                f" {MAX_VARIANTS}",
                where=self._document.get_file_location(("variants",)),
                fix="divide them among several scenarios",
            )
        for name, changes in self.changes.items():
            _check_variant_keys(name, changes)

    def load(self, name: str) -> Scenario:
        """Load and validate a variant, or the scenario itself for `BASE`."""
        skip = self._skip_source_task
        if name == BASE:
            return _check_scenario(self._document, self._path, skip_source_task=skip)
        document = _apply_variant(
            self._base, self.changes[name], self._overrides, is_chosen=name == self._chosen
        )
        return _check_variant(document, self._path, "variant", name, skip_source_task=skip)

    def has_own_error(self, name: str) -> bool:
        """Return whether a variant is invalid, and not merely because the scenario itself is."""
        return not self._is_valid(name) and (name == BASE or self._is_valid(BASE))

    def _is_valid(self, name: str) -> bool:
        try:
            self.load(name)
        except P2pftlError:
            return False
        return True


def load_for_run(
    path: Path, overrides: Sequence[str], *, variant: str | None, method: str | None
) -> Scenario:
    """Load a scenario as `load_scenario` does, and note what else `method` changes in it."""
    scenario = load_scenario(path, overrides, variant=variant, method=method)
    if method is not None:
        with suppress(P2pftlError):  # the settings may be valid only with the new method
            values = dump_method(scenario)
            before = dump_method(load_scenario(path, overrides, skip_source_task=True))
            changes = list_unequal_settings(values, before)
            if before["algorithm"] and not values["algorithm"]:
                changes += ("replaces the file's algorithm; --set algorithm=... adds it",)
            return replace(scenario, load_notes=tuple(f"{method} {one}" for one in changes))
    return scenario


def list_setting_findings(scenario: Scenario) -> list[Finding]:
    """Return a finding for each setting that the method ignores, changes or clashes with."""
    values = dump_method(scenario)
    notes = [
        f"the method's default for {key} is left out, to avoid this conflict: {reason}"
        for key, reason in scenario.dropped_presets
    ]
    notes.append(describe_untrained_method(values) or _describe_head_presets(scenario))
    notes += [*list_ignored_settings(scenario), *scenario.load_notes]
    overridden = Finding(codes.SETTING_NOTE, Level.WARNING, describe_overridden_method(values))
    return sort_findings(
        [overridden, *(Finding(codes.SETTING_NOTE, Level.NOTE, note) for note in notes)]
    )


def _describe_head_presets(scenario: Scenario) -> str:
    presets = ", ".join(
        f"{key}: {json.dumps(value)}" for key, value in scenario.head_presets.items()
    )
    return presets and (
        f"{scenario.method} trains the head that gossip_lda computes in closed form, so it uses"
        f" {presets}; --set overrides this"
    )


def load_source_task(scenario: Scenario) -> Scenario:
    """Load the scenario of the source (pretraining) task, ready to run.

    Raises:
        P2pftlError: as `load_scenario`
    """
    assert scenario.source is not None
    try:
        return prepare_source_scenario(
            load_scenario(Path(scenario.source.scenario), skip_source_task=True), scenario
        )
    except P2pftlError as error:
        raise type(error)(
            error.code, f"source task: {error.problem}", where=error.where, fix=error.fix
        ) from None


@dataclass(frozen=True)
class _KernelFile:
    """The `kernels` section of a YAML file, which defines custom reconstruction kernels."""

    kernels: dict[str, Annotated[Kernel, SectionField()]]


def load_kernels(path: Path) -> dict[str, Kernel]:
    """Load custom reconstruction kernels from the `kernels` key of a YAML file.

    Raises:
        ScenarioError: E101 to E135
    """
    document = read_document(path)
    file = _parse_part(_KernelFile, document)
    for conflict in check_kernel_names(file.kernels):
        raise _explain_conflict(conflict, document)
    return file.kernels


@dataclass(frozen=True)
class _DeviceFile:
    device: DeviceSection | None = None


def load_device_section(path: Path) -> DeviceSection | None:
    """Load the `device` section of a scenario, without running any of the scenario's code.

    Raises:
        ScenarioError: E101 to E135
    """
    return _parse_part(_DeviceFile, read_document(path)).device


def _parse_part(form: type[T], document: Document) -> T:
    """Validate those keys of a document that are fields of the dataclass `form`."""
    value = {key: document.value[key] for key in list_allowed_keys(form) if key in document.value}
    try:
        part: T = parse_dataclass(form, value, None)
    except ValidationError as error:
        raise explain_validation_error(error, document) from None
    return part


def _check_variant_keys(name: str, changes: Document) -> None:
    """Raise unless a variant is a mapping of keys that a variant may change."""
    if not isinstance(changes.value, dict):
        raise ScenarioError(
            codes.WRONG_TYPE,
            f"variants.{name} must be a mapping of keys to change",
            where=changes.get_file_location(()),
            fix=f"write {name}: {{rounds: 5}}",
        )
    for key in ("variants", "seeds", "version"):
        if key in changes.value:
            raise ScenarioError(
                codes.UNKNOWN_KEY,
                f"variants.{name}.{key}: a variant cannot change this key",
                where=changes.get_file_location((key,), key=True),
                fix="remove it",
            )


def _apply_variant(
    document: Document, changes: Document, overrides: Sequence[str], *, is_chosen: bool
) -> Document:
    """Apply a variant's changes to a document, followed by the command-line overrides.

    The chosen variant gets all overrides. Other variants skip any override that would change the
    method they name or re-enable a section they disable.
    """
    had_cloud = expand_method(document).value.get("cloud") is not None
    method = changes.value.get("method")
    apply = apply_overrides if is_chosen or method is None else apply_overrides_keeping_method
    overrides = overrides if is_chosen else select_overrides(overrides, changes)

    def apply_changes(base: Document) -> Document:
        return expand_method(apply(merge_variant(base, changes), overrides))

    if method is None:
        changed = apply_changes(document)
    else:
        place = changes.get_file_location(("method",))
        changed = switch_method(document, method, place, apply_changes)
    return drop_cloud_incidents(changed) if had_cloud else changed


def _check_variant(
    document: Document, path: Path, kind: str, name: str, *, skip_source_task: bool
) -> Scenario:
    try:
        return _check_scenario(document, path, suffix=f"-{name}", skip_source_task=skip_source_task)
    except P2pftlError as error:
        raise type(error)(
            error.code, f"{kind} {name}: {error.problem}", where=error.where, fix=error.fix
        ) from None


def _check_scenario(
    document: Document, path: Path, suffix: str = "", *, skip_source_task: bool
) -> Scenario:
    """Build and validate a scenario from parsed YAML. `suffix` is added to its name."""
    document = drop_removed_keys(expand_method(expand_data_paths(document)))
    value = {"name": _derive_name(path), **document.value}
    if suffix:
        value = {key: part for key, part in value.items() if key not in ("variants", "seeds")}
        value["name"] = f"{value['name']}{suffix}"[:MAX_NAME_LENGTH]
    seed_chosen = value.get("seed") is None
    if seed_chosen:
        value["seed"] = secrets.randbelow(2**31)
    scenario = _resolve_conflicts(replace(document, value=value), path.absolute().parent)
    if scenario.source is not None and not skip_source_task:
        for key_path, problem, fix in find_source_conflicts(load_source_task(scenario), scenario):
            raise make_scenario_error(
                codes.CONFLICTING_SETTINGS, key_path, problem, fix, document, show_value=False
            )
    return replace(scenario, seed_chosen=seed_chosen, files=find_policy_files(scenario))


def _resolve_conflicts(document: Document, folder: Path) -> Scenario:
    """Build a scenario, dropping optional method presets that conflict with other keys."""
    scenario, conflict = _create_scenario(document, folder)
    if conflict is None:
        return replace(scenario, head_presets=find_head_presets(document))
    # If removing a preset makes this conflict disappear, continue without that preset.
    for path in list_optional_presets(document):
        without = remove_value(document, path)
        if _create_scenario(without, folder)[1] != conflict:
            scenario = _resolve_conflicts(without, folder)
            reason = f"{format_key_path(conflict.parts)}: {conflict.problem}"
            dropped = ((format_key_path(path), reason), *scenario.dropped_presets)
            return replace(scenario, dropped_presets=dropped)
    raise _explain_conflict(_point_at_written_key(conflict, document), document)


def _create_scenario(document: Document, folder: Path) -> tuple[Scenario, Conflict | None]:
    """Create a scenario, and return it with its first conflict."""
    try:
        scenario: Scenario = parse_dataclass(Scenario, document.value, folder)
    except ValidationError as error:
        raise explain_validation_error(error, document) from None
    data = document.value["data"]
    scenario = adapt_data_settings_to_model(scenario, data if isinstance(data, dict) else {})
    scenario = choose_default_embeddings(scenario, document.value)
    return scenario, next(find_conflicts(scenario, document.value), None)


def _point_at_written_key(conflict: Conflict, document: Document) -> Conflict:
    """Make a settings error point to a key that the user wrote, rather than to a default."""
    path = conflict.parts
    cause = conflict.cause
    is_cause_written = cause in document.value and not is_preset(document, (cause,))
    if not is_preset(document, path):
        is_default = path[0] not in document.value
        return conflict._replace(path=cause) if is_default and is_cause_written else conflict
    method = document.value["method"]
    fix = "choose another method (docs/reference/methods.md)"
    if is_cause_written:
        problem = f"this setting does not work with method {method}: {conflict.problem}"
        return Conflict(cause, problem, f"change {cause}, or {fix}", conflict.code, key=True)
    return Conflict(
        "method", f"{method} does not work here: {conflict.problem}", fix, conflict.code
    )


def expand_data_paths(document: Document) -> Document:
    """Replace $P2PFTL_DATA at the start of paths; raise E135 for any other variable."""
    folder = os.environ.get("P2PFTL_DATA")
    for path, text in iterate_strings(document.value):
        names_model = path[-1] == "model" or path[-2:] in (("model", "use"), ("model", "backbone"))
        is_path = names_model or refers_to_file_or_folder(str(path[-1]), text)
        if is_path and (found := DATA_PATTERN.match(text)):
            if not folder:
                problem = "the environment variable P2PFTL_DATA is not set"
                fix = "export P2PFTL_DATA=FOLDER_WITH_THE_DATA"
                raise make_scenario_error(codes.ENVIRONMENT_VARIABLE, path, problem, fix, document)
            text = str(Path(folder).expanduser().absolute() / text[found.end() :])
            value = Document(text, {(): document.get_file_location(path)}, {})
            document = set_value(document, path, value, document.get_file_location(path, key=True))
        if VARIABLE_PATTERN.search(text):
            problem = "environment variables are not replaced, except $P2PFTL_DATA in a path"
            fix = "write the value itself, but never a secret"
            raise make_scenario_error(codes.ENVIRONMENT_VARIABLE, path, problem, fix, document)
    return document


def _explain_conflict(conflict: Conflict, document: Document) -> P2pftlError:
    error = make_scenario_error(
        conflict.code,
        conflict.parts,
        conflict.problem,
        conflict.fix,
        document,
        key=conflict.key,
        show_value=conflict.code in (codes.UNKNOWN_POLICY, codes.INVALID_WEIGHTS),
    )
    kind = TopologyError if conflict.code.startswith("E2") else ScenarioError
    where = conflict.where or error.where
    return kind(error.code, error.problem, where=where, fix=error.fix)


def _derive_name(path: Path) -> str:
    return re.sub(r"[^A-Za-z0-9._-]+", "-", path.stem).strip("-._")[:MAX_NAME_LENGTH] or "scenario"


def iterate_strings(
    value: object, path: tuple[str | int, ...] = ()
) -> Iterator[tuple[tuple[str | int, ...], str]]:
    """Yield the key path and value of every string in nested mappings and lists."""
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, Mapping):
        for key, part in value.items():
            yield from iterate_strings(part, (*path, key))
    elif isinstance(value, list):
        for index, part in enumerate(value):
            yield from iterate_strings(part, (*path, index))
