"""Compute the data of a comparison's charts, for both the HTML page and the figures."""

from __future__ import annotations

from collections.abc import Callable
from statistics import fmean

from p2pftl.comparison.analysis.run_results import Evaluation
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.comparison.output.charts import ROUND_AXIS, CurvePlot, build_curve_band
from p2pftl.comparison.output.grids import MAX_CURVES
from p2pftl.report.pages.confusion import Confusion

# end of the name of a figure -> name of its x axis, and the x of an evaluation
CURVE_AXES: dict[str, tuple[str, Callable[[Evaluation], float]]] = {
    "": (ROUND_AXIS, lambda evaluation: float(evaluation.round)),
    "_by_steps": ("optimizer steps of a twin", lambda evaluation: evaluation.steps),
    "_by_time": ("virtual time, s", lambda evaluation: evaluation.t),
    "_by_bytes": ("megabytes sent by all", lambda evaluation: evaluation.bytes / 1e6),
}


def assign_colours(results: ComparisonResults) -> dict[str, int]:
    """Return the colour index of each variant that has a finished run."""
    return {
        row.name: index
        for index, row in enumerate(results.variants)
        if results.runs_by_variant[row.name]
    }


def build_learning_plots(results: ComparisonResults, metric: str) -> dict[str, CurvePlot]:
    """Return the learning curves by name: `metric` over each axis, the others over the rounds.

    A large grid has none: they are too many for one drawing, and its own section has them.
    """
    if sum(len(row.grid_point) > 1 for row in results.variants) > MAX_CURVES:
        return {}
    wanted = [(metric, ending) for ending in CURVE_AXES]
    wanted += [(key, "") for key in results.metric_names if key != metric]
    plots = {}
    for key, ending in wanted:
        x_label, get_x = CURVE_AXES[ending]
        bands = [
            (colour, build_curve_band(name, [*results.runs_by_variant[name].values()], key, get_x))
            for name, colour in assign_colours(results).items()
        ]
        if any(band.points for _, band in bands):
            plots[key + ending] = CurvePlot(f"Test {results.metrics[key].title}", x_label, bands)
    return plots


def average_confusions(results: ComparisonResults) -> dict[str, Confusion]:
    """Return the confusion matrix of each variant that has one, as the mean over its seeds."""
    matrices: dict[str, Confusion] = {}
    for name, runs_by_seed in results.runs_by_variant.items():
        if runs := [run for run in runs_by_seed.values() if run.confusion]:
            means = [
                [fmean(cell) for cell in zip(*rows, strict=True)]
                for rows in zip(*(run.confusion for run in runs), strict=True)
            ]
            matrices[name] = means, runs[0].classes
    return matrices
