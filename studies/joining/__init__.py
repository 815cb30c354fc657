"""Whether joining helps a site: a new scanner, unlike labels, and confounded sites."""

from __future__ import annotations

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.joining.cohorts import measure
from studies.layout import chart_means, tabulate_scores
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
CONFOUNDED = {
    "nodules-100": "nodules as they are",
    "nodules-20": "GE keeps 20 % of its malignant, the others 20 % of their benign",
    "nodules-5": "the same with 5 %",
    "slices-100": "COVID-19 slices, and a second site with negatives only",
    "slices-20": "the first site keeps 20 % of its negatives",
    "slices-0": "it keeps none",
}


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
    return tables | {"confounded": Table(headings, rows)}


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results[key], _name_methods(results, key), METRIC, f"AUROC, {title}")
        for key, title in (("left-out", "new scanner"), ("unlike", "unlike labels"))
    ]


def _name_methods(results: Results, key: str) -> dict[str, str]:
    return {name: title for name, title in METHODS.items() if name in results[key]}


STUDY = Study(EXPERIMENTS, build_tables, build_panels, measure)
