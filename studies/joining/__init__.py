"""Whether joining helps a site: three countries, a new scanner, unlike labels, confounding."""

from pathlib import Path

from p2pftl.experiments.comparison.output.charts import INTERVAL_BAND, VariantCurves
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.joining import cohorts
from studies.layout import (
    format_difference,
    format_interval,
    format_search,
    tabulate_scores,
    to_percent,
)
from studies.study import Experiment, Results, Study

METRIC = "site_auroc"
EXPERIMENTS = {
    name: Experiment(f"{name}.yaml", [METRIC], "shared", folds=folds)
    for name, folds in {"unlike": "5", "left-out": "sites"}.items()
}
METHODS = {
    "shared": "shared LDA",
    "chosen": "each site's peer weights",
    **{f"local-{shrink}": f"local LDA, shrink {shrink}" for shrink in (0.6, 0.9, 0.97)},
}
COUNTRY_METHODS = {
    "local": "local",
    "gossip": "gossip_lda",
    "fedavg": "FedAvg",
    "clustered": "clustered FL",
    "pooled": "pooled",
    "private": "gossip_lda, private, ε=3",
    "private-fedavg": "FedAvg, private, ε=3",
    "private-clustered": "clustered FL, private, ε=3",
}
SIZES = (10, 20, 50)
CONFOUNDED = {
    "nodules-100": "nodules as they are",
    "nodules-20": "GE keeps 20 % of its malignant, the others 20 % of their benign",
    "nodules-5": "the same with 5 %",
    "slices-100": "COVID-19 slices, and a second site with negatives only",
    "slices-20": "the first site keeps 20 % of its negatives",
    "slices-0": "it keeps none",
}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.joining import countries

    return {
        **countries.measure(scenarios / "countries.yaml", out, repeats),
        **cohorts.measure(scenarios, out, repeats),
    }


def tabulate_countries(results: Results) -> Table:
    """Tabulate each method's AUROC and gain over local training, for members and unseen sites."""
    rows = [
        [
            title,
            *(
                to_text(results[place][name][METRIC])
                for place in ("members", "unseen")
                for to_text in (format_interval, format_difference)
            ),
        ]
        for name, title in COUNTRY_METHODS.items()
    ]
    return Table(["method", "members", "difference", "unseen site", "difference"], rows)


def tabulate_small_sites(results: Results) -> Table:
    """Tabulate the methods' mean gains by the size of the site, and their worst gains."""
    by_size = [results[f"{size} patients"] for size in SIZES]
    alone = [f"{100 * methods['local']['auroc']:.1f}" for methods in by_size]
    rows: list[list[str | None]] = [["AUROC of local", *alone, None]]
    for name in COUNTRY_METHODS:
        if name != "local":
            gains = [to_percent(methods[name]["gain"]) for methods in by_size]
            worst = min(gain for methods in by_size for gain in methods[name]["trials"])
            cells = [f"{mean:+z.1f} ({low:+z.1f} to {high:+z.1f})" for mean, low, high in gains]
            rows.append([COUNTRY_METHODS[name], *cells, f"{100 * worst:+z.1f}"])
    return Table(["method", *(f"{size} patients" for size in SIZES), ">worst trial"], rows)


def tabulate_tuning(results: Results) -> Table:
    rows = [
        [COUNTRY_METHODS[name], *format_search(own)]
        for name, own in results["members"].items()
        if "tried" in own
    ]
    return Table(["method", "values (AUROC)", ">chosen"], rows)


def chart_small_sites(results: Results) -> Chart:
    curves = []
    for index, name in enumerate(("gossip", "private", "fedavg")):
        points = [(size, *to_percent(results[f"{size} patients"][name]["gain"])) for size in SIZES]
        curves.append((index, COUNTRY_METHODS[name], points))
    x_label = "labelled patients of the site"
    return VariantCurves(curves, x_label, "gain in AUROC, points", INTERVAL_BAND, is_gain=True)


def build_tables(results: Results) -> dict[str, Table]:
    tables = {
        key: tabulate_scores(results[key], _name_methods(results, key), {METRIC: "AUROC"})
        for key in EXPERIMENTS
    }
    rows = [
        [
            title,
            *(f"{100 * case[key]:.0f}" for key in ("auroc", "site_alone")),
            "undefined" if case["site_share"] is None else f"{case['site_share']:z.2f}",
            "yes" if case["warns"] else "no",
        ]
        for name, title in CONFOUNDED.items()
        for case in [results["confounded"][name]]
    ]
    headings = "data", ">apparent AUROC", ">site alone", ">site share", "warning"
    return tables | {
        "countries": tabulate_countries(results),
        "small": tabulate_small_sites(results),
        "tuning": tabulate_tuning(results),
        "confounded": Table(headings, rows),
    }


def build_panels(results: Results) -> list[Chart]:
    return [chart_small_sites(results)]


def _name_methods(results: Results, key: str) -> dict[str, str]:
    return {name: title for name, title in METHODS.items() if name in results[key]}


STUDY = Study(EXPERIMENTS, build_tables, build_panels, measure)
