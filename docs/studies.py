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
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from matplotlib import style
from matplotlib.figure import Figure

from p2pftl.comparison.analysis.run_results import RunResult, collect_run_result
from p2pftl.comparison.output.charts import INTERVAL_BAND, VariantCurves, VariantMeans
from p2pftl.comparison.output.figures import CURVE_AXES, combine_curves
from p2pftl.report.figures.figure import MM_PER_INCH, STYLE, Chart
from p2pftl.results.run_record import load_run

PANEL_WIDTH, DPI = 75, 150  # mm; pixels per inch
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
    summaries = read_run_summaries(folder, variant).items()
    return [collect_run_result(variant, each["seed"], load_run(run)) for run, each in summaries]


def read_estimate(line: dict[str, str]) -> list[float]:
    """Return mean, low and high of a line of summary.csv; the mean thrice without an interval."""
    return [float(line[key] or line["mean"]) for key in ("mean", "low", "high")]


def format_cell(line: dict[str, str]) -> str:
    """Return the mean and its difference to the baseline in points; bold if that is decided."""
    mean = float(line["mean"])
    if line["metric"] == "bytes_sent":
        return f"{mean / 1e6:.1f}"
    if not line["low_difference"]:
        _, low, high = read_estimate(line)
        return f"{100 * mean:.1f}" + (
            f" ({100 * low:.1f} to {100 * high:.1f})" if low < high else ""
        )
    keys = "difference", "low_difference", "high_difference"
    difference, low, high = (100 * float(line[key]) for key in keys)
    mark = "" if line["verdict"] == "undecided" else "**"
    return f"{100 * mean:.1f}, {mark}{difference:+.1f}{mark} ({low:+.1f} to {high:+.1f})"


def print_table(folder: Path, metrics: Sequence[str]) -> None:
    """Print a row of Markdown for each variant, with a column for each metric."""
    columns = [read_summary(folder, metric) for metric in metrics]
    for name in columns[0]:
        print(f"| `{name}` | {' | '.join(format_cell(column[name]) for column in columns)} |")


def draw_means(folder: Path, metrics: Sequence[str]) -> list[Chart]:
    """Return a panel for each metric, with seeds, mean and interval of each variant."""
    runs = {name: read_runs(folder, name) for name in read_summary(folder, metrics[0])}
    panels = []
    for metric in metrics:
        rows = []
        for index, (name, line) in enumerate(read_summary(folder, metric).items()):
            mean, *interval = read_estimate(line)
            rows.append((index, name, mean, interval, [run.values[metric] for run in runs[name]]))
        panels.append(VariantMeans(rows, next(iter(runs.values()))[0].metrics[metric].heading))
    return panels


def draw_curves(folder: Path, variants: Sequence[str]) -> list[Chart]:
    """Return panels of the accuracy over steps, virtual time and bytes."""
    runs = {name: read_runs(folder, name) for name in variants}
    panels = []
    for label, get_x in list(CURVE_AXES.values())[1:]:
        lines = [
            (index, name, combine_curves(runs[name], "accuracy", get_x))
            for index, name in enumerate(runs)
        ]
        panels.append(VariantCurves(lines, label, "Accuracy"))
    return panels


def draw_faults(folder: Path, _: Sequence[str]) -> list[Chart]:
    """Return panels of the accuracy over the size of faults, of variants METHOD-FAULT-SIZE."""
    lines, panels = read_summary(folder, "accuracy"), []

    def get_twins(name: str) -> list[float]:
        return read_estimate(lines[name])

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
            bands.append((len(bands), title, points))
        panels.append(VariantCurves(bands, label, "Accuracy", INTERVAL_BAND))
    return panels


def save_picture(panels: Sequence[Chart], out: Path) -> None:
    """Draw charts side by side, above the legend of the first."""
    size = PANEL_WIDTH * len(panels) / MM_PER_INCH, (panels[0].size[1] + 12) / MM_PER_INCH
    with style.context(STYLE):
        figure = Figure(size, layout="constrained")
        for axes, panel in zip(
            figure.subplots(1, len(panels), squeeze=False)[0], panels, strict=True
        ):
            panel.draw(axes)
        entries = figure.axes[0].get_legend_handles_labels()
        figure.legend(*entries, loc="outside lower center", ncols=2 * len(panels))
        figure.savefig(out, dpi=DPI)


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
        save_picture(drawings[given.kind](given.folder, given.names), given.out)


if __name__ == "__main__":
    main()
