"""Build the runs of a comparison: each variant with each seed, in DIR/VARIANT/seed-N.

The folds of a cross-validation are in seed-N-fold-K.
A source task is run once per seed for all variants, in DIR/source/NAME-.../seed-N.
"""

import hashlib
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any, Literal

from p2pftl.core import codes
from p2pftl.core.errors import (
    ScenarioError,
    UsageError,
    describe_os_error,
    suggest_name,
)
from p2pftl.core.formats.stored_format import suppress_damage
from p2pftl.core.plugins.policy_files import copy_policy_files, record_origins
from p2pftl.experiments.comparison.grid_points import (
    format_grid_settings,
    format_grid_value,
    name_grid_point,
    parse_grid_axis,
)
from p2pftl.experiments.runner.checkpoints import find_resume_point
from p2pftl.experiments.runner.run_folder import (
    SOURCE_FOLDER,
    remove_run,
)
from p2pftl.experiments.runner.run_identity import (
    DataIdentity,
    Difference,
    list_differences,
    read_settings,
)
from p2pftl.reporting.results.event_log import EVENTS_FILE
from p2pftl.reporting.results.summary import is_finished, read_summary
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import BASE, MAX_VARIANTS, ScenarioLayers, load_source_task
from p2pftl.scenario.methods import CUSTOM_METHOD, list_swapped_policies, name_method
from p2pftl.scenario.parsing.error_messages import format_key_path
from p2pftl.scenario.parsing.overrides import Override, Setting, make_setting, parse_override
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.schema import NAME_PATTERN, Scenario
from p2pftl.scenario.serialize import dump_scenario, dump_settings, dump_yaml

NAMED_POLICIES = ("cloud", "exchange", "knowledge", "algorithm", "aggregator")
"""Keys whose swapped policy becomes a part of the name of a scenario's own row."""

DEFAULT_SEED_COUNT = 3
Bound = Literal["", "lower", "upper"]


@dataclass(frozen=True)
class Variant:
    """One variant of a scenario, shown as one row of the result tables.

    Attributes:
        scenario: the variant's scenario; the seed is set for each run
        description: the settings in which it differs from the baseline, see `describe_variants`
        bound: "lower" for the local-only bound, "upper" for the pooled bound, otherwise empty
        match_budget: whether its training steps are set for each seed, so that it sees as many
            images as all twins together
        grid_point: in a sweep, name and value of each axis
        caveats: descriptions of the settings that differ from those of the first method
        notes: the stated settings that the variant replaces or leaves out, as phrases
        is_base: whether this is the scenario itself, which the user has not named
    """

    name: str
    scenario: Scenario
    description: str = ""
    bound: Bound = ""
    match_budget: bool = False
    grid_point: tuple[tuple[str, str], ...] = ()
    caveats: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    is_base: bool = False


@dataclass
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
    _data: DataIdentity | None = field(default=None, init=False, repr=False, compare=False)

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
        """The run's summary, or None if the run is unfinished or has another identity."""
        content = read_summary(self.folder)
        # A degraded run is a result too: with the same seed it would end the same way.
        return content if is_finished(content) and not self.list_differences() else None

    @property
    def can_resume(self) -> bool:
        """Whether the folder holds a resumable run of the same identity."""
        if (self.folder / EVENTS_FILE).exists() and not self.list_differences():
            with suppress_damage():
                return find_resume_point(self.folder, self.scenario) is not None
        return False

    def build_federation(self) -> Federation:
        """Read the run's data and divide them. They then count as the planned ones."""
        federation = build_federation(self.scenario)
        self._data = DataIdentity.from_federation(federation)
        return federation

    def list_differences(self, fingerprints: Mapping[str, str] | None = None) -> list[Difference]:
        """Return how the run in the folder differs from the planned one; see `run_identity`."""
        if self._data is None and (self.folder / EVENTS_FILE).exists():
            self.build_federation()
        return list_differences(self.folder, self.scenario, self._data, fingerprints)

    def prepare_folder(self, *, resume: bool = False) -> None:
        """Write the scenario. Unless the run is to resume, remove the files of an earlier start.

        Raises:
            UsageError: E510 if the folder cannot be written
        """
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            if not resume:
                remove_run(self.folder)
            self.scenario_file.write_text(self.scenario_text, encoding="utf-8")
            copy_policy_files(self.scenario.files, self.scenario_file.parent)
            record_origins(self.scenario.files, self.scenario_file.parent)
        except OSError as error:
            raise UsageError(
                codes.OUTPUT_NOT_WRITABLE,
                f"the run folder cannot be written ({describe_os_error(error)})",
                where=str(self.folder),
                fix="choose another --out",
            ) from error


def load_variants(
    file: Path,
    settings: Sequence[Override],
    names: str | None = None,
    last: Sequence[Setting] = (),
    *,
    has_rival: bool = False,
) -> list[Variant]:
    """Return the variants of a scenario file.

    The scenario itself comes first, under the name of its method, such as `gossip` or
    `gossip-krum`. It is left out if a variant stands for it: one without changes, or one that
    names the scenario's method and changes nothing.

    Args:
        settings: changes such as "rounds=5", which come before those of a variant
        names: comma-separated names of the variants that `settings` must suit, by default all
        last: changes that come after those of a variant
        has_rival: whether a trained head gets the presets for competing with a closed-form one

    Raises:
        P2pftlError: if the scenario or a variant is invalid
    """
    layers = ScenarioLayers(file, settings, has_rival=has_rival)
    running = [BASE, *layers.variants]
    if names is not None:
        chosen = [part.strip() for part in names.split(",")]
        running = [name if name in layers.variants else BASE for name in chosen]
    base, scenarios = layers.load_with_variants(running, last)
    own = make_variant(_name_after_method(base), base, layers, [])
    variants = [
        make_variant(name, scenario, layers, layers.variants[name])
        for name, scenario in scenarios.items()
    ]
    if any(_stands_for_base(row, layers.variants[row.name], own) for row in variants):
        return variants
    return [replace(own, is_base=True), *variants]


def _stands_for_base(row: Variant, changes: Sequence[Setting], base: Variant) -> bool:
    if not any(setting.path == ("method",) for setting in changes):
        return not changes
    own = base.scenario
    return replace(row.scenario, name=own.name, method=own.method, seed=own.seed) == own


def make_variant(
    name: str, scenario: Scenario, layers: ScenarioLayers, changes: Sequence[Setting]
) -> Variant:
    """Return the row of a comparison for a scenario that was loaded from `layers` with `changes`.

    Models are saved only if the user asks for it, since there are many runs.

    Raises:
        ScenarioError: E125 if the name cannot be a folder name
        UsageError: E613 if `changes` set the seed
    """
    for setting in changes:
        if setting.path == ("seed",):
            problem = f"{name} sets the seed, but a comparison gives all variants the same seeds"
            fix = "list them in `seeds`"
            raise UsageError(codes.INVALID_OPTIONS, problem, where=setting.place, fix=fix)
    # A limited site is compared with training alone. A closed-form classifier always does that.
    is_closed_form = scenario.knowledge and scenario.knowledge.has_closed_form_head
    lacks_local = scenario.exchanges_models and not (is_closed_form and scenario.task.is_classifier)
    prepared = replace(
        pin_pretrained_model(scenario),
        local_baseline=lacks_local and bool(scenario.data.labelled_patients),
        transfer_baseline=False,
        variants={},
        seeds=(),
        tune=None,
        models=scenario.models if layers.is_stated("models", changes) else "none",
        seed_chosen=False,
    )
    replaced = [
        f"replaces {format_key_path(setting.path)} ({setting.place})"
        for setting in layers.list_replaced_overrides(changes)
    ]
    return Variant(_check_variant_name(name), prepared, notes=(*replaced, *scenario.load_notes))


def _name_after_method(scenario: Scenario) -> str:
    """Return an unused variant name based on the scenario's method and swapped policies."""
    name = name_method(scenario)
    if name != CUSTOM_METHOD:
        swapped = list_swapped_policies(scenario)
        policies = [swapped[key] for key in NAMED_POLICIES if key in swapped]
        name = "-".join([name, *policies])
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


def expand_grid(
    file: Path,
    settings: Sequence[Override],
    axes: Sequence[str],
    last: Sequence[Setting] = (),
    *,
    has_rival: bool = False,
) -> list[Variant]:
    """Return one variant for each point of a grid.

    Args:
        settings: changes such as "rounds=5", which come before those of a point
        axes: axes of the grid as "key=1,2,3", or "key,other=[1,4],[2,2]" for keys that change
            together
        last: changes that come after those of a point
        has_rival: see `load_variants`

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
    layers = ScenarioLayers(file, settings, has_rival=has_rival)
    variants = []
    for point in product(*parsed_axes):
        changes = [parse_override(text, "--grid") for text in format_grid_settings(point)]
        name = name_grid_point(point)
        scenario = layers.load([layers.overrides, changes, last], name, kind="grid point")
        grid_point = tuple(
            (
                " and ".join(key for key, _ in step),
                " and ".join(format_grid_value(value) for _, value in step),
            )
            for step in point
        )
        row = make_variant(name, scenario, layers, changes)
        variants.append(replace(row, grid_point=grid_point))
    if len({variant.name for variant in variants}) < len(variants):
        raise UsageError(
            codes.INVALID_OPTIONS,
            "two points of the grid have the same name (each combination of --grid values needs"
            " its own)",
            where="--grid",
            fix="give every value once",
        )
    return variants


def load_first_grid_point(
    file: Path, settings: Sequence[Override], axes: Sequence[str]
) -> Scenario:
    """Load the scenario with the settings of the first grid point.

    The scenario file alone may be invalid without the keys that the grid sets. Settings that suit
    only some variants may be missing from the result, which is for its name, seeds and tuning.

    Args:
        settings: changes as KEY=VALUE

    Raises:
        P2pftlError: if the scenario is invalid
    """
    first_point = next(product(*map(parse_grid_axis, axes)))
    changes = [parse_override(text, "--grid") for text in format_grid_settings(first_point)]
    # The variants are removed last, because a setting may change one key of a variant's policy.
    layers = ScenarioLayers(file, [*settings, make_setting("variants", {}, "")])
    if changes:
        return layers.load([layers.overrides, changes])
    return layers.load_with_variants(running=())[0]


def choose_seeds(
    file: Path,
    settings: Sequence[Override],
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
        len(one.build_topology().names) if one.data.folds == "sites" else one.data.folds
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
            folder = out / row.name / name_run_folder(seed, fold)
            text = dump_scenario(scenario)
            specs.append(RunSpec(row.name, seed, scenario, text, folder, source, fold))
    return specs


def name_run_folder(seed: int, fold: int) -> str:
    return f"seed-{seed}-fold-{fold}" if fold else f"seed-{seed}"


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
    content = f"{scenario.source.overlap} {dump_yaml(dump_settings(replace(task, seed=0)))}"
    name = f"{task.name}-{hashlib.sha256(content.encode()).hexdigest()[:8]}"
    folder = out / SOURCE_FOLDER / name / f"seed-{scenario.seed}"
    if not folder.exists():  # the hash is another one after an upgrade, or a move of the data
        for other in sorted(folder.parent.parent.glob(f"{task.name}-*/{folder.name}")):
            if not any(one.key for one in list_differences(other, task)) and read_settings(other):
                folder = other
    variant = f"{SOURCE_FOLDER}/{folder.parent.name}"
    return RunSpec(variant, scenario.seed, task, dump_scenario(task), folder)


def _check_variant_name(name: str) -> str:
    if not NAME_PATTERN.fullmatch(name):
        raise ScenarioError(
            codes.INVALID_NAME,
            f"the variant name {name} cannot be used as a folder name",
            fix="use up to 64 letters, digits, '.', '_' and '-'",
        )
    return name


def list_grid_axes(points: Iterable[Variant]) -> dict[str, list[str]]:
    """Return the distinct values of each grid axis, in order of first appearance."""
    axes: dict[str, list[str]] = {}
    for key, value in dict.fromkeys(pair for point in points for pair in point.grid_point):
        axes.setdefault(key, []).append(value)
    return axes
