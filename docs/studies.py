"""Print the table of a study's page and draw its picture, from the folder of `p2pftl compare`.

python docs/studies.py table FOLDER METRIC ...
python docs/studies.py means FOLDER METRIC ... --out PICTURE.png
python docs/studies.py curves FOLDER VARIANT ... --out PICTURE.png
python docs/studies.py faults FOLDER --out PICTURE.png
"""

from __future__ import annotations

import argparse
import csv
import json
import tempfile
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace

from pictures import photograph

from p2pftl.comparison.analysis.run_results import RunResult, collect_run_result
from p2pftl.comparison.output import charts
from p2pftl.comparison.output.chart_data import CURVE_AXES
from p2pftl.results import record

WIDTH, PANEL, CURVES_HEIGHT = 1200, 380, 380  # pixels
FAULTS = {"absent": "% of twins absent", "outage": "% of rounds without server", "cut": "links cut"}


def read_summary(folder: Path, metric: str) -> dict[str, dict[str, str]]:
    """Return the lines of summary.csv for one metric, by variant."""
    with (folder / "summary.csv").open(encoding="utf-8") as file:
        return {line["variant"]: line for line in csv.DictReader(file) if line["metric"] == metric}


def read_run_summaries(folder: Path, variant: str) -> dict[Path, dict]:
    """Return summary.json of every seed of a variant, by run folder."""
    paths = sorted((folder / variant).glob("seed-*/summary.json"))
    return {path.parent: json.loads(path.read_text(encoding="utf-8")) for path in paths}


def read_runs(folder: Path, variant: str) -> list[RunResult]:
    """Return the results of every seed of a variant."""
    runs = []
    for run, summary in read_run_summaries(folder, variant).items():
        events = (event for _, event in record.read_events(run / record.EVENTS_FILE))
        runs.append(collect_run_result(variant, summary["seed"], summary, events))
    return runs


def format_cell(line: dict[str, str]) -> str:
    """Return the mean and its difference to the baseline in points; bold if that is decided."""
    mean = float(line["mean"])
    if line["metric"] == "bytes_sent":
        return f"{mean / 1e6:.1f}"
    if not line["t_low"]:
        return (
            f"{100 * mean:.1f} ({100 * float(line['low']):.1f} to {100 * float(line['high']):.1f})"
        )
    difference, low, high = (100 * float(line[key]) for key in ("difference", "t_low", "t_high"))
    mark = "" if line["verdict"] == "undecided" else "**"
    return f"{100 * mean:.1f}, {mark}{difference:+.1f}{mark} ({low:+.1f} to {high:+.1f})"


def print_table(folder: Path, metrics: Sequence[str]) -> None:
    """Print a row of Markdown for each variant, with a column for each metric."""
    columns = [read_summary(folder, metric) for metric in metrics]
    for name in columns[0]:
        print(f"| `{name}` | {' | '.join(format_cell(column[name]) for column in columns)} |")


def draw_means(folder: Path, metrics: Sequence[str]) -> tuple[list[str], list[str], int]:
    """Return panels, legend and height of a picture with seeds, mean and interval per metric."""
    runs = {name: read_runs(folder, name) for name in read_summary(folder, metrics[0])}
    panels = []
    for metric in metrics:
        rows = [
            SimpleNamespace(
                variant=name,
                values=[run.values[metric] for run in runs[name]],
                interval=(float(line["low"]), float(line["high"])),
            )
            for name, line in read_summary(folder, metric).items()
        ]
        title = next(iter(runs.values()))[0].metrics[metric].heading
        panels.append(charts.draw_means_chart(title, list(enumerate(rows)), PANEL))
    return panels, [], 100 + 26 * len(runs)


def draw_curves(folder: Path, variants: Sequence[str]) -> tuple[list[str], list[str], int]:
    """Return the same for the accuracy over steps, virtual time and bytes."""
    runs = {name: read_runs(folder, name) for name in variants}
    panels = []
    for label, get_x in list(CURVE_AXES.values())[1:]:
        bands = [charts.build_curve_band(name, runs[name], "accuracy", get_x) for name in runs]
        panels.append(charts.draw_learning_curves("Accuracy", label, list(enumerate(bands)), PANEL))
    return panels, list(variants), CURVES_HEIGHT


def draw_faults(folder: Path, _: Sequence[str]) -> tuple[list[str], list[str], int]:
    """Return the same for the accuracy over the size of faults, of variants METHOD-FAULT-SIZE."""
    lines, panels = read_summary(folder, "accuracy"), []

    def get_twins(name: str) -> list[float]:
        return [float(lines[name][key]) for key in ("mean", "low", "high")]

    def get_server(name: str) -> list[float]:
        runs = read_run_summaries(folder, name).values()
        return [fmean(run["cloud"]["test"]["accuracy"] for run in runs)] * 3

    curves = {
        "gossip": ("gossip", "gossip", get_twins),
        "FedAvg, the twins' models": ("fedavg", "fedavg", get_twins),
        "FedAvg, the server's last model": ("fedavg", "fedavg", get_server),
    }
    for fault, label in FAULTS.items():
        sizes = sorted({0, *(int(name.split("-")[2]) for name in lines if f"-{fault}-" in name)})
        bands = []
        for title, (method, calm, get_values) in curves.items():
            names = {size: f"{method}-{fault}-{size}" for size in sizes}
            # gossip has no server to lose, so its run without faults stands for those
            points = [
                (x, *get_values(name if name in lines else calm)) for x, name in names.items()
            ]
            bands.append(charts.CurveBand(title, tuple(points)))
        panels.append(charts.draw_learning_curves("Accuracy", label, list(enumerate(bands)), PANEL))
    return panels, list(curves), CURVES_HEIGHT


def save_picture(panels: Sequence[str], legend: Sequence[str], height: int, out: Path) -> None:
    """Photograph SVG panels side by side, below their legend."""
    style = files("p2pftl.report").joinpath("report.css").read_text(encoding="utf-8")
    key = charts.draw_legend({name: index for index, name in enumerate(legend)}) if legend else ""
    figures = "".join(f'<figure style="width:{PANEL}px">{panel}</figure>' for panel in panels)
    with tempfile.TemporaryDirectory() as folder:
        page = Path(folder) / "picture.html"
        page.write_text(
            f'<!doctype html><meta charset="utf-8"><style>{style}</style><body style="margin:15px">'
            f'{key}<div style="display:flex;gap:15px">{figures}</div>',
            encoding="utf-8",
        )
        photograph(page, out, (WIDTH, height))


def main() -> None:
    drawings = {"means": draw_means, "curves": draw_curves, "faults": draw_faults}
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("kind", choices=["table", *drawings])
    parser.add_argument("folder", type=Path)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--out", type=Path, default=Path("picture.png"))
    given = parser.parse_args()
    if given.kind == "table":
        print_table(given.folder, given.names)
    else:
        save_picture(*drawings[given.kind](given.folder, given.names), given.out)


if __name__ == "__main__":
    main()
