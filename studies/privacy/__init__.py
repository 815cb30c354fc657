"""What class statistics give away, and what their differential privacy costs."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_interval
from studies.study import Results, Study

SITES = {"9 sites": "9 scanners", "27 sites": "27 sites"}
RELEASES = (
    "epsilon 1", "epsilon 3", "epsilon 8", "epsilon 3, no secure sum",
    "epsilon 3, synthetic public images",
)  # fmt: skip
HEADS = {
    "not private": "not private",
    "alone": "best site alone",
    **{f"{head}, {name}": f"{head}, {name}" for head in ("shared", "blend") for name in RELEASES},
}
ATTACKS = {
    ("exact audit", "record"): "one record, no noise",
    ("exact audit", "sum"): "the sum, no noise",
    ("exact audit", "patient_added"): "two versions, a patient added, no noise",
    ("exact audit", "patient_withdrawn"): "two versions, a patient withdrawn, no noise",
    ("private audit", "sum"): "the sum, epsilon 3",
    ("private audit", "patient_added"): "a later sum, epsilon 3",
    ("private audit", "knows_all_others"): "the sum, epsilon 3, all other patients known",
}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.privacy import measurement

    return measurement.measure(scenarios, out, repeats)


def build_tables(results: Results) -> dict[str, Table]:
    heads = [
        [title, *(cell for key in SITES for cell in _format_head(results[key][name]["auroc"]))]
        for name, title in HEADS.items()
    ]
    attacks = [
        [title, *_format_attack(results[key][name])] for (key, name), title in ATTACKS.items()
    ]
    columns = [column for title in SITES.values() for column in (title, "minus alone")]
    return {
        "heads": Table(["head", *columns], heads),
        "attacks": Table(["the attacker sees", "AUROC", ">members", ">others"], attacks),
    }


def build_panels(results: Results) -> list[Chart]:
    names = {name: title for name, title in HEADS.items() if name.count(",") < 2}
    return [chart_means(results[key], names, "auroc", f"AUROC, {SITES[key]}") for key in SITES]


def _format_head(estimate: Mapping[str, Any]) -> tuple[str, str]:
    points = [f"{100 * value:+z.1f}" for value in estimate.get("difference", ())]
    return format_interval(estimate), "{} ({} to {})".format(*points) if points else "baseline"


def _format_attack(figures: Mapping[str, Any]) -> tuple[str, ...]:
    auroc = format_interval({"mean": [figures["auc"], *figures["auc_interval"]]})
    return auroc, str(figures["members"]), str(figures["non_members"])


STUDY = Study({}, build_tables, build_panels, measure)
