"""Run `p2pftl compare`: plan the runs, run the missing ones, write tables."""

import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Protocol

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError, describe_os_error, suggest_name
from p2pftl.core.formats.runs import COMPARISON
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.core.utils.log_file import LogFile
from p2pftl.core.utils.logs import notices
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.resources import count_usable_cores, list_gpus
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.experiments.comparison.analysis.folds import join_folds
from p2pftl.experiments.comparison.analysis.run_results import (
    ALL_TWINS,
    RunResult,
    TwinSelection,
    collect_run_result,
)
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.analysis.targets import parse_target
from p2pftl.experiments.comparison.bounds import add_reference_variants, apply_seed
from p2pftl.experiments.comparison.differences import (
    check_variants_differ,
    describe_variants,
    note_equivalent_variants,
)
from p2pftl.experiments.comparison.fairness_checks import check_fairness
from p2pftl.experiments.comparison.methods import load_methods
from p2pftl.experiments.comparison.output import html_report, result_files
from p2pftl.experiments.comparison.process_pool import (
    FinishedProcess,
    InProcessPool,
    RunProcessPool,
)
from p2pftl.experiments.comparison.run_matrix import (
    DEFAULT_SEED_COUNT,
    RunSpec,
    Variant,
    build_run_specs,
    choose_seeds,
    count_folds,
    expand_grid,
    list_source_runs,
    load_first_grid_point,
    load_variants,
    select_variants,
)
from p2pftl.experiments.comparison.setting_notes import list_release_notes, list_setting_notes
from p2pftl.experiments.comparison.superseded import SupersededRuns
from p2pftl.experiments.comparison.trained_head import choose_head_loss, choose_head_tuning
from p2pftl.experiments.comparison.tuning import (
    TrialResult,
    choose_settings,
    format_trials_csv,
    make_trials,
)
from p2pftl.experiments.runner.finalize import RunOutcome, log_outcome
from p2pftl.experiments.runner.run_folder import check_outside_scenario
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.policies.attacks.interfaces import list_attackers
from p2pftl.reporting.report.pages.run_report import write_missing_pages
from p2pftl.reporting.results.finished_run import COMPARISON_FILE, load_run
from p2pftl.scenario.gpu_allocation import GpuAllocator
from p2pftl.scenario.ignored_settings import list_ignored_settings
from p2pftl.scenario.load import ScenarioLayers
from p2pftl.scenario.methods import METHODS
from p2pftl.scenario.parsing.overrides import Override, Setting, make_setting
from p2pftl.scenario.parsing.yaml_text import read_document
from p2pftl.scenario.pretraining import measure_backbone_bytes
from p2pftl.scenario.sections import TuningSection

logger = logging.getLogger(__name__)

TUNING_CSV = "tuning.csv"
TUNING_FOLDER = "tuning"
SCENARIO_CHANGED = (
    "the run finished, but is not the planned one: its data, your code or p2pftl changed meanwhile;"
    " start the comparison again"
)


@dataclass(frozen=True)
class ComparisonOptions:
    """Options of a comparison or a sweep, as given on the command line.

    Attributes:
        settings: changes to the scenario, which come before those of a variant
        seeds: a number of seeds, or a list: "5" or "1,4,9"
        jobs: number of parallel runs; by default 1 on Ray, else one per core if the GPUs have room
        executor: executor of each run, "local" or "ray"
        baseline: variant that the others are compared with; by default the first
        target: METRIC=VALUE or METRIC for learning curves and the time to the target
        bounds: whether to add local-only training (lower bound) and pooled training (upper bound)
        axes: axes of the grid of a sweep; empty for a comparison
        twins: comma-separated names of the twins to include in the results
        excluded_twins: comma-separated names of the twins to exclude from the results
        variants: names of the variants to run, separated by commas; all if not given
        methods: names of methods to run instead of the variants, separated by commas
        command: command shown in the report; by default it is rebuilt from these options
        in_process: whether to run sequentially in this process, so that torch is imported only once
        folds: number of cross-validation folds, or "sites" to leave out each site in turn
    """

    file: Path
    settings: Sequence[Override] = ()
    seeds: str | None = None
    jobs: int | None = None
    executor: str = "local"
    baseline: str | None = None
    target: str | None = None
    bounds: bool = False
    out: Path | None = None
    axes: Sequence[str] = ()
    twins: str | None = None
    excluded_twins: str | None = None
    variants: str | None = None
    methods: str | None = None
    command: str = ""
    in_process: bool = False
    folds: str | None = None

    @property
    def kind(self) -> str:
        return "sweep" if self.axes else "comparison"


class ComparisonDisplay(Protocol):
    """A context manager that displays the progress of runs, such as `ComparisonProgress`."""

    def mark_already_finished(self, spec: RunSpec) -> None: ...

    def __call__(self, running: Sequence[RunSpec], ended: FinishedProcess | None) -> None: ...

    def __enter__(self) -> object: ...

    def __exit__(self, *_: object) -> None: ...


DisplayFactory = Callable[[Sequence[RunSpec], int, str], ComparisonDisplay]


@track_activity("comparing")
def run_comparison(options: ComparisonOptions, make_display: DisplayFactory) -> RunOutcome:
    """Execute the unfinished runs of a comparison, and write its tables and report.

    Args:
        make_display: takes the runs, how many run at a time, and the split whose scores are shown

    Returns:
        The outcome, which is degraded if any run was degraded or failed.

    Raises:
        P2pftlError: if the scenario or an option is invalid; raised before any run starts
    """
    scenario = load_first_grid_point(options.file, options.settings, options.axes)
    tuning = scenario.tune
    if tuning and options.methods and read_document(options.file).value.get("variants"):
        # Per-variant tuning values belong to the file's variants. They would give an advantage to a
        # method that has the same name.
        tuning = replace(tuning, variants={})
    rows = _load_rows(options, tuning)
    tunings = _choose_tunings(options, rows, tuning)
    metric, target = parse_target(options.target, rows[0].scenario.all_metrics)
    baseline = _choose_baseline(rows, options)
    selected_twins = _select_twins(options, rows)
    if options.folds == "sites":
        _require_two_twins(selected_twins, rows[0])
    count = 1 if options.folds else DEFAULT_SEED_COUNT
    seeds = choose_seeds(options.file, options.settings, options.seeds, options.axes, count)
    tuning_seed = tuning.seed if tuning else TuningSection.seed
    rows = [replace(row, scenario=choose_head_loss(row.scenario, tuning_seed)) for row in rows]
    name = scenario.name
    out = options.out or Path("runs") / f"{name}-{'sweep' if options.axes else 'compare'}"
    with (
        _lock_comparison_folder(out, options) as lock,
        LogFile(out) as log,
        InterruptHandler() as interrupts,
    ):
        comparison = _Comparison(options, rows, baseline, out, lock, interrupts, make_display, log)
        try:
            if tunings:
                comparison.run_tuning_trials(tunings)
            comparison.execute_pending_runs(seeds)
        except KeyboardInterrupt:
            comparison.interrupted = True
        # Report the runs that have finished, even after an interrupt.
        runs = comparison.collect_results(selected_twins)
        if not runs:
            return log_outcome(comparison.build_empty_outcome())
        info = html_report.ComparisonInfo(
            name,
            options.kind,
            metric,
            target,
            comparison.fairness_notes,
            comparison.failed,
            options.command or _format_command(options, out),
            comparison.trials,
            [
                *list_setting_notes(comparison.rows, comparison.trials),
                *list_release_notes(comparison.all_specs),
            ],
        )
        results = ComparisonResults(
            comparison.rows,
            runs,
            baseline,
            selected_twins,
            # the points of a sweep differ on purpose
            frozenset(
                name
                for name, notes in comparison.fairness_notes.items()
                if notes and not options.axes
            ),
            rows[0].scenario.data.folds if options.folds else 0,
        )
        result_files.write_result_files(results, info, out)
        lines = result_files.list_terminal_lines(results, info)
        files = result_files.list_file_lines(out)
        return log_outcome(comparison.build_outcome(runs, [*lines, *files]))


def _choose_tunings(
    options: ComparisonOptions, rows: Sequence[Variant], stated: TuningSection | None
) -> dict[str, TuningSection]:
    """Return the search of each tuned variant. A stated `tune`, even null, holds for all."""
    if stated and not all(row.scenario.data.validation for row in rows):
        problem = "hyperparameters are chosen on validation data, but data.validation is 0"
        fix = "hold out validation data, or leave `tune` out"
        raise UsageError(codes.CONFLICTING_SETTINGS, problem, where="tune", fix=fix)
    has_tune = ScenarioLayers(options.file, options.settings).is_stated("tune")
    searches = {row.name: stated if has_tune else choose_head_tuning(row.scenario) for row in rows}
    return {name: search for name, search in searches.items() if search}


def _list_fold_settings(folds: str | None) -> list[Setting]:
    """Translate --folds into scenario settings, or raise E613 if its value is invalid."""
    if folds is None:
        return []
    if folds != "sites" and not (folds.isdecimal() and 2 <= int(folds) <= 1000):
        problem = f"--folds {folds} is neither a number from 2 to 1000 nor sites"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="for example --folds 5")
    value = folds if folds == "sites" else int(folds)
    place = f"folds {folds}"
    return [make_setting("data.folds", value, place), make_setting("data.fold", 1, place)]


def _require_two_twins(selected: TwinSelection, row: Variant) -> None:
    """Raise E613 if leave-one-site-out validation is requested with only one twin selected."""
    names = [name for name in row.scenario.build_topology().names if name in selected]
    if len(names) == 1:
        problem = f"only {names[0]} is selected, so no model would be tested at its site"
        fix = "select two or more honest twins, or use a number of folds"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--folds sites", fix=fix)


def _load_rows(options: ComparisonOptions, tuning: TuningSection | None) -> list[Variant]:
    """Load the variants to compare: grid points, named methods or the file's variants."""
    if options.methods is not None and options.variants is not None:
        problem = "--methods and --variants are both given"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="keep one of them")
    if options.axes and (options.methods is not None or options.variants is not None):
        problem = "--grid cannot be combined with --methods or --variants"
        fix = "make the methods an axis of the grid, such as --grid method=gossip,fedavg"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    rows = _read_rows(options, tuning, has_rival=False)
    policies = [row.scenario.knowledge for row in rows]
    if any(policy and policy.has_closed_form_head for policy in policies):
        rows = _read_rows(options, tuning, has_rival=True)
    if any(row.scenario.privacy for row in rows):  # all variants must test the same patients
        rows = [replace(row, scenario=row.scenario.with_private_split()) for row in rows]
    check_variants_differ(rows, tuning)
    rows = note_equivalent_variants(rows)
    return add_reference_variants(rows, options.file) if options.bounds else rows


def _read_rows(
    options: ComparisonOptions, tuning: TuningSection | None, *, has_rival: bool
) -> list[Variant]:
    file = options.file
    settings = options.settings
    folds = _list_fold_settings(options.folds)
    if options.axes:
        return expand_grid(file, settings, options.axes, folds, has_rival=has_rival)
    if options.methods is not None:
        return load_methods(file, settings, options.methods, folds, has_rival=has_rival)
    rows = load_variants(file, settings, options.variants, folds, has_rival=has_rival)
    written = read_document(file).value.get("variants") or ()
    names = [*(row.name for row in rows), *written, *METHODS]
    if tuning:
        for name in tuning.variants:
            _require_known_name(name, "tune.variants", names)
    return rows if options.variants is None else select_variants(rows, options.variants)


@dataclass
class _Comparison:
    """State of a comparison while its runs are planned and run.

    Attributes:
        baseline: variant that the others are compared with
        lock: descriptor of the open lock file
        fairness_notes: variant -> how its conditions differ from the baseline's
        trials: results of the hyperparameter tuning trials
    """

    options: ComparisonOptions
    rows: Sequence[Variant]
    baseline: str
    out: Path
    lock: int
    interrupts: InterruptHandler
    make_display: DisplayFactory
    log: LogFile
    all_specs: list[RunSpec] = field(default_factory=list)
    fairness_notes: dict[str, list[str]] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    trials: Sequence[TrialResult] = ()
    interrupted: bool = False

    @cached_property
    def _superseded(self) -> SupersededRuns:
        return SupersededRuns(self.out, self.options.in_process)

    def run_tuning_trials(self, tunings: Mapping[str, TuningSection]) -> None:
        """Run the tuning trials, and give each variant the settings of its best trial.

        Args:
            tunings: the search of each variant that is tuned. All searches have the same seed.

        Raises:
            KeyboardInterrupt: if the user interrupts
            P2pftlError: if a trial cannot be planned or started
        """
        folder = self.out / TUNING_FOLDER
        with self.interrupts.allow_interrupts():
            rows = [row for row in self.rows if row.name in tunings]
            trials = [
                trial for row in rows for trial in make_trials(row, tunings[row.name], folder)
            ]
            seeds = [tunings[rows[0].name].seed]
            specs = build_run_specs([trial.variant for trial in trials], seeds, folder, apply_seed)
            self._superseded.keep_aside(specs)
        self._run_missing(specs, "validation")
        self.failed.clear()  # a diverged trial does not make the comparison degraded
        self.rows, self.trials = choose_settings(self.rows, trials, specs)
        write_atomically(self.out / TUNING_CSV, format_trials_csv(self.trials))

    def execute_pending_runs(self, seeds: Sequence[int]) -> None:
        """Plan all runs of the comparison, and execute the unfinished ones.

        Raises:
            KeyboardInterrupt: if the user interrupts
            P2pftlError: if a run cannot be planned or started
        """
        with self.interrupts.allow_interrupts():
            self.rows = describe_variants(self.rows, self.baseline)
            self._plan_runs(seeds)
            self._superseded.keep_aside(self.all_specs)
        _write_comparison_file(self.out, self.options, self.rows, seeds, self.baseline)
        self._run_missing(self.all_specs)

    def collect_results(self, twins: TwinSelection) -> list[RunResult]:
        """Return the result of each variant and seed whose runs are all finished.

        Each of these runs also gets a page, while its events are loaded.
        """

        def collect(spec: RunSpec) -> RunResult:
            run = load_run(spec.folder)
            write_missing_pages(run)
            return collect_run_result(spec.variant, spec.seed, run, twins)

        groups: dict[tuple[str, int], list[RunSpec]] = {}
        for spec in self.all_specs:
            groups.setdefault((spec.variant, spec.seed), []).append(spec)
        finished = (
            [*map(collect, specs)]
            for specs in groups.values()
            if all(spec.summary is not None for spec in specs)
        )
        return [join_folds(runs) if self.options.folds else runs[0] for runs in finished]

    def _make_process_pool(self, specs: Sequence[RunSpec]) -> RunProcessPool:
        """Choose how many of the runs are executed at a time, and on which GPUs."""
        is_local = self.options.executor == "local"
        threads = max((spec.scenario.compute.threads for spec in specs), default=1)
        jobs = self.options.jobs or (max(1, count_usable_cores() // threads) if is_local else 1)
        jobs = min(jobs, max(1, len(specs)))
        on_gpu = [spec.scenario for spec in specs if spec.scenario.compute.device != "cpu"]
        allocator = GpuAllocator()
        if on_gpu and (is_local or jobs > 1):  # a single run on Ray spreads over all cards itself
            allocator = GpuAllocator(list_gpus(), max(map(measure_backbone_bytes, on_gpu)))
        fitting = max(1, allocator.capacity)
        if allocator.gpus and self.options.jobs is None and fitting < jobs:
            jobs = fitting
            notices.info(f"{format_count(jobs, 'run')} at a time, {allocator.explain_capacity()}")
        return RunProcessPool(self.options.executor, jobs, self.lock, allocator)

    def _run_missing(self, specs: Sequence[RunSpec], split: str = "test") -> None:
        """Execute the unfinished runs in `specs`, after the source tasks that they depend on.

        Args:
            split: data whose results are shown meanwhile, "test" or "validation"
        """
        missing = [spec for spec in specs if spec.summary is None]
        sources = [spec for spec in list_source_runs(missing) if spec.summary is None]
        for spec in (*sources, *missing):
            if spec.can_resume:  # its files may have moved since
                spec.prepare_folder(resume=True)
        pool: RunProcessPool | InProcessPool = InProcessPool(self.options.executor)
        if not self.options.in_process:
            pool = self._make_process_pool(missing)
        self.log.enable()
        logger.info("%d of %d runs are left, %d at a time", len(missing), len(specs), pool.jobs)
        progress = self.make_display([*sources, *specs], pool.jobs, split)
        for spec in specs:
            if spec not in missing:
                progress.mark_already_finished(spec)

        def update_progress(running: Sequence[RunSpec], ended: FinishedProcess | None) -> None:
            if ended is not None:
                _log_run(ended)
                activity.advance()
            if ended is not None and ended.spec.summary is None:
                self.failed[ended.spec.title] = ended.reason or SCENARIO_CHANGED
            progress(running, ended)

        with progress, track_activity("runs") as activity:
            activity.update(0, len(sources) + len(missing))
            pool.execute_runs(sources, self.interrupts, update_progress)
            ready = [spec for spec in missing if not self._source_failed(spec)]
            pool.execute_runs(ready, self.interrupts, update_progress)

    def _plan_runs(self, seeds: Sequence[int]) -> None:
        """Build all runs and compare their conditions with those of the baseline."""
        folds = count_folds(self.rows) if self.options.folds else 0
        self.all_specs = build_run_specs(self.rows, seeds, self.out, apply_seed, folds)
        method = next((row.name for row in self.rows if not row.bound), self.baseline)
        bounds = {row.name: method for row in self.rows if row.match_budget or row.bound == "lower"}
        self.fairness_notes = check_fairness(self.all_specs, self.baseline, bounds)
        for row in self.rows:
            if row.match_budget:
                self.fairness_notes[row.name] = [
                    "one twin has all studies and sees as many images as all twins together; it"
                    " has no site, so its own patients are those of all sites"
                ]
            notes = self.fairness_notes[row.name]
            notes += [caveat for caveat in row.caveats if caveat not in notes]
            if not row.bound:
                notes += [
                    f"ignores settings: {note}" for note in list_ignored_settings(row.scenario)
                ]
            trials = [item for item in self.trials if item.trial.name == row.name]
            if trials and not any(item.chosen for item in trials):
                notes.append("is not tuned: none of its trials gave a validation score")

    def _source_failed(self, spec: RunSpec) -> bool:
        """Return whether a run's source task failed, and if so record the run as failed."""
        if spec.source is None or spec.source.summary is not None:
            return False
        reason = self.failed.get(spec.source.title, SCENARIO_CHANGED)
        self.failed[spec.title] = f"its source task failed: {reason}"
        return True

    def build_outcome(self, runs: Sequence[RunResult], lines: list[str]) -> RunOutcome:
        """Return the comparison's outcome. If it was interrupted, say how many runs remain."""
        if self.interrupted:
            left = sum(spec.summary is None for spec in self.all_specs)
            line = (
                f"interrupted: {left} of {len(self.all_specs)} runs"
                " are left; run the same command again to continue"
            )
            return RunOutcome(self.out, [*lines, line], stop_signal=self.interrupts.stop_signal)
        degraded = bool(self.failed) or any(run.status == "degraded" for run in runs)
        return RunOutcome(self.out, lines, degraded)

    def build_empty_outcome(self) -> RunOutcome:
        """Return the outcome of a comparison that has no complete result to report.

        Raises:
            UsageError: E618 if all runs failed
        """
        if self.interrupted and any(spec.summary for spec in self.all_specs):  # some folds
            return self.build_outcome([], [])
        if self.failed and not self.interrupted:
            what = "every variant has a failed fold" if self.options.folds else "all runs failed"
            title, reason = next(iter(self.failed.items()))
            raise UsageError(
                codes.ALL_RUNS_FAILED, f"{what}; {title}: {reason}", where=str(self.out)
            )
        line = "interrupted before any run finished; run the same command again to continue"
        return RunOutcome(self.out, [line], stop_signal=self.interrupts.stop_signal)


def _log_run(ended: FinishedProcess) -> None:
    level = logging.INFO if ended.status == "done" else logging.WARNING
    logger.log(level, "%s: %s after %.0f s", ended.spec.folder, ended.status, ended.seconds)


def _select_twins(options: ComparisonOptions, rows: Sequence[Variant]) -> TwinSelection:
    """Return the twins that --twins or --except select.

    A twin that attacks in any variant is excluded from all variants, so that the same twins are
    compared. Naming it in --twins overrides this.

    Raises:
        UsageError: E613 if both are given, a name is unknown or no twin is left
    """
    if options.twins is not None and options.excluded_twins is not None:
        raise UsageError(
            codes.INVALID_OPTIONS, "--twins and --except are both given", fix="keep one of them"
        )
    attackers = sorted(list_attackers(attack for row in rows for attack in row.scenario.attacks))
    if options.twins is not None:
        option = "--twins"
        text = options.twins
    elif options.excluded_twins is not None:
        option = "--except"
        text = options.excluded_twins
    elif attackers:
        option = "--except"
        text = ",".join(attackers)
    else:
        return ALL_TWINS
    names = tuple(dict.fromkeys(part.strip() for part in text.split(",")))
    known = rows[0].scenario.build_topology().names
    for name in names:
        if name not in attackers:
            _require_known_name(name, option, known, "twin")
    if option == "--twins":
        return TwinSelection(names)
    names = tuple(dict.fromkeys((*names, *attackers)))
    if set(names) >= set(known):
        if attackers:
            problem = (
                "no twin is left to score: each is excluded, or is an attacker in some variant"
            )
            raise UsageError(
                codes.INVALID_OPTIONS, problem, fix="select the twins to score with --twins"
            )
        raise UsageError(
            codes.INVALID_OPTIONS, "--except leaves no twin to compare", fix="name fewer twins"
        )
    return TwinSelection(names, exclude=True, honest=bool(attackers))


def _require_known_name(
    name: str, option: str, names: Sequence[str], kind: str = "variant"
) -> None:
    if name not in names:
        raise UsageError(
            codes.INVALID_OPTIONS, f"{option} {name}: no such {kind}", fix=suggest_name(name, names)
        )


def _choose_baseline(rows: Sequence[Variant], options: ComparisonOptions) -> str:
    requested = options.baseline
    names = [row.name for row in rows]
    if requested is not None:
        _require_known_name(requested, "--baseline", names)
    if len(rows) < 2 and not options.folds:
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"there is nothing to compare with {names[0]}, the only variant",
            fix="name several methods, such as --methods gossip,fedavg,local,pooled, or"
            " cross-validate this one with --folds 5",
        )
    return requested or names[0]


def _format_command(options: ComparisonOptions, out: Path) -> str:
    """Return the command line that reproduces this comparison."""
    words = ["p2pftl", "compare", str(options.file)]
    words += [f"--grid {axis}" for axis in options.axes]
    words += [f"--set {setting}" for setting in options.settings]
    words += [
        f"--{key} {value}"
        for key in ("methods", "variants", "seeds", "folds", "baseline", "target", "twins")
        if (value := getattr(options, key)) is not None
    ]
    if options.excluded_twins is not None:
        words.append(f"--except {options.excluded_twins}")
    if options.bounds:
        words.append("--bounds")
    return " ".join([*words, "--out", str(out)])


def _write_comparison_file(
    out: Path,
    options: ComparisonOptions,
    rows: Sequence[Variant],
    seeds: Sequence[int],
    baseline: str,
) -> None:
    """Write compare.json, which marks the folder as a comparison and holds its options."""
    content = {
        "kind": options.kind,
        "scenario": str(options.file),
        "settings": [setting for setting in options.settings if isinstance(setting, str)],
        "grid": list(options.axes),
        "variants": {row.name: row.description for row in rows},
        "seeds": list(seeds),
        "folds": options.folds,
        "baseline": baseline,
        "bounds": [row.name for row in rows if row.bound],
        "twins": options.twins,
        "except": options.excluded_twins,
    }
    (out / COMPARISON_FILE).write_text(
        json.dumps(COMPARISON.stamp(content), indent=2, ensure_ascii=False) + "\n", encoding="utf-8"
    )


@contextmanager
def _lock_comparison_folder(out: Path, options: ComparisonOptions) -> Iterator[int]:
    """Create or reuse the folder of a comparison, and lock it.

    If nothing was written into a new folder when an error occurs, the folder is removed again.

    Raises:
        UsageError: E510 if the folder cannot be written, E601 if it contains something else, E602
            if it contains the scenario file, E616 if another comparison is using it
        FormatError: E505 if a newer release has written it
    """
    where = str(out)
    check_outside_scenario(out, options.file, "comparison")
    stack = ExitStack()
    try:
        is_new = not out.exists()
        out.mkdir(parents=True, exist_ok=True)
        if not is_new and any(out.iterdir()) and not (out / COMPARISON_FILE).is_file():
            raise UsageError(
                codes.OUTPUT_EXISTS,
                "the folder is not empty and holds no comparison",
                where=where,
                fix="choose another --out",
            )
        with suppress(FileNotFoundError, ValueError):  # it is written anew
            COMPARISON.read_json(out / COMPARISON_FILE)
        lock = stack.enter_context(lock_file(out / COMPARISON_FILE, wait=False))
    except BlockingIOError as error:
        raise UsageError(
            codes.COMPARISON_LOCKED,
            "another comparison, or one of its runs, uses this folder",
            where=where,
            fix="wait until it ends, or choose another --out",
        ) from error
    except FileExistsError as error:
        raise UsageError(
            codes.OUTPUT_EXISTS,
            "the output path is a file, but a comparison needs a folder",
            where=where,
            fix="choose another --out",
        ) from error
    except OSError as error:
        raise UsageError(
            codes.OUTPUT_NOT_WRITABLE,
            f"the output folder cannot be written ({describe_os_error(error)})",
            where=where,
            fix="choose another --out",
        ) from error
    try:
        with stack:  # closed first, because NFS cannot remove the folder of an open file
            yield lock
    except P2pftlError:
        if is_new and not any(entry.name != COMPARISON_FILE for entry in out.iterdir()):
            (out / COMPARISON_FILE).unlink()
            out.rmdir()
        raise
