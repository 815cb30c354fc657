"""Build the tables and charts that several studies have. Scores are shown in per cent."""

from collections.abc import Mapping
from typing import Any

from p2pftl.experiments.comparison.output.charts import VariantMeans
from p2pftl.reporting.results.table import Table
from studies.study import Variants

Titles = Mapping[str, str]
"""What a page calls variants or metrics, in the order in which it shows them."""


def format_mean(estimate: Mapping[str, Any]) -> str:
    return f"{100 * estimate['mean'][0]:.1f}"


def format_interval(estimate: Mapping[str, Any]) -> str:
    _, low, high = estimate["mean"]
    return f"{format_mean(estimate)} ({100 * low:.1f}–{100 * high:.1f})"


def format_difference(estimate: Mapping[str, Any]) -> str:
    """Format the paired difference to the baseline, with the verdict if there is one."""
    if "difference" not in estimate:
        return "baseline"
    mean, low, high = (f"{100 * value:+z.1f}" for value in estimate["difference"])
    verdict = "" if estimate["verdict"] == "undecided" else f", {estimate['verdict']}"
    return f"{mean} ({low} to {high}){verdict}"


def omit_verdicts(variants: Variants) -> Variants:
    """Return results without "better" or "worse", as `compare` does for data without patients."""
    return {
        name: {
            key: value | {"verdict": "undecided"} if isinstance(value, dict) else value
            for key, value in variant.items()
        }
        for name, variant in variants.items()
    }


def format_search(search: Mapping[str, Any]) -> tuple[str, str]:
    """Format the tried values of a tuned setting with their scores, and the chosen value."""
    tried = ", ".join(f"{value:g} ({100 * score:.1f})" for value, score in search["tried"])
    return tried, f"{search['best']:g}"


def tabulate_scores(variants: Variants, names: Titles, metrics: Titles) -> Table:
    """Tabulate the first metric with interval and difference, and the means of the others."""
    lead, *others = metrics
    rows = [
        [
            title,
            format_interval(variants[name][lead]),
            format_difference(variants[name][lead]),
            *(_format_other(key, variants[name][key]) for key in others),
        ]
        for name, title in names.items()
    ]
    return Table(["method", metrics[lead], "difference", *(f">{metrics[k]}" for k in others)], rows)


def _format_other(metric: str, estimate: Mapping[str, Any]) -> str:
    return f"{estimate['mean'][0] / 1e6:.1f}" if metric == "bytes_sent" else format_mean(estimate)


def to_percent(values: list[float]) -> list[float]:
    return [100 * value for value in values]


def chart_means(variants: Variants, names: Titles, metric: str, label: str) -> VariantMeans:
    """Chart seeds, mean and interval of each variant."""
    rows = []
    for name, title in names.items():
        mean, *interval = to_percent(variants[name][metric]["mean"])
        rows.append((0, title, mean, interval, to_percent(variants[name][metric]["seeds"])))
    return VariantMeans(rows, f"{label}, %")
