"""Build the result tables of a comparison: one per metric, with a row for each variant.

A row has the mean with its interval, the difference to the baseline and the verdict.
"""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median
from typing import Any

from p2pftl import codes
from p2pftl.comparison.analysis.predictions import Floats
from p2pftl.comparison.analysis.reference_gap import (
    LossRatio,
    ReferenceLoss,
    compute_loss_ratio,
    compute_reference_loss,
)
from p2pftl.comparison.analysis.resampling import TwoStageBootstrap, resample_seed_means
from p2pftl.comparison.analysis.run_results import (
    ALL_TWINS,
    COST_METRICS,
    COSTS,
    PATIENT_METRICS,
    Evaluation,
    RunResult,
    TwinSelection,
    list_tabled_metrics,
)
from p2pftl.comparison.analysis.statistics import (
    GapClosed,
    Interval,
    PairedComparison,
    Verdict,
    bootstrap_mean_interval,
    compare_paired,
    compute_gap_closed,
    compute_percentile_interval,
    correct_p_values,
    decide_verdict,
)
from p2pftl.comparison.run_matrix import Variant
from p2pftl.errors import UsageError, suggest_name
from p2pftl.metrics import MetricSet
from p2pftl.terminal_text import rename_patients

OWN_BEST_SHARE = 0.95
MIN_SEEDS_FOR_BOOTSTRAP = 6
UNEQUAL_CONDITIONS = "not under the same conditions as the baseline: see Fairness checks"


@dataclass(frozen=True)
class VariantRow:
    """Results of one variant for one metric.

    Attributes:
        metric: key of the metric
        values: one value for each seed where the metric is defined
        interval: 95 % bootstrap interval of the mean
        difference: paired comparison with the baseline; None for the baseline itself
        p_value: p value of the t test after Holm's correction over the rows
        verdict: conclusion from the comparison
        resampled_patients: whether `interval` resamples patients as well as seeds
        difference_interval: 95 % bootstrap interval of the mean difference, over seeds and
            patients; None without predictions for single images
    """

    variant: str
    metric: str
    values: tuple[float, ...]
    interval: Interval | None
    difference: PairedComparison | None = None
    p_value: float | None = None
    verdict: Verdict | None = None
    resampled_patients: bool = False
    difference_interval: Interval | None = None

    @property
    def mean(self) -> float | None:
        return fmean(self.values) if self.values else None


@dataclass(frozen=True)
class TimeToTarget:
    """Time that a variant took to reach a target.

    The medians are over all runs. A run that did not reach the target counts as later than all
    others; if that makes the median undefined, it is None.

    Attributes:
        target: the target in words
        reached: number of runs that reached it
        rounds: median number of rounds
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


class ComparisonResults:
    """Results of all finished runs, and the tables made from them.

    Args:
        variants: the variants, in the order of the rows
        baseline: variant that differences are taken to
        reference: variant that losses are measured against, if any
        unequal_variants: variants whose conditions differ from those of the baseline
    """

    def __init__(
        self,
        variants: Sequence[Variant],
        runs: Sequence[RunResult],
        baseline: str,
        selected_twins: TwinSelection = ALL_TWINS,
        reference: str | None = None,
        unequal_variants: frozenset[str] = frozenset(),
    ) -> None:
        self.variants = variants
        self.runs = runs
        self.baseline = baseline
        self.selected_twins = selected_twins
        self.reference = reference
        self.unequal_variants = unequal_variants
        self.runs_by_variant = {
            row.name: {run.seed: run for run in runs if run.variant == row.name} for row in variants
        }
        self.bootstrap = TwoStageBootstrap(runs)
        self.test_train_ratio = max((run.test_train_ratio for run in runs), default=0.0)
        measured = MetricSet()
        for run in runs:  # a variant may add a metric
            measured = measured.extend(
                metric for metric in run.metrics if metric.key not in measured
            )
        self.headline_metric = measured.leading
        tabled = list_tabled_metrics(measured)
        for key in PATIENT_METRICS:
            if any(run.values.get(key) is not None for run in runs):
                metric = measured[key.removeprefix("patient_")]
                title = self.rename_patients(f"{metric.title} by patient")
                tabled = tabled.extend([replace(metric, key=key, title=title)])
        self.metric_names = tabled.keys
        self.metrics = tabled.extend(COSTS)
        self.tables = {
            key: self._build_metric_table(key) for key in (*self.metric_names, *COST_METRICS)
        }

    @property
    def seeds(self) -> list[int]:
        return sorted({run.seed for run in self.runs})

    @property
    def synthetic(self) -> bool:
        return any(run.synthetic for run in self.runs)

    def rename_patients(self, text: str) -> str:
        """Return a sentence about patients in terms of what the runs have split instead."""
        groups = (run.group for run in self.runs if run.group != "patient")
        return rename_patients(text, next(groups, "patient"))

    def list_caveats(self) -> list[str]:
        """Return what a reader must know of the numbers: notes on the data, and too few seeds."""
        first_runs = (next(iter(runs.values())) for runs in self.runs_by_variant.values() if runs)
        caveats = list(dict.fromkeys(note for run in first_runs for note in run.data_notes))
        if 1 < len(self.seeds) < MIN_SEEDS_FOR_BOOTSTRAP:
            caveats.append(
                f"with {len(self.seeds)} seeds the bootstrap intervals of the means are too narrow;"
                " verdicts rest on the t test"
            )
        return caveats

    def mark_variant(self, name: str) -> str:
        """Return the name of a variant, with an asterisk if its conditions are not the same."""
        return f"{name} *" if name in self.unequal_variants else name

    def find_bound(self, kind: str) -> str | None:
        """Return the name of the "lower" or "upper" bound if any of its runs is finished."""
        for row in self.variants:
            if row.bound == kind and self.runs_by_variant[row.name]:
                return row.name
        return None

    def compute_gaps(self, metric: str | None = None) -> dict[str, GapClosed]:
        """Return the share of the gap between the bounds that each variant closes.

        Empty without both bounds.

        Args:
            metric: key of the metric; the headline metric if not given
        """
        metric = metric or self.headline_metric.key
        lower, upper = self.find_bound("lower"), self.find_bound("upper")
        if lower is None or upper is None:
            return {}
        gaps = {}
        for row in self.variants:
            if not row.bound and self.runs_by_variant[row.name]:
                values, _ = self._collect_signed_values(metric, row.name, lower, upper)
                gaps[row.name] = compute_gap_closed(*values)
        return gaps

    def compute_losses(self, metric: str) -> list[ReferenceLoss]:
        """Return the loss of every variant against the reference, on the seeds that both have."""
        if self.reference is None:
            return []
        losses = []
        for row in self.variants:
            if row.name == self.reference:
                continue
            values, resampled = self._collect_signed_values(metric, self.reference, row.name)
            if values[0]:
                losses.append(compute_reference_loss(row.name, values, resampled))
        return losses

    def compute_loss_ratios(self, metric: str) -> list[LossRatio]:
        """Return the loss of the baseline as a share of the loss of every other variant.

        Bounds are left out.
        """
        if self.reference is None or self.reference == self.baseline:
            return []
        ratios = []
        for row in self.variants:
            if row.name in (self.reference, self.baseline) or row.bound:
                continue
            values, resampled = self._collect_signed_values(
                metric, self.reference, self.baseline, row.name
            )
            if values[0]:
                ratios.append(compute_loss_ratio((self.baseline, row.name), values, resampled))
        return ratios

    def measure_target_times(self, metric: str, target: float | None) -> list[TimeToTarget]:
        """Return when each variant reached `target`, and OWN_BEST_SHARE of each run's own best."""
        share = OWN_BEST_SHARE if self.metrics[metric].higher_is_better else 1 / OWN_BEST_SHARE
        absolute, relative = [], []
        for name, runs_by_seed in self.runs_by_variant.items():
            runs = list(runs_by_seed.values())
            if not runs:
                continue
            if target is not None:
                reached = [run.find_target_round(metric, target) for run in runs]
                absolute.append(_measure_time_to_target(name, f"{target:g}", runs, reached, metric))
            reached = []
            for run in runs:
                best = run.get_best_value(metric)
                reached.append(
                    None if best is None else run.find_target_round(metric, share * best)
                )
            title = f"{100 * OWN_BEST_SHARE:g} % of its own best"
            relative.append(_measure_time_to_target(name, title, runs, reached, metric))
        return absolute + relative

    def compare_images_seen(self) -> dict[str, float]:
        """Return the images seen in training by variant, as a multiple of the baseline's."""
        ratios = {}
        for row in self.variants:
            values, baseline = self._get_common_values("visits", row.name, self.baseline)
            if sum(baseline):
                ratios[row.name] = sum(values) / sum(baseline)
        return ratios

    def resample_part(self, metric: str, part: str, *names: str) -> Floats | None:
        """Return the means of a part [variants, resamples] over resampled seeds and patients."""
        seeds = self._list_common_seeds(metric, *names)
        runs = [[self.runs_by_variant[name][seed] for seed in seeds] for name in names]
        return self.bootstrap.resample_means(metric, runs, part)

    def _build_metric_table(self, metric: str) -> list[VariantRow]:
        names = [row.name for row in self.variants if self.runs_by_variant[row.name]]
        comparisons: dict[str, PairedComparison] = {}
        for name in names:
            values, baseline = self._get_common_values(metric, name, self.baseline)
            if name != self.baseline and values:
                comparisons[name] = compare_paired(values, baseline, self.test_train_ratio)
        corrected = correct_p_values([item.p_value for item in comparisons.values()])
        p_values = dict(zip(comparisons, corrected, strict=True))
        return [
            self._build_row(metric, name, comparisons.get(name), p_values.get(name))
            for name in names
        ]

    def _build_row(
        self,
        metric: str,
        name: str,
        comparison: PairedComparison | None,
        p_value: float | None,
    ) -> VariantRow:
        """Build the row of one variant.

        Args:
            metric: key of the metric
            p_value: p value of the comparison after correction
        """
        values = tuple(self._get_values_by_seed(metric, name).values())
        means = self._resample_patient_means(metric, name)
        if means is None:
            interval = bootstrap_mean_interval(values)
        else:
            interval = compute_percentile_interval(means[0])
        verdict, difference_interval = None, None
        if comparison is not None:
            higher_is_better = self.metrics[metric].higher_is_better
            verdict = decide_verdict(comparison, p_value, higher_is_better=higher_is_better)
            pair = self._resample_patient_means(metric, name, self.baseline)
            if pair is not None:
                difference_interval = compute_percentile_interval(pair[0] - pair[1])
        return VariantRow(
            name,
            metric,
            values,
            interval,
            comparison,
            p_value,
            verdict,
            resampled_patients=means is not None,
            difference_interval=difference_interval,
        )

    def _resample_patient_means(self, metric: str, *names: str) -> Floats | None:
        """Return the means [variants, resamples] of `names` over resampled seeds and patients.

        None if the patients cannot be resampled.
        """
        seeds = self._list_common_seeds(metric, *names)
        return self.bootstrap.resample_means(
            metric, [[self.runs_by_variant[name][seed] for seed in seeds] for name in names]
        )

    def _resample_means(self, metric: str, *names: str) -> Floats | None:
        """Return the same, over the seeds alone if the patients cannot be resampled."""
        means = self._resample_patient_means(metric, *names)
        if means is None:
            return resample_seed_means(self._get_common_values(metric, *names))
        return means

    def _collect_signed_values(
        self, metric: str, *names: str
    ) -> tuple[list[list[float]], Floats | None]:
        """Return the values of `names` on their common seeds, and their resampled means.

        Both are negated if a lower value of the metric is better.
        """
        sign = 1.0 if self.metrics[metric].higher_is_better else -1.0
        values = self._get_common_values(metric, *names)
        means = self._resample_means(metric, *names) if values[0] else None
        signed = [[sign * value for value in row] for row in values]
        return signed, None if means is None else sign * means

    def _get_values_by_seed(self, metric: str, name: str) -> dict[int, float]:
        return {
            seed: float(value)
            for seed, run in sorted(self.runs_by_variant[name].items())
            if (value := run.values.get(metric)) is not None
        }

    def _get_common_values(self, metric: str, *names: str) -> list[list[float]]:
        """Return the values of `names` on the seeds that all of them have."""
        seeds = self._list_common_seeds(metric, *names)
        return [[self._get_values_by_seed(metric, name)[seed] for seed in seeds] for name in names]

    def _list_common_seeds(self, metric: str, *names: str) -> list[int]:
        values = [self._get_values_by_seed(metric, name) for name in names]
        return [seed for seed in values[0] if all(seed in by_seed for by_seed in values)]


def format_runs_csv(results: ComparisonResults) -> str:
    """Return the CSV with one line per run and metric; an undefined value is left empty."""
    order = [row.name for row in results.variants]
    lines = [
        (run.variant, run.seed, metric, run.values.get(metric))
        for run in sorted(results.runs, key=lambda run: (order.index(run.variant), run.seed))
        for metric in (*results.metric_names, *COST_METRICS)
    ]
    return _format_csv(("variant", "seed", "metric", "value"), lines)


def format_summary_csv(results: ComparisonResults) -> str:
    """Return the CSV with one line per metric and variant: all numbers of the tables."""
    records = []
    for metric, table in results.tables.items():
        gaps: Mapping[str, GapClosed] = {}
        losses: Mapping[str, ReferenceLoss] = {}
        if metric in results.metric_names:
            gaps = results.compute_gaps(metric)
            losses = {loss.variant: loss for loss in results.compute_losses(metric)}
        records += [
            _build_summary_record(results, row, gaps.get(row.variant), losses.get(row.variant))
            for row in table
        ]
    return _format_csv(list(records[0]), [list(record.values()) for record in records])


def _build_summary_record(
    results: ComparisonResults, row: VariantRow, gap: GapClosed | None, loss: ReferenceLoss | None
) -> dict[str, Any]:
    """Return the columns of summary.csv for one row, in order."""
    pair = row.difference
    low, high = row.interval or (None, None)
    t_low, t_high = (pair and pair.interval) or (None, None)
    gap_low, gap_high = (gap and gap.interval) or (None, None)
    difference_low, difference_high = row.difference_interval or (None, None)
    loss_low, loss_high = (loss and loss.interval) or (None, None)
    resampled = "seeds and patients" if row.resampled_patients else "seeds"
    return {
        "metric": row.metric,
        "variant": row.variant,
        "seeds": len(row.values),
        "mean": row.mean,
        "low": low,
        "high": high,
        "baseline": pair and results.baseline,
        "pairs": pair and pair.seed_count,
        "difference": pair and pair.mean,
        "t_low": t_low,
        "t_high": t_high,
        "p": pair and pair.p_value,
        "p_holm": row.p_value,
        "verdict": row.verdict and row.verdict.claim,
        "gap_closed": gap and gap.share,
        "gap_low": gap_low,
        "gap_high": gap_high,
        "resampled": results.rename_patients(resampled) if row.interval else "",
        "low_difference": difference_low,
        "high_difference": difference_high,
        "reference": loss and results.reference,
        "loss": loss and loss.value,
        "loss_low": loss_low,
        "loss_high": loss_high,
    }


def _measure_time_to_target(
    name: str,
    target: str,
    runs: Sequence[RunResult],
    reached: Sequence[Evaluation | None],
    metric: str,
) -> TimeToTarget:
    """Summarize when the runs of a variant reached a target.

    Args:
        target: the target in words
        reached: the evaluation at which each run reached the target, None if it did not
        metric: key of the metric
    """
    evaluations = [evaluation for evaluation in reached if evaluation is not None]

    def compute_median(values: Sequence[float]) -> float | None:
        middle = median([*values, *[math.inf] * (len(reached) - len(values))])
        return middle if math.isfinite(middle) else None

    last_rounds = [line[-1].round for run in runs if (line := run.evaluations.get(metric))]
    return TimeToTarget(
        name,
        target,
        reached=len(evaluations),
        runs=len(reached),
        rounds=compute_median([evaluation.round for evaluation in evaluations]),
        seconds=compute_median([evaluation.t for evaluation in evaluations]),
        bytes=compute_median([evaluation.bytes for evaluation in evaluations]),
        max_rounds=float(max(last_rounds, default=0)),
    )


def _format_csv(head: Sequence[str], lines: Sequence[Sequence[Any]]) -> str:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(head)
    for line in lines:
        writer.writerow([f"{cell:.10g}" if isinstance(cell, float) else cell for cell in line])
    return text.getvalue()


def parse_target(text: str | None, measured: MetricSet) -> tuple[str, float | None]:
    """Parse the value of --target.

    Args:
        text: "f1=0.9" for a metric and a value, "f1" for a metric alone, None for the leading one
        measured: metrics to choose from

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


def summarize_gaps(gaps: Mapping[str, GapClosed]) -> list[str]:
    """Return one sentence per variant on the share of the gap that it closes."""
    lines = []
    for name, gap in gaps.items():
        if gap.share is None:
            lines.append(f"{name}: the share of the gap is undefined: {gap.reason}.")
            continue
        limits = f" ({gap.reason})"
        if gap.interval:
            low, high = gap.interval
            limits = f" (95 % interval {100 * low:.0f} to {100 * high:.0f} %)"
        if gap.share < 0:
            lines.append(
                f"{name} falls below the local-only baseline by {-100 * gap.share:.0f} % of the gap"
                f" to pooled training{limits}."
            )
        else:
            lines.append(
                f"{name} closes {100 * gap.share:.0f} % of the gap between the local-only baseline"
                f" and pooled training{limits}."
            )
    return lines
