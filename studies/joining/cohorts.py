"""Make federations that are unlike or confounded on purpose, from real images."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import yaml

import p2pftl
from p2pftl.core.utils.rng import make_generator
from p2pftl.reporting.results.evaluation.confounding import SiteConfounding
from studies.study import Results
from studies.tables import read_manifest, write_table

Lines = list[dict[str, str]]
COLUMNS = ("file", "label", "patient", "scanner")
UNLIKE_SCANNERS = ("GE-LightSpeed16", "Philips", "Siemens")
BLOCK = 8  # neighbouring slices that count as one patient


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Write the table of the unlike federation, and run each confounded one once."""
    nodules = _read_lines(out / "data", "lidc_nodules")
    write_table(out / "unlike.csv", COLUMNS, _relabel(nodules))
    cases = {}
    for name, file, lines in _list_confounded(out / "data", nodules):
        table = out / f"{name}.csv"
        folder = out / "confounded" / name
        write_table(table, COLUMNS, lines)
        if not (folder / "report.html").exists():
            _run(scenarios / file, table, len({line["scanner"] for line in lines}), folder)
        summary = json.loads((folder / "summary.json").read_text("utf-8"))
        found = summary["evaluation"]
        warns = any(SiteConfounding(**found["confounding"]).list_warnings())
        auroc = summary["mean"]["auroc"]  # across sites, where confounding inflates it
        cases[name] = {**found["confounding"], "auroc": auroc, "warns": warns}
    return {"confounded": cases}


def _run(file: Path, table: Path, twins: int, folder: Path) -> None:
    scenario: dict[str, Any] = yaml.safe_load(file.read_text("utf-8"))
    paths = {"path": str(table.with_name("data").absolute()), "manifest": str(table.absolute())}
    scenario["data"] |= {**paths, "block": None, "split": "scanner"}
    scenario |= {"seed": 1, "topology": {"use": "complete", "twins": twins}}
    p2pftl.run(scenario, out=folder, executor="local", quiet=True, force=True, models="none")


def _relabel(nodules: Lines) -> Lines:
    """Let three scanners call the nodules of medium size positive, whatever they are."""
    low, high = np.quantile([float(line["diameter_mm"]) for line in nodules], (0.3, 0.7))
    return [
        line | {"label": "malignant" if low < float(line["diameter_mm"]) < high else "benign"}
        if line["scanner"] in UNLIKE_SCANNERS
        else line
        for line in nodules
    ]


def _list_confounded(data: Path, nodules: Lines) -> Iterator[tuple[str, str, Lines]]:
    """Yield name, scenario and table of each case."""
    against = [(one["site"] == "GE") == (one["label"] == "malignant") for one in nodules]
    for percent in (100, 20, 5):
        yield f"nodules-{percent}", "nodules.yaml", _thin(nodules, against, percent)
    slices = [
        {"file": str(file.relative_to(data)), "label": label, "patient": f"{label}{k // BLOCK}"}
        for label in ("COVID", "NonCOVID")
        for k, file in enumerate(sorted((data / "sars_cov2_ct" / label).iterdir()))
    ]
    slices = [line | {"scanner": "first"} for line in slices]
    other = {"label": "NonCOVID", "scanner": "second"}
    second = [line | other for line in _read_lines(data, "luna_boxes")[::3]]
    against = [line["label"] == "NonCOVID" for line in slices]
    for percent in (100, 20, 0):
        yield f"slices-{percent}", "slices.yaml", _thin(slices, against, percent) + second


def _thin(lines: Lines, is_thinned: list[bool], percent: int) -> Lines:
    """Keep the marked lines for only a share of their patients."""
    marked = list(zip(lines, is_thinned, strict=True))
    patients = sorted({line["patient"] for line, is_marked in marked if is_marked})
    kept = {*make_generator(1, "thin").permutation(patients)[: len(patients) * percent // 100]}
    return [line for line, is_marked in marked if not is_marked or line["patient"] in kept]


def _read_lines(data: Path, name: str) -> Lines:
    return [line | {"file": f"{name}/{line['file']}"} for line in read_manifest(data / name)]
