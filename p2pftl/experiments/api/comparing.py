"""Compare methods over several seeds from Python."""

import html
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.given_objects import list_given_objects
from p2pftl.core.plugins.trust import grant_trust
from p2pftl.core.utils.csv_cells import unescape_formula
from p2pftl.core.utils.logs import notices, show_notices
from p2pftl.core.utils.optional import require_packages
from p2pftl.experiments.api.callers_process import preserve_process
from p2pftl.experiments.api.models import PathOrText
from p2pftl.experiments.api.scenarios import resolve_scenario_arguments
from p2pftl.reporting.report.terminal.progress_bar import show_progress

if TYPE_CHECKING:
    from pandas import DataFrame

DEFAULT_METHODS = ("gossip", "fedavg", "local", "pooled")


@preserve_process()
@show_notices()
def compare(
    scenario: PathOrText | Mapping[str, object] | None = None,
    *,
    methods: Iterable[str] | None = None,
    seeds: int | Iterable[int] | None = None,
    folds: int | Literal["sites"] | None = None,
    model: object = None,
    data: object = None,
    validation: object = None,
    test: object = None,
    public: object = None,
    train: Callable[..., object] | str | None = None,
    evaluate: Callable[..., object] | str | Mapping[str, object] | None = None,
    monitor: Mapping[str, Literal["max", "min"]] | None = None,
    out: PathOrText | None = None,
    baseline: str | None = None,
    jobs: int | None = None,
    executor: Literal["local", "ray"] = "local",
    quiet: bool = False,
    trust: bool = False,
    **settings: object,
) -> Comparison:
    """Compare methods or variants over several seeds, as `p2pftl compare` does.

    For `scenario`, the arguments from `model` to `monitor`, `trust` and `settings` see `run`.
    A variant comes after the keywords, so its own keys hold.
    Finished runs in `out` are kept, so the same call continues after an interrupt.

    Args:
        methods: method names such as "gossip" and "fedavg". None compares the scenario's variants,
            or gossip, fedavg, local and pooled if neither a scenario nor variants are given.
        seeds: number of seeds, or a list of seeds. None uses the scenario's seeds. If the scenario
            lists none, the default is 3 seeds, or 1 with `folds`.
        folds: number of folds for cross-validation by patient, or "sites" to leave out each site in
            turn
        out: folder for all runs and the report; None for runs/NAME-compare
        baseline: method or variant that the others are compared with; None for the first
        jobs: number of parallel runs, each in a separate process; None for one per core. With a
            dataset, network, function or policy as a Python object, the runs execute here in turn.
        executor: executor of each run, "local" or "ray"
        quiet: print only the result

    Raises:
        P2pftlError: for any error that a user can correct; E618 if all runs failed
        KeyboardInterrupt: on an interrupt, after the runs have been saved
    """
    from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
    from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress

    if methods is not None and settings.get("variants"):
        problem = "methods and variants are both given, but the methods would replace the variants"
        fix = 'name the method in each variant, as in {"method": "fedavg", "rounds": 5}'
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    if methods is None and scenario is None and "variants" not in settings:
        methods = DEFAULT_METHODS
    source = scenario if isinstance(scenario, Mapping | None) else Path(scenario).expanduser()
    # The comparison takes command-line options, so convert the Python arguments to that form.
    settings |= {"model": model, "data": data, "validation": validation, "test": test}
    settings |= {"public": public, "train": train, "evaluate": evaluate, "monitor": monitor}
    with (
        nullcontext() if quiet else show_progress(),  # the next step reads all datasets
        resolve_scenario_arguments(source, settings, executor) as (file, overrides),
        grant_trust(trust),
    ):
        options = ComparisonOptions(
            file,
            overrides,
            seeds=_format_seeds(seeds),
            folds=None if folds is None else str(folds),
            jobs=None if jobs is None else max(jobs, 1),
            executor=executor,
            baseline=baseline,
            out=Path(out).expanduser() if out else None,
            methods=methods if isinstance(methods, str | None) else ",".join(methods),
            command="p2pftl.compare(...) in Python",
            in_process=bool(list_given_objects()),
        )
        outcome = run_comparison(options, partial(ComparisonProgress, quiet=quiet))
    notices.info("\n".join(outcome.lines))
    if outcome.interrupted:
        raise KeyboardInterrupt
    return Comparison(outcome.folder.absolute())


def _format_seeds(seeds: int | Iterable[int] | None) -> str | None:
    """Format seeds as a value of `--seeds`.

    A list ends with a comma, so that a single seed is not read as a number of seeds.
    """
    if isinstance(seeds, Iterable):
        return ",".join(map(str, seeds)) + ","
    return None if seeds is None else str(seeds)


@dataclass(frozen=True, repr=False)
class Comparison:
    """The results of a finished comparison.

    Attributes:
        path: folder of the comparison, which contains each run in METHOD/seed-N
    """

    path: Path

    @property
    def report(self) -> Path:
        """The path of the HTML report."""
        from p2pftl.reporting.results.finished_run import COMPARISON_PAGE

        return self.path / COMPARISON_PAGE

    @cached_property
    def table(self) -> DataFrame:
        """The table in summary.csv: mean, 95 % interval and verdict per metric and variant."""
        from p2pftl.experiments.comparison.output.result_files import SUMMARY_CSV

        require_packages("pandas", "a table")
        import pandas

        converters = {"metric": unescape_formula}  # users name the metrics of their own tasks
        return pandas.read_csv(
            self.path / SUMMARY_CSV, dtype={"variant": str}, converters=converters
        )

    def __repr__(self) -> str:
        return f"<Comparison {self.path}>"

    def _repr_html_(self) -> str:
        """Return the full HTML report for a notebook, since the table omits the caveats."""
        page = html.escape(self.report.read_text(encoding="utf-8"))
        return f'<iframe srcdoc="{page}" width="100%" height="600" title="comparison"></iframe>'
