"""A Cascade R-CNN on real lung nodules, in single slices and in whole CT scans."""

from pathlib import Path
from statistics import fmean

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_interval, format_mean
from studies.study import Results, Study, Variants

VENDORS = ("GE", "Siemens", "Philips", "Toshiba")
METRICS = {
    "map_50": "AP@0.5",
    "map_30": "AP@0.3",
    "map_75": "AP@0.75",
    "sensitivity": "sensitivity at 1 FP",
}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.detection import measurement

    return measurement.measure(scenarios, out, repeats)


def tabulate_slices(groups: Variants) -> Table:
    """Tabulate the scores on all test slices, and on those of each vendor."""
    lead, *others = METRICS
    rows = [
        [
            name,
            scores["findings"],
            format_interval(scores[lead]),
            *(format_mean(scores[metric]) for metric in others),
        ]
        for name, scores in groups.items()
    ]
    headings = [f">{METRICS[metric]}" for metric in others]
    return Table(["test slices", ">nodules", METRICS[lead], *headings], rows)


def tabulate_scans(seeds: Variants) -> Table:
    """Tabulate the scores of each seed's model on the slices and the scans, and their means."""
    keys = ("map_50", "mean_sensitivity", "found", "false_positives")
    means = {key: fmean(scores[key] for scores in seeds.values()) for key in keys}
    rows = [
        [
            name,
            f"{100 * scores['map_50']:.1f}",
            f"{100 * scores['mean_sensitivity']:.1f}",
            f"{scores['found']:.3g}",
            f"{scores['false_positives']:.3g}",
        ]
        for name, scores in {**seeds, "mean": means}.items()
    ]
    headings = ["AP@0.5 on slices", "mean sensitivity on scans", "nodules found", "false positives"]
    return Table(["seed", *(f">{heading}" for heading in headings)], rows)


def build_tables(results: Results) -> dict[str, Table]:
    return {"slices": tabulate_slices(results["slices"]), "scans": tabulate_scans(results["scans"])}


def build_panels(results: Results) -> list[Chart]:
    titles = {name: name for name in results["slices"]}
    metrics = "map_50", "sensitivity"
    return [chart_means(results["slices"], titles, key, METRICS[key]) for key in metrics]


STUDY = Study({}, build_tables, build_panels, measure)
