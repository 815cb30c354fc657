"""Build the runs of a comparison: each variant with each seed, in DIR/VARIANT/seed-N.

The folds of a cross-validation are in seed-N-fold-K.
A source task is run once per seed for all variants, in DIR/source/NAME-.../seed-N.
"""

from __future__ import annotations

import hashlib
import json
import math
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, product
from pathlib import Path
from typing import Any, Literal

from p2pftl.core import codes
from p2pftl.core.errors import (
    CheckpointError,
    ScenarioError,
    UsageError,
    describe_os_error,
    suggest_name,
)
from p2pftl.core.plugins.policy_files import copy_policy_files
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.experiments.comparison.grid_points import (
    format_grid_settings,
    format_grid_value,
    name_grid_point,
    parse_grid_axis,
)
from p2pftl.experiments.runner.checkpoints import find_resume_point
from p2pftl.experiments.runner.run_folder import (
    RUN_FILES,
    RUN_SUBFOLDERS,
    SCENARIO_FILE,
    SOURCE_FOLDER,
)
from p2pftl.reporting.results import summary
from p2pftl.scenario.load import (
    BASE,
    MAX_NAME_LENGTH,
    MAX_VARIANTS,
    load_source_task,
    load_with_variants,
)
from p2pftl.scenario.methods import (
    METHODS,
    describe_method,
    identify_method,
)
from p2pftl.scenario.parsing.overrides import apply_overrides, set_value
from p2pftl.scenario.parsing.yaml_text import Document, read_document
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.schema import NAME_PATTERN, Scenario
from p2pftl.scenario.serialize import dump_method, dump_scenario

DEFAULT_SEED_COUNT = 3
Bound = Literal["", "lower", "upper"]


@dataclass(frozen=True)
class Variant:
    """One variant of a scenario, shown as one row of the result tables.

    Attributes:
        scenario: the variant's scenario; the seed is set for each run
        bound: "lower" for the local-only bound, "upper" for the pooled bound, otherwise empty
        match_budget: whether its training steps are set for each seed, so that it sees as many
            images as all twins together
        grid_point: in a sweep, name and value of each axis
        caveats: descriptions of the settings that differ from those of the first method
    """

    name: str
    scenario: Scenario
    description: str = ""
    bound: Bound = ""
    match_budget: bool = False
    grid_point: tuple[tuple[str, str], ...] = ()
    caveats: tuple[str, ...] = ()


@dataclass(frozen=True)
class RunSpec:
    """One run of a comparison: a variant with a seed.

    Attributes:
        source: run of the source task, if any, which must finish first
        fold: cross-validation fold, starting at 1; 0 without cross-validation
    """

    variant: str
    seed: int
    scenario: Scenario
    scenario_text: str
    folder: Path
    source: RunSpec | None = None
    fold: int = 0

    @property
    def repetition_label(self) -> str:
        """The label of this run within its variant, such as "seed 1" or "seed 1 fold 2"."""
        if self.fold:
            return f"seed {self.seed} fold {self.fold}"
        return f"seed {self.seed}"

    @property
    def title(self) -> str:
        return f"{self.variant} {self.repetition_label}"

    @property
    def scenario_file(self) -> Path:
        return self.folder.with_name(f"{self.folder.name}.yaml")

    @property
    def log_file(self) -> Path:
        """The path of the run's log file, next to the run folder."""
        return self.folder.with_name(f"{self.folder.name}.log")

    @property
    def summary(self) -> Mapping[str, Any] | None:
        """The run's summary, or None if the run is unfinished or used a different scenario."""
        if not self._has_same_scenario:
            return None
        try:
            content = json.loads((self.folder / summary.SUMMARY_FILE).read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return None
        # A degraded run is a result too: with the same seed it would end the same way.
        if isinstance(content, dict) and content.get("status") in ("done", "degraded"):
            return content
        return None

    @property
    def can_resume(self) -> bool:
        """Whether the folder holds a resumable run of the same scenario."""
        try:
            return (
                self._has_same_scenario
                and find_resume_point(self.folder, self.scenario) is not None
            )
        except CheckpointError:
            return False

    @property
    def _has_same_scenario(self) -> bool:
        """Whether the scenario saved in the run folder is identical to the planned one."""
        try:
            text = (self.folder / SCENARIO_FILE).read_text(encoding="utf-8")
        except (OSError, ValueError):
            return False
        return text == self.scenario_text

    def prepare_folder(self) -> None:
        """Remove the files of an earlier run and write the scenario.

        Raises:
            UsageError: E510 if the folder cannot be written
        """
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            for name in RUN_SUBFOLDERS:
                shutil.rmtree(self.folder / name, ignore_errors=True)
            for name in RUN_FILES:
                (self.folder / name).unlink(missing_ok=True)
            self.scenario_file.write_text(self.scenario_text, encoding="utf-8")
            copy_policy_files(self.scenario.files, self.scenario_file.parent)
        except OSError as error:
            raise UsageError(
                codes.OUTPUT_NOT_WRITABLE,
                f"the run folder cannot be written ({describe_os_error(error)})",
                where=str(self.folder),
                fix="choose another --out",
            ) from error


def load_variants(file: Path, settings: Sequence[str], names: str | None = None) -> list[Variant]:
    """Return the variants of a scenario file.

    The unchanged scenario comes first, under the name of its method, such as `gossip` or
    `gossip-lda`. If the file has a variant without changes, that variant is used instead.

    Args:
        settings: changes as KEY=VALUE, made in every variant
        names: comma-separated names of the variants that `settings` must suit, by default all

    Raises:
        P2pftlError: if the scenario or a variant is invalid
    """
    running = None if names is None else [part.strip() for part in names.split(",")]
    unchanged, changed = load_with_variants(file, settings, running=running)
    variants = []
    if all(unchanged.variants.values()):
        scenario = _prepare_run_scenario(unchanged, file, settings)
        variants.append(Variant(_name_after_method(unchanged), scenario, _describe(scenario)))
    for name, changes in unchanged.variants.items():
        variants.append(
            Variant(
                _check_variant_name(name),
                _prepare_run_scenario(changed[name], file, settings),
                ", ".join(f"{key}: {_summarize_value(value)}" for key, value in changes.items())
                or _describe(changed[name]),
            )
        )
    return variants


def load_variant(file: Path, settings: Sequence[str], method: str | None = None) -> Scenario:
    """Load the scenario for one method or grid point, ignoring the file's variants.

    Args:
        settings: overrides as KEY=VALUE; with `method`, those that would alter it are ignored
    """
    settings = [text for text in settings if not text.startswith("variants")]
    variants = {} if method is None else {method: {"method": method}}
    place = f"method {method}"
    document = set_value(read_document(file), ("variants",), Document(variants, {}, {}), place)
    scenario, switched = load_with_variants(
        file, settings, running=[method or BASE], document=document
    )
    return _prepare_run_scenario(scenario if method is None else switched[method], file, settings)


def _describe(scenario: Scenario) -> str:
    values = dump_method(scenario)
    method = METHODS.get(identify_method(values))
    return method.summary if method else describe_method(values)


def _name_after_method(scenario: Scenario) -> str:
    """Return an unused variant name based on the scenario's method and added policies."""
    name = identify_method(dump_method(scenario))
    presets = METHODS[name].presets if name in METHODS else {}
    for key in ("knowledge", "algorithm"):
        if (policy := getattr(scenario, key)) and key not in presets:
            name += f"-{get_policy_name(policy).rpartition(':')[2]}"
    while name in scenario.variants:
        name += "-default"
    return name


def select_variants(variants: Sequence[Variant], names: str) -> list[Variant]:
    """Return the variants in the comma-separated `names`, in that order.

    Raises:
        UsageError: E613 if a name is unknown
    """
    by_name = {variant.name: variant for variant in variants}
    chosen = list(dict.fromkeys(part.strip() for part in names.split(",")))
    for name in chosen:
        if name not in by_name:
            raise UsageError(
                codes.INVALID_OPTIONS,
                f"--variants {name}: no such variant",
                fix=suggest_name(name, by_name),
            )
    return [by_name[name] for name in chosen]


def expand_grid(file: Path, settings: Sequence[str], axes: Sequence[str]) -> list[Variant]:
    """Return one variant for each point of a grid.

    Args:
        settings: changes as KEY=VALUE, made at every point
        axes: axes of the grid as "key=1,2,3", or "key,other=[1,4],[2,2]" for keys that change
            together

    Raises:
        UsageError: E613 if an axis cannot be parsed, two points are equal, or there are too many
        P2pftlError: if the scenario of a point is invalid
    """
    parsed_axes = [parse_grid_axis(axis) for axis in axes]
    count = math.prod(map(len, parsed_axes))
    if count > MAX_VARIANTS:
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"the grid has {count:,} combinations of settings; allowed: up to {MAX_VARIANTS}",
            where="--grid",
            fix="give fewer values",
        )
    variants = []
    for point in product(*parsed_axes):
        changes = format_grid_settings(point)
        method = dict(chain(*point)).get("method")
        scenario = load_variant(file, [*settings, *_drop_method(changes)], method)
        name = _check_variant_name(name_grid_point(point))
        stem = scenario.name.removesuffix(f"-{method}")
        scenario = replace(scenario, name=f"{stem}-{name}"[:MAX_NAME_LENGTH])
        grid_point = tuple(
            (
                " and ".join(key for key, _ in step),
                " and ".join(format_grid_value(value) for _, value in step),
            )
            for step in point
        )
        variants.append(Variant(name, scenario, ", ".join(changes), grid_point=grid_point))
    if len({variant.name for variant in variants}) < len(variants):
        raise UsageError(
            codes.INVALID_OPTIONS,
            "two points of the grid have the same name (each combination of --grid values needs"
            " its own)",
            where="--grid",
            fix="give every value once",
        )
    return variants


def load_first_grid_point(file: Path, settings: Sequence[str], axes: Sequence[str]) -> Scenario:
    """Load the scenario with the settings of the first grid point.

    The scenario file alone may be invalid without the keys that the grid sets. Settings that suit
    only some variants may be missing from the result, which is for its name, seeds and tuning.

    Args:
        settings: changes as KEY=VALUE

    Raises:
        P2pftlError: if the scenario is invalid
    """
    first_point = next(product(*map(parse_grid_axis, axes)))
    changes = _drop_method(format_grid_settings(first_point))
    # The variants are removed last, because a setting may change one key of a variant's policy.
    return load_with_variants(file, [*settings, *changes, "variants={}"], running=())[0]


def _drop_method(changes: Sequence[str]) -> list[str]:
    """Remove `method=...` from grid settings, since the method is applied separately."""
    return [text for text in changes if not text.startswith("method=")]


def choose_seeds(
    file: Path,
    settings: Sequence[str],
    requested: str | None,
    axes: Sequence[str] = (),
    default_count: int = DEFAULT_SEED_COUNT,
) -> list[int]:
    """Return the seeds of a comparison.

    Args:
        settings: changes as KEY=VALUE
        requested: a number of seeds ("5") or a list of seeds ("1,4,9"); if not given, the `seeds`
            of the scenario, else `default_count` seeds. A number takes the seeds of the
            scenario first, then counts on from the highest.

    Raises:
        UsageError: E613 if `requested` is neither a number nor a list of different seeds
        P2pftlError: if the scenario is invalid
    """
    scenario = load_first_grid_point(file, settings, axes)
    if requested is not None and "," in requested:
        return _parse_seed_list(requested)
    if requested is not None and not (requested.isdecimal() and 1 <= int(requested) <= 1000):
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"--seeds {requested} is neither a number from 1 to 1000 nor a list of seeds",
            fix="for example --seeds 5, or --seeds 1,4,9",
        )
    # Use 1 instead of a randomly drawn seed, so that repeating the command resumes the same runs.
    seeds = list(scenario.seeds) or [1 if scenario.seed_chosen else scenario.seed]
    count = int(requested) if requested is not None else len(scenario.seeds) or default_count
    return (seeds + [max(seeds) + step for step in range(1, count + 1)])[:count]


def _parse_seed_list(text: str) -> list[int]:
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if not parts or not all(part.isdecimal() for part in parts) or len(set(parts)) < len(parts):
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"--seeds {text} is not a list of different seeds",
            fix="for example --seeds 1,2,3",
        )
    return [int(part) for part in parts]


def count_folds(rows: Sequence[Variant]) -> int:
    """Return the number of cross-validation folds, or raise E613 if the variants disagree."""
    counts = {
        len(one.topology.build(one.seed).names) if one.data.folds == "sites" else one.data.folds
        for one in (row.scenario for row in rows)
    }
    if len(counts) > 1:
        problem = "the variants have different cross-validation folds"
        fix = "give all variants the same twins and data.folds"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--folds", fix=fix)
    return counts.pop()


def build_run_specs(
    rows: Sequence[Variant],
    seeds: Sequence[int],
    out: Path,
    apply_seed: Callable[[Variant, int], Scenario],
    folds: int = 0,
) -> list[RunSpec]:
    """Plan a run for every variant, seed and fold.

    Runs are ordered by seed, so that an interrupted comparison has complete seeds.

    Args:
        apply_seed: function that returns the scenario of a variant for a seed
        folds: number of folds to run for each seed; 0 for one run
    """
    specs = []
    for seed, fold in product(seeds, range(1, folds + 1) or [0]):
        for row in rows:
            data = replace(row.scenario.data, fold=fold or row.scenario.data.fold)
            scenario = apply_seed(replace(row, scenario=replace(row.scenario, data=data)), seed)
            source = _build_source_run(scenario, out)
            if source is not None and scenario.source is not None:
                task = replace(scenario.source, folder=str(source.folder.absolute()))
                scenario = replace(scenario, source=task)
            folder_name = f"seed-{seed}-fold-{fold}" if fold else f"seed-{seed}"
            folder = out / row.name / folder_name
            text = dump_scenario(scenario)
            specs.append(RunSpec(row.name, seed, scenario, text, folder, source, fold))
    return specs


def list_source_runs(specs: Iterable[RunSpec]) -> list[RunSpec]:
    """Return the distinct source-task runs that `specs` depend on, in order of first use."""
    return list(
        {spec.source.folder: spec.source for spec in specs if spec.source is not None}.values()
    )


def _build_source_run(scenario: Scenario, out: Path) -> RunSpec | None:
    """Plan the run of a scenario's source task, shared by all variants that use that task.

    None if the scenario has no source task, or names the folder of a finished one.
    """
    if scenario.source is None or scenario.source.folder is not None:
        return None
    task = pin_pretrained_model(load_source_task(scenario))  # as its run will record it
    # Without the seed, so that all seeds of one source task share a parent folder.
    content = f"{scenario.source.overlap} {dump_scenario(replace(task, seed=0))}"
    name = f"{task.name}-{hashlib.sha256(content.encode()).hexdigest()[:8]}"
    folder = out / SOURCE_FOLDER / name / f"seed-{scenario.seed}"
    return RunSpec(f"{SOURCE_FOLDER}/{name}", scenario.seed, task, dump_scenario(task), folder)


def _prepare_run_scenario(scenario: Scenario, file: Path, settings: Sequence[str]) -> Scenario:
    """Adapt a scenario for a single run of a comparison, removing its variants and seed list.

    Models are saved only if the file or the settings ask for it, since there are many runs.
    """
    has_models = "models" in apply_overrides(read_document(file), settings).value
    models = scenario.models if has_models else "none"
    # A limited site is compared with training alone. A closed-form classifier always does that.
    is_closed_form = scenario.knowledge and scenario.knowledge.has_closed_form_head
    lacks_local = scenario.exchanges_models and not (is_closed_form and scenario.task.is_classifier)
    return replace(
        pin_pretrained_model(scenario),
        local_baseline=lacks_local and bool(scenario.data.labelled_patients),
        transfer_baseline=False,
        variants={},
        seeds=(),
        tune=None,
        models=models,
        seed_chosen=False,
    )


def _check_variant_name(name: str) -> str:
    if not NAME_PATTERN.fullmatch(name):
        raise ScenarioError(
            codes.INVALID_NAME,
            f"the variant name {name} cannot be used as a folder name",
            fix="use up to 64 letters, digits, '.', '_' and '-'",
        )
    return name


def _summarize_value(value: object) -> str:
    """Format a scenario value for display, such as "dirichlet (alpha 0.5)"."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_summarize_value, value))}]" if value else "none"
    if isinstance(value, bool):
        return str(value).lower()
    if not isinstance(value, Mapping):
        return "none" if value is None else str(value)
    name = str(value.get("use", ""))
    others = ", ".join(
        f"{key} {_summarize_value(part)}" for key, part in value.items() if key != "use"
    )
    if not others:
        return name or "{}"
    return f"{name} ({others})" if name else f"({others})"


def list_grid_axes(points: Iterable[Variant]) -> dict[str, list[str]]:
    """Return the distinct values of each grid axis, in order of first appearance."""
    axes: dict[str, list[str]] = {}
    for key, value in dict.fromkeys(pair for point in points for pair in point.grid_point):
        axes.setdefault(key, []).append(value)
    return axes
