"""Compare methods over several seeds from Python."""

from __future__ import annotations

import html
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from p2pftl.core.utils.logs import notices, show_notices
from p2pftl.core.utils.optional import require_extra
from p2pftl.experiments.api.models import PathOrText
from p2pftl.experiments.api.running import restore_torch_settings
from p2pftl.experiments.api.scenarios import provide_scenario

if TYPE_CHECKING:
    from pandas import DataFrame

DEFAULT_METHODS = ("gossip", "fedavg", "local", "pooled")


@show_notices()
def compare(
    scenario: PathOrText | Mapping[str, object] | None = None,
    *,
    methods: Iterable[str] | None = None,
    seeds: int | Iterable[int] | None = None,
    folds: int | Literal["sites"] | None = None,
    model: object = None,
    data: Mapping[Any, Any] | str | None = None,
    out: PathOrText | None = None,
    classes: Mapping[str, object] | None = None,
    baseline: str | None = None,
    jobs: int | None = None,
    executor: Literal["local", "ray"] = "local",
    quiet: bool = False,
    **settings: object,
) -> Comparison:
    """Compare methods or variants over several seeds, as `p2pftl compare` does.

    For `scenario`, `model`, `data`, `classes` and `settings` see `run`. Finished runs in `out` are
    kept, so the same call continues after an interrupt.

    Args:
        methods: names such as "gossip" and "fedavg"; None for the variants of the scenario, or
            without a scenario or variants for gossip, fedavg, local and pooled
        seeds: their number, or a list; None for those of the scenario, else 3, or 1 with folds
        folds: cross-validate by patient in so many folds, or leave out each site in turn
        out: folder for all runs and the report; None for runs/NAME-compare
        baseline: method or variant that differences are taken to; None for the first
        jobs: runs at a time, each in a process of its own; None for one per core. A `model` that
            exists in this process only is trained here, one run after the other.
        executor: of each run, "local" or "ray"
        quiet: print only the result

    Raises:
        P2pftlError: for everything that a user can correct; E618 if all runs failed
        KeyboardInterrupt: after the runs were saved
    """
    from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
    from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
    from p2pftl.scenario.load import load_scenario

    if methods is None and scenario is None and "variants" not in settings:
        methods = DEFAULT_METHODS
    source = scenario if isinstance(scenario, Mapping | None) else Path(scenario).expanduser()
    settings |= {"model": model, "data": data}
    with (
        provide_scenario(source, settings, classes or {}, executor) as (file, overrides),
        restore_torch_settings(),
    ):
        folder = Path(out or f"runs/{load_scenario(file, overrides).name}-compare").expanduser()
        options = ComparisonOptions(
            file,
            overrides,
            seeds=_format_seeds(seeds),
            folds=None if folds is None else str(folds),
            jobs=None if jobs is None else max(jobs, 1),
            executor=executor,
            baseline=baseline,
            out=folder,
            methods=methods if isinstance(methods, str | None) else ",".join(methods),
            command="p2pftl.compare(...) in Python",
        )
        outcome = run_comparison(options, partial(ComparisonProgress, quiet=quiet))
    notices.info("\n".join(outcome.lines))
    if outcome.interrupted:
        raise KeyboardInterrupt
    return Comparison(folder.absolute())


def _format_seeds(seeds: int | Iterable[int] | None) -> str | None:
    """Return seeds as `--seeds` takes them; a list of one ends with a comma."""
    if isinstance(seeds, Iterable):
        return ",".join(map(str, seeds)) + ","
    return None if seeds is None else str(seeds)


@dataclass(frozen=True, repr=False)
class Comparison:
    """A comparison that has ended.

    Attributes:
        path: its folder, with each run in METHOD/seed-N
    """

    path: Path

    @property
    def report(self) -> Path:
        """The report, an HTML file."""
        from p2pftl.experiments.comparison.output.result_files import HTML_FILE

        return self.path / HTML_FILE

    @cached_property
    def table(self) -> DataFrame:
        """summary.csv: for each metric and variant the mean, its 95 % interval and the verdict."""
        from p2pftl.experiments.comparison.output.result_files import SUMMARY_CSV

        require_extra("pandas", "a table")
        import pandas

        return pandas.read_csv(self.path / SUMMARY_CSV, dtype={"variant": str})

    def __repr__(self) -> str:
        return f"<Comparison {self.path}>"

    def _repr_html_(self) -> str:
        """Return the report, for a notebook; the table alone lacks its caveats."""
        page = html.escape(self.report.read_text(encoding="utf-8"))
        return f'<iframe srcdoc="{page}" width="100%" height="600" title="comparison"></iframe>'
