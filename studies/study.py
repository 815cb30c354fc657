"""Declare a study, and read and write its results file."""

import importlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table

HOME = Path(__file__).parent
_FOLDERS = {file.parent.name for file in HOME.glob("*/__init__.py")} - {"lidc"}  # it builds data
NAMES = tuple(sorted(name.replace("_", "-") for name in _FOLDERS))

Variants = Mapping[str, Mapping[str, Any]]
"""Results of one experiment by variant; `measure.summarize_experiment` lists the keys."""
Results = Mapping[str, Variants]
"""Results of a study by experiment."""


@dataclass(frozen=True)
class Experiment:
    """One comparison of the variants of a scenario file.

    Attributes:
        metrics: those that the results file keeps; the first leads
        baseline: variant that differences are taken to
        target: value of the first metric that counts as converged; with it, learning curves and
            confusion matrices are kept too
        twins: those whose scores count, separated by commas; None for all
        folds: as `compare --folds`
        variants: those to run, separated by commas; None for all
    """

    file: str
    metrics: Sequence[str]
    baseline: str
    settings: Sequence[str] = ()
    target: float | None = None
    bounds: bool = False
    twins: str | None = None
    folds: str | None = None
    variants: str | None = None


@dataclass(frozen=True)
class Study:
    """Experiments by name, and the tables and the panels of the picture made of their results.

    Attributes:
        measure: returns the results that no comparison of runs gives, from the folder of the
            scenarios, a work folder, and a number of repeats
        pictures: files that `measure` writes to the work folder, and that the page shows
    """

    experiments: Mapping[str, Experiment]
    build_tables: Callable[[Results], Mapping[str, Table]]
    build_panels: Callable[[Results], Sequence[Chart]]
    measure: Callable[[Path, Path, int], Results] = lambda scenarios, out, repeats: {}
    pictures: Sequence[str] = ()


def get_folder(name: str) -> Path:
    return HOME / name.replace("-", "_")


def load_study(name: str) -> Study:
    study: Study = importlib.import_module(f"studies.{get_folder(name).name}").STUDY
    return study


def read_results(name: str) -> Results:
    results: Results = json.loads((get_folder(name) / "results.json").read_text("utf-8"))
    return results


def write_results(name: str, results: Results) -> None:
    """Write results.json with five significant digits, and each list on one line."""
    plain = json.dumps(results, allow_nan=False)
    rounded = json.loads(plain, parse_float=lambda text: float(f"{float(text):.5g}"))
    text = json.dumps(rounded, indent=1)
    text = re.sub(r"\[[^{}:]*\]", lambda found: json.dumps(json.loads(found[0])), text)
    (get_folder(name) / "results.json").write_text(text + "\n", "utf-8")
