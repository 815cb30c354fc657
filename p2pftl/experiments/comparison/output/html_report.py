"""Render compare.html from the template comparison/page.html."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from p2pftl.experiments.comparison.analysis.gap import describe_gap_to_pooled, describe_interval
from p2pftl.experiments.comparison.analysis.site_gains import list_site_gains
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output import figures, tables
from p2pftl.experiments.comparison.tuning import TrialResult
from p2pftl.reporting.report.page import render_page

MAX_CURVE_CHARTS = MAX_MATRICES = 6  # each takes 0.2 s; `p2pftl figures` writes all


@dataclass(frozen=True)
class ComparisonInfo:
    """Metadata of a comparison that the report shows next to the results.

    Attributes:
        kind: "comparison" or "sweep"
        fairness_notes: variant -> how its conditions differ from the baseline's
        setting_notes: what was chosen for the variants, and which stated settings they replace
    """

    name: str
    kind: str
    metric: str
    target: float | None
    fairness_notes: Mapping[str, Sequence[str]]
    failed: Mapping[str, str]
    command: str
    trials: Sequence[TrialResult] = ()
    setting_notes: Sequence[str] = ()


def render_comparison_page(results: ComparisonResults, info: ComparisonInfo) -> str:
    """Render the comparison report as an HTML document."""
    lead = results.headline_metric
    charts = figures.build_charts(results, info.metric)
    # The curves by steps and by time are only stretched copies of the curve by round.
    repeated = f"{info.metric}_by_steps", f"{info.metric}_by_time"
    curves = [figure for name, figure in charts.curves.items() if name not in repeated]
    rows = {row.variant: row for row in results.tables[lead.key] if row.values}
    # Highlight the baseline, the bounds and the best of the remaining variants.
    others = [row for row in results.variants if row.name != results.baseline and not row.bound]
    means = {row.name: fmean(rows[row.name].values) for row in others if row.name in rows}
    best = [name for name, mean in means.items() if mean == lead.best(means.values())][:1]
    key_names = [
        results.baseline,
        results.find_reference_variant("lower"),
        results.find_reference_variant("upper"),
        *best,
    ]
    return render_page(
        "comparison/page.html",
        f"{info.name}: p2pftl {info.kind}",
        results=results,
        info=info,
        tables=tables,
        rows=rows,
        key_rows=[rows[name] for name in dict.fromkeys(key_names) if name in rows],
        gaps=results.compute_closed_gap_fractions(),
        describe_gap_to_pooled=describe_gap_to_pooled,
        describe_interval=describe_interval,
        site_gains=list_site_gains(results),
        charts=charts,
        curves=curves[:MAX_CURVE_CHARTS],
        matrices=list(charts.matrices.values())[:MAX_MATRICES],
        measured=list(charts.measured.values())[: MAX_CURVE_CHARTS + MAX_MATRICES],
        test_sets=[metric.key for metric in results.runs[0].metrics.leading_on_all_tests],
    )
