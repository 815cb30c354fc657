"""Test differences over twins instead of seeds, where each twin has its own domain.

Further seeds of a twin are no further twins, so a twin's value is its mean over the seeds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from p2pftl.comparison.analysis.run_results import RunResult
from p2pftl.comparison.analysis.statistics import ALPHA, Verdict, correct_p_values, wilcoxon_test
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.comparison.run_matrix import Variant
from p2pftl.data.sources.domains import Domains
from p2pftl.results.formatting import format_count
from p2pftl.tasks.interfaces import ModelScores


@dataclass(frozen=True)
class PerTwinTest:
    """Comparison of a variant with the baseline over the twins.

    Attributes:
        metric: key of the metric
        pairs: value of the variant and of the baseline by twin, each a mean over the seeds
        difference: mean of variant minus baseline; None without a twin
        p_value: two-sided p value of Wilcoxon's signed-rank test; None without a test
        corrected_p: p value after Holm's correction over the rows; None without a test
        title: name of a measure on a domain that was left out; empty for a metric of the run
    """

    metric: str
    variant: str
    baseline: str
    pairs: Mapping[str, tuple[float, float]]
    difference: float | None
    p_value: float | None
    corrected_p: float | None = None
    higher_is_better: bool = True
    title: str = ""

    @property
    def verdict(self) -> Verdict:
        if not self.pairs:
            return Verdict("undecided", "no twin has results of both")
        if self.corrected_p is None:
            return Verdict("undecided", "all twins have the same test images")
        if self.corrected_p < ALPHA and self.difference:
            return Verdict("better" if (self.difference > 0) == self.higher_is_better else "worse")
        if 2.0 ** (1 - len(self.pairs)) >= ALPHA:
            return Verdict("undecided", f"{format_count(len(self.pairs), 'twin')} cannot show it")
        return Verdict("undecided")


def compare_over_twins(results: ComparisonResults, metric: str) -> list[PerTwinTest]:
    """Compare every variant with the baseline over the twins and seeds that both have.

    Twins with the same test images are not tested: each image would count once for every twin.
    """
    is_independent = results.metrics[metric].test == "own" or results.runs[0].has_domains
    baseline_runs = results.runs_by_variant[results.baseline]
    tests = []
    for row in results.variants:
        variant_runs = results.runs_by_variant[row.name]
        seeds = sorted(variant_runs.keys() & baseline_runs.keys())
        if row.name == results.baseline or not seeds:
            continue
        test = _run_wilcoxon_test(
            metric,
            row.name,
            results.baseline,
            _average_twins_over_seeds([variant_runs[seed] for seed in seeds], metric),
            _average_twins_over_seeds([baseline_runs[seed] for seed in seeds], metric),
        )
        test = test if is_independent else replace(test, p_value=None)
        tests.append(replace(test, higher_is_better=results.metrics[metric].higher_is_better))
    return _correct_twin_tests(tests)


def compare_left_out_domains(results: ComparisonResults) -> list[list[PerTwinTest]]:
    """Compare other models with the final one over the domains that were left out in turn.

    For a sweep over `data.left_out`; returns one list per measure. The other models are those that
    the task names, and the final ones of the other points where the sweep has further axes.
    """
    # key, title and final model of a measure -> model -> domain -> mean over the seeds
    scores: dict[tuple[str, str, str], dict[str, dict[str, float]]] = {}
    for row in results.variants:
        point = ", ".join(
            f"{axis} {value}" for axis, value in row.grid_point if axis != "data.left_out"
        )
        for domain, measure in _average_left_out_scores(results, row):
            final = next(iter(measure.values))
            models = scores.setdefault((measure.key, measure.title, final), {})
            for name, value in measure.values.items():
                models.setdefault(point if name == final else name, {}).setdefault(domain, value)
    tables = []
    for (key, title, final), models in scores.items():
        (_, baseline), *others = models.items()  # the final model of the first point comes first
        if len(baseline) > 1:
            tests = [_run_wilcoxon_test(key, name, final, own, baseline) for name, own in others]
            tables.append(_correct_twin_tests([replace(test, title=title) for test in tests]))
    return tables


def _average_left_out_scores(
    results: ComparisonResults, row: Variant
) -> Iterator[tuple[str, ModelScores]]:
    """Yield the domain that a variant leaves out with each measure there, mean over the seeds."""
    scenario, source = row.scenario, row.scenario.data.source
    if not isinstance(source, Domains) or source.left_out is None:
        return
    names = scenario.topology.build(scenario.seed).names
    twin = next(name for name in names if source.is_left_out(name, names))
    by_seed = [
        list(scenario.task.list_left_out_scores(run.test_scores.get(twin, {})))
        for run in results.runs_by_variant[row.name].values()
    ]
    for seeds in zip(*filter(None, by_seed), strict=False):
        means = {name: fmean(seed.values[name] for seed in seeds) for name in seeds[0].values}
        yield source.left_out, replace(seeds[0], values=means)


def build_twin_tables(results: ComparisonResults) -> list[list[PerTwinTest]]:
    """Return the tests over the twins, one list per metric.

    In a sweep that leaves out one domain after another, the tests are over these domains.
    """
    left_out_tables = compare_left_out_domains(results)
    if left_out_tables:
        return left_out_tables
    tables = [compare_over_twins(results, metric) for metric in results.metric_names]
    return [rows for rows in tables if any(row.pairs for row in rows)]


def _average_twins_over_seeds(runs: Sequence[RunResult], metric: str) -> dict[str, float]:
    """Return the mean over the runs for each twin that has the metric in all of them."""
    twins = set.intersection(*(set(run.test_scores) for run in runs)) if runs else set()
    means = {}
    for twin in sorted(twins):
        values = [run.test_scores[twin].get(metric) for run in runs]
        known = [value for value in values if value is not None]
        if len(known) == len(runs):
            means[twin] = fmean(known)
    return means


def _run_wilcoxon_test(
    metric: str,
    variant: str,
    baseline: str,
    variant_values: Mapping[str, float],
    baseline_values: Mapping[str, float],
) -> PerTwinTest:
    pairs = {
        twin: (value, baseline_values[twin])
        for twin, value in variant_values.items()
        if twin in baseline_values
    }
    if not pairs:
        return PerTwinTest(metric, variant, baseline, pairs, None, None)
    differences = [value - baseline_value for value, baseline_value in pairs.values()]
    return PerTwinTest(
        metric, variant, baseline, pairs, fmean(differences), wilcoxon_test(differences)
    )


def _correct_twin_tests(rows: Sequence[PerTwinTest]) -> list[PerTwinTest]:
    p_values = correct_p_values([row.p_value for row in rows])
    return [replace(row, corrected_p=p) for row, p in zip(rows, p_values, strict=True)]
