"""Build a comparison's figures of `evaluate.measure`, as means over the seeds."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean

from p2pftl.core.metrics import Metric
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output.charts import ROUND_AXIS, VariantCurves
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.figures.measurements import build_site_matrix
from p2pftl.reporting.report.figures.pairs import MatrixChart
from p2pftl.reporting.report.figures.rows import MAX_ROWS


def list_measured_figures(results: ComparisonResults) -> Iterator[tuple[str, Figure]]:
    """Yield the curves of all variants together, and then the matrices of each variant."""
    metrics = results.runs[0].metrics
    metric = metrics[metrics.leading.tested_key]
    yield from _list_curves(results, metric)
    for name in results.runs_by_variant:
        runs = results.list_runs(name)
        sites = [*runs[0].measured.sites] if runs else []
        if 0 < len(sites) <= MAX_ROWS:
            alike = (run.measured for run in runs if [*run.measured.sites] == sites)
            tables = [measured.tabulate_sites(metric.key) for measured in alike]
            cells = [
                [*map(_average, zip(*rows, strict=True))] for rows in zip(*tables, strict=True)
            ]
            title = f"Test {metric.title} of each model at each site, {name}"
            yield (
                f"{metric.key}_by_site_{name}",
                Figure(title, build_site_matrix(cells, sites, metric)),
            )
        pairs = {pair for run in runs for pair in run.merge_weights}
        twins, senders = (sorted({pair[end] for pair in pairs}) for end in (0, 1))
        if 0 < len(twins) <= MAX_ROWS:
            sums = [
                [sum(run.merge_weights.get((twin, one), 0.0) for run in runs) for one in senders]
                for twin in twins
            ]
            labels = "receiver", "sender", "weight over all merges"
            chart = MatrixChart(sums, twins, senders, labels, "weights")
            yield f"merge_weights_{name}", Figure(f"Weights in merges, {name}", chart)


def _list_curves(results: ComparisonResults, metric: Metric) -> Iterator[tuple[str, Figure]]:
    curves = defaultdict(list)
    for index, variant in enumerate(results.finished_variants):
        seeds: defaultdict[tuple[str, str], list[dict[int, float]]] = defaultdict(list)
        for run in results.list_runs(variant.name):
            for name, title, values in run.measured.list_curves(metric.key, metric.title):
                seeds[name, title].append(values)
        for key, own in seeds.items():
            rounds = sorted({round for values in own for round in values})
            columns = [(round, [one[round] for one in own if round in one]) for round in rounds]
            points = [(round, fmean(values), min(values), max(values)) for round, values in columns]
            curves[key].append((index, results.format_variant_name(variant.name), points))
    for (name, title), lines in curves.items():
        yield name, Figure(f"{title} by round", VariantCurves(lines, ROUND_AXIS, title))


def _average(values: Sequence[float | None]) -> float | None:
    defined = [value for value in values if value is not None]
    return fmean(defined) if defined else None
