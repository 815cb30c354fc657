"""Test differences over twins instead of seeds, where each twin has its own domain.

Further seeds of a twin are no further twins, so a twin's value is its mean over the seeds.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from p2pftl.comparison.analysis.run_results import RunResult
from p2pftl.comparison.analysis.statistics import ALPHA, Claim, correct_p_values, wilcoxon_test
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.comparison.run_matrix import Variant
from p2pftl.data.sources.domains import Domains
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import NO_VALUE, format_count, format_difference, format_metric
from p2pftl.tasks.interfaces import ModelScores


@dataclass(frozen=True)
class PerTwinTest:
    """Comparison of a variant with the baseline over the twins.

    Attributes:
        metric: key of the metric
        pairs: value of the variant and of the baseline by twin, each a mean over the seeds
        difference: mean of variant minus baseline; None without a twin
        p_value: two-sided p value of Wilcoxon's signed-rank test; None without a twin
        corrected_p: p value after Holm's correction over the rows; None without a twin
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
    def claim(self) -> Claim:
        if self.corrected_p is None or self.corrected_p >= ALPHA or not self.difference:
            return "undecided"
        return "better" if (self.difference > 0) == self.higher_is_better else "worse"

    @property
    def sentence(self) -> str:
        """The claim with its reason."""
        if self.corrected_p is None:
            return "undecided: no twin has results of both"
        p_value = _format_optional_p(self.corrected_p)
        if self.claim != "undecided":
            return f"{self.claim} (p {p_value})"
        smallest_p = 2.0 ** (1 - len(self.pairs))
        if smallest_p < ALPHA:
            return f"undecided: p is {p_value}"
        return (
            f"undecided: {format_count(len(self.pairs), 'twin')} cannot show it"
            f" (smallest possible p {_format_optional_p(smallest_p)})"
        )


def compare_over_twins(results: ComparisonResults, metric: str) -> list[PerTwinTest]:
    """Compare every variant with the baseline over the twins and seeds that both have."""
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


def format_twin_tests(results: ComparisonResults) -> Iterator[str]:
    """Yield the lines for the terminal."""
    for rows in build_twin_tables(results):
        metric = rows[0].metric
        if metric != results.headline_metric.key and not rows[0].title:
            continue
        title = rows[0].title or results.headline_metric.title
        yield (
            f"{title} over {format_count(len(rows[0].pairs), 'twin')}, differences to"
            f" {rows[0].baseline}, Wilcoxon's signed-rank test:"
        )
        for row in rows:
            yield f"  {row.variant}  {format_difference(row.difference)}  {row.sentence}"


def render_twin_section(results: ComparisonResults) -> str:
    """Return the section of the report, with the value of every twin."""
    text = (
        "Each twin's value is its mean over the seeds. Differences are tested over the twins by"
        " Wilcoxon's signed-rank test, exact and two-sided, and corrected over the rows by Holm's"
        " method. n twins cannot give a p below 2^(1-n)."
    )
    return make_tag(
        "section",
        make_tag("h2", "Over the twins"),
        make_tag("p", text, class_="hint"),
        *(_render_twin_table(results, rows) for rows in build_twin_tables(results)),
    )


def _render_twin_table(results: ComparisonResults, rows: Sequence[PerTwinTest]) -> str:
    metric, baseline = rows[0].metric, rows[0].baseline
    twins = sorted({twin for row in rows for twin in row.pairs})
    baseline_values = {twin: pair[1] for row in rows for twin, pair in row.pairs.items()}
    heads = (
        "variant",
        *(f">{twin}" for twin in twins),
        ">difference",
        ">p",
        ">Holm\u00a0p",
        "verdict",
    )
    baseline_cells = [format_metric(baseline_values.get(twin)) for twin in twins]
    cells = [[escape_text(baseline), *baseline_cells, "", "", "", "the baseline"]]
    for row in rows:
        values = [
            format_metric(row.pairs[twin][0]) if twin in row.pairs else NO_VALUE for twin in twins
        ]
        cells.append(
            [
                escape_text(row.variant),
                *values,
                format_difference(row.difference),
                escape_text(_format_optional_p(row.p_value)),
                escape_text(_format_optional_p(row.corrected_p)),
                escape_text(row.sentence),
            ]
        )
    title = rows[0].title.capitalize() or results.metrics[metric].heading
    return make_tag("h3", escape_text(title)) + make_html_table(heads, cells, "verdicts")


def format_twins_csv(results: ComparisonResults) -> str:
    """Return the CSV with one line per metric, variant and twin.

    A line has the values of the variant and the baseline (means over the seeds), then the test of
    the variant over all twins.
    """
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    head = "metric variant baseline twin value baseline_value twins difference p p_holm verdict"
    writer.writerow(head.split())
    for rows in build_twin_tables(results):
        for row in rows:
            test = (len(row.pairs), row.difference, row.p_value, row.corrected_p, row.claim)
            for twin, pair in sorted(row.pairs.items()):
                line = (row.metric, row.variant, row.baseline, twin, *pair, *test)
                writer.writerow(
                    [f"{cell:.10g}" if isinstance(cell, float) else cell for cell in line]
                )
    return text.getvalue()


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


def _format_optional_p(value: float | None) -> str:
    if value is None:
        return ""
    return "below 0.001" if value < 0.001 else f"{value:.3f}"
