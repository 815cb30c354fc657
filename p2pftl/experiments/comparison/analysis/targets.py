"""Measure how long each variant takes to reach a target score."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.metrics import MetricSet
from p2pftl.experiments.comparison.analysis.run_results import RoundScore, RunResult
from p2pftl.experiments.comparison.analysis.table import ComparisonResults

OWN_BEST_SHARE = 0.95


@dataclass(frozen=True)
class TimeToTarget:
    """The rounds, time and traffic that a variant needed to reach a target score.

    The medians are over all runs. A run that did not reach the target counts as later than all
    others; if that makes the median undefined, it is None.

    Attributes:
        seconds: median virtual time
        bytes: median number of bytes sent
        max_rounds: rounds of the longest run
    """

    variant: str
    target: str
    reached: int
    runs: int
    rounds: float | None
    seconds: float | None
    bytes: float | None
    max_rounds: float


def measure_time_to_target_score(
    results: ComparisonResults, metric: str, target: float | None
) -> list[TimeToTarget]:
    """Measure how long each variant took to reach a target score and 95 % of its own best."""
    share = OWN_BEST_SHARE if results.metrics[metric].higher_is_better else 1 / OWN_BEST_SHARE
    absolute = []
    relative = []
    for variant in results.finished_variants:
        name = variant.name
        runs = results.list_runs(variant.name)
        if target is not None:
            reached = [run.find_target_round(metric, target) for run in runs]
            absolute.append(_measure_time_to_target(name, f"{target:g}", runs, reached, metric))
        reached = []
        for run in runs:
            best = run.get_best_value(metric)
            reached.append(None if best is None else run.find_target_round(metric, share * best))
        title = f"{100 * OWN_BEST_SHARE:g} % of its own best"
        relative.append(_measure_time_to_target(name, title, runs, reached, metric))
    return absolute + relative


def _measure_time_to_target(
    name: str,
    target: str,
    runs: Sequence[RunResult],
    reached: Sequence[RoundScore | None],
    metric: str,
) -> TimeToTarget:
    """Summarise when the runs of a variant reached a target score.

    Args:
        reached: the evaluation at which each run reached the target, None if it did not
    """
    evaluations = [evaluation for evaluation in reached if evaluation is not None]

    def compute_median(values: Sequence[float]) -> float | None:
        middle = median([*values, *[math.inf] * (len(reached) - len(values))])
        return middle if math.isfinite(middle) else None

    last_rounds = [line[-1].round for run in runs if (line := run.evaluations.get(metric))]
    is_on_panel = any(metric in run.panel_metrics for run in runs)
    return TimeToTarget(
        name,
        f"{target}, on a panel of sites" if is_on_panel else target,
        reached=len(evaluations),
        runs=len(reached),
        rounds=compute_median([evaluation.round for evaluation in evaluations]),
        seconds=compute_median([evaluation.t for evaluation in evaluations]),
        bytes=compute_median([evaluation.bytes for evaluation in evaluations]),
        max_rounds=float(max(last_rounds, default=0)),
    )


def parse_target(text: str | None, measured: MetricSet) -> tuple[str, float | None]:
    """Parse the value of --target.

    Args:
        text: "f1=0.9" for a metric and a value, "f1" for a metric alone, None for the leading one

    Raises:
        UsageError: E613 if the metric is unknown or the value out of range
    """
    name, equals, value = (text or measured.leading.key).partition("=")
    if name not in measured:
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"--target {text}: there is no metric {name}",
            fix=suggest_name(name, measured.keys),
        )
    if not equals:
        return name, None
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    is_share = measured[name].is_share
    if not math.isfinite(number) or (is_share and not 0 <= number <= 1):
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"--target {text}: the value must be a number" + (" in [0, 1]" if is_share else ""),
            fix=f"for example --target {name}=0.9",
        )
    return name, number
