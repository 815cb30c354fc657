"""What the guard and the cap gain against forged records, and cost without them."""

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_difference, format_mean
from studies.study import Results, Study


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.forgers import measurement

    return measurement.measure(scenarios, repeats)


def build_tables(results: Results) -> dict[str, Table]:
    headings = ["case", ">alone", ">without guard", ">with guard", "gain over alone", ">guard acts"]
    tables = {}
    for key in ("forged", "honest"):
        rows = [
            [
                name,
                *(format_mean(case[head]) for head in ("alone", "unguarded", "guarded")),
                format_difference(case["guarded"] | {"verdict": "undecided"}),
                "{} of {}".format(*case["acts"]),
            ]
            for name, case in results[key].items()
        ]
        tables[key] = Table(headings, rows)
    rows = [
        [
            name,
            *(format_mean(case[head]) for head in ("alone", "uncapped", "capped")),
            format_difference(case["capped"] | {"verdict": "undecided"}),
        ]
        for name, case in results["cap"].items()
    ]
    headings = ["case", ">alone", ">without cap", ">with cap"]
    tables["cap"] = Table([*headings, "effect of the cap"], rows)
    rows = [
        [name, *("{} of {}".format(*case[key]) for key in ("honest", "reversed"))]
        for name, case in results["suspects"].items()
    ]
    headings = ["data", ">an honest site is named", ">a site with reversed labels is named"]
    return tables | {"suspects": Table(headings, rows)}


def build_panels(results: Results) -> list[Chart]:
    names = {name: name for name in results["forged"]}
    return [chart_means(results["forged"], names, "guarded", "AUROC with the guard")]


STUDY = Study({}, build_tables, build_panels, measure)
