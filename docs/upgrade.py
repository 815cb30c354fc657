"""Run the study of docs/upgrade.md, print its table, and draw its picture into the same folder.

python docs/upgrade.py [--out FOLDER]

Runs that are finished are not run again.
"""

from __future__ import annotations

import argparse
import base64
import io
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from statistics import fmean

import numpy as np
from pictures import photograph
from PIL import Image
from scipy import stats

from p2pftl.data.emphysema import EMPHYSEMA_HU, compute_emphysema_index, segment_lungs
from p2pftl.report.charts.svg import Scale, draw_plot_grid
from p2pftl.report.html import make_label, make_line, make_path, make_svg, make_tag
from p2pftl.results import record
from p2pftl.results.history import build_history
from p2pftl.results.recovery import DAYS_BEFORE, DayCurve, Recovery, list_recoveries
from p2pftl.rng import make_generator
from p2pftl.scenario.load import load_scenario
from p2pftl.synthetic.acquisition import simulate_acquisition
from p2pftl.synthetic.anatomy.render import RenderRequest, render_patient

SCENARIO = Path(__file__).parents[1] / "scenarios" / "upgrade.yaml"
SEEDS = (1, 2, 3)
WIDER_LIMIT = 3.0  # points of the index
DAYS_SHOWN = 30
ARMS = {  # variant -> name and colour in the picture
    "no-twin": ("without a twin", "var(--bad)"),
    "no-twin-own-head": ("without a twin, last layer not shared", "var(--c5)"),
    "gossip": ("with its twin", "var(--main)"),
}
HEIGHT = 390  # pixels
SHOWN_PATIENT = 11  # seed of a patient with little emphysema


def read_recoveries(folder: Path, variant: str) -> list[Recovery]:
    """Return what followed the change in each seed of a variant."""
    paths = (folder / variant / f"seed-{seed}" / record.EVENTS_FILE for seed in SEEDS)
    return [list_recoveries(build_history(record.read_events(path)))[0] for path in paths]


def format_days(runs: Sequence[Recovery]) -> str:
    """Return the mean of the days, if all seeds have them, and those of each seed."""
    days = [run.days for run in runs]
    each = ", ".join("no" if value is None else f"{value:.1f}" for value in days)
    return each if None in days else f"**{fmean(days):.1f}** ({each})"


def get_own_curve(run: Recovery) -> DayCurve:
    return run.curves[run.twin]


def average_curves(curves: Sequence[DayCurve]) -> DayCurve:
    """Return the mean of curves, round by round."""
    return [tuple(np.mean(points, axis=0)) for points in zip(*curves, strict=True)]


def average_other_twins(run: Recovery) -> DayCurve:
    return average_curves([curve for name, curve in run.curves.items() if name != run.twin])


def print_table(study: Mapping[str, Sequence[Recovery]]) -> None:
    """Print a row of Markdown for each variant."""
    print("| variant | days to 2 points | days to 3 points | error at the end | of the others |")
    print("|---|---|---|---|---|")
    for variant, runs in study.items():
        cells = [format_days(runs), format_days([replace(run, limit=WIDER_LIMIT) for run in runs])]
        cells += [
            f"{fmean(value for run in runs for _, value in get_curve(run)[-10:]):.1f}"
            for get_curve in (get_own_curve, average_other_twins)
        ]
        print(f"| `{variant}` | {' | '.join(cells)} |")


def print_differences(study: Mapping[str, Sequence[Recovery]]) -> None:
    """Print the days that each variant takes longer than the twin, with a 95 % t interval."""
    for variant, runs in study.items():
        change = variant.partition("-")[0]
        with_twin = study[change if change in ("dose", "replaced") else "gossip"]
        days = [(run.days, other.days) for run, other in zip(runs, with_twin, strict=True)]
        if runs is with_twin or any(None in pair for pair in days):
            continue
        more = [ours - twin for ours, twin in days]
        mean, half = fmean(more), stats.t.ppf(0.975, len(more) - 1) * stats.sem(more)
        print(f"{variant}: {mean:+.1f} days ({mean - half:+.1f} to {mean + half:+.1f})")


def draw_patient() -> str:
    """Draw one patient before and after the upgrade, with what counts as emphysema in red."""
    scenario = load_scenario(SCENARIO)
    (upgrade,) = scenario.incidents
    before = scenario.twins[upgrade.twin]
    patient = render_patient(RenderRequest(SHOWN_PATIENT, "emphysema", 256, 1, before.slice_mm))
    parts = [make_label(0, 13, "One patient; red: below -950 HU", "chart-title")]
    scanners = {"before": before, "after": replace(before, kernel=upgrade.kernel)}
    for row, (when, scanner) in enumerate(scanners.items()):
        noise = make_generator(SHOWN_PATIENT, "picture")
        hu = simulate_acquisition(patient.hu, scanner, patient.pixel_mm, noise).hu.numpy()
        grey = np.clip((hu[0] + 1100) / 1300 * 255, 0, 255).astype(np.uint8)
        rgb = np.stack([grey] * 3, -1)
        rgb[segment_lungs(hu[0], patient.pixel_mm) & (hu[0] < EMPHYSEMA_HU)] = (255, 60, 30)
        png = io.BytesIO()
        Image.fromarray(rgb[53:203, 18:238]).save(png, "png")
        address = "data:image/png;base64," + base64.b64encode(png.getvalue()).decode()
        top, index = 26 + 184 * row, compute_emphysema_index(hu, patient.pixel_mm)
        parts.append(make_tag("image", href=address, x=0, y=top, width=235, height=160))
        caption = f"{when}, {scanner.kernel} kernel: index {index:.0f} %"
        parts.append(make_label(0, top + 175, caption))
    return make_svg(275, HEIGHT, *parts)


def draw_recovery_axes(
    points: Sequence[tuple[float, float]], limit: float, title: str, width: float, height: float
) -> tuple[Scale, Scale, list[str]]:
    """Draw axes over the days since a change, with the change and the recovery threshold.

    Args:
        points: (day, value) that must fit in
        limit: worst value that is trustworthy
        title: written above the chart
        width, height: pixels

    Returns:
        The scales of days and values, and the parts of the drawing.
    """
    days, values = [0.0, *(day for day, _ in points)], [0.0, limit, *(value for _, value in points)]
    x = Scale(min(days), max(days), 30, width - 12)
    y = Scale(min(values), 1.05 * max(values), height - 40, 28)
    parts = [
        draw_plot_grid(x, y, "days since the change"),
        make_label(0, 13, title, "chart-title"),
        make_line(x(0), y.pixel_start, x(0), y.pixel_end, "began"),
        make_line(x.pixel_start, y(limit), x.pixel_end, y(limit), "limit"),
        make_label(x.pixel_start + 2, y(limit) - 5, "recovery threshold", "limit-name"),
    ]
    return x, y, parts


def draw_errors(
    study: Mapping[str, Sequence[Recovery]],
    get_curve: Callable[[Recovery], DayCurve],
    title: str,
    width: int,
) -> str:
    """Draw the error of every arm: its mean bold, its seeds thin; the days for the own curve."""
    limit, top = study["gossip"][0].limit, 8.0
    corners = [(-DAYS_BEFORE, 0.0), (DAYS_SHOWN, top)]
    x, y, parts = draw_recovery_axes(corners, limit, title, width, HEIGHT)
    for row, (variant, (name, colour)) in enumerate(ARMS.items()):
        curves = [get_curve(run) for run in study[variant]]
        for curve in (*curves, average_curves(curves)):
            shown = [(x(day), y(v)) for day, v in curve if -DAYS_BEFORE <= day <= DAYS_SHOWN]
            weight = "stroke-width:1;opacity:.3" if curve in curves else "stroke-width:3"
            style = f"fill:none;stroke-linejoin:round;stroke:{colour};{weight}"
            parts.append(make_tag("g", make_path(shown, "arm"), style=style))
        if get_curve is get_own_curve:
            days = [run.days for run in study[variant]]
            when = "not within a month" if None in days else f"{fmean(days):.1f} days"
            style = f"fill:{colour};font-size:15px;font-weight:600;text-anchor:end"
            parts.append(
                make_tag("text", f"{name}: {when}", x=x.pixel_end, y=46 + 22 * row, style=style)
            )
    return make_svg(width, HEIGHT, *parts)


def write_page(study: Mapping[str, Sequence[Recovery]], page: Path) -> None:
    """Write the three panels side by side."""
    panels = {
        275: draw_patient(),
        600: draw_errors(
            study, get_own_curve, "The upgraded scanner: error of the index, points", 600
        ),
        265: draw_errors(study, average_other_twins, "The other three scanners", 265),
    }
    style = files("p2pftl.report").joinpath("report.css").read_text(encoding="utf-8")
    figures = "".join(f'<div style="width:{width}px">{svg}</div>' for width, svg in panels.items())
    page.write_text(
        f'<!doctype html><meta charset="utf-8"><style>{style}</style><body style="margin:15px">'
        '<p style="margin:0 0 10px;max-width:none"><b>New software overnight: how many days until'
        " the answers can be trusted?</b> (synthetic; three seeds and their mean)</p>"
        f'<div style="display:flex;gap:15px">{figures}</div>',
        encoding="utf-8",
    )


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/upgrade-compare"))
    out = parser.parse_args().out
    compare = ["compare", SCENARIO, "--seeds", ",".join(map(str, SEEDS)), "--out", out]
    if code := subprocess.run([sys.executable, "-m", "p2pftl", *compare], check=False).returncode:
        sys.exit(code)
    variants = ("gossip", *load_scenario(SCENARIO).variants)
    study = {variant: read_recoveries(out, variant) for variant in variants}
    print_table(study)
    print_differences(study)
    write_page(study, out / "upgrade.html")
    print(f"picture {out / 'upgrade.html'}, and with Chromium {out / 'upgrade.png'}")
    photograph(out / "upgrade.html", out / "upgrade.png", (1200, HEIGHT + 65))


if __name__ == "__main__":
    main()
