"""Define the `compare` command."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from p2pftl.cli.options import ADVANCED, Executor, Quiet, ScenarioFile, Trust, option
from p2pftl.cli.outcomes import report_outcome

Settings = Annotated[
    list[str] | None,
    option("--set", metavar="KEY=VALUE", help="Override a scenario key in every run. Repeatable."),
]
Seeds = Annotated[
    str | None,
    option(
        metavar="N|LIST",
        help="Number of seeds (5), or a list of seeds (1,4,9). Default: the scenario's seeds.",
    ),
]
Folds = Annotated[
    str | None,
    option(
        metavar="N|sites",
        help="Cross-validate by patient in N folds, or leave out each site in turn. One seed is"
        " then the default.",
    ),
]
Jobs = Annotated[
    int | None,
    option(
        min=1,
        metavar="N",
        help="Number of parallel runs. Default: one per core with the local executor, as far as"
        " the GPUs have room, else one.",
        rich_help_panel=ADVANCED,
    ),
]
ExecutorOption = Annotated[
    Executor,
    typer.Option(
        help="Compute each run in one process (local) or in Ray actors.", rich_help_panel=ADVANCED
    ),
]
Baseline = Annotated[
    str | None,
    option(
        metavar="NAME",
        help="The method or variant to compare the others with. Default: the first.",
    ),
]
Target = Annotated[
    str | None,
    option(
        metavar="METRIC=VALUE",
        help="Show when each variant reached this value, such as accuracy=0.9.",
        rich_help_panel=ADVANCED,
    ),
]
Out = Annotated[
    Path | None,
    option(
        metavar="DIR",
        help="Folder for all runs and the report. Default: runs/NAME-compare, or runs/NAME-sweep"
        " with --grid.",
    ),
]
Bounds = Annotated[
    bool,
    typer.Option(
        "--bounds",
        help="Also run the methods local and pooled, and show how much of the gap between them"
        " each variant closes.",
        rich_help_panel=ADVANCED,
    ),
]
Twins = Annotated[
    str | None,
    option(
        metavar="NAMES",
        help="Include only the results of these twins, such as ct-02,ct-03.",
        rich_help_panel=ADVANCED,
    ),
]
ExcludedTwins = Annotated[
    str | None,
    option(
        "--except",
        metavar="NAMES",
        help="Exclude the results of these twins.",
        rich_help_panel=ADVANCED,
    ),
]
Variants = Annotated[
    str | None,
    option(
        metavar="NAMES",
        help="Run only these variants. The base scenario is named after its method.",
    ),
]
Methods = Annotated[
    str | None,
    option(
        metavar="NAMES",
        help="Run these methods instead of the file's variants: gossip,fedavg,local,pooled. Also"
        " fedprox, scaffold, clustered and others.",
    ),
]
Grid = Annotated[
    list[str] | None,
    option(
        metavar="KEY=A,B,C",
        help="Run these values of a key instead of the file's variants. Repeat to run all"
        " combinations.",
    ),
]


def compare(
    file: ScenarioFile,
    methods: Methods = None,
    grid: Grid = None,
    settings: Settings = None,
    variants: Variants = None,
    seeds: Seeds = None,
    folds: Folds = None,
    jobs: Jobs = None,
    executor: ExecutorOption = Executor.local,
    baseline: Baseline = None,
    target: Target = None,
    bounds: Bounds = False,
    twins: Twins = None,
    excluded_twins: ExcludedTwins = None,
    out: Out = None,
    quiet: Quiet = False,
    trust: Trust = False,
) -> int:
    """Compare methods, variants or a grid of settings over several seeds.

    To resume after an interruption, run the same command again.
    """
    from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
    from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress

    outcome = run_comparison(
        ComparisonOptions(
            file=file,
            settings=settings or (),
            seeds=seeds,
            folds=folds,
            jobs=jobs,
            executor=executor.value,
            baseline=baseline,
            target=target,
            bounds=bounds,
            out=out,
            twins=twins,
            excluded_twins=excluded_twins,
            variants=variants,
            methods=methods,
            axes=tuple(grid or ()),
        ),
        partial(ComparisonProgress, quiet=quiet),
    )
    return report_outcome(outcome)
