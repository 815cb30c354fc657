"""Build the figures of `evaluate.measure`."""

from collections.abc import Sequence

from p2pftl.core.metrics import Metric
from p2pftl.reporting.report.figures.curves import CurveChart
from p2pftl.reporting.report.figures.figure import Charts
from p2pftl.reporting.report.figures.pairs import MatrixChart
from p2pftl.reporting.report.figures.rows import MAX_ROWS
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.history import CurveBand
from p2pftl.reporting.results.measurements import Measured


def list_measured_charts(run: RunRecord) -> Charts:
    """Yield the consensus distance, the average model's score, and each model at each site."""
    measured = Measured.from_summary(run.summary)
    metric = run.metrics[run.metrics.leading.tested_key]
    for name, title, values in measured.list_curves(metric.key, metric.title):
        bands = [CurveBand(round, value, value, value, 1) for round, value in values.items()]
        yield name, f"{title} by round", CurveChart(title, "round", bands, mean_label="")
    if 0 < len(measured.sites) <= MAX_ROWS:
        chart = build_site_matrix(measured.tabulate_sites(metric.key), [*measured.sites], metric)
        yield f"{metric.key}_by_site", f"Test {metric.title} of each model at each site", chart


def build_site_matrix(
    cells: Sequence[Sequence[float | None]], names: Sequence[str], metric: Metric
) -> MatrixChart:
    labels = "model of", "test patients of", metric.title
    return MatrixChart(cells, names, names, labels, "fractions" if metric.is_share else "values")
