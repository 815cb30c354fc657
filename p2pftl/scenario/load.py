"""Load a scenario file, or raise one clear error with file, line, key and a suggestion.

Settings are layers, and the last layer that sets a key wins:

1. the presets of the method
2. the file
3. the overrides: Python keywords or `--set`
4. the variant. If the user runs one chosen variant, the overrides come after it.
"""

import os
import re
import secrets
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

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
from p2pftl.scenario.loaders import mark_default_batch
from p2pftl.scenario.methods import (
    CLOSED_FORM_METHODS,
    fill_presets,
    find_head_presets,
    find_method,
    find_method_conflict,
    is_preset,
    list_optional_presets,
    list_swapped_policies,
    switch_method,
)
from p2pftl.scenario.parsing.conversion import convert_scenario
from p2pftl.scenario.parsing.error_messages import (
    explain_validation_error,
    format_key_path,
    make_scenario_error,
)
from p2pftl.scenario.parsing.overrides import (
    Override,
    Setting,
    apply_overrides,
    drop_cloud_incidents,
    get_value,
    list_settings,
    make_setting,
    parse_override,
    remove_value,
    set_value,
    split_variants,
)
from p2pftl.scenario.parsing.validation import (
    SectionField,
    list_allowed_keys,
    parse_dataclass,
    refers_to_file_or_folder,
)
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath, read_document
from p2pftl.scenario.pretraining import adapt_data_settings_to_model, choose_default_embeddings
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.source_task import find_source_conflicts, prepare_source_scenario

__all__ = ["load_kernels", "load_scenario", "load_source_task"]


BASE = ""  # stands for the scenario itself among the names of its variants
MAX_VARIANTS = 1000
MAX_NAME_LENGTH = 64
COMPARISON_KEYS = ("name", "seed", "seeds", "tune", "variants")
DATA_PATTERN = re.compile(r"\$(P2PFTL_DATA|\{P2PFTL_DATA\})(/+|$)")
VARIABLE_PATTERN = re.compile(r"\$\{\w+\}|^\$\w+(/|$)")


def load_scenario(
    path: Path,
    overrides: Sequence[Override] = (),
    *,
    variant: str | None = None,
    method: str | None = None,
    skip_source_task: bool = False,
    document: Document | None = None,
) -> Scenario:
    """Load and validate a scenario file for a single run.

    All variants are validated, but `overrides` need to suit only the chosen one. Relative paths are
    resolved against the scenario's folder, or against the working folder if the file exists only
    there. No model is downloaded yet (see `pin_pretrained_model`).

    Args:
        overrides: changes such as "training.lr=0.1", applied after those of the variant
        variant: name of the variant to return, None for the scenario itself
        method: name of a method, which is the same as an override of the key `method`
        skip_source_task: do not load and check the source task of the scenario
        document: parsed content to use instead of reading `path`, which then need not exist

    Raises:
        ScenarioError: E101 to E135
        TopologyError: E2xx
        UsageError: E613 if `method` and an override name different methods
    """
    settings = [parse_override(override) for override in overrides]
    if method is not None:
        for setting in settings:
            if setting.path == ("method",) and setting.new.value != method:
                problem = f"the method {method} is given too"
                raise UsageError(
                    codes.INVALID_OPTIONS, problem, where=setting.place, fix="keep one"
                )
        settings.append(make_setting("method", method, f"method {method}"))
    file = ScenarioLayers(path, settings, document=document, skip_source_task=skip_source_task)
    if variant is not None:
        return file.load_chosen_variant(variant)
    if file.new_method is not None:  # the file's variants were written for another method
        return file.load([file.overrides], file.new_method, kind="method")
    return file.load_with_variants(running=[BASE])[0]


class ScenarioLayers:
    """A scenario file with its overrides, from which the scenario and its variants are loaded.

    See `load_scenario` for the arguments and errors, and `fill_presets` for `has_rival`.

    Attributes:
        overrides: the overrides, except those that edit the variants
        variants: the settings of each variant, by name
    """

    def __init__(
        self,
        path: Path,
        overrides: Sequence[Override] = (),
        *,
        document: Document | None = None,
        skip_source_task: bool = False,
        has_rival: bool = False,
    ) -> None:
        settings = [parse_override(override) for override in overrides]
        edits = [setting for setting in settings if setting.path[0] == "variants"]
        self.path = path
        self.overrides = [setting for setting in settings if setting.path[0] != "variants"]
        self._skip_source_task = skip_source_task
        self._has_rival = has_rival
        self._file = apply_overrides(convert_scenario(document or read_document(path)), edits)
        self.variants = _read_variants(self._file)

    @property
    def new_method(self) -> str | None:
        """The method that the overrides name, or None if they keep the method of the file."""
        name = _find_method_setting(self.overrides)
        return None if name == self._file.value.get("method") else name

    def is_stated(self, key: str, *later: Sequence[Setting]) -> bool:
        """Return whether the file, the overrides or a later layer set a top-level key."""
        paths = [setting.path for layer in (self.overrides, *later) for setting in layer]
        return key in self._file.value or any(path[0] == key for path in paths)

    def load(
        self, layers: Sequence[Sequence[Setting]], name: str = BASE, kind: str = "variant"
    ) -> Scenario:
        """Load and validate the scenario that results from the file and the layers above it.

        Args:
            name: the suffix of the scenario's name. With it, the scenario has no variants or seeds.
            kind: the word that precedes `name` in an error
        """
        try:
            document, removed = _merge_layers(self._file, layers, has_rival=self._has_rival)
            scenario = _check_scenario(document, self.path, name, self._skip_source_task)
        except P2pftlError as error:
            if name == BASE or error.where == f"{kind} {name}":
                raise
            problem = f"{kind} {name}: {error.problem}"
            raise type(error)(error.code, problem, where=error.where, fix=error.fix) from None
        notes = [f"{key} is left out, because it is a setting of another method" for key in removed]
        return replace(scenario, load_notes=tuple(notes))

    def load_chosen_variant(self, name: str) -> Scenario:
        """Load the one variant that the user runs. The overrides come last."""
        if name not in self.variants:
            fix = "the scenario has no variants"
            if self.variants:
                fix = suggest_name(name, self.variants)
            problem = f"there is no variant {name}"
            raise ScenarioError(codes.UNKNOWN_KEY, problem, where=str(self.path), fix=fix)
        self.load_with_variants(running=())
        return self.load([self.variants[name], self.overrides], name)

    def load_with_variants(
        self, running: Collection[str], last: Sequence[Setting] = ()
    ) -> tuple[Scenario, dict[str, Scenario]]:
        """Load the scenario and its variants by name. Each variant comes after the overrides.

        Args:
            running: names of the variants that will run, with `BASE` for the scenario itself. If
                the overrides do not suit a variant that does not run, it is left out. The scenario
                itself is then returned without them.
            last: settings that come after every variant
        """
        plain = [setting for setting in self.overrides if setting.path[0] in COMPARISON_KEYS]
        loaded = {}
        for name, changes in {BASE: [], **self.variants}.items():
            try:
                loaded[name] = self.load([self.overrides, changes, last], name)
            except P2pftlError:
                if name in running:
                    raise
                # Some files are complete only with the overrides, or with a variant.
                if not self._is_valid([plain, changes]) and self._is_valid([plain]):
                    raise
        scenario = loaded.pop(BASE, None) or self._load_without_overrides(plain)
        files = scenario.files.union(*(one.files for one in loaded.values()))
        # A run saves this scenario with the overrides applied, and must be able to load it again.
        variants = {name: scenario.variants[name] for name in loaded}
        return replace(scenario, files=files, variants=variants), loaded

    def _load_without_overrides(self, plain: Sequence[Setting]) -> Scenario:
        return self.load([plain if self._is_valid([plain]) else self.overrides])

    def _is_valid(self, layers: Sequence[Sequence[Setting]]) -> bool:
        try:
            self.load(layers)
        except P2pftlError:
            return False
        return True

    def list_replaced_overrides(self, variant: Sequence[Setting]) -> list[Setting]:
        """Return the overrides whose values a variant of a comparison replaces or removes."""
        before = apply_overrides(self._file, self.overrides).value
        after = _merge_layers(self._file, [self.overrides, variant])[0].value
        return [
            setting
            for setting in self.overrides
            if not _includes(get_value(after, setting.path), get_value(before, setting.path))
        ]


def _merge_layers(
    file: Document, layers: Sequence[Sequence[Setting]], *, has_rival: bool = False
) -> tuple[Document, list[str]]:
    """Apply the layers to the file in order, and fill in the presets of the last method.

    Returns:
        The document, and the dotted keys that a change of the method has removed from it.
    """
    document = file
    earlier_methods = []
    removed = []
    overridden: set[KeyPath] = set()
    had_cloud = False
    for layer in layers:
        had_cloud |= fill_presets(document, (), keeps_rounds=True).value.get("cloud") is not None
        if (name := _find_method_setting(layer)) is not None:
            earlier_methods.append(document.value.get("method"))
            document, keys = switch_method(document, name, overridden)
            removed += keys
        document = apply_overrides(document, layer)
        overridden.update(setting.path for setting in layer)
    earlier = [name for name in earlier_methods if name]
    document = fill_presets(
        document, earlier, keeps_rounds=("rounds",) in overridden, has_rival=has_rival
    )
    return drop_cloud_incidents(document) if had_cloud else document, removed


def _find_method_setting(layer: Sequence[Setting]) -> str | None:
    """Return the method that a layer names, or raise E126 if there is no such method."""
    name = None
    for setting in layer:
        if setting.path == ("method",) and (name := setting.new.value) is not None:
            find_method(name, setting.new.get_file_location(()))
    return name


def _includes(value: object, part: object) -> bool:
    """Return whether a document's value equals `part`, apart from further keys of a mapping."""
    if isinstance(value, dict) and isinstance(part, dict):
        return all(_includes(value.get(key), entry) for key, entry in part.items())
    if isinstance(value, dict):
        return part is not None and value.get("use") == part
    return value == part


def list_setting_findings(scenario: Scenario) -> list[Finding]:
    """Return a finding for each setting that the method ignores, changes or clashes with."""
    notes = [
        f"the method's default for {key} is left out, to avoid this conflict: {reason}"
        for key, reason in scenario.dropped_presets
    ]
    if scenario.head_presets:
        notes.append(f"{scenario.method} {describe_head_presets(scenario.head_presets)}")
    has_swapped_head = list_swapped_policies(scenario).get("knowledge") == "lda"
    if has_swapped_head and scenario.method not in (None, *CLOSED_FORM_METHODS):
        notes.append(
            f"{scenario.method} does not train the head, because knowledge: lda computes it in"
            " closed form; set knowledge: null to train it"
        )
    notes += [*list_ignored_settings(scenario), *scenario.load_notes]
    return sort_findings([Finding(codes.SETTING_NOTE, Level.NOTE, note) for note in notes])


def describe_head_presets(presets: Mapping[str, object]) -> str:
    """Describe, without a subject, how a method trains the head in a `gossip_lda` scenario."""
    values = ", ".join(f"{key} {value}" for key, value in presets.items())
    return f"trains the head that gossip_lda computes in closed form, with {values}"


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


def _parse_part[T](form: type[T], document: Document) -> T:
    """Validate those keys of a document that are fields of the dataclass `form`."""
    value = {key: document.value[key] for key in list_allowed_keys(form) if key in document.value}
    try:
        part: T = parse_dataclass(form, value, None)
    except ValidationError as error:
        raise explain_validation_error(error, document) from None
    return part


def _read_variants(document: Document) -> dict[str, list[Setting]]:
    """Return the settings of each variant, or raise if a variant may not change one of them."""
    variants = split_variants(document)
    if len(variants) > MAX_VARIANTS:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            f"the scenario has {len(variants):,} variants, but the maximum is {MAX_VARIANTS}",
            where=document.get_file_location(("variants",)),
            fix="divide them among several scenarios",
        )
    for name, changes in variants.items():
        if not isinstance(changes.value, dict):
            raise ScenarioError(
                codes.WRONG_TYPE,
                f"variants.{name} must be a mapping of keys to change",
                where=changes.get_file_location(()),
                fix=f"write {name}: {{rounds: 5}}",
            )
        for key in ("variants", "seeds", "tune", "version"):
            if key in changes.value:
                raise ScenarioError(
                    codes.UNKNOWN_KEY,
                    f"variants.{name}.{key}: a variant cannot change this key",
                    where=changes.get_file_location((key,), key=True),
                    fix="remove it",
                )
    return {name: list(list_settings(changes)) for name, changes in variants.items()}


def _check_scenario(
    document: Document, path: Path, suffix: str, skip_source_task: bool
) -> Scenario:
    """Build and validate a scenario from parsed YAML. `suffix` is added to its name."""
    document = expand_data_paths(document)
    value = {"name": _derive_name(path), **document.value}
    if suffix:
        value = {key: part for key, part in value.items() if key not in ("variants", "seeds")}
        value["name"] = f"{value['name']}-{suffix}"[:MAX_NAME_LENGTH]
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
    scenario = mark_default_batch(scenario, document.value)
    scenario = replace(scenario, has_default_aggregator="aggregator" not in document.value)
    conflict = find_method_conflict(scenario)
    return scenario, conflict or next(find_conflicts(scenario, document.value), None)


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
